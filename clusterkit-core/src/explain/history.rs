//! [`PlanHistory`]: records of the last plans that this node applied from the Raft log.
//!
//! A plan in the log consists of rows and a trigger. The state that it was computed from is the
//! state in which a node applies it. So every node can record every plan and explain later why a
//! partition moved, also if another node computed the plan. The log does not carry the certificate;
//! [`PlanRecord::proven`] computes it again when it is needed.

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::PlanRecord;
use crate::command::{Applied, Command, Rejected};
use crate::coordinator::{PlanRequest, compute, plan_request};
use crate::id::{LogIndex, NodeId, PartitionId, PlanId, RaftId};
use crate::placement::{Placement, PlacementError, PlacementStrategy, Rows, verify};
use crate::state::ClusterState;

/// Number of plans that a node keeps records of. One record takes about 30 bytes per partition at
/// replication factor 3.
pub const PLANS_KEPT: usize = 8;

/// Records of the last plans that changed something, newest last, at most [`PLANS_KEPT`].
///
/// The history is kept in memory and is not part of the replicated state. A node that starts from a
/// snapshot knows only the plans after the snapshot; [`Self::after`] returns that log index.
#[derive(Clone, Debug, Default)]
pub struct PlanHistory {
    after: LogIndex,
    records: Arc<VecDeque<Arc<PlanRecord>>>,
}

impl PlanHistory {
    /// Returns an empty history that begins after log index `after`: 0 for a log that is read from
    /// its beginning, otherwise the last index of the snapshot.
    #[must_use]
    pub fn starting_after(after: LogIndex) -> Self {
        Self {
            after,
            records: Arc::default(),
        }
    }

    /// Returns the log index after which the history contains every plan that changed something.
    #[must_use]
    pub const fn after(&self) -> LogIndex {
        self.after
    }

    /// Returns the records, newest first.
    pub fn newest_first(&self) -> impl Iterator<Item = &Arc<PlanRecord>> {
        self.records.iter().rev()
    }

    /// Applies the command at log index `at` to `state` and keeps the record of a plan that was
    /// accepted and changes something.
    ///
    /// # Errors
    /// As [`ClusterState::apply`].
    pub fn apply(
        &mut self,
        state: &mut ClusterState,
        at: LogIndex,
        command: &Command,
    ) -> Result<Applied, Rejected> {
        self.apply_with(state, at, command, true)
    }

    /// Applies the command like [`Self::apply`]. If `returns_events` is false, [`Applied::events`]
    /// is empty.
    pub fn apply_with(
        &mut self,
        state: &mut ClusterState,
        at: LogIndex,
        command: &Command,
        returns_events: bool,
    ) -> Result<Applied, Rejected> {
        // Applying a plan changes the state that the plan was computed from, so the record must be
        // made first.
        let record = PlanRecord::of_command(state, at, command);
        let applied = state.apply_with(at, command, returns_events)?;
        if let Some(record) = record.filter(PlanRecord::changes_anything) {
            self.keep(record);
        }
        Ok(applied)
    }

    fn keep(&mut self, record: PlanRecord) {
        let records = Arc::make_mut(&mut self.records);
        if records.len() == PLANS_KEPT
            && let Some(PlanId(index)) = records.pop_front().and_then(|dropped| dropped.plan)
        {
            self.after = LogIndex(index);
        }
        records.push_back(Arc::new(record));
    }
}

impl PlanRecord {
    /// Returns the record of the plan in `command`, which is about to be applied to `state`. The
    /// record has no certificate. Returns `None` for other commands, and for a plan that was
    /// computed on an older state, because `apply` rejects it.
    fn of_command(state: &ClusterState, index: LogIndex, command: &Command) -> Option<Self> {
        let Command::Plan {
            base,
            eligibility_changed_at,
            trigger,
            trigger_node,
            basis,
            targets,
            at,
            ..
        } = command
        else {
            return None;
        };
        if (*base, *eligibility_changed_at) != (state.epoch(), state.eligibility_changed_at()) {
            return None;
        }
        let mut request = plan_request(state, *basis, *at)?;
        request.trigger = *trigger;
        request.trigger_node = *trigger_node;
        let placement = Placement::new(&request.input, rows(&request, targets));
        let mut record = Self::new(state, &request, placement, "");
        record.plan = Some(PlanId(index.0));
        Some(record)
    }

    /// Returns the record with its certificate, which the Raft log does not carry.
    ///
    /// Computes the placement again with `strategy` and keeps its certificate if that also proves
    /// the recorded rows. Otherwise returns the record unchanged.
    ///
    /// # Errors
    /// [`PlacementError`] when the input is beyond a limit of the strategy.
    pub fn proven(&self, strategy: &dyn PlacementStrategy) -> Result<Self, PlacementError> {
        let mut proven = self.clone();
        if self.placement.certificate.is_some() {
            return Ok(proven);
        }
        let (again, _) = compute(&self.input, strategy)?;
        if again.rows == self.placement.rows {
            proven.placement = again;
            proven.strategy = String::from(strategy.name());
        } else if again.certificate.is_some() {
            let mut claimed = self.placement.clone();
            claimed.certificate = again.certificate;
            claimed.flags = again.flags;
            if verify(&self.input, &claimed).is_ok() {
                proven.placement = claimed;
            }
        }
        Ok(proven)
    }

    /// Returns whether the plan changes any partition.
    #[must_use]
    pub fn changes_anything(&self) -> bool {
        (0..self.placement.rows.len()).any(|row| self.changes(PartitionId::from_index(row)))
    }

    /// Returns whether the plan affects `partition`, `node` or both.
    ///
    /// - With `partition`: the plan changes that partition, and `node`, if given, was a member.
    /// - With `node` alone: the plan gives the node a replica or a primary role, or takes one away.
    /// - With neither: the plan changes anything.
    #[must_use]
    pub fn concerns(&self, partition: Option<PartitionId>, node: Option<&NodeId>) -> bool {
        let at = node.map(|node| self.find(node).and_then(|at| u16::try_from(at).ok()));
        let before = &self.input.current;
        let after = &self.placement.rows;
        let touches = |node: u16| {
            (0..after.len()).any(|row| {
                before.contains(row, node) != after.contains(row, node)
                    || (before.primary(row) == Some(node)) != (after.primary(row) == Some(node))
            })
        };
        match (partition, at) {
            (_, Some(None)) => false,
            (Some(partition), _) => self.changes(partition),
            (None, Some(Some(node))) => touches(node),
            (None, None) => self.changes_anything(),
        }
    }
}

/// Returns a row for every partition: the one in `targets`, or the current row if there is none.
fn rows(request: &PlanRequest, targets: &[(PartitionId, Vec<RaftId>)]) -> Rows {
    let count = request.input.partition_count as usize;
    let mut named: Vec<Option<&[RaftId]>> = alloc::vec![None; count];
    for (partition, row) in targets {
        if let Some(place) = named.get_mut(partition.index()) {
            *place = Some(row);
        }
    }
    let position = |id: &RaftId| {
        let at = request.members.binary_search(id).ok()?;
        u16::try_from(at).ok()
    };
    let mut rows = Rows::with_capacity(count, request.input.replication_factor as usize);
    for (at, row) in named.into_iter().enumerate() {
        match row {
            Some(row) => rows.push(&row.iter().filter_map(position).collect::<Vec<u16>>()),
            None => rows.push(request.input.current.row(at)),
        }
    }
    rows
}
