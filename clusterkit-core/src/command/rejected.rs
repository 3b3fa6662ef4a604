//! [`Rejected`]: the reasons why the state machine rejects a command.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::config::ConfigError;
use crate::id::{ClusterId, Epoch, Incarnation, LogIndex, NodeId, PartitionId, PlanId, RaftId};
use crate::model::credentials::InvalidToken;
use crate::model::stop_risk::{MayStop, Named, TooFew};
use crate::node::NodeStatus;
use crate::time::UnixMillis;

/// The reason why a command was rejected. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Rejected {
    /// The cluster is already bootstrapped. Retrying cannot help.
    #[error("the cluster {cluster} is already bootstrapped")]
    AlreadyFormed {
        /// The existing cluster.
        cluster: ClusterId,
    },
    /// The Raft log contains no bootstrap command yet.
    #[error("the cluster is not bootstrapped yet")]
    NotFormed,
    /// A value is out of bounds. Retrying cannot help.
    #[error("{0}")]
    Invalid(ConfigError),
    /// Another node has this id. A retry with `replaces` can succeed once that node is down.
    #[error("node id `{id}` is in use by the node at {address} ({status})")]
    NodeIdInUse {
        /// The id.
        id: NodeId,
        /// The node that has the id.
        holder: RaftId,
        /// The address of that node.
        address: Arc<str>,
        /// The status of that node.
        status: NodeStatus,
    },
    /// Another live node announced this address.
    #[error("address `{address}` is in use by node `{holder}`")]
    AddressInUse {
        /// The address.
        address: Arc<str>,
        /// The node that has the address.
        holder: NodeId,
    },
    /// The cluster has the largest allowed number of nodes.
    #[error("the cluster has reached its limit of {limit} nodes")]
    TooManyNodes {
        /// The limit.
        limit: u32,
    },
    /// The node is not a member of the cluster.
    #[error("no member has Raft id {node}: it was removed, or was never admitted")]
    UnknownNode {
        /// The id given in the command.
        node: RaftId,
    },
    /// The process runs on a different data directory than the member with its id.
    #[error("member {node} has a different data directory: a wiped node must join as a new member")]
    WrongDisk {
        /// The member.
        node: RaftId,
    },
    /// The command comes from an earlier process of the node.
    #[error("member {node} has restarted: incarnation {given} is older than {current}")]
    StaleIncarnation {
        /// The member.
        node: RaftId,
        /// The process that sent the command.
        given: Incarnation,
        /// The last process known.
        current: Incarnation,
    },
    /// The start count of a process is impossibly far ahead of the last one known.
    #[error(
        "incarnation {given} of node `{id}` is more than {limit} starts beyond {current}",
        limit = Incarnation::AHEAD_MAX
    )]
    IncarnationTooFar {
        /// The node.
        id: NodeId,
        /// The process that sent the command.
        given: Incarnation,
        /// The last process known; all zeros for a new node.
        current: Incarnation,
    },
    /// The node runs an older build than the cluster allows. A newer build is accepted.
    #[error(
        "node `{id}` supports feature level {given}, the cluster uses {current}: start it with a \
         newer build, and without a lower CLUSTERKIT_FEATURE_LEVEL"
    )]
    OlderFeatureLevel {
        /// The node.
        id: NodeId,
        /// The feature level of the node.
        given: u32,
        /// The feature level of the cluster.
        current: u32,
    },
    /// The node still holds data.
    #[error("node `{id}` still holds {partitions} partitions: drain it first, or force")]
    HoldsPartitions {
        /// The node.
        id: NodeId,
        /// Number of partitions.
        partitions: u32,
    },
    /// The only node that takes data cannot be drained or removed.
    #[error("node `{id}` is the last node that can hold data")]
    LastNode {
        /// The node.
        id: NodeId,
    },
    /// The topology has changed since the plan was computed. The caller should compute a new plan.
    #[error("stale plan: the topology is at epoch {current}, the plan used epoch {base}")]
    StaleEpoch {
        /// The epoch used by the plan.
        base: Epoch,
        /// The current epoch.
        current: Epoch,
    },
    /// The set of nodes that may become primary has changed since the plan was computed. The caller
    /// should compute a new plan.
    #[error(
        "stale plan: primary eligibility changed at log index {current}, the plan used \
         {eligibility_changed_at}"
    )]
    StaleRoles {
        /// The log index of the last change that the plan used.
        eligibility_changed_at: LogIndex,
        /// The log index of the last change.
        current: LogIndex,
    },
    /// The partition has changed since the report was made. The node should check its replica
    /// again.
    #[error("partition {partition} is at epoch {current}, the report was made at epoch {given}")]
    StaleReport {
        /// The partition.
        partition: PartitionId,
        /// The epoch in the report.
        given: Epoch,
        /// The current epoch of the partition.
        current: Epoch,
    },
    /// The node may not report on this replica. Retrying cannot help.
    #[error(
        "node {reporter} may not report that node {node} lacks writes of partition {partition}"
    )]
    ForeignReport {
        /// The node that reports.
        reporter: RaftId,
        /// The member that has the replica.
        node: RaftId,
        /// The partition.
        partition: PartitionId,
    },
    /// The plan has ended or was replaced.
    #[error("plan {plan} is not the active plan")]
    StalePlan {
        /// The id given in the command.
        plan: PlanId,
    },
    /// A target row of the plan is invalid.
    #[error("partition {partition}: {problem}")]
    BadTarget {
        /// The partition.
        partition: PartitionId,
        /// The reason why its row is invalid.
        problem: String,
    },
    /// A compare-and-set on custom data failed.
    #[error("the value of `{key}` is not the expected one")]
    DataMismatch {
        /// The key.
        key: String,
        /// The version of the current value, `None` if the key has no value.
        version: Option<LogIndex>,
    },
    /// Custom data has the largest allowed number of keys.
    #[error("custom data has reached its limit of {limit} keys")]
    DataFull {
        /// The limit.
        limit: u32,
    },
    /// No other node can become primary of some partitions. The command can be forced: the node
    /// then stays primary of them.
    #[error(
        "no node except `{id}` can be primary of {}: wait for replicas to sync, or force",
        Named(partitions)
    )]
    NoSuccessor {
        /// The node.
        id: NodeId,
        /// The partitions, in order.
        partitions: Vec<PartitionId>,
    },
    /// Stopping the node would leave partitions with too few in-sync replicas. The command can be
    /// forced.
    #[error(
        "node `{id}` may not stop now: {}: wait for replicas to sync, or force",
        TooFew { lost, short, min_in_sync: *min_in_sync }
    )]
    MayNotStop {
        /// The node.
        id: NodeId,
        /// The partitions that would have no live in-sync replica, in order.
        lost: Vec<PartitionId>,
        /// The partitions that would have fewer live in-sync replicas than `min_in_sync`, in order.
        short: Vec<PartitionId>,
        /// [`ClusterConfig::min_in_sync`](crate::config::ClusterConfig::min_in_sync).
        min_in_sync: u32,
    },
    /// The cluster cannot spare the node now, so its stop is not reserved. A retry can help.
    #[error("node `{id}` may not stop now: {answer}")]
    StopNotReserved {
        /// The node.
        id: NodeId,
        /// The risks.
        answer: MayStop,
    },
    /// The cluster is secured, and the node has no valid token.
    #[error("node `{id}` may not join: {flaw}")]
    TokenRefused {
        /// The node.
        id: NodeId,
        /// Why its token is invalid.
        flaw: InvalidToken,
    },
    /// The process has a different key than the member. A new key needs a new membership.
    #[error("member {node} has a different key on record")]
    OtherKey {
        /// The member.
        node: RaftId,
    },
    /// The cluster already has a CA.
    #[error("the cluster already has a CA")]
    AlreadySecured,
    /// The cluster has no CA to replace.
    #[error("the cluster is not secured")]
    NotSecured,
    /// A CA rotation is in progress: the previous CA is still trusted.
    #[error("the previous CA is still trusted: wait until the overlap period ends, or distrust it")]
    AuthorityChanging {
        /// The end of the overlap period.
        until: UnixMillis,
    },
    /// The current CA is not the one that the command replaces.
    #[error("the CA was replaced in the meantime")]
    AuthorityReplaced,
    /// Another token has this name.
    #[error("the cluster already has a token `{name}`: choose another name")]
    TokenNameInUse {
        /// The name.
        name: Arc<str>,
    },
    /// No token has this name.
    #[error("the cluster has no token `{name}`")]
    UnknownToken {
        /// The name.
        name: Arc<str>,
    },
    /// The cluster has the largest allowed number of tokens.
    #[error("the cluster has reached its limit of {limit} tokens")]
    TooManyTokens {
        /// The limit.
        limit: u32,
    },
}
