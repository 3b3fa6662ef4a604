//! The options that choose the control plane of a node.

use std::sync::Arc;

use clusterkit_core::config::ConfigError;
use clusterkit_raft::engine::ControlEngine;

use super::etcd::EtcdVariables;
use super::{Options, RAFT};

impl Options {
    /// Keeps the cluster's log in `engine` instead of embedded Raft, for example in `etcd::Etcd` (feature `etcd`). It takes
    /// precedence over `CLUSTERKIT_ETCD`. All nodes of a cluster need the same control plane, and a cluster cannot change it.
    ///
    /// The nodes find each other through the engine, so they need no seeds. No node has a vote: one survivor is enough
    /// to lead. [`max_voters`](Self::max_voters) and [`standbys`](Self::standbys) have no effect.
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
        // Level 0 has no command that names the leader.
        if self.feature_level == 0 {
            let limit = format_args!("at least 1 on {name}");
            return Err(ConfigError::new("feature_level", 0, limit));
        }
        Ok(Some(engine))
    }
}
