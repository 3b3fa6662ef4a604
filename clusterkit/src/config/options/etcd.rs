//! [`EtcdVariables`]: etcd as the control plane, from the environment. `variables.rs` reads the
//! values.

use std::path::PathBuf;
use std::sync::Arc;

use clusterkit_base::engine::ControlEngine;
use clusterkit_base::net::Network;
use clusterkit_core::config::ConfigError;

/// The values of `CLUSTERKIT_ETCD` and the variables that belong to it, with the content of their
/// files.
#[derive(Clone, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct EtcdVariables {
    pub(super) endpoints: Option<String>,
    pub(super) prefix: Option<String>,
    pub(super) ca: Option<Vec<u8>>,
    pub(super) certificate: Option<(Vec<u8>, Vec<u8>)>,
    pub(super) certificate_files: Option<(PathBuf, PathBuf)>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

impl EtcdVariables {
    /// Returns the engine that the variables describe, or `None` if none is set. A node must never
    /// bootstrap a Raft cluster because its etcd settings were incomplete, or not compiled in.
    pub(super) fn engine(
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
        if let Some((chain, key)) = self.certificate_files.clone() {
            etcd = etcd.reload_client_certificate(move || {
                let [chain, key] =
                    [&chain, &key].map(|file| crate::config::files::read_file(file).ok());
                chain.zip(key)
            });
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
