//! The options that choose the control plane of a node.

use std::sync::Arc;

use clusterkit_base::engine::ControlEngine;
use clusterkit_core::config::ConfigError;

use super::etcd::EtcdVariables;
use super::{Options, RAFT};

/// # The control plane
impl Options {
    /// Sets the maximum number of Raft voters: 1, 3, 5 or 7. Default 5. The leader's setting
    /// applies.
    pub fn max_voters(mut self, count: u32) -> Self {
        self.max_voters = count;
        self
    }

    /// Sets the number of standbys (Raft learners that replace failed voters): 1 or 2. Default 2.
    /// Use the same value on all nodes. Every further node is an *observer*: it adds no load to the
    /// leader, and otherwise works like any other node.
    pub fn standbys(mut self, count: u32) -> Self {
        self.standbys = count;
        self
    }

    /// Sets the feature level that this node announces. It may range from the level of the previous
    /// release to the level of this build. Default
    /// [`FEATURE_LEVEL`](crate::cluster::FEATURE_LEVEL).
    ///
    /// The cluster uses only features that all its members announce, and its level never decreases.
    /// A lower value keeps an upgrade reversible: the nodes run the new build, but features that
    /// older builds do not know stay off. A node that announces a lower level than the cluster uses
    /// does not start.
    pub fn feature_level(mut self, level: u32) -> Self {
        self.feature_level = level;
        self
    }

    /// Keeps the cluster's log in `engine` instead of embedded Raft, for example in `etcd::Etcd`
    /// (feature `etcd`). It takes precedence over `CLUSTERKIT_ETCD`. All nodes of a cluster need
    /// the same control plane, and a cluster cannot change it.
    ///
    /// The nodes find each other through the engine, so they need no seeds. No node has a vote, so
    /// a single surviving node can be the leader. [`max_voters`](Self::max_voters) and
    /// [`standbys`](Self::standbys) have no effect.
    pub fn control_plane(mut self, engine: impl ControlEngine) -> Self {
        self.engine = Some(Arc::new(engine));
        self
    }

    pub(super) fn with_etcd(
        mut self,
        change: impl FnOnce(EtcdVariables) -> Result<EtcdVariables, ConfigError>,
    ) -> Result<Self, ConfigError> {
        self.etcd = change(self.etcd)?;
        Ok(self)
    }

    /// Returns the engine, or `None` for Raft.
    pub(super) fn engine(&self) -> Result<Option<Arc<dyn ControlEngine>>, ConfigError> {
        let engine = match &self.engine {
            Some(engine) => Some(Arc::clone(engine)),
            None => self.etcd.engine(&self.environment.network)?,
        };
        let Some(engine) = engine else {
            return Ok(None);
        };
        let name = engine.name();
        if name.is_empty() || name == RAFT {
            let limit = "a name that is not empty and not `raft`";
            return Err(ConfigError::new("control_plane", name, limit));
        }
        Ok(Some(engine))
    }
}
