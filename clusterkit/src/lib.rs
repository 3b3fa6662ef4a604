//! Embeddable cluster coordination: membership, partitioning, failover and rebalancing for your
//! application.
//!
//! Each instance of the application starts a [`ClusterKit`] node, configured by [`Options`]. The
//! nodes form a cluster without an external coordinator.
//!
//! - **Raft** replicates the cluster's metadata: the members, and the placement of partitions. The
//!   Raft leader detects failed nodes from their heartbeats, and plans failovers and rebalances.
//! - **Partitions.** A key hashes to one of a fixed number of partitions, each with a primary and
//!   replicas. Every node has the whole [`Topology`](cluster::Topology), so
//!   [`locate`](ClusterKit::locate) is a local lookup.
//! - **Leases** ensure that at most one process acts as the primary of a partition.
//!   [`guard`](ClusterKit::guard) runs a write under the lease, and supplies a fencing token for
//!   shared storage.
//! - **Hooks** ([`Hooks`]) tell the application when the cluster changes, and when to copy or
//!   delete a partition.
//!
//! ```no_run
//! use clusterkit::{ClusterKit, Options};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
//!     let found = node.locate(b"user:123")?;
//!     println!("partition {} is on {} (epoch {})", found.partition, found.primary.id, found.epoch);
//!     assert_eq!(found.primary.id.as_str(), "node-1"); // the only node
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! This crate does not store or replicate the application's data: the application does, or
//! `clusterkit-replica`. Routing is optional. [`client`](ClusterKit::client) sends each call to the
//! node that serves its key, `routing::OwnerLayer` (feature `tower`) forwards HTTP and gRPC
//! requests to that node, and [`ask`](ClusterKit::ask) sends a request to another member over the
//! cluster's connections.
//!
//! The protocol is in `clusterkit-core`, Raft in `clusterkit-raft`, the HTTP endpoints in
//! `clusterkit-http`, and the client for applications outside the cluster in `clusterkit-client`.
//!
//! The manual, which these pages cite, is in the repository.
//!
//! # Where to look
//!
//! | to | see |
//! | --- | --- |
//! | start and stop a node | [`Options`], [`ClusterKit`], [`options`], [`error`] |
//! | find a key, and send requests to its owner | [`cluster`], [`id`], [`client`], `routing` |
//! | act as the owner, and move data | [`ownership`], [`hooks`], [`event`], [`merge`], [`delegation`] |
//! | watch a cluster | [`status`], [`alarm`], [`metrics`], [`log`] |
//! | change a cluster | [`admin`], [`explain`], [`load`], [`policy`] |
//! | replace a part | [`placement`], [`transport`], [`net`], [`storage`], [`disk`], [`engine`] |
//!
//! # Cargo features
//!
//! | feature | effect |
//! | --- | --- |
//! | `dashboard` (default) | Every node serves a dashboard at `/ui/` |
//! | `tower` | Adds the module `routing` and `ClusterKit::serve`, for applications on axum, tonic or tower |
//! | `axum` | Lets axum handlers take `OwnedKey`, and `OwnerLayer` work under `nest`. Enables `tower` |
//! | `grpc` | Adds `Options::grpc`, and gRPC between nodes. Enables `tower` |
//! | `etcd` | Adds `etcd::Etcd`, to use an existing etcd in place of embedded Raft |
//! | `clap` | Adds `options::NodeArgs`: the options of a node as command-line flags |
//! | `opentelemetry` | Continues the trace of the sender in the span of each request |
//! | `testing` | Adds `testing::TestCluster`: a cluster in one process, for the tests of an application |
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod admin;
mod config;
mod discovery;
mod driver;
mod endpoints;
pub mod error;
pub mod hooks;
mod lifecycle;
mod member;
mod node;
pub mod ownership;
mod peers;
mod planning;
mod rt;
mod security;
mod service;
mod telemetry;
#[cfg(feature = "testing")]
pub mod testing;

