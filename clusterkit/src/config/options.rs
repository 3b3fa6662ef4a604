//! The configuration of one node: two required options, defaults for the rest.
//!
//! [`Options`] collects the values. [`Options::validate`] checks them and returns `Settings`
//! (`options/settings.rs`), before the node opens a file or a port. Settings that all nodes share
//! are in [`ClusterConfig`].

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::disk::Directory;
use clusterkit_base::engine::ControlEngine;
use clusterkit_base::storage::Storage;
use clusterkit_core::config::{ClusterConfig, ConfigError};
use clusterkit_core::hash::CustomHash;
use clusterkit_core::health::ApplicationReport;
use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_core::placement::PlacementStrategy;
use clusterkit_http::transport::PeerTransport;

use crate::config::environment::Environment;
use crate::config::handlers::{Answerers, Program};
use crate::config::profile::Profile;
use crate::config::program_store::ProgramStore;
use crate::hooks::{HookSettings, Subscriber};

mod etcd;
#[cfg(feature = "clap")]
mod flags;
mod internal;
mod settings;
#[cfg(test)]
mod tests;

// Rustdoc shows the methods in the order of these modules. The empty lines keep rustfmt from
// sorting them.
mod required;

mod variables;

mod joining;

mod partitions;

mod key_hasher;

mod resources;

mod policy;

mod protection;

mod application;

mod versions;

mod moves;

mod load;

mod timing;

mod platform;

mod control;

mod parts;

pub(crate) mod validate;

#[cfg(feature = "clap")]
pub use flags::NodeArgs;
pub(crate) use protection::{KEYS, has_keys};
pub use settings::Settings;
use settings::{Fixed, Reception, Requested};
pub(crate) use settings::{Protection, RAFT};

/// The options of one node.
///
/// Only the id and the address are required: pass them to [`new`](Self::new), or let
/// [`from_env`](Self::from_env) read them. Most clusters also set [`join`](Self::join) and
/// [`data_dir`](Self::data_dir). The other methods are grouped by subject:
///
/// - **The cluster:** [addresses and joining](#addresses-and-joining), [partitions and
///   replicas](#partitions-and-replicas), [the write policy](#write-policy) and
///   [security](#security-and-endpoints).
/// - **The application:** [disk and memory](#disk-and-memory), [hooks and
///   handlers](#hooks-and-handlers) and [versions](#versions-of-the-application).
/// - **Tuning:** [moves](#moves), [balancing by load](#balancing-by-load), [leases and
///   shutdown](#leases-and-shutdown), [platforms](#platforms), [the control
///   plane](#the-control-plane) and [replaceable parts](#replaceable-parts).
///
/// # Examples
/// ```
/// use clusterkit::Options;
///
/// let options = Options::new("node-2", "127.0.0.1:8081")
///     .join("127.0.0.1:8080")
///     .service("kv", "127.0.0.1:9081");
/// assert!(options.validate().is_ok());
/// assert!(Options::new("node-2", "127.0.0.1").validate().is_err());
/// ```
#[derive(Clone)]
#[must_use]
pub struct Options {
    id: String,
    address: String,
    advertise: Option<String>,
    peer_address: Option<String>,
    peer_transport: PeerTransport,
    name: Option<String>,
    seeds: Vec<String>,
    bootstrap: Option<bool>,
    expect: Option<usize>,
    data_dir: PathBuf,
    directory: Option<Arc<dyn Directory>>,
    config: ClusterConfig,
    requested: Requested,
    fixed: Fixed,
    key_hasher: Option<Result<CustomHash, ConfigError>>,
    services: BTreeMap<String, String>,
    zone: String,
    feature_level: u32,
    engine: Option<Arc<dyn ControlEngine>>,
    etcd: etcd::EtcdVariables,
    max_voters: u32,
    standbys: u32,
    profile: Profile,
    lease: Option<Duration>,
    join_timeout: Duration,
    leave_timeout: Option<Duration>,
    forget_delay: Duration,
    is_on_kubernetes: Option<bool>,
    /// Whether the environment variables show that the process runs in a Kubernetes pod.
    is_in_pod: bool,
    catch_signals: bool,
    delegates_ownership: bool,
    stop_limit: Option<Duration>,
    blocked_limit: Duration,
    scrub_interval: Duration,
    lasting_files: Vec<String>,
    memory: Option<usize>,
    store_memory: Option<usize>,
    application: ApplicationReport,
    skipped_entries: Vec<(PartitionId, Epoch, u64)>,
    removed_fields: Vec<String>,
    checks_every_write: bool,
    lock_grace: Duration,
    request_id_window: Duration,
    load: settings::LoadOptions,
    legacy_addresses: bool,
    hooks: Arc<dyn Subscriber>,
    hook_settings: HookSettings,
    strategy: Arc<dyn PlacementStrategy>,
    storage: Option<Arc<dyn Storage>>,
    store: Option<Arc<dyn ProgramStore>>,
    is_stateless: bool,
    answerers: Answerers,
    pub(crate) program: Option<Program>,
    environment: Environment,
    token: Option<String>,
    is_secure: bool,
    is_guarded: bool,
    reception: Reception,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("id", &self.id)
            .field("address", &self.address)
            .field("seeds", &self.seeds)
            .field("data_dir", &self.data_dir)
            .finish_non_exhaustive()
    }
}
