//! [`ClusterView`] and [`PartitionView`]: what the replicas may know about the cluster. No other
//! file of this crate reads the cluster state.

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit::ClusterKit;
use clusterkit::alarm::AlarmKind;
use clusterkit::cluster::{ClusterState, Node, UnixMillis, View};
use clusterkit::id::{Epoch, PartitionId, RaftId};
use clusterkit::options::Reduction;
use clusterkit::policy::AckMode;
use clusterkit_core::partition::Partition;
use clusterkit_core::state::{DataEntry, Loss};
use clusterkit_http::api::backup::{RESTORE_KEY, RestoreMarker};

use crate::protocol::{Assignment, ReplicaState};

/// The cluster as one node has seen it at one moment.
#[derive(Clone)]
pub(crate) struct ClusterView<'a> {
    node: &'a ClusterKit,
    view: Arc<View>,
}

impl<'a> ClusterView<'a> {
    /// Returns the current view of `node`.
    pub(crate) fn of(node: &'a ClusterKit) -> Self {
        let view = node.log_view();
        Self { node, view }
    }

    /// Waits for a view after `version`.
    pub(super) async fn after(node: &'a ClusterKit, version: u64) -> Self {
        let view = node.log_changed(version).await;
        Self { node, view }
    }

    /// Waits for a later view. It may sleep through changes of custom data, except those of `key`.
    pub(crate) async fn next(&self, key: Option<&str>) -> Self {
        let view = self.node.log_changed_for(self.version(), key).await;
        Self {
            node: self.node,
            view,
        }
    }

    fn state(&self) -> &ClusterState {
        &self.view.state
    }

    /// Returns a number that rises with every view.
    pub(crate) fn version(&self) -> u64 {
        self.view.version
    }

