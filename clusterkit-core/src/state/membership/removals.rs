//! Permanent removal of a node: which nodes take over its partitions, and which data is lost.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::collections::CollectTree as _;
use crate::event::{ChangeReason, EventKind, LeaveReason, NodeLeft, PartitionLost};
use crate::id::{Epoch, PartitionId, RaftId};
use crate::node::{Drain, Node, NodeStatus};
use crate::partition::{Joining, OutOfSync, Partition, Stage};
use crate::planted;
use crate::state::change::Change;
use crate::state::replay::{ALARMS, ELIGIBLE_REPLICAS};
use crate::state::{ClusterState, DEPARTED_KEPT};

impl ClusterState {
    /// Removes `node` permanently, even if it has replicas.
    pub(in crate::state) fn expel(
        &mut self,
        node: &Arc<Node>,
        reason: LeaveReason,
        change: &mut Change,
    ) {
        let raft_id = node.raft_id;
        let failed_while_joining = reason == LeaveReason::Failed && self.was_never_active(raft_id);
        self.emit_left(&[(raft_id, reason)], change);
        self.fail_over(&[raft_id], &[], ChangeReason::NodeLeave, change);
        // A node with this status is not live, so the following steps give it no tasks.
        self.set_status(raft_id, NodeStatus::Left, change);
        for i in 0..self.partitions.len() {
            let id = PartitionId::from_index(i);
            if self.partitions[i].is_member(raft_id) {
                self.remove_member(id, raft_id, change);
            }
            let migrating = matches!(&self.partitions[i].stage, Stage::Syncing(migration)
                if migration.target.contains(&raft_id));
            if migrating {
                self.cut_short(id, change);
            }
        }
        Arc::make_mut(&mut self.absences).remove(&raft_id);
        self.drains.remove(&raft_id);
        self.unhealthy.remove(&raft_id);
        self.slow_nodes.retain(|slow| slow.node != raft_id);
        self.outages.remove(&raft_id);
        self.intents.remove(&raft_id);
        self.stops.remove(&raft_id);
        self.nodes.remove(&raft_id);
        self.forget_rows_naming(raft_id);
        self.complete_plan_if_done(change);
        let mut record = (**node).clone();
        // A node that failed before it became active may join again; a removed node may not.
        record.status = if failed_while_joining {
            NodeStatus::Joining
        } else {
            NodeStatus::Left
        };
        record.status_since = change.at;
        if self.feature_level >= ALARMS && reason == LeaveReason::Removed {
            // The node has not completed its leave, so its data directory may have data that the
            // cluster lacks.
            record.drain = Drain::No;
        }
        if self.departed.len() == DEPARTED_KEPT {
            self.departed.pop_front();
        }
        self.departed.push_back(Arc::new(record));
        change.node = Some(raft_id);
        change.published = true;
    }

    /// Removes the failed `node` from the members of `id`. If the node had the last in-sync
    /// replica, a synced joining node replaces it. Without such a node, the member with the newest
    /// data takes over.
    fn remove_member(&mut self, id: PartitionId, node: RaftId, change: &mut Change) {
        let mut partition = self.partitions[id.index()].clone();
        let last = partition.is_in_sync(node) && partition.in_sync().all(|member| member == node);
        partition.replicas.retain(|&member| member != node);
        partition.behind.retain(|behind| behind.node != node);
        if partition.primary == Some(node) {
            partition.primary = None;
        }
        let stand_in = self.stand_in(&partition);
        if last {
            let successor = if stand_in.is_some() {
                admit_synced(&mut partition, stand_in);
                stand_in
            } else {
                self.replace_last_in_sync(id, &mut partition, change)
            };
            partition.epoch = change.next;
            if let Some(successor) = successor.filter(|&successor| self.is_live(successor)) {
                self.take_over(id, &mut partition, successor, &[], change);
                self.open_catch_up(id, &mut partition, change);
            }
        }
        self.partitions[id.index()] = partition;
        if last && stand_in.is_none() {
            // The joining nodes were copying from the lost replica, so the move cannot finish.
            self.cancel_move(id, change);
        }
        // The partition has fewer members than planned. Resetting the basis makes the leader plan
        // again.
        self.plan_basis = 0;
        change.published = true;
    }

    /// Fills the empty in-sync replica set of `partition` with the member that has the newest data,
    /// even if that member is down: a live member with older data would overwrite the newer data.
    /// Unless the member is an eligible replica, writes may be lost: all other members then count
    /// as diverged, and `PartitionLost` is emitted. Returns the chosen member.
    pub(in crate::state) fn replace_last_in_sync(
        &self,
        id: PartitionId,
        partition: &mut Partition,
        change: &mut Change,
    ) -> Option<RaftId> {
        let waits = self.feature_level >= ELIGIBLE_REPLICAS;
        planted!(PreferLiveReplica => let waits = false);
        if waits && let Some(successor) = self.restore_eligible(id, partition) {
            return Some(successor);
        }
        let rank = |behind: &&OutOfSync| {
            let has_age = behind.since > Epoch(0);
            let is_there = self.is_live(behind.node) || (waits && has_age);
            (
                !behind.empty,
                has_age,
                is_there,
                !behind.diverged,
                behind.since,
            )
        };
        // `behind` is in the order in which the members fell behind, and `max_by_key` returns the
        // last of equally ranked members.
        let successor = partition.behind.iter().max_by_key(rank).copied();
        let node = successor.map(|successor| successor.node);
        partition.behind.retain(|behind| Some(behind.node) != node);
        for behind in &mut partition.behind {
            behind.diverged = true;
            // The member was asked to catch up from the lost replica.
            behind.stage = None;
        }
        change.emit(EventKind::PartitionLost(PartitionLost {
            partition: id,
            recovered_from: successor
                .filter(|successor| !successor.empty)
                .map(|successor| successor.node),
        }));
        node
    }

    /// Returns a live, synced joining node, which can replace the last in-sync member.
    pub(in crate::state) fn stand_in(&self, partition: &Partition) -> Option<RaftId> {
        let ready = |joining: &&Joining| joining.synced && self.is_live(joining.node);
        let joining = partition.joining().iter().find(ready);
        joining.map(|joining| joining.node)
    }

    /// Emits `NodeLeft` for each of `nodes` in the order of joining, except for those that were
    /// never active.
    pub(super) fn emit_left(&self, nodes: &[(RaftId, LeaveReason)], change: &mut Change) {
        let nodes = nodes.iter().filter(|entry| !self.was_never_active(entry.0));
        let event = |&(node, reason): &(RaftId, LeaveReason)| {
            let left = NodeLeft {
                node,
                reason,
                partitions_owned: Vec::new(),
                partitions_replica: Vec::new(),
            };
            (node, left)
        };
        let mut events: BTreeMap<RaftId, NodeLeft<RaftId>> = nodes.map(event).collect_tree();
        for (id, partition) in self.partitions_by_id() {
            for node in partition.holders() {
                match events.get_mut(&node) {
                    Some(left) if partition.primary == Some(node) => left.partitions_owned.push(id),
                    Some(left) => left.partitions_replica.push(id),
                    None => {}
                }
            }
        }
        for left in events.into_values() {
            change.emit(EventKind::NodeLeft(left));
        }
    }
}

/// Makes a synced joining node a member before its switch.
pub(in crate::state) fn admit_synced(partition: &mut Partition, node: Option<RaftId>) {
    if let Stage::Syncing(migration) = &mut partition.stage {
        migration
            .joining
            .retain(|joining| Some(joining.node) != node);
    }
    partition.replicas.extend(node);
}
