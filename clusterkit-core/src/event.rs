//! Events: the outputs of [`crate::state::ClusterState::apply`].
//!
//! Every node applies the same commands, so every node sees the same events in the same order. The
//! replicated state identifies nodes by [`RaftId`]. [`EventKind::resolve`] replaces these ids, for
//! the application's hooks and for the JSON documents of the HTTP API.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::ops::Deref;
use core::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::config::ConfigChange;
use crate::id::{Epoch, EventSeq, LogIndex, PartitionId, PlanId, RaftId, StageId};
use crate::node::Node;
use crate::pause::Work;
use crate::row::row;
use crate::time::UnixMillis;

/// One event with its position in the sequence of all events.
///
/// The fields of `kind` can be read directly: `event.node` in place of `event.kind.node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event<K = EventKind> {
    /// The number of the event, counted from 1 without gaps.
    pub seq: EventSeq,
    /// The Raft log index of the command that caused it.
    pub index: LogIndex,
    /// The epoch of the topology after that command.
    pub epoch: Epoch,
    /// The wall-clock time written into that command.
    pub at: UnixMillis,
    /// The operator who requested that command: see [`Command::by`](crate::command::Command::by).
    pub by: Option<Arc<str>>,
    /// The kind of event with its details, or the details alone.
    pub kind: K,
}

row!(Event<K> { seq, index, epoch, at, kind } later { by });

impl<K> Event<K> {
    /// Returns the same event with `kind` in place of its own.
    #[must_use]
    pub fn with<L>(&self, kind: L) -> Event<L> {
        Event {
            seq: self.seq,
            index: self.index,
            epoch: self.epoch,
            at: self.at,
            by: self.by.clone(),
            kind,
        }
    }
}

impl<K> Deref for Event<K> {
    type Target = K;

    fn deref(&self) -> &K {
        &self.kind
    }
}

/// Defines [`EventKind`] from one list of its variants, with the name that each has in documents.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident($details:ty) = $name:literal,)+) => {
        /// The kind of an event with its details.
        ///
        /// `N` is a node: its Raft id in the replicated state, its record ([`Node`]) in a hook, its
        /// id in a JSON document. `T` is a time, which is a string in JSON documents.
        #[derive(Clone, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum EventKind<N = RaftId, T = UnixMillis> {
            $($(#[$doc])* $kind($details),)+
        }

        impl<N, T> EventKind<N, T> {
            /// The names of all kinds in documents.
            pub const NAMES: &'static [&'static str] = &[$($name,)+];

            /// Returns the name of the kind in documents, like `node_joined`.
            #[must_use]
            pub const fn name(&self) -> &'static str {
                match self {
                    $(Self::$kind(_) => $name,)+
                }
            }
        }

        /// The stored form: `{"NodeJoined": details}`.
        #[derive(Serialize, Deserialize)]
        #[serde(remote = "EventKind")]
        enum Stored<N, T> {
            $($kind($details),)+
        }

        /// The form in documents: `{"type": "node_joined", "data": details}`.
        #[derive(Serialize, Deserialize)]
        #[serde(remote = "EventKind", tag = "type", content = "data")]
        enum Document<N, T> {
            $(#[serde(rename = $name)] $kind($details),)+
        }
    };
}

kinds! {
    /// Partitions entered another stage or changed their primary. One event holds all changes of a
    /// command.
    PartitionsChanged(PartitionsChanged<N>) = "partitions_changed",
    /// A node became active for the first time.
    NodeJoined(NodeJoined<N>) = "node_joined",
    /// A known node came back: its process restarted, or the node was marked up after it was down.
    NodeRejoined(NodeRejoined<N, T>) = "node_rejoined",
    /// A node was marked down, or left permanently.
    NodeLeft(NodeLeft<N>) = "node_left",
    /// A plan was accepted and its moves can start.
    RebalanceStarted(RebalanceStarted<N>) = "rebalance_started",
    /// Every move of a plan has ended, or another plan replaced it.
    RebalanceCompleted(RebalanceCompleted<N, T>) = "rebalance_completed",
    /// The health of the cluster as a whole changed.
    ClusterHealthChanged(ClusterHealth<N>) = "cluster_health_changed",
    /// A node became the Raft leader.
    LeaderChanged(LeaderChanged<N>) = "leader_changed",
    /// The last in-sync replica of a partition is permanently lost.
    PartitionLost(PartitionLost<N>) = "partition_lost",
    /// An operator changed the weight or the zone of a node.
    NodeChanged(NodeChanged<N>) = "node_changed",
    /// A node started draining: its data moves to other nodes.
    DrainStarted(DrainStarted<N>) = "drain_started",
    /// A drain was cancelled: the node accepts data again.
    DrainCancelled(DrainCancelled<N>) = "drain_cancelled",
    /// An operator changed settings that all nodes share.
    ConfigChanged(ConfigChange) = "config_changed",
    /// An operator paused a kind of work, or changed the reason for it.
    WorkPaused(WorkPaused) = "work_paused",
    /// An operator resumed a kind of work.
    WorkResumed(WorkResumed) = "work_resumed",
    /// A node reported that it is unhealthy, or reported a different reason for being unhealthy,
    /// such as a damaged replica.
    NodeUnhealthy(NodeUnhealthy<N>) = "node_unhealthy",
}