pub mod cluster {
    //! What a node knows of its cluster: the members, the location of each partition, and the
    //! custom data.
    //!
    //! [`topology`](crate::ClusterKit::topology) returns the current [`Topology`], an immutable
    //! snapshot that answers lookups. [`status`](crate::status) says whether the cluster is
    //! healthy.

    pub use clusterkit_client::NodeRef;
    pub use clusterkit_core::config::ClusterConfig;
    pub use clusterkit_core::control::View;
    pub use clusterkit_core::level::FEATURE_LEVEL;
    pub use clusterkit_core::node::{Drain, Node, NodeSpec, NodeStatus};
    pub use clusterkit_core::state::ClusterState;
    pub use clusterkit_core::time::{Instant, UnixMillis};
    pub use clusterkit_core::topology::{Location, Topology};

    pub use crate::admin::custom_data::{Cas, DataValue, DataWatch};
    pub use crate::lifecycle::shutdown::StopCause;
    pub use crate::node::{ClusterInfo, Located};
}

pub mod delegation {
    //! Lets another process act as the owner of a partition, as `clusterkit-agent` does for its
    //! application.
    //!
    //! A job in this process is dropped when its ownership ends. Another process cannot be dropped:
    //! it stops when it is told to, or at a time that it was given in advance. A [`Delegation`]
    //! makes other nodes wait until that process has stopped.

    pub use crate::node::delegation::Delegation;
}

pub mod id {
    //! The identifiers of nodes, partitions and plans, and the counters that order the changes of a
    //! cluster.

    pub use clusterkit_core::id::{
        ClusterId, Epoch, EventSeq, Incarnation, LogIndex, NodeId, PartitionId, PlanId, RaftId,
        StageId,
    };
}

pub mod input {
    //! Parses the application's own flags and variables as the node parses its options: white space
    //! and quotes around a value are ignored. An error describes a valid value.

    pub use clusterkit_base::input::{address, bearer, clean, duration, path, value};
}

pub mod load {
    //! The load of a cluster, and balancing by it.
    //!
    //! Every node measures the work under [`guard`](crate::ClusterKit::guard), and `GET /v1/load`
    //! shows it. With [`Options::balance`](crate::Options::balance), the leader moves primaries
    //! from busy nodes to others. [`Load`] adds what only the application knows.

    pub use clusterkit_core::load::{
        BalanceMode, Balancing, LoadMeasure, LoadStep, StepCause, TakenStep,
    };

    pub use crate::node::load::Load;
}

pub mod log {
    //! A writer for the application's log output that cannot stall the node.

    pub use crate::rt::log_output::{LogOutput, exit_code};
}

pub mod options {
    //! The values and traits that the methods of [`Options`](crate::Options) take, and the
    //! [`Settings`] that result.

    pub use clusterkit_base::tasks::Execution;
    pub use clusterkit_core::hash::{
        CustomHash, HashAlgorithm, KeyHasher, Reduction, check_hasher,
    };

    pub use crate::config::environment::{Entropy, Environment};
    pub use crate::config::handlers::Answerer;
    #[cfg(feature = "clap")]
    pub use crate::config::options::NodeArgs;
    pub use crate::config::options::Settings;
    pub use crate::config::profile::{Profile, STOP_LIMIT};
    pub use crate::config::program_store::{ProgramStore, Volatile};
    pub use clusterkit_base::clock::{Clock, SystemClock};
}

pub mod policy {
    //! The write policy: where the primaries are placed, and which acknowledgements their writes
    //! wait for.

    pub use clusterkit_core::config::{AckMode, WritePolicy};
}

#[cfg(feature = "tower")]
pub mod routing {
    //! Serves each HTTP or gRPC request on the node that owns its key. Put an [`OwnerLayer`] around
    //! the application's routes.

    pub use clusterkit_http::tower::{Body, Endpoints, StreamedBody};

    pub use crate::service::tower::{ByOwner, OwnedKey, OwnerLayer};
}

