//! The options that choose the control plane of a node.

use std::sync::Arc;

use clusterkit_core::config::ConfigError;
use clusterkit_http::net::Network;
use clusterkit_raft::engine::ControlEngine;

use super::{Options, Settings};

/// The name of the default control plane.
pub(crate) const RAFT: &str = "raft";

/// The control plane that the options ask for. By default, that is Raft.
#[derive(Clone, Default)]
pub(super) struct Choice {
    engine: Option<Arc<dyn ControlEngine>>,
    pub(super) etcd: EtcdVariables,
}

/// The values of `CLUSTERKIT_ETCD` and the variables that belong to it, with the content of their files.
#[derive(Clone, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct EtcdVariables {
    pub(super) endpoints: Option<String>,
    pub(super) prefix: Option<String>,
    pub(super) ca: Option<Vec<u8>>,
    pub(super) certificate: Option<(Vec<u8>, Vec<u8>)>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

impl EtcdVariables {
    /// Returns the engine that the variables describe, or `None` if none is set. A node must never bootstrap a Raft
    /// cluster because its etcd settings were incomplete, or not compiled in.
    fn engine(
        &self,
        network: &Arc<dyn Network>,
    ) -> Result<Option<Arc<dyn ControlEngine>>, ConfigError> {
        match &self.endpoints {
            Some(endpoints) => self.etcd(endpoints, network).map(Some),
            None if *self == Self::default() => Ok(None),
            None => {
                let limit = "set, because another CLUSTERKIT_ETCD_ variable is";
                Err(ConfigError::new("CLUSTERKIT_ETCD", "", limit))
            }
        }
    }

    #[cfg(feature = "etcd")]
    fn etcd(
        &self,
        endpoints: &str,
        network: &Arc<dyn Network>,
    ) -> Result<Arc<dyn ControlEngine>, ConfigError> {
        let mut etcd = clusterkit_etcd::Etcd::new(endpoints).network(Arc::clone(network));
        if let Some(prefix) = &self.prefix {
            etcd = etcd.prefix(prefix);
        }
        if let Some(ca) = &self.ca {
            etcd = etcd.ca(ca);
        }
        if let Some((chain, key)) = &self.certificate {
            etcd = etcd.client_certificate(chain, key);
        }
        if self.user.is_some() || self.password.is_some() {
            let user = self.user.as_deref().unwrap_or_default();
            etcd = etcd.user(user, self.password.as_deref().unwrap_or_default());
        }
        etcd.validate()?;
        Ok(Arc::new(etcd))
    }

    #[cfg(not(feature = "etcd"))]
    fn etcd(&self, _: &str, _: &Arc<dyn Network>) -> Result<Arc<dyn ControlEngine>, ConfigError> {
        let limit = "unset, or the application built with the feature `etcd` of clusterkit";
        Err(ConfigError::new("CLUSTERKIT_ETCD", "...", limit))
    }
}

impl Settings {
    pub(crate) fn control_plane_name(&self) -> &str {
        self.engine.as_ref().map_or(RAFT, |engine| engine.name())
    }
}

impl Options {
    /// Keeps the cluster's log in `engine` instead of embedded Raft, for example in `etcd::Etcd` (feature `etcd`).
    /// It takes precedence over `CLUSTERKIT_ETCD`. All nodes of a cluster need
    /// the same control plane, and a cluster cannot change it.
    ///
    /// The nodes find each other through the engine, so they need no seeds. No node has a vote: one survivor is enough
    /// to lead. [`max_voters`](Self::max_voters) and [`standbys`](Self::standbys) have no effect.
    pub fn control_plane(mut self, engine: impl ControlEngine) -> Self {
        self.control.engine = Some(Arc::new(engine));
        self
    }

    pub(super) fn with_etcd(
        mut self,
        change: impl FnOnce(EtcdVariables) -> Result<EtcdVariables, ConfigError>,
    ) -> Result<Self, ConfigError> {
        self.control.etcd = change(self.control.etcd)?;
        Ok(self)
    }

    /// Returns the engine, or `None` for Raft.
    pub(super) fn engine(&self) -> Result<Option<Arc<dyn ControlEngine>>, ConfigError> {
        let engine = match &self.control.engine {
            Some(engine) => Some(Arc::clone(engine)),
            None => self.control.etcd.engine(&self.environment.network)?,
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
