//! Paused work: which kind of work a move belongs to, and which partitions do not move because of a
//! pause.
//!
//! A partition moves as a whole, so a move belongs to its most urgent kind of work. Paused
//! partitions are left out of new plans, and their moves in the active plan do not start. After a
//! resume the leader makes a new plan. Invariant: pausing starts no moves, and moves that already
//! run continue.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::collections::SharedSort as _;
use crate::command::Rejected;
use crate::event::{EventKind, WorkPaused, WorkResumed};
use crate::id::PartitionId;
use crate::node::Node;
use crate::pause::{Pause, Work};
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::replay::ELIGIBLE_REPLICAS;

impl ClusterState {
    /// Returns the paused kinds of work.
    #[must_use]
    pub fn pauses(&self) -> &[Pause] {
        &self.pauses
    }

    /// Returns the pause of `work`, `None` if it is not paused.
    #[must_use]
    pub fn pause(&self, work: Work) -> Option<&Pause> {
        self.pauses.iter().find(|pause| pause.work == work)
    }

    /// Tells whether `work` is paused.
    #[must_use]
    pub fn is_paused(&self, work: Work) -> bool {
        self.pause(work).is_some()
    }

    /// Returns for each partition, in order, the kind of work that a move of it would be. Returns
    /// `None` for partitions without members, because their first placement is not a move.
    pub fn work(&self) -> impl Iterator<Item = Option<Work>> + '_ {
        let takers = self.nodes.values().filter(|node| node.takes_data()).count();
        let wanted = takers.min(self.config.replication_factor as usize);
        self.partitions.iter().map(move |partition| {
            if partition.is_unplaced() {
                return None;
            }
            let members = || partition.members().filter_map(|id| self.node(id));
            let short = partition.members().count() < wanted;
            let missing = members().any(|node| self.departure(node).is_evicted());
            let is_urgent = self.feature_level >= ELIGIBLE_REPLICAS
                && self.is_below_min_in_sync(partition)
                && members().any(|node| !node.status.is_live());
            Some(if short || missing || is_urgent {
                Work::Repair
            } else if members().any(|node| self.departure(node).is_drained()) {
                Work::Drain
            } else {
                Work::Balance
            })
        })
    }

    /// Returns the partitions that do not move because their kind of work is paused, in order.
    #[must_use]
    pub fn paused_partitions(&self) -> Vec<(PartitionId, Work)> {
        if self.pauses.is_empty() {
            return Vec::new();
        }
        let all = self.work().enumerate();
        let held = all.filter_map(|(at, work)| {
            let work = work.filter(|&work| self.is_paused(work))?;
            Some((PartitionId::from_index(at), work))
        });
        held.collect()
    }

    /// Tells whether there may be work for a new plan that is not paused.
    pub(crate) fn wants_plan(&self) -> bool {
        let wanted = |work: Option<Work>| match work {
            // A partition without members needs its first placement.
            None => true,
            Some(Work::Balance) => false,
            Some(work) => !self.is_paused(work),
        };
        !self.is_paused(Work::Balance) || self.work().any(wanted)
    }

    /// Tells whether `node` counts as taking data in [`Self::plan_basis`]. While drains are paused,
    /// a draining node still counts, so that its drain causes no new plan.
    pub(in crate::state) fn counts(&self, node: &Node) -> bool {
        node.takes_data() || (self.is_paused(Work::Drain) && node.would_take_data())
    }

    pub(in crate::state) fn set_pause(
        &mut self,
        work: Work,
        on: bool,
        reason: &str,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        Pause::check(reason).map_err(Rejected::Invalid)?;
        let is_current = self.plan_basis == self.plan_basis();
        let before = self.pause(work);
        let since = before.map(|pause| pause.since);
        match (on, before) {
            (true, Some(pause)) if *pause.reason == *reason => {}
            (true, _) => {
                let reason = Arc::from(reason);
                change.tell(self, EventKind::WorkPaused(WorkPaused { work, reason }));
            }
            (false, Some(_)) => change.tell(self, EventKind::WorkResumed(WorkResumed { work })),
            (false, None) => {}
        }
        self.pauses.retain(|pause| pause.work != work);
        if on {
            let pause = Pause::new(work, since.unwrap_or(change.at), reason);
            self.pauses.push(pause);
            self.pauses.order_by_key(|pause| pause.work);
            if is_current {
                // A pause creates no work, so it must not cause a new plan.
                self.plan_basis = self.plan_basis();
            }
        }
        Ok(())
    }
}