impl<N: Serialize, T: Serialize> Serialize for EventKind<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            Document::serialize(self, serializer)
        } else {
            Stored::serialize(self, serializer)
        }
    }
}

impl<'de, N: Deserialize<'de>, T: Deserialize<'de>> Deserialize<'de> for EventKind<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            Document::deserialize(deserializer)
        } else {
            Stored::deserialize(deserializer)
        }
    }
}

/// Prints most kinds without the name of the variant, because their details have the same name.
impl<N: fmt::Debug, T: fmt::Debug> fmt::Debug for EventKind<N, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PartitionsChanged(details) => {
                f.debug_tuple("PartitionsChanged").field(details).finish()
            }
            Self::NodeJoined(details) => details.fmt(f),
            Self::NodeRejoined(details) => details.fmt(f),
            Self::NodeLeft(details) => details.fmt(f),
            Self::RebalanceStarted(details) => details.fmt(f),
            Self::RebalanceCompleted(details) => details.fmt(f),
            Self::ClusterHealthChanged(details) => f
                .debug_tuple("ClusterHealthChanged")
                .field(details)
                .finish(),
            Self::LeaderChanged(details) => details.fmt(f),
            Self::PartitionLost(details) => details.fmt(f),
            Self::NodeChanged(details) => details.fmt(f),
            Self::DrainStarted(details) => details.fmt(f),
            Self::DrainCancelled(details) => details.fmt(f),
            Self::ConfigChanged(details) => details.fmt(f),
            Self::WorkPaused(details) => details.fmt(f),
            Self::WorkResumed(details) => details.fmt(f),
            Self::NodeUnhealthy(details) => details.fmt(f),
        }
    }
}

impl<N, T> EventKind<N, T> {
    /// Returns the partition changes. Empty for other kinds of events, and for old events whose
    /// changes were dropped.
    #[must_use]
    pub fn changes(&self) -> &[PartitionChanged<N>] {
        match self {
            Self::PartitionsChanged(changed) => &changed.changes,
            _ => &[],
        }
    }
}

