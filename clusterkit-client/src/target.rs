//! [`Target`]: a node that a call can go to, as described by one snapshot of the topology.

use std::fmt;
use std::sync::Arc;

use clusterkit_base::latest::Loaded;
use clusterkit_core::id::{Epoch, NodeId, PartitionId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_core::topology::Topology;

use crate::NodeRef;

/// Role of a node for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TargetRole {
    /// Serves writes.
    Primary,
    /// Holds a replica, which may lag behind the primary as far as the application allows.
    Replica,
    /// Is receiving the partition's data: takes writes, serves nothing.
    Joining,
}

impl TargetRole {
    /// Returns the role as text.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Replica => "replica",
            Self::Joining => "joining",
        }
    }
}

impl fmt::Display for TargetRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Destination of one attempt: a node, its role for the partition, and the epoch of both.
///
/// Send [`partition`](Self::partition) and [`epoch`](Self::epoch) along with the request: a node
/// that knows another epoch can then respond with 421, and one retry is enough. Cloning is cheap.
#[derive(Clone)]
pub struct Target {
    node: NodeRef,
    partition: PartitionId,
    role: TargetRole,
    pub(crate) request_id: Option<u128>,
}

impl Target {
    pub(crate) fn of(
        topology: &Arc<Topology>,
        member: RaftId,
        partition: PartitionId,
        role: TargetRole,
    ) -> Option<Self> {
        let by_id = |node: &Arc<Node>| node.raft_id;
        let index = topology.nodes().binary_search_by_key(&member, by_id).ok()?;
        let node = NodeRef::new(Loaded::from(Arc::clone(topology)), index);
        Some(Self::new(node, partition, role))
    }

    #[inline]
    pub(crate) const fn new(node: NodeRef, partition: PartitionId, role: TargetRole) -> Self {
        Self {
            node,
            partition,
            role,
            request_id: None,
        }
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        &self.node.id
    }

    /// Returns the node's own address, `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.node.address
    }

    /// Returns the address of the application's service `name` on the node, `host:port`, or `None`
    /// when the node does not announce it.
    #[must_use]
    pub fn service(&self, name: &str) -> Option<&str> {
        self.node.service(name)
    }

    /// Returns the whole record of the node.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    pub(crate) fn shared_node(&self) -> Arc<Node> {
        self.node.to_shared()
    }

    /// Returns the partition.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Returns the role of the node for the partition.
    #[must_use]
    pub const fn role(&self) -> TargetRole {
        self.role
    }

    /// Returns the epoch of the partition's last ownership change: the fencing value of a write.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.topology().partition_epoch(self.partition)
    }

    /// Returns the id that all attempts of a [deduplicated](crate::Call::deduplicated) call must
    /// send.
    #[must_use]
    pub fn request_id(&self) -> Option<String> {
        self.request_id.map(|id| format!("{id:032x}"))
    }

    /// Returns the snapshot that the target was chosen from.
    #[must_use]
    pub fn topology(&self) -> &Arc<Topology> {
        self.node.topology()
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target")
            .field("node", self.id())
            .field("address", &self.address())
            .field("partition", &self.partition)
            .field("role", &self.role)
            .field("epoch", &self.epoch())
            .finish()
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.id(), self.address())
    }
}
