//! The only repairs that run in protected mode. They restore partitions that are below
//! `min_in_sync`, and rebuild replicas that no returning node would bring back.
//!
//! A partition below `min_in_sync` accepts no writes, and may be one failure away from data loss.
//! Once the repair delay of its missing members has expired, a plan replaces them in these
//! partitions alone. The nodes are not evicted, so all other partitions wait for them.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Coordinator, LeaderDecision, PlanRequest, plan_request};
use crate::event::PlanTrigger;
use crate::id::{PartitionId, RaftId};
use crate::partition::Partition;
use crate::pause::Work;
use crate::placement::Availability;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};

/// The interval between two rescue plans. Planning is repeated because a plan may be lost, or may
/// find no node for a partition.
const RETRY: Duration = Duration::from_secs(2);

/// The repair that is due in protected mode.
#[derive(Debug, Default)]
pub(super) struct Rescue {
    /// The down nodes whose repair delay has passed.
    overdue: Vec<RaftId>,
    /// The partitions that get new replicas, in order.
    partitions: Vec<PartitionId>,
}

impl Rescue {
    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    pub(super) fn covers(&self, partition: PartitionId) -> bool {
        self.partitions.binary_search(&partition).is_ok()
    }

    /// Returns whether the active plan gives each of the partitions enough live members.
    fn is_planned(&self, state: &ClusterState) -> bool {
        self.partitions.iter().all(|id| {
            let row = state.target(*id);
            row.zip(state.partition(*id))
                .is_some_and(|(row, partition)| {
                    let is_new = |node: &&RaftId| !partition.is_member(**node);
                    let mut newcomers = row.iter().filter(is_new).peekable();
                    let live = row.iter().filter(|&&node| state.is_live(node));
                    newcomers.peek().is_some()
                        && newcomers.all(|&node| state.is_live(node))
                        && live.count() >= row.len().min(state.config().min_in_sync as usize)
                })
        })
    }

    fn request(&self, state: &ClusterState, wall: UnixMillis) -> Option<PlanRequest> {
        // The basis 0 makes the leader plan again when protected mode ends.
        let mut request = plan_request(state, 0, wall)?;
        for (node, id) in request.input.nodes.iter_mut().zip(&request.members) {
            if self.overdue.contains(id) {
                node.availability = Availability::Draining;
            }
        }
        let all = state.partitions_by_id();
        request.input.frozen = all.map(|(id, _)| !self.covers(id)).collect();
        request.input.policy.keep_members = true;
        request.trigger = PlanTrigger::Repair;
        request.trigger_node = None;
        Some(request)
    }
}

impl Coordinator {
    /// Returns the repair that is due although protected mode is on.
    pub(super) fn rescue(
        &self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) -> Rescue {
        if !self.protected || state.is_paused(Work::Repair) {
            return Rescue::default();
        }
        let mut overdue = Vec::new();
        for node in state.nodes() {
            match self.repair_due(state, node, wall) {
                Some(due) if due <= now || state.departure(node).is_evicted() => {
                    overdue.push(node.raft_id)
                }
                Some(due) => decision.next = decision.next.min(due),
                None => {}
            }
        }
        let is_due = |partition: &Partition| {
            let is_scarce = partition.members().any(|node| overdue.contains(&node))
                && state.usable_replicas(partition) < state.replicas_needed(partition);
            let kept = partition.members().filter_map(|node| state.node(node));
            let kept = kept.filter(|node| {
                let departure = state.departure(node);
                !departure.is_evicted() && (!departure.is_leaving() || state.is_paused(Work::Drain))
            });
            partition.primary.is_some()
                && (is_scarce || kept.count() < state.config().replication_factor as usize)
                && state.has_spare_node(partition)
        };
        let due = state
            .partitions_by_id()
            .filter(|(_, partition)| is_due(partition));
        let partitions = due.map(|(id, _)| id).collect();
        Rescue {
            overdue,
            partitions,
        }
    }

    /// Requests a plan for `rescue`, unless the active plan already covers it.
    pub(super) fn plan_rescue(
        &mut self,
        rescue: &Rescue,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        if rescue.is_planned(state) {
            return;
        }
        if self.next_rescue <= now {
            self.next_rescue = now + RETRY;
            decision.plan = rescue.request(state, wall);
        }
        decision.next = decision.next.min(self.next_rescue);
    }
}
