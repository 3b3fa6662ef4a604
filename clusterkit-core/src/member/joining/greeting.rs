//! The discovery messages with which nodes find each other.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, DiskId, Incarnation, NodeId, RaftId};
use crate::time::UnixMillis;

/// A process of a node, and its address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built by the driver for every greeting"
)]
pub struct Peer {
    /// The operator's id of the node.
    pub node: NodeId,
    /// The data directory that the process runs on.
    pub disk: DiskId,
    /// The incarnation of the process on that directory.
    pub incarnation: Incarnation,
    /// Its id in the control plane, `None` before it is a member.
    pub raft_id: Option<RaftId>,
    /// The address at which other nodes reach it, `host:port`.
    pub address: Arc<str>,
}

/// A discovery message, used as both request and response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::exhaustive_structs, reason = "a message: every field is sent")]
pub struct Greeting {
    /// The process that sends the greeting.
    pub from: Peer,
    /// The sequence number of the greeting within the process. It identifies stale greetings that
    /// arrive late.
    pub number: u64,
    /// The cluster that the node belongs to, or belonged to before it left.
    pub cluster: Option<ClusterId>,
    /// The cluster name that the node's operator configured.
    pub cluster_name: Option<String>,
    /// The node's state in its search for a cluster.
    pub standing: SearchState,
    /// Whether the address of the receiver is one of the sender's seeds.
    pub is_seed: bool,
    /// Whether the process is about to stop.
    pub is_stopping: bool,
    /// Other nodes that it knows, at most [`KNOWN_MAX`](super::KNOWN_MAX). A member's response to
    /// another member includes the requester.
    pub knows: Vec<Peer>,
    /// In a response: whether the requester was admitted in a history that the cluster has
    /// abandoned.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub disowns: bool,
    /// The log index at which the generation of the cluster began: see
    /// [`crate::state::ClusterState::generation`].
    #[serde(default, skip_serializing_if = "is_first")]
    pub generation: u64,
    /// When the longest-serving member has joined. `None` unless the sender is a member of a
    /// settled cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_join: Option<UnixMillis>,
    /// The feature level of the sender's build, whatever level it announces. 0 from a build below
    /// level 13.
    #[serde(default)]
    pub build_level: u32,
    /// The feature level of the cluster in the sender's state. 0 from a build below level 13, or
    /// without a state.
    #[serde(default)]
    pub cluster_level: u32,
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_first(generation: &u64) -> bool {
    *generation == 0
}

/// The state of a node in its search for a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_enums,
    reason = "a message: every reader handles every case"
)]
pub enum SearchState {
    /// The node has never been in a cluster and looks for one.
    Looking {
        /// The node that this node backs as founder of a new cluster.
        backs: DiskId,
        /// Whether the node may bootstrap a cluster itself. Usually a seed list must contain it.
        may_form: bool,
        /// Whether the node's operator requires it to bootstrap the cluster.
        insists: bool,
    },
    /// The node belongs to a cluster and looks for its members.
    Returning,
    /// The node is a member of a cluster.
    Member {
        /// Whether the cluster is settled: it will not be abandoned.
        settled: bool,
    },
}
