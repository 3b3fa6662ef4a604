//! The two required options, and the defaults of all others.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::config::ClusterConfig;
use clusterkit_core::coordinator::FORGET_DELAY;
use clusterkit_core::health::ApplicationReport;
use clusterkit_core::level::FEATURE_LEVEL;
use clusterkit_core::placement::MinimalMove;
use clusterkit_http::transport::PeerTransport;
use clusterkit_raft::STANDBYS_MAX;

use super::Options;
use super::etcd::EtcdVariables;
use super::settings::{Fixed, LoadOptions, Reception, Requested};
use crate::config::environment::Environment;
use crate::config::handlers::Answerers;
use crate::config::profile::Profile;
use crate::hooks::{HookSettings, Hooks};

/// # Required options
impl Options {
    /// Returns the options of the node `id`, which listens on `address` (`host:port`, or `:port`
    /// for every interface). With an empty data directory and without [`join`](Self::join), the
    /// node bootstraps a new cluster, unless a cluster that is missing this node contacts it within
    /// 0.6 s.
    pub fn new(id: impl Into<String>, address: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            address: address.into(),
            advertise: None,
            peer_address: None,
            peer_transport: PeerTransport::default(),
            name: None,
            seeds: Vec::new(),
            bootstrap: None,
            expect: None,
            data_dir: PathBuf::from("./clusterkit-data"),
            directory: None,
            config: ClusterConfig::default(),
            requested: Requested::default(),
            fixed: Fixed::default(),
            key_hasher: None,
            services: BTreeMap::new(),
            zone: String::new(),
            feature_level: FEATURE_LEVEL,
            engine: None,
            etcd: EtcdVariables::default(),
            max_voters: 5,
            standbys: STANDBYS_MAX,
            profile: Profile::default(),
            lease: None,
            join_timeout: Duration::from_secs(30),
            leave_timeout: None,
            forget_delay: FORGET_DELAY,
            is_on_kubernetes: None,
            is_in_pod: false,
            catch_signals: false,
            delegates_ownership: false,
            stop_limit: None,
            blocked_limit: Duration::from_secs(10),
            scrub_interval: Duration::from_hours(1),
            lasting_files: Vec::new(),
            memory: None,
            store_memory: None,
            application: ApplicationReport::default(),
            skipped_entries: Vec::new(),
            removed_fields: Vec::new(),
            checks_every_write: false,
            lock_grace: Duration::from_secs(60),
            request_id_window: Duration::ZERO,
            load: LoadOptions::default(),
            legacy_addresses: false,
            hooks: Arc::new(Hooks::default()),
            hook_settings: HookSettings::default(),
            strategy: Arc::new(MinimalMove::default()),
            storage: None,
            store: None,
            is_stateless: false,
            answerers: Answerers::default(),
            program: None,
            environment: Environment::default(),
            token: None,
            is_secure: false,
            is_guarded: false,
            reception: Reception::default(),
        }
    }
}
