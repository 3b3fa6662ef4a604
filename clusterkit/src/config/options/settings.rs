//! [`Settings`]: the options of a node after `validate.rs` has checked them. The files beside it
//! have the builder.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::disk::Directory;
use clusterkit_base::engine::ControlEngine;
use clusterkit_base::net::Network;
use clusterkit_base::storage::Storage;
use clusterkit_base::tasks::Execution;
use clusterkit_core::config::{ClusterConfig, ConfigChange, WritePolicy};
use clusterkit_core::hash::HashAlgorithm;
use clusterkit_core::health::ApplicationReport;
use clusterkit_core::id::NodeId;
use clusterkit_core::load::Balancing;
use clusterkit_core::placement::PlacementStrategy;
use clusterkit_http::server::LoopbackGuard;
use clusterkit_http::transport::PeerTransport;
use clusterkit_tls::Token;
use non_structural_derive::non_structural_derive;

use crate::config::address::HostPort;
use crate::config::environment::Environment;
use crate::config::handlers::{Answerers, Program};
use crate::config::memory::MemoryBudget;
use crate::config::profile::Timing;
use crate::config::program_store::ProgramStore;
use crate::hooks::{HookSettings, Subscriber};

/// The name of the default control plane.
pub(crate) const RAFT: &str = "raft";

/// Validated options.
#[derive(Clone)]
#[non_structural_derive(Send, Sync)]
pub struct Settings {
    pub(crate) id: NodeId,
    /// Whether `id` is a placeholder, which the node replaces with a generated id when it starts.
    pub(crate) generates_id: bool,
    pub(crate) listen: HostPort,
    pub(crate) advertise: Option<HostPort>,
    pub(crate) peer_address: Option<HostPort>,
    pub(crate) peer_transport: PeerTransport,
    /// `None`: derived from the id.
    pub(crate) name: Option<String>,
    pub(crate) seeds: Vec<HostPort>,
    pub(crate) bootstrap: Option<bool>,
    /// 0 if the application has not set it.
    pub(crate) expect: usize,
    pub(crate) directory: Arc<dyn Directory>,
    pub(crate) config: ClusterConfig,
    pub(crate) fixed: Fixed,
    pub(crate) services: BTreeMap<String, HostPort>,
    pub(crate) zone: String,
    pub(crate) requested: Requested,
    pub(crate) feature_level: u32,
    /// The control plane, unless it is Raft.
    pub(crate) engine: Option<Arc<dyn ControlEngine>>,
    pub(crate) max_voters: u32,
    pub(crate) standbys: u32,
    pub(crate) timing: Timing,
    pub(crate) join_timeout: Duration,
    pub(crate) leave_timeout: Option<Duration>,
    pub(crate) forget_delay: Duration,
    pub(crate) is_on_kubernetes: bool,
    pub(crate) catch_signals: bool,
    pub(crate) delegates_ownership: bool,
    pub(crate) stop_limit: Duration,
    pub(crate) blocked_limit: Duration,
    pub(crate) scrub_interval: Duration,
    pub(crate) lasting_files: Vec<String>,
    pub(crate) memory: MemoryBudget,
    pub(crate) store_memory: usize,
    pub(crate) application: ApplicationReport,
    pub(crate) lock_grace: Duration,
    pub(crate) request_id_window: Duration,
    pub(crate) load: LoadOptions,
    pub(crate) legacy_addresses: bool,
    pub(crate) hooks: Arc<dyn Subscriber>,
    pub(crate) hook_settings: HookSettings,
    pub(crate) strategy: Arc<dyn PlacementStrategy>,
    pub(crate) storage: Option<Arc<dyn Storage>>,
    pub(crate) store: Option<Arc<dyn ProgramStore>>,
    pub(crate) is_stateless: bool,
    pub(crate) answerers: Answerers,
    pub(crate) program: Option<Program>,
    pub(crate) environment: Environment,
    /// The network without the cluster's TLS, for the application's ports and for greetings with
    /// the join token.
    pub(crate) open_network: Arc<dyn Network>,
    pub(crate) protection: Protection,
    pub(super) is_secured: bool,
    pub(crate) reception: Reception,
}

/// Cluster settings that the application set explicitly. A cluster with other values rejects the
/// node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fixed {
    pub(crate) cluster_name: Option<String>,
    pub(crate) partition_count: Option<u32>,
    pub(crate) hash: Option<HashAlgorithm>,
}