impl EventKind {
    /// Returns the event with each node mapped by `node` and each time mapped by `time`. Leaves out
    /// nodes for which `node` returns `None`. Returns `None` if the event is about such a node.
    #[must_use]
    pub fn resolve<N, T>(
        self,
        node: impl Fn(RaftId) -> Option<N>,
        time: impl Fn(UnixMillis) -> T,
    ) -> Option<EventKind<N, T>> {
        let all = |ids: Vec<RaftId>| ids.into_iter().filter_map(&node).collect();
        Some(match self {
            Self::PartitionsChanged(details) => {
                let changes = details.changes.into_iter();
                EventKind::PartitionsChanged(PartitionsChanged {
                    partitions: details.partitions,
                    changes: changes.filter_map(|change| change.resolve(&node)).collect(),
                })
            }
            Self::NodeJoined(details) => EventKind::NodeJoined(NodeJoined {
                node: node(details.node)?,
                cluster_size: details.cluster_size,
                is_bootstrap: details.is_bootstrap,
            }),
            Self::NodeRejoined(details) => EventKind::NodeRejoined(NodeRejoined {
                node: node(details.node)?,
                last_seen_at: time(details.last_seen_at),
                partitions_before_leave: details.partitions_before_leave,
                verdicts: details.verdicts,
            }),
            Self::NodeLeft(details) => EventKind::NodeLeft(NodeLeft {
                node: node(details.node)?,
                reason: details.reason,
                partitions_owned: details.partitions_owned,
                partitions_replica: details.partitions_replica,
            }),
            Self::RebalanceStarted(details) => EventKind::RebalanceStarted(RebalanceStarted {
                plan: details.plan,
                trigger: details.trigger,
                trigger_node: details.trigger_node.and_then(&node),
                partitions_to_move: details.partitions_to_move,
                nodes_affected: all(details.nodes_affected),
            }),
            Self::RebalanceCompleted(details) => {
                EventKind::RebalanceCompleted(RebalanceCompleted {
                    plan: details.plan,
                    trigger: details.trigger,
                    trigger_node: details.trigger_node.and_then(&node),
                    partitions_moved: details.partitions_moved,
                    nodes_affected: all(details.nodes_affected),
                    started_at: time(details.started_at),
                })
            }
            Self::ClusterHealthChanged(details) => EventKind::ClusterHealthChanged(ClusterHealth {
                status: details.status,
                healthy: details.healthy,
                unhealthy: details.unhealthy,
                total: details.total,
                unhealthy_nodes: all(details.unhealthy_nodes),
            }),
            Self::LeaderChanged(details) => EventKind::LeaderChanged(LeaderChanged {
                node: node(details.node)?,
                term: details.term,
            }),
            Self::PartitionLost(details) => EventKind::PartitionLost(PartitionLost {
                partition: details.partition,
                recovered_from: details.recovered_from.and_then(&node),
            }),
            Self::NodeChanged(details) => EventKind::NodeChanged(NodeChanged {
                node: node(details.node)?,
                weight: details.weight,
                zone: details.zone,
            }),
            Self::DrainStarted(details) => EventKind::DrainStarted(DrainStarted {
                node: node(details.node)?,
                leave: details.leave,
            }),
            Self::DrainCancelled(details) => EventKind::DrainCancelled(DrainCancelled {
                node: node(details.node)?,
            }),
            Self::ConfigChanged(details) => EventKind::ConfigChanged(details),
            Self::WorkPaused(details) => EventKind::WorkPaused(details),
            Self::WorkResumed(details) => EventKind::WorkResumed(details),
            Self::NodeUnhealthy(details) => EventKind::NodeUnhealthy(NodeUnhealthy {
                node: node(details.node)?,
                reason: details.reason,
            }),
        })
    }
}

/// A node became active for the first time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeJoined<N = Arc<Node>> {
    /// The node.
    pub node: N,
    /// Number of nodes in the cluster, including this one.
    pub cluster_size: u32,
    /// Whether the node bootstrapped the cluster.
    pub is_bootstrap: bool,
}

/// A known node came back: its process restarted, or the node was marked up after it was down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRejoined<N = Arc<Node>, T = UnixMillis> {
    /// The node.
    pub node: N,
    /// When the node was last known to be up.
    pub last_seen_at: T,
    /// The partitions of which the node had a replica when it went down or restarted.
    pub partitions_before_leave: Vec<PartitionId>,
    /// The state of the node's replica of each partition.
    pub verdicts: Vec<CopyVerdict>,
}

impl<N> Event<NodeRejoined<N>> {
    /// Returns how long the node was offline.
    #[must_use]
    pub const fn offline_for(&self) -> Duration {
        self.at.saturating_since(self.kind.last_seen_at)
    }
}

/// A node was marked down, or left permanently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLeft<N = Arc<Node>> {
    /// The node.
    pub node: N,
    /// The reason.
    pub reason: LeaveReason,
    /// The partitions of which the node was primary.
    pub partitions_owned: Vec<PartitionId>,
    /// The other partitions of which the node had a replica.
    pub partitions_replica: Vec<PartitionId>,
}

/// A node reported that it is unhealthy, or reported a different reason for being unhealthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeUnhealthy<N = Arc<Node>> {
    /// The node.
    pub node: N,
    /// The human-readable reason; may be empty.
    pub reason: Arc<str>,
}

/// A plan was accepted and its moves can start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceStarted<N = Arc<Node>> {
    /// The plan.
    pub plan: PlanId,
    /// The reason for the plan.
    pub trigger: PlanTrigger,
    /// The node that caused the plan, if any.
    pub trigger_node: Option<N>,
    /// Number of partitions that will change.
    pub partitions_to_move: u32,
    /// The nodes that gain or lose a replica or a primary role.
    pub nodes_affected: Vec<N>,
}