    pub(crate) fn partition(&self, id: PartitionId) -> Option<PartitionView<'_>> {
        let record = self.state().partition(id)?;
        Some(PartitionView {
            cluster: self,
            id,
            record,
        })
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionView<'_>> {
        let records = self.state().partitions_by_id();
        records.map(|(id, record)| PartitionView {
            cluster: self,
            id,
            record,
        })
    }

    /// Returns the partitions whose record is no longer shared with `earlier`, and whether each one
    /// differs.
    pub(crate) fn touched_since(&self, earlier: &Self) -> Vec<(PartitionId, bool)> {
        let touched = self
            .state()
            .partitions()
            .unshared(earlier.state().partitions());
        touched.map(|(id, is, was)| (id, is != was)).collect()
    }

    /// Returns the record of this node, which may be about an earlier process.
    pub(crate) fn own_record(&self) -> Option<&Arc<Node>> {
        self.state().node_by_id(self.node.node_id().as_str())
    }

    /// Returns the id of this node, if this view already knows the current incarnation of the node.
    pub(crate) fn me(&self) -> Option<RaftId> {
        let me = self.own_record()?;
        if me.incarnation == self.node.incarnation() {
            Some(me.raft_id)
        } else {
            None
        }
    }

    pub(crate) fn node(&self, node: RaftId) -> Option<&Arc<Node>> {
        self.state().node(node)
    }

    pub(crate) fn name_of(&self, node: RaftId) -> String {
        self.state().name_of(node)
    }

    pub(crate) fn is_live(&self, node: RaftId) -> bool {
        self.state().is_live(node)
    }

    /// Returns the other nodes that are live.
    pub(crate) fn live_peers(&self) -> Vec<&Arc<Node>> {
        let live = self.state().nodes().filter(|node| node.status.is_live());
        live.filter(|node| node.id != *self.node.node_id())
            .collect()
    }

    pub(crate) fn is_ephemeral(&self, node: RaftId) -> bool {
        self.state()
            .application_report(node)
            .is_some_and(|report| report.is_ephemeral)
    }

    /// Returns since when `node` has been leaving the cluster, if it is live.
    pub(crate) fn leaving_since(&self, node: RaftId) -> Option<UnixMillis> {
        let node = self.node(node).filter(|node| node.status.is_live())?;
        if self.state().departure(node).is_leaving() {
            Some(node.status_since)
        } else {
            None
        }
    }

    fn has_deadline(&self, node: RaftId) -> bool {
        self.node(node)
            .is_some_and(|node| self.state().departure(node).has_deadline())
    }

    pub(crate) fn has_halts(&self, node: RaftId) -> bool {
        self.state()
            .current_alarms(node)
            .iter()
            .any(|alarm| alarm.kind == AlarmKind::ReplicaHalted)
    }

    pub(crate) fn has_stopping_node(&self) -> bool {
        let state = self.state();
        state.nodes().any(|node| state.is_stopping(node.raft_id))
    }

    /// Returns why `node` has reported itself as unhealthy.
    pub(crate) fn unhealthy_reason(&self, node: RaftId) -> Option<&str> {
        Some(&self.state().unhealthy_report(node)?.reason)
    }

    pub(crate) fn feature_level(&self) -> u32 {
        self.state().feature_level()
    }

    /// Returns the custom data under `key`, with its version.
    pub(crate) fn data(&self, key: &str) -> Option<&DataEntry> {
        self.state().data(key)
    }

    pub(crate) fn node_named(&self, id: &str) -> Option<RaftId> {
        Some(self.state().node_by_id(id)?.raft_id)
    }

    pub(crate) fn alarms(&self) -> Vec<clusterkit::alarm::Alarm> {
        self.state().alarms()
    }

    pub(crate) fn min_in_sync(&self) -> u32 {
        self.state().config().min_in_sync
    }

    pub(crate) fn enforces_min_in_sync(&self) -> bool {
        self.state().enforces_min_in_sync()
    }

    /// Returns how many members a plan gives each partition.
    pub(crate) fn planned_replicas(&self) -> usize {
        let takers = self.state().nodes().filter(|node| node.takes_data());
        takers
            .take(self.state().config().replication_factor as usize)
            .count()
    }

    pub(crate) fn slow_node(&self) -> Option<RaftId> {
        self.state().live_slow_node().map(|slow| slow.node)
    }

    pub(crate) fn acks_quorum(&self) -> bool {
        self.state().ack_mode() == AckMode::Quorum
    }

    pub(crate) fn is_rebalancing(&self) -> bool {
        self.state().plan_id().is_some()
    }

    pub(crate) fn move_bytes_per_second(&self) -> u64 {
        self.state().move_bytes_per_second()
    }

    pub(crate) fn reduction(&self) -> Reduction {
        self.state().config().hash.algorithm.reduction()
    }

    /// Returns, for each state that has a version, the version that the cluster uses.
    pub(crate) fn state_versions(&self) -> &BTreeMap<String, u32> {
        self.state().application_versions()
    }

    /// Returns the highest version of the state `name` among the builds of the members.
    pub(crate) fn newest_version(&self, name: &str) -> u32 {
        self.state().newest_versions().remove(name).unwrap_or(0)
    }

    /// Returns when an operator last asked to reset the timestamps of the partitions to the current
    /// time.
    pub(crate) fn time_reset_at(&self) -> Option<UnixMillis> {
        self.state().time_reset_at()
    }

    /// Returns whether a restore from a backup is unfinished.
    pub(crate) fn awaits_restore(&self) -> bool {
        self.state().data(RESTORE_KEY).is_some()
    }

    /// Returns the run of the unfinished restore that is allowed to replace partitions.
    pub(crate) fn restore_run(&self) -> Option<u64> {
        RestoreMarker::of(self.state()).map(|marker| marker.run)
    }

    pub(crate) fn last_restore(&self) -> Option<Loss> {
        self.state().last_restore()
    }

    #[cfg(feature = "axum")]
    pub(crate) fn last_set_aside(&self) -> Option<Loss> {
        self.state().last_set_aside()
    }

    #[cfg(feature = "axum")]
    pub(crate) fn last_possible_loss(&self, partition: PartitionId) -> Option<Loss> {
        self.state().last_possible_loss(partition)
    }

    pub(crate) fn last_loss(&self, partition: PartitionId) -> Option<Loss> {
        self.state().last_loss(partition)
    }

    pub(crate) fn last_takeover(&self, partition: PartitionId) -> Option<Epoch> {
        self.state().last_takeover(partition)
    }

    /// Returns the epoch of `partition` in the published topology.
    #[cfg(feature = "axum")]
    pub(crate) fn epoch_of(&self, partition: PartitionId) -> Epoch {
        self.view.topology.partition_epoch(partition)
    }

    /// Returns how many in-sync replicas of `partition` have a full disk, and how many have not.
    pub(crate) fn full_replicas(&self, partition: PartitionId) -> (u32, u32) {
        self.state().full_replicas(partition)
    }
}