/// Settings that the application set explicitly, and that a running cluster does not adopt from a
/// node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requested {
    pub(crate) policy: WritePolicy,
    pub(crate) config: ConfigChange,
    pub(crate) strict_lease: Option<bool>,
    pub(crate) events_kept: Option<u32>,
    pub(crate) weight: Option<u32>,
}

/// How the options protect the port of the node.
#[derive(Clone, Debug)]
pub(crate) enum Protection {
    /// No option is set: the port must be on the loopback interface, or the directory belongs to a
    /// secured cluster.
    Unset,
    /// Something else guards the network.
    Guarded,
    /// The cluster is secured. If there is a token, all nodes share it.
    Secured(Option<Token>),
}

/// The options for how a node serves clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reception {
    /// Whether unauthenticated callers may read the state of the cluster.
    pub(crate) open_reads: bool,
    /// Whether the health and the metrics can also be read without encryption.
    pub(crate) plain_reads: bool,
    /// Further origins whose pages may change the cluster.
    pub(crate) origins: Vec<String>,
    /// The files with the certificate for clients, and its key.
    pub(crate) certificate: Option<(PathBuf, PathBuf)>,
    /// Whether the gRPC services for clients are served.
    #[cfg(feature = "grpc")]
    pub(crate) grpc: bool,
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("id", &self.id)
            .field("listen", &self.listen)
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}

impl Settings {
    /// Returns the number of partitions of a cluster that this node bootstraps.
    #[must_use]
    pub const fn partitions(&self) -> u32 {
        self.config.partition_count
    }

    /// Returns [`Options::store_memory`](crate::Options::store_memory), by which an application's
    /// own store can size itself too.
    #[must_use]
    pub const fn store_memory(&self) -> usize {
        self.store_memory
    }

    /// Returns how many hooks may run at once.
    #[must_use]
    pub const fn hooks_at_once(&self) -> usize {
        self.hook_settings.at_once
    }

    /// Returns the node's data directory. The application may keep files of its own there.
    #[must_use]
    pub fn directory(&self) -> Arc<dyn Directory> {
        Arc::clone(&self.directory)
    }

    /// Returns the network of the node. The application may listen on ports of its own there.
    #[must_use]
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::clone(&self.environment.network)
    }

    /// Returns whether the node takes part only in a secured cluster: because of `Options::secure`
    /// or `Options::token`, or because its data directory belongs to one. A directory that cannot
    /// be read counts as secured.
    #[must_use]
    pub const fn is_secured(&self) -> bool {
        self.is_secured
    }

    /// Returns where the node does work that blocks.
    #[must_use]
    pub fn execution(&self) -> Execution {
        self.environment.execution
    }

    /// Returns the guard that the ports of this node need if it is not secured and listens on
    /// loopback.
    pub(crate) fn loopback_guard(&self) -> LoopbackGuard {
        let addresses = [&self.advertise, &self.peer_address].into_iter().flatten();
        let addresses = addresses
            .chain([&self.listen])
            .chain(self.services.values());
        let hosts = addresses.map(|address| address.host.as_str());
        LoopbackGuard::new(&self.reception.origins, hosts)
    }

    /// Returns the display name of the node.
    pub(crate) fn name(&self) -> String {
        self.name
            .clone()
            .unwrap_or_else(|| default_name(self.id.as_str()))
    }

    pub(crate) fn control_plane_name(&self) -> &str {
        self.engine.as_ref().map_or(RAFT, |engine| engine.name())
    }

    /// Returns whether the application has set the token, which is then valid until it is revoked.
    pub(crate) const fn has_token(&self) -> bool {
        matches!(self.protection, Protection::Secured(Some(_)))
    }
}

/// The options about load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadOptions {
    /// `None`: this node leaves the settings of the cluster as they are.
    pub(crate) balancing: Option<Balancing>,
    pub(crate) interval: Duration,
    pub(crate) hot_key_names: bool,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            balancing: None,
            interval: Duration::from_secs(15),
            hot_key_names: false,
        }
    }
}

/// Returns the default name of a node, as in the Go library: `node-7`, `server-7` and `7` become
/// `Server-7`.
pub(super) fn default_name(id: &str) -> String {
    let number = id
        .strip_prefix("node-")
        .or_else(|| id.strip_prefix("server-"))
        .unwrap_or(id);
    if !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()) {
        format!("Server-{number}")
    } else {
        id.to_owned()
    }
}