/// Every move of a plan has ended, or another plan replaced it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceCompleted<N = Arc<Node>, T = UnixMillis> {
    /// The plan.
    pub plan: PlanId,
    /// The reason for the plan.
    pub trigger: PlanTrigger,
    /// The node that caused the plan, if any.
    pub trigger_node: Option<N>,
    /// Number of partitions that changed.
    pub partitions_moved: u32,
    /// The nodes that were planned to gain or lose a replica or a primary role.
    pub nodes_affected: Vec<N>,
    /// When the plan was accepted.
    pub started_at: T,
}

impl<N> Event<RebalanceCompleted<N>> {
    /// Returns how long the plan took.
    #[must_use]
    pub const fn duration(&self) -> Duration {
        self.at.saturating_since(self.kind.started_at)
    }
}

/// A node became the Raft leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderChanged<N = Arc<Node>> {
    /// The leader.
    pub node: N,
    /// The Raft term.
    pub term: u64,
}

/// The last in-sync replica of a partition is permanently lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionLost<N = Arc<Node>> {
    /// The partition.
    pub partition: PartitionId,
    /// The member whose replica replaces the lost one although it may lack writes. `None` if no
    /// replica with data is left.
    pub recovered_from: Option<N>,
}

/// An operator changed the weight or the zone of a node. A field that stayed the same is `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeChanged<N = Arc<Node>> {
    /// The node.
    pub node: N,
    /// The new weight.
    pub weight: Option<u32>,
    /// The new failure domain.
    pub zone: Option<Arc<str>>,
}

/// A node started draining: its data moves to other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStarted<N = Arc<Node>> {
    /// The node.
    pub node: N,
    /// Whether the node leaves the cluster once it is empty.
    pub leave: bool,
}

/// A drain was cancelled: the node accepts data again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainCancelled<N = Arc<Node>> {
    /// The node.
    pub node: N,
}

/// An operator paused a kind of work, or changed the reason for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkPaused {
    /// The kind of work.
    pub work: Work,
    /// The reason; may be empty.
    pub reason: Arc<str>,
}

/// An operator resumed a kind of work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkResumed {
    /// The kind of work.
    pub work: Work,
}

/// All partition changes of one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionsChanged<N = RaftId> {
    /// Number of changed partitions.
    pub partitions: u32,
    /// One change for each affected pair of partition and node. The state drops the changes of old
    /// events: see [`crate::state::ClusterState::dropped_after`].
    pub changes: Vec<PartitionChanged<N>>,
}

impl<N> PartitionsChanged<N> {
    /// Returns the number of partitions that failed over to a new primary.
    #[must_use]
    pub fn failovers(&self) -> usize {
        let is_takeover = |change: &PartitionChanged<N>| {
            change.reason == ChangeReason::Failover && change.role == Role::Primary
        };
        let by_partition = self.changes.chunk_by(|a, b| a.partition == b.partition);
        by_partition
            .filter(|changes| changes.iter().any(is_takeover))
            .count()
    }
}

/// A partition entered another stage or changed its primary. Each affected node has its own record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionChanged<N = RaftId> {
    /// The partition.
    pub partition: PartitionId,
    /// The task or the new role for `target`.
    pub stage: ChangeStage,
    /// The id of the stage. `target` must include it in its acknowledgement.
    pub stage_id: StageId,
    /// All in-sync replicas except `target`, the best source first. For `Releasing`, the successor
    /// comes first.
    pub sources: Vec<N>,
    /// The affected node.
    pub target: N,
    /// The role of `target`, or its role after the stage is complete.
    pub role: Role,
    /// The reason.
    pub reason: ChangeReason,
    /// The primary before the change.
    pub old_primary: Option<N>,
    /// The primary after the change.
    pub new_primary: Option<N>,
    /// The epoch during which `target` fell behind: its replica has every write of earlier epochs.
    /// `None` requests a full copy.
    pub behind_since: Option<Epoch>,
    /// The partition's epoch after the change.
    pub epoch: Epoch,
}

row!(PartitionChanged<N> {
    partition,
    stage,
    stage_id,
    sources,
    target,
    role,
    reason,
    old_primary,
    new_primary,
    behind_since,
    epoch
});