/// One partition in a [`ClusterView`].
#[derive(Clone, Copy)]
pub(crate) struct PartitionView<'a> {
    cluster: &'a ClusterView<'a>,
    id: PartitionId,
    record: &'a Partition,
}

impl<'a> PartitionView<'a> {
    pub(crate) const fn id(self) -> PartitionId {
        self.id
    }

    pub(crate) const fn epoch(self) -> Epoch {
        self.record.epoch
    }

    pub(crate) const fn primary(self) -> Option<RaftId> {
        self.record.primary
    }

    /// Returns the node to which the primary is handing over.
    pub(crate) fn successor(self) -> Option<RaftId> {
        Some(self.cluster.state().handover(self.id)?.successor)
    }

    pub(crate) fn members(self) -> impl Iterator<Item = RaftId> + use<'a> {
        self.record.members()
    }

    pub(crate) fn in_sync(self) -> impl Iterator<Item = RaftId> + use<'a> {
        self.record.in_sync()
    }

    pub(crate) fn joining(self) -> impl Iterator<Item = RaftId> + use<'a> {
        self.record.joining().iter().map(|joining| joining.node)
    }

    pub(crate) fn is_member(self, node: RaftId) -> bool {
        self.record.is_member(node)
    }

    pub(crate) fn is_in_sync(self, node: RaftId) -> bool {
        self.record.is_in_sync(node)
    }

    pub(crate) fn is_behind(self, node: RaftId) -> bool {
        self.record.is_behind(node)
    }

    /// Returns whether `node` is a member, or takes part in a move.
    pub(crate) fn involves(self, node: RaftId) -> bool {
        self.record.involves(node)
    }

    /// Returns whether `node` is in sync, and has not reported that its replica has stopped
    /// applying entries.
    pub(crate) fn is_applied_on(self, node: RaftId) -> bool {
        self.is_in_sync(node) && !self.is_halted(node)
    }

    pub(crate) fn is_halted(self, node: RaftId) -> bool {
        self.cluster.state().is_halted(node, self.id)
    }

    pub(crate) fn is_below_min_in_sync(self) -> bool {
        self.cluster.state().is_below_min_in_sync(self.record)
    }

    /// Returns whether a live member is outside the ISR.
    pub(crate) fn has_live_member_behind(self) -> bool {
        let mut behind = self.record.behind.iter();
        behind.any(|behind| self.cluster.is_live(behind.node))
    }

    /// Returns the assignment of this process. It has none until the cluster knows its incarnation.
    pub(crate) fn assignment(self) -> Option<Assignment> {
        let mut assignment = Assignment::of(self.record, self.cluster.me()?);
        assignment.is_below_minimum =
            self.is_below_min_in_sync() && self.cluster.enforces_min_in_sync();
        assignment.is_shrinking = assignment.members > self.cluster.planned_replicas();
        // An acknowledged write is never on fewer disks than `min_in_sync`.
        assignment.acks_quorum = self.cluster.acks_quorum()
            && self.cluster.min_in_sync() as usize <= assignment.members / 2 + 1;
        assignment.slow = self.cluster.slow_node();
        assignment.bypassed = self.bypassed();
        assignment.is_slow = assignment.slow == self.cluster.me();
        Some(assignment)
    }

    /// Returns the slow node, if its replica is to stay outside the ISR.
    pub(crate) fn bypassed(self) -> Option<RaftId> {
        self.cluster.state().bypassed_replica(self.id)
    }

    /// Returns the slow node, if it is live and outside the ISR.
    pub(crate) fn slow_follower(self) -> Option<RaftId> {
        self.cluster
            .slow_node()
            .filter(|slow| self.is_behind(*slow))
    }

    /// Returns how many members are down, and have no data that a primary should wait for.
    pub(crate) fn given_up(self) -> usize {
        let behind = self.record.behind.iter();
        behind
            .filter(|behind| behind.diverged && !self.cluster.is_live(behind.node))
            .count()
    }

    /// Returns whether the data of the member `node` was lost, or replaced by an older copy.
    pub(crate) fn has_lost_data(self, node: RaftId) -> bool {
        self.record.has_lost_data(node)
    }

    /// Returns whether the cluster still counts on the replica of `node`: the node may be down, but
    /// is not evicted.
    pub(crate) fn counts_on(self, node: RaftId) -> bool {
        self.cluster.node(node).is_some_and(|node| !node.evicted)
    }

    /// Returns whether a member is behind, but could catch up from a log without a snapshot.
    pub(crate) fn awaits_member(self) -> bool {
        let has_log = |node| {
            self.counts_on(node)
                && self
                    .cluster
                    .node(node)
                    .is_some_and(|node| node.has_durable_store())
        };
        let mut behind = self.record.behind.iter();
        behind.any(|behind| !behind.empty && has_log(behind.node)) || self.slow_follower().is_some()
    }

    /// Returns whether the partition is placed only on other nodes.
    pub(super) fn is_elsewhere(self) -> bool {
        self.cluster.own_record().is_some_and(|me| {
            !self.record.is_unplaced() && !Assignment::of(self.record, me.raft_id).is_assigned
        })
    }

    /// Returns whether other nodes serve the partition, and it needs no replica on this node.
    pub(crate) fn has_moved_away(self) -> bool {
        // A view from before the start of this process may be older than the data on its disk.
        let me = self.cluster.me();
        me.is_some_and(|me| self.primary().is_some() && !self.involves(me))
    }

    /// Returns whether the cluster waits for this node to delete its replica.
    pub(crate) fn awaits_cleanup(self) -> bool {
        self.cluster
            .me()
            .is_some_and(|me| self.record.leaving().contains(&me))
    }

    /// Returns whether an in-sync replica is on a node that its platform is about to terminate.
    pub(crate) fn has_deadline(self) -> bool {
        clusterkit_core::planted!(DeadlineIsPaced => return false);
        self.in_sync().any(|node| self.cluster.has_deadline(node))
    }

    /// Returns whether the ISR has the planned number of replicas on live nodes that are not about
    /// to be terminated. Adding a further replica is then not a repair.
    pub(crate) fn is_fully_replicated(self) -> bool {
        self.in_sync()
            .filter(|node| self.cluster.is_live(*node) && !self.cluster.has_deadline(*node))
            .count()
            >= self.cluster.planned_replicas()
    }

    /// Returns whether this node is in the ISR, and another member has every acknowledged write.
    pub(crate) fn can_spare_own_replica(self) -> bool {
        let eligible = self.cluster.state().eligible_replicas(self.id);
        let mut complete = self.in_sync().chain(eligible.iter().copied());
        let me = self.cluster.me();
        me.is_some_and(|me| self.is_in_sync(me) && complete.any(|node| node != me))
    }

    /// See [`ReplicaState::complete_peers`].
    pub(crate) fn complete_peers(self, replica: &ReplicaState) -> Vec<RaftId> {
        let eligible = self.cluster.state().eligible_replicas(self.id);
        let knows_eligible = self.cluster.enforces_min_in_sync() && self.cluster.min_in_sync() > 1;
        replica.complete_peers(self.record, eligible, knows_eligible)
    }
}
