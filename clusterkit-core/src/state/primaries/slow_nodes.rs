//! Bypasses the node that `slowness` has found: it gives up its primaries and the leadership, and
//! leaves the ISR of each partition that can spare it.
//!
//! The replicas of the slow node are behind like any other replicas outside the ISR, and follow
//! their primaries. But a primary does not admit a *bypassed* replica. Whether a replica is
//! bypassed is derived from the state, so the log entry with which a partition loses another
//! replica also allows the slow replica to return.

use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;

use crate::event::{ChangeReason, EventKind, NodeUnhealthy};
use crate::id::{PartitionId, RaftId};
use crate::model::slow_node::{Resource, SlowNode};
use crate::planted;
use crate::state::change::Change;
use crate::state::membership::members::mark_behind;
use crate::state::replay::LIVENESS;
use crate::state::{ClusterState, RESTORE_KEY};

/// A node that turns slow again within this time has relapsed.
const RELAPSE_WITHIN: Duration = Duration::from_hours(1);

impl ClusterState {
    /// Returns the slow node. There is one at most.
    #[must_use]
    pub fn slow_node(&self) -> Option<SlowNode> {
        self.slow_nodes
            .last()
            .copied()
            .filter(|slow| slow.until.is_none())
    }

    /// Returns the slow node, if it is live. A slow node that is down keeps its record, until it
    /// returns or another node turns slow.
    #[must_use]
    pub fn live_slow_node(&self) -> Option<SlowNode> {
        self.slow_node().filter(|slow| self.is_live(slow.node))
    }

    pub(crate) fn is_slow(&self, node: RaftId) -> bool {
        self.slow_node().is_some_and(|slow| slow.node == node)
    }

    /// Returns whether the cluster searches for a slow node.
    #[must_use]
    pub fn finds_slow_nodes(&self) -> bool {
        self.bypasses_slow_nodes() && self.feature_level >= LIVENESS
    }

    /// Returns the slow node, if it is a replica of `id` that is to stay outside the ISR.
    #[must_use]
    pub fn bypassed_replica(&self, id: PartitionId) -> Option<RaftId> {
        let slow = self.live_slow_node()?.node;
        let partition = self.partition(id)?;
        planted!(SlowNodeIsAwaited => return None);
        let follows = partition.is_member(slow) && partition.primary? != slow;
        planted!(BypassIgnoresFailures if partition.is_behind(slow) =>
            return follows.then_some(slow));
        let is_sound = |node: &RaftId| {
            *node != slow
                && self.is_live(*node)
                && self.unhealthy_report(*node).is_none()
                && !self.is_halted(*node, id)
                && self.departure_of(*node).is_some_and(|departure| {
                    departure.should_run() && !departure.was_asked_to_stop()
                })
                && self.links_of(partition).all(|link| link.replica != *node)
        };
        // A majority must stay in sync, for writes with `Ack::Quorum` and so that the partition
        // survives a further failure.
        let needed = (partition.members().count() / 2 + 1).max(self.config.min_in_sync as usize);
        // A move switches only if it keeps the number of in-sync replicas.
        let is_shrinking = self
            .target(id)
            .is_some_and(|row| row.contains(&slow) && row.len() < partition.members().count());
        let has_other_primary = partition.in_sync().any(|node| self.may_be_primary(node));
        // A replica that has lost its data first catches up and is admitted once, so that a
        // bypassed replica is known to have the data.
        let is_spare = follows
            && !partition.has_lost_data(slow)
            && !is_shrinking
            && has_other_primary
            && partition.in_sync().filter(is_sound).count() >= needed;
        if is_spare && self.obstacle_to_bypass().is_none() {
            Some(slow)
        } else {
            None
        }
    }