impl PartitionChanged {
    /// Returns the change with each node mapped by `node`, like [`EventKind::resolve`].
    #[must_use]
    pub fn resolve<N>(self, node: impl Fn(RaftId) -> Option<N>) -> Option<PartitionChanged<N>> {
        Some(PartitionChanged {
            partition: self.partition,
            stage: self.stage,
            stage_id: self.stage_id,
            sources: self.sources.into_iter().filter_map(&node).collect(),
            target: node(self.target)?,
            role: self.role,
            reason: self.reason,
            old_primary: self.old_primary.and_then(&node),
            new_primary: self.new_primary.and_then(&node),
            behind_since: self.behind_since,
            epoch: self.epoch,
        })
    }
}

/// The task or information that a [`PartitionChanged`] has for its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "an application must decide about every stage"
)]
pub enum ChangeStage {
    /// Copy the partition from a source, then acknowledge.
    Syncing,
    /// Finish the in-flight work on the partition, then acknowledge: the first node of `sources`
    /// takes over from the target. The target stays the primary until then.
    Releasing,
    /// The target has the role `role`.
    Switched,
    /// The target is a former member and may delete its replica.
    Cleanup,
    /// The move is cancelled; the target may delete the data that it copied.
    Reverted,
}

/// The role of a node for a partition.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::exhaustive_enums, reason = "the roles of the model")]
pub enum Role {
    /// Serves writes.
    Primary,
    /// Holds a replica and is not the primary.
    Replica,
    /// Holds nothing.
    None,
}

/// The reason why a partition changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "the wire knows exactly these reasons"
)]
pub enum ChangeReason {
    /// A node joined or came back.
    NodeJoin,
    /// A node left or is being drained.
    NodeLeave,
    /// The balance was restored.
    Rebalance,
    /// An operator requested it.
    Manual,
    /// The primary was lost.
    Failover,
}

/// The reason why a node went down or left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "the wire knows exactly these reasons"
)]
pub enum LeaveReason {
    /// The node stopped responding.
    Failed,
    /// The node shut down gracefully and is expected back.
    Stopped,
    /// The node left after its data was moved to other nodes.
    Drained,
    /// An operator removed the node, or a new node with the same id replaced it.
    Removed,
}

/// The state of a returning node's replica of one partition.
#[doc(alias = "ReplicaStatus")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyVerdict {
    /// The partition.
    pub partition: PartitionId,
    /// The state of the replica.
    pub verdict: CopyState,
}

row!(CopyVerdict { partition, verdict });

/// The state of a returning node's replica of a partition.
#[doc(alias = "ReplicaState")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "an application must decide about every verdict"
)]
pub enum CopyState {
    /// The replica is in sync and can serve.
    Current,
    /// The replica has every write of epochs before this one and may lack later writes: a delta is
    /// enough.
    Behind(Epoch),
    /// The replica may have writes that the cluster does not have. The application decides what to
    /// do with them.
    Diverged,
    /// The node is not a member of the partition.
    Foreign,
}

/// The reason why a plan was made.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PlanTrigger {
    /// The first placement.
    Bootstrap,
    /// A node joined or came back.
    NodeJoin,
    /// A node is leaving or being drained.
    NodeLeave,
    /// A node stayed down beyond the repair delay.
    Repair,
    /// An operator requested a rebalance.
    Manual,
    /// The balance can be improved, for example after a change of a weight, a zone or the
    /// replication factor.
    Rebalance,
}

impl PlanTrigger {
    /// Returns the reason that the moves of the plan carry.
    #[must_use]
    pub const fn reason(self) -> ChangeReason {
        match self {
            Self::Bootstrap | Self::NodeJoin => ChangeReason::NodeJoin,
            Self::NodeLeave | Self::Repair => ChangeReason::NodeLeave,
            Self::Manual => ChangeReason::Manual,
            Self::Rebalance => ChangeReason::Rebalance,
        }
    }
}

/// The health of the cluster as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHealth<N = RaftId> {
    /// The overall status.
    pub status: HealthStatus,
    /// Number of healthy nodes.
    pub healthy: u32,
    /// Number of nodes that are down or report themselves as unhealthy.
    pub unhealthy: u32,
    /// Number of all nodes.
    pub total: u32,
    /// The nodes counted in `unhealthy`.
    pub unhealthy_nodes: Vec<N>,
}

/// The overall health of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "the wire knows exactly these states"
)]
pub enum HealthStatus {
    /// Every node is healthy and every partition has a primary.
    #[default]
    Healthy,
    /// At least one node is unhealthy; every partition has a primary.
    Degraded,
    /// At least one partition has no primary.
    Critical,
}
