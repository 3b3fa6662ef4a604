//! [`TopologySource`]: the trait for fetching the topology from a node. The default is in
//! `http_source.rs`.
//!
//! A source sends one request to one node. The follower (`follow.rs`) chooses the node, and handles
//! failures.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_core::config::ConfigError;
use clusterkit_core::id::ClusterId;
use clusterkit_core::topology::Topology;
use clusterkit_http::client::HttpClient;

/// Fetches or watches the topology of a single node.
#[async_trait]
pub trait TopologySource: fmt::Debug + Send + Sync + 'static {
    /// Returns the topology that the node at `address` knows, `None` when it knows exactly `known`.
    ///
    /// # Errors
    /// [`SourceError`], whose variants say whether trying another node can help.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the request and changes nothing.
    async fn fetch(
        &self,
        address: &str,
        known: Option<&Arc<Topology>>,
    ) -> Result<Option<Arc<Topology>>, SourceError>;

    /// Watches the node at `address` for changes after the snapshot `base`.
    ///
    /// # Errors
    /// [`SourceError::Unsupported`] when the node cannot be watched; the client then polls it.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the request.
    async fn watch(
        &self,
        address: &str,
        base: Arc<Topology>,
    ) -> Result<Box<dyn TopologyFeed>, SourceError>;

    /// Returns the HTTP client with which this source reaches the nodes, if it has one.
    #[doc(hidden)] // for typed calls
    fn http(&self) -> Option<HttpClient> {
        None
    }
}

/// A stream of topologies from one node.
#[async_trait]
pub trait TopologyFeed: Send {
    /// Returns the next topology. It can contain several changes.
    ///
    /// # Errors
    /// [`SourceError`] when the feed has ended. It never starts again.
    ///
    /// # Cancel safety
    /// Nothing is lost when the future is dropped.
    async fn next(&mut self) -> Result<Arc<Topology>, SourceError>;
}

/// Reason why a node returned no topology.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// The node did not respond, or not with a topology. Another node, or a later retry, may
    /// succeed.
    #[error("no topology from {address}: {message}")]
    Unavailable {
        /// The address of the node.
        address: String,
        /// What happened, in one line.
        message: String,
    },
    /// The node cannot be watched, but it can be polled.
    #[error("{address} cannot be watched: {message}")]
    Unsupported {
        /// The address of the node.
        address: String,
        /// Its response.
        message: String,
    },
    /// The cluster uses something that this version does not know, for example a hash algorithm.
    /// Every node publishes the same topology, and guessing would send keys to the wrong nodes.
    #[error("the topology of {address} cannot be used by this client")]
    Incompatible {
        /// The address of the node.
        address: String,
        /// The setting that this version does not know.
        source: ConfigError,
    },
    /// The node belongs to another cluster than the client: its address was reused.
    #[error("{address} belongs to cluster {found}, not to {expected}")]
    ForeignCluster {
        /// The address of the node.
        address: String,
        /// The cluster connected to.
        expected: ClusterId,
        /// The cluster found.
        found: ClusterId,
    },
}
