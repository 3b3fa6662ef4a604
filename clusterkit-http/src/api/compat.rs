//! The documents of the Go releases.
//!
//! Clients, scripts and dashboards read them. Fields may be added, but never renamed or removed.
//! The field order is that of the Go releases. The node's `endpoints/handlers/go_api.rs` builds
//! most of the documents.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::operations::{PauseDocument, UnhealthyDocument};
use super::status::StatusDocument;

/// `GET /health`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthDocument {
    /// Always true: a process that responds is alive.
    pub success: bool,
    /// `healthy`.
    pub message: String,
}

/// `GET /ready`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadyDocument {
    /// Whether this node can serve its own replicas, regardless of other nodes.
    pub ready: bool,
    /// The reason why the node is not ready; absent if it is ready.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub message: Option<String>,
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// Number of partitions in the cluster.
    pub partitions: usize,
    /// Number of partitions with a live primary.
    pub valid_partitions: usize,
}

/// `GET /health/detailed`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetailedHealthDocument {
    /// Whether the node can serve its own replicas and is in contact with a quorum.
    pub healthy: bool,
    /// The id of this node.
    pub node_id: String,
    /// The name of this node.
    pub node_name: String,
    /// Whether this node is the Raft leader.
    pub is_leader: bool,
    /// Number of nodes in the cluster.
    pub node_count: usize,
    /// Number of partitions in the cluster.
    pub partition_count: usize,
    /// `Leader`, `Follower`, `Candidate`, `Learner`, `Observer`, `Joining` or `Shutdown`.
    pub raft_state: String,
    /// Time at which this node last applied an entry or received a message from the leader,
    /// RFC 3339.
    pub last_sync: String,
    /// Time since the process started, in the format of Go.
    pub uptime: String,
    /// The work that an operator has paused; absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub paused: Vec<PauseDocument>,
    /// The unhealthy statuses that nodes reported about themselves; absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub unhealthy_nodes: Vec<UnhealthyDocument>,
    /// The reason why the node is not healthy; absent if it is healthy.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub message: Option<String>,
    /// The cluster status, as in `/v1/status`; absent if the node does not belong to a cluster.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub cluster: Option<StatusDocument>,
}

/// `GET /metrics` with `Accept: application/json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricsDocument {
    /// Number of nodes in the cluster.
    pub node_count: usize,
    /// Number of partitions in the cluster.
    pub partition_count: usize,
    /// Number of requests served since the process started.
    pub request_count: u64,
    /// Number of responses with status 400 or above.
    pub error_count: u64,
    /// Time at which this node last applied an entry or received a message from the leader,
    /// RFC 3339.
    pub last_sync: String,
    /// Whether this node is the Raft leader.
    pub is_leader: bool,
    /// `Leader`, `Follower`, `Candidate`, `Learner`, `Observer`, `Joining` or `Shutdown`.
    pub raft_state: String,
    /// Time since the process started, in whole seconds.
    pub uptime_seconds: u64,
}

/// `GET /consensus/leader`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderDocument {
    /// The id of the leader.
    pub leader_id: String,
    /// The name of the leader.
    pub leader_name: String,
    /// The address of the leader.
    pub leader_ip: String,
    /// The term of the leader.
    pub term: u64,
    /// Time at which the responding node learned of the leader, RFC 3339.
    pub elected_at: String,
}

/// `GET /consensus/stats`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsensusStatsDocument {
    /// `Leader`, `Follower`, `Candidate`, `Learner`, `Observer` or `Shutdown`.
    pub state: String,
    /// The current term.
    pub term: u64,
    /// The index of the last entry in the local Raft log.
    pub last_log_index: u64,
    /// The term of the last entry in the local Raft log.
    pub last_log_term: u64,
    /// The index of the last entry that is known to be committed.
    pub commit_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// Number of other Raft members.
    pub num_peers: usize,
    /// The id of the leader; empty if there is none.
    pub leader: String,
}

/// One partition.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionDocument {
    /// The name of the partition: `partition-%d`.
    pub id: String,
    /// The id of the primary; empty if there is none.
    pub primary_node: String,
    /// The ids of the replicas without the primary, best first.
    pub replica_nodes: Vec<String>,
}

/// `GET /partitions`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionsDocument {
    /// Number of partitions.
    pub count: usize,
    /// All partitions, in ascending order.
    pub partitions: Vec<PartitionDocument>,
}

/// `GET /partitions/stats`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatsDocument {
    /// Number of partitions.
    pub total_partitions: usize,
    /// For each node id, the number of partitions of which the node is the primary.
    pub partitions_per_node: BTreeMap<String, usize>,
    /// For each node id, the number of partitions of which the node is a replica.
    pub replicas_per_node: BTreeMap<String, usize>,
}

/// `GET /partitions/key?key=`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyDocument {
    /// The key. Bytes that are not UTF-8 are replaced.
    pub key: String,
    /// The partition of the key.
    pub partition: PartitionDocument,
    /// The primary; null if there is none.
    pub primary: Option<NodeDocument>,
    /// The replicas, best first.
    pub replicas: Vec<NodeDocument>,
    /// The epoch of the topology that was used for the response.
    pub epoch: u64,
}