pub mod status {
    //! The status of the cluster: a list of findings, of which the worst determines the verdict.
    //!
    //! ```no_run
    //! # async fn run(node: clusterkit::ClusterKit) {
    //! use clusterkit::status::Severity;
    //!
    //! let mut status = node.status();
    //! loop {
    //!     for finding in &status.findings {
    //!         if finding.severity >= Severity::Degraded {
    //!             println!("{}: {}", finding.code, finding.cause);
    //!         }
    //!     }
    //!     status = node.status_changed(&status).await;
    //! }
    //! # }
    //! ```

    pub use clusterkit_core::health::{Health, HealthReport, UnhealthyReport};
    pub use clusterkit_core::status::{Finding, Severity, Status, Verdict, Votes};
}

pub mod metrics {
    //! The application's own metrics in `GET /metrics`, through
    //! [`register_metrics`](crate::ClusterKit::register_metrics).
    //!
    //! Metric names get the prefix `clusterkit_`. Begin your names with `app_`, which ClusterKit
    //! never uses for its own metrics, and use only ASCII letters, digits and `_`.

    pub use clusterkit_core::control::ControlStats;

    pub use crate::node::NodeMetrics;
    pub use crate::telemetry::durations::DurationHistogram;
    pub use crate::telemetry::families::{Counters, Gauges, Metric};
}

pub mod transport {
    //! How nodes reach each other. You can replace one of two layers:
    //!
    //! | implement | to replace | and pass it to |
    //! | --- | --- | --- |
    //! | [`Network`] | the connections below HTTP and TLS, as for a proxy, a tunnel or an overlay | [`Options::environment`](crate::Options::environment) |
    //! | [`CustomTransport`] | the RPCs between nodes, as for a message bus. The cluster then cannot be secured | [`Options::peer_transport`](crate::Options::peer_transport) |
    //!
    //! [`PeerTransport`] also selects between the built-in transports. [`net`](crate::net) has the
    //! types that a network uses.

    pub use clusterkit_base::net::Network;
    pub use clusterkit_base::transport::{
        CustomTransport, Inbox, PeerAddress, RpcKind, TransportError,
    };
    pub use clusterkit_http::transport::PeerTransport;
}

/// What the other crates of ClusterKit need from this one beyond its API. Any release may change
/// it.
#[doc(hidden)]
pub mod internal {
    pub use clusterkit_base::input::{shell_word, switch};
    pub use clusterkit_base::tasks::TaskGroup;
    pub use clusterkit_core::notice::{Impact, Notice};
    pub use clusterkit_core::platform::DesiredSize;
    pub use clusterkit_http::api::Problem;
    pub use clusterkit_http::api::objects::{ALARMS_PAUSED_KEY, OPERATOR_PATH};
    pub use clusterkit_http::api::v1::StatusDocument;
    pub use clusterkit_http::api::verify::Comparison;
    pub use clusterkit_http::limit::ProcessLimit;
    pub use clusterkit_http::stream::PeerStream;
    #[cfg(feature = "tower")]
    pub use clusterkit_http::tower::{is_grpc, rules};

    pub use crate::config::handlers::MemberStream;
    pub use crate::config::memory::{MemoryBudget, Pool};
    pub use crate::config::snapshots::Snapshots;
    pub use crate::node::handle::NodeHandle;
    pub use crate::node::local_finding::LocalFinding;
    pub use crate::node::requests::{Attempt, WaitPermit};
    pub use crate::node::turn::Work;
    pub use crate::ownership::proof::LeaseProof;
    pub use crate::telemetry::durations::DurationSeries;
}

pub use clusterkit_base::net;
pub use clusterkit_base::{disk, engine};
pub use clusterkit_client as client;
pub use clusterkit_core::alarm;
pub use clusterkit_core::event;
pub use clusterkit_core::explain;
pub use clusterkit_core::merge;
pub use clusterkit_core::placement;
#[cfg(feature = "etcd")]
pub use clusterkit_etcd as etcd;
pub use clusterkit_raft::storage;
pub use config::options::Options;
#[doc(inline)]
pub use hooks::Hooks;
pub use node::ClusterKit;
#[doc(inline)]
pub use ownership::Owned;
