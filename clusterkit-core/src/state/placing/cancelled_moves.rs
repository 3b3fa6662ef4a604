//! Operations that are cancelled or take long: failed moves, unacknowledged cleanups, cancelled
//! plans, and the start times of drains.
//!
//! The leader decides in [`crate::coordinator`] when a deadline has passed.

use alloc::vec::Vec;

use crate::command::Rejected;
use crate::id::{PartitionId, PlanId, RaftId, StageId};
use crate::partition::Stage;
use crate::pause::Work;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::records::{CancelledMoves, DrainBegun};

impl ClusterState {
    /// Returns the consecutive cancelled moves of `partition`, `None` if its last move did not
    /// fail.
    #[must_use]
    pub fn cancelled_moves_of(&self, partition: PartitionId) -> Option<CancelledMoves> {
        self.cancelled_moves.get(&partition).copied()
    }

    /// Returns the partitions whose last move failed.
    pub fn cancelled_moves(&self) -> impl Iterator<Item = (PartitionId, CancelledMoves)> + '_ {
        self.cancelled_moves
            .iter()
            .map(|(&id, &cancelled)| (id, cancelled))
    }

    /// Returns when the drain of `node` started and the number of its replicas at that time.
    #[must_use]
    pub(crate) fn drain_begun(&self, node: RaftId) -> Option<DrainBegun> {
        self.drains.get(&node).copied()
    }

    /// Counts a cancelled move of `id` as a failure of the partition, unless a joining node is
    /// down: then that node caused it.
    pub(super) fn note_cancelled_move(&mut self, id: PartitionId, change: &Change) {
        let partition = &self.partitions[id.index()];
        if partition
            .joining()
            .iter()
            .all(|joining| self.is_live(joining.node))
        {
            let times = self.cancelled_moves_of(id).map_or(0, |before| before.times);
            let cancelled = CancelledMoves {
                times: times.saturating_add(1),
                at: change.at,
            };
            self.cancelled_moves.insert(id, cancelled);
        }
    }

    /// Closes cleanup stages without waiting for former members to delete their replicas, and ends
    /// handovers without waiting for the work of the primary.
    pub(in crate::state) fn abandon(
        &mut self,
        stages: &[(PartitionId, StageId)],
        change: &mut Change,
    ) {
        for &(id, stage) in stages {
            let open = self.partition(id).is_some_and(
                |partition| matches!(&partition.stage, Stage::Cleanup { id, .. } if *id == stage),
            );
            if open {
                self.partitions[id.index()].stage = Stage::Stable;
            } else if !self.end_handover(id, stage, change) {
                change.refused.push((id, stage));
            }
        }
        self.complete_plan_if_done(change);
    }

    /// Drops the moves of `plan` that have not started and whose only purpose is balance.
    pub(in crate::state) fn cancel_plan(
        &mut self,
        plan: PlanId,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        if self.plan_id() != Some(plan) {
            return Err(Rejected::StalePlan { plan });
        }
        let work: Vec<Option<Work>> = self.work().collect();
        if let Some(active) = &mut self.plan {
            let balance = |id: PartitionId| work.get(id.index()) == Some(&Some(Work::Balance));
            let syncing =
                |id: PartitionId| matches!(self.partitions[id.index()].stage, Stage::Syncing(_));
            active.retain(|id, _| !balance(id) || syncing(id));
        }
        self.complete_plan_if_done(change);
        Ok(())
    }

    /// Records the start of a drain if `on` is true and none is recorded; otherwise removes the
    /// record.
    pub(in crate::state) fn note_drain(&mut self, node: RaftId, on: bool, change: &Change) {
        if !on {
            self.drains.remove(&node);
        } else if !self.drains.contains_key(&node) {
            let held = self
                .partitions
                .iter()
                .filter(|partition| partition.involves(node))
                .count();
            let begun = DrainBegun {
                at: change.at,
                held: u32::try_from(held).unwrap_or(u32::MAX),
            };
            self.drains.insert(node, begun);
        }
    }
}