/// A node, in the format of the Go releases.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDocument {
    /// The id of the node.
    pub id: String,
    /// The address of the node, `host:port`.
    #[serde(default)]
    pub ip: String,
    /// Always 0. The port is part of `ip`.
    #[serde(default)]
    pub port: u32,
    /// The name of the node.
    #[serde(default)]
    pub name: String,
    /// `joining`, `active`, `draining` or `down`.
    #[serde(default)]
    pub status: String,
    /// The addresses of the services of the node, by name; absent if there are none.
    #[serde(
        default,
        deserialize_with = "null_is_empty",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub services: BTreeMap<String, String>,
}

fn null_is_empty<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// `GET /nodes?limit&offset`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodesDocument {
    /// The nodes on this page.
    pub nodes: Vec<NodeDocument>,
    /// Number of nodes in the cluster.
    pub total: usize,
    /// Maximum number of nodes on a page.
    pub limit: usize,
    /// Number of nodes before this page.
    pub offset: usize,
    /// Whether there is another page.
    pub has_more: bool,
    /// The offset of the next page.
    pub next_offset: usize,
}

/// `GET /cluster`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDocument {
    /// The cluster.
    pub cluster: ClusterBody,
    /// How keys are hashed to partitions.
    pub hash_config: HashConfigDocument,
}

/// The cluster in [`ClusterDocument`].
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterBody {
    /// The name of the cluster, as in the Go releases. The real id is in `/v1/topology`.
    pub id: String,
    /// The name of the cluster.
    pub name: String,
    /// The nodes of the cluster.
    pub nodes: Vec<NodeDocument>,
    /// The partitions.
    pub partition_map: PartitionMapDocument,
    /// The configuration.
    pub config: ClusterConfigDocument,
}

/// The partitions in [`ClusterDocument`], by name.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionMapDocument {
    /// The partitions, by their name `partition-%d`.
    pub partitions: BTreeMap<String, PartitionDocument>,
}

/// The configuration in [`ClusterDocument`].
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterConfigDocument {
    /// The name of the cluster.
    pub cluster_name: String,
    /// Number of partitions.
    pub partition_count: u32,
    /// Number of replicas that each partition should have, including the primary.
    pub replication_factor: u32,
}

/// How keys are hashed to partitions, in [`ClusterDocument`].
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HashConfigDocument {
    /// `md5`, `xxh3_64`, `fnv1a_32`, `sha256`, or a name that begins with `custom:`.
    pub algorithm: String,
    /// The bits of the digest that are used as a number.
    pub encoding: String,
    /// The format of the partition names.
    pub format: String,
    /// The number of partitions.
    pub modulo: u32,
    /// The seed; absent for `md5`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub seed: Option<u64>,
    /// `modulo` or `multiply_shift`: how the hash is reduced to a partition. Absent for `md5`,
    /// which uses modulo.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub reduce: Option<String>,
}

/// The body of `POST /join`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JoinDocument {
    /// The joining node.
    pub node: NodeDocument,
    /// The address of a separate Raft port, which only the Go releases have. May be empty.
    #[serde(default)]
    pub raft_addr: String,
}

impl JoinDocument {
    /// Creates the join request for `node`.
    #[must_use]
    pub fn new(node: NodeDocument) -> Self {
        Self {
            node,
            raft_addr: String::new(),
        }
    }
}

/// The response to `POST /join`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JoinReplyDocument {
    /// Always true.
    pub success: bool,
    /// `Node joined successfully`.
    pub message: String,
    /// The cluster and the new node.
    pub data: JoinedDocument,
}

impl JoinReplyDocument {
    /// Creates the response for the node `node_id`, which has joined `cluster_id` with `node_count`
    /// nodes.
    #[must_use]
    pub fn new(cluster_id: String, node_count: usize, node_id: String) -> Self {
        Self {
            success: true,
            message: String::from("Node joined successfully"),
            data: JoinedDocument {
                cluster_id,
                node_count,
                node_id,
            },
        }
    }
}

/// The cluster and the new node, in [`JoinReplyDocument`].
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JoinedDocument {
    /// The cluster.
    pub cluster_id: String,
    /// Number of nodes in the cluster, including the new one.
    pub node_count: usize,
    /// The new node.
    pub node_id: String,
}

/// The response to `POST /join` on a node that is not the leader, with status 307.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JoinRedirect {
    /// `not the leader`.
    pub error: String,
    /// The id of the leader.
    pub leader_id: String,
    /// The address of the leader.
    pub leader_ip: String,
    /// A human-readable description.
    pub message: String,
}

impl JoinRedirect {
    /// Creates the response that redirects to the leader.
    #[must_use]
    pub fn new(leader_id: &str, leader_ip: &str) -> Self {
        Self {
            error: String::from("not the leader"),
            leader_id: leader_id.to_owned(),
            leader_ip: leader_ip.to_owned(),
            message: format!("send the request to {leader_id} at {leader_ip}"),
        }
    }
}