    /// Returns the reason why no partition can spare a slow replica, if there is such a reason.
    pub(crate) fn obstacle_to_bypass(&self) -> Option<&'static str> {
        if self.data(RESTORE_KEY).is_some() {
            return Some("a restore needs all replicas");
        }
        // If only two replicas were in sync at a power failure, the first to return could not give
        // up waiting for the other.
        if !self.may_give_up_replicas() && self.has_durable_data() {
            Some("repair is paused, or CLUSTERKIT_AWAIT_REPLICAS is true")
        } else {
            None
        }
    }

    /// Returns the live replicas of `id` that are in sync, or that return to the ISR as soon as
    /// they are needed.
    pub(crate) fn available_replicas(&self, id: PartitionId) -> impl Iterator<Item = RaftId> {
        let partition = &self.partitions[id.index()];
        let spare = self
            .bypassed_replica(id)
            .filter(|slow| partition.is_behind(*slow));
        partition
            .in_sync()
            .filter(|node| self.is_live(*node))
            .chain(spare)
    }

    /// Returns whether the slow node has yet to take the place of a failed replica. The node stays
    /// recorded as slow until then, because the record shortens the waits for its return to the
    /// ISR.
    pub(crate) fn awaits_slow_node(&self) -> bool {
        self.partitions.unsettled().any(|(_, partition)| {
            partition
                .in_sync()
                .filter(|node| self.is_live(*node))
                .count()
                <= 1
                && partition
                    .behind
                    .iter()
                    .any(|behind| self.is_slow(behind.node))
        })
    }

    /// Records that `node` is slow, replacing any other slow node. Without a `resource`, records
    /// that `node` is fast again.
    pub(in crate::state) fn mark_slow(
        &mut self,
        node: RaftId,
        resource: Option<Resource>,
        promotions: &[(PartitionId, RaftId)],
        change: &mut Change,
    ) {
        if self.is_slow(node) == resource.is_some()
            || self.node(node).is_none()
            || !self.finds_slow_nodes()
        {
            return;
        }
        self.end_slowness(change);
        let Some(resource) = resource else { return };
        self.slow_nodes.retain(|slow| {
            slow.until
                .is_some_and(|until| change.at < until + RELAPSE_WITHIN)
        });
        let earlier = self
            .slow_nodes
            .extract_if(.., |slow| (slow.node, slow.resource) == (node, resource))
            .last();
        self.slow_nodes.push(SlowNode {
            node,
            resource,
            since: change.at,
            until: None,
            relapses: earlier.map_or(0, |slow| slow.relapses.saturating_add(1)),
        });
        self.eligibility_changed(change);
        // `NodeUnhealthy` is reused, because clients of earlier releases would fail on a new kind
        // of event.
        let reason = format!("slow: {}", resource.symptom()).into();
        change.emit(EventKind::NodeUnhealthy(NodeUnhealthy { node, reason }));
        self.hand_over(node, promotions, ChangeReason::Failover, true, change);
    }

    pub(super) fn end_slowness(&mut self, change: &Change) {
        if let Some(slow) = self
            .slow_nodes
            .last_mut()
            .filter(|slow| slow.until.is_none())
        {
            slow.until = Some(change.at);
            self.eligibility_changed(change);
        }
    }

    /// Takes from the slow node the roles in which its partitions can now spare it. If `affected`
    /// is given, the command cannot have changed any other partition.
    pub(in crate::state) fn bypass(
        &mut self,
        slow: RaftId,
        affected: Option<Vec<PartitionId>>,
        change: &mut Change,
    ) {
        let mut ids =
            affected.unwrap_or_else(|| self.partitions_by_id().map(|(id, _)| id).collect());
        ids.retain(|id| {
            self.partition(*id)
                .is_some_and(|partition| partition.is_in_sync(slow))
        });
        for id in ids {
            // The slow node also takes over from an unhealthy primary, if it has returned to the
            // ISR because of that primary.
            if self.handover(id).is_none()
                && let Some(successor) = self.stand_in_for_primary(id, &[], change)
            {
                self.begin_handover(id, successor, ChangeReason::Failover, change);
                self.complete_plan_if_done(change);
            }
            change.published |= self.leave_isr_if_bypassed(id, slow, change);
        }
    }

    /// Takes the in-sync replica on `node` out of the ISR if it is bypassed. Returns whether the
    /// replica is bypassed.
    pub(in crate::state) fn leave_isr_if_bypassed(
        &mut self,
        id: PartitionId,
        node: RaftId,
        change: &mut Change,
    ) -> bool {
        let is_bypassed = self.bypassed_replica(id) == Some(node);
        if is_bypassed {
            let mut partition = self.partitions[id.index()].clone();
            let since = partition.epoch;
            mark_behind(&mut partition, &[node], since);
            self.copy_again(id, partition, node, change);
        }
        is_bypassed
    }
}
