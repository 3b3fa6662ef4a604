//! [`NodeRef`]: the result of a lookup, which borrows its node from a snapshot of the topology.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use clusterkit_base::latest::Loaded;
use clusterkit_core::node::Node;
use clusterkit_core::topology::Topology;

/// A member in one snapshot of the topology. It dereferences to the [`Node`], and keeps the
/// snapshot alive.
///
/// A lookup creates it without changing a shared reference count, so threads that look up keys do
/// not slow each other down.
pub struct NodeRef {
    topology: Loaded<Topology>,
    /// The index of the node in [`Topology::nodes`].
    index: usize,
}

impl NodeRef {
    #[doc(hidden)] // for the node's lookups
    #[inline]
    #[must_use]
    pub fn new(topology: Loaded<Topology>, index: usize) -> Self {
        debug_assert!(index < topology.nodes().len(), "the node is no member");
        Self { topology, index }
    }

    /// Returns the snapshot that the node is from.
    #[must_use]
    pub fn topology(&self) -> &Arc<Topology> {
        &self.topology
    }

    /// Returns the node as a value that does not keep the snapshot alive.
    #[must_use]
    pub fn to_shared(&self) -> Arc<Node> {
        Arc::clone(&self.topology.nodes()[self.index])
    }
}

impl Deref for NodeRef {
    type Target = Node;

    #[inline]
    fn deref(&self) -> &Node {
        &self.topology.nodes()[self.index]
    }
}

impl Clone for NodeRef {
    fn clone(&self) -> Self {
        Self::new(Loaded::from(Arc::clone(&self.topology)), self.index)
    }
}

impl fmt::Debug for NodeRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Node::fmt(self, f)
    }
}
