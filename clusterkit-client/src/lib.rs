//! Topology-aware client of a ClusterKit cluster: finds the node that serves a key, and finds it
//! again when the cluster changes.
//!
//! [`Client`] holds an immutable [`Topology`] snapshot, and watches one node for updates.
//! [`Client::call`] routes by that snapshot. It tries the next replica when a node does not
//! respond, refreshes the topology when a key has moved, and otherwise retries with jittered
//! exponential backoff. It never exceeds the deadline.
//!
//! This example writes to the key-value store that `cargo xtask dev` runs in the repository:
//!
//! ```no_run
//! use clusterkit_client::Client;
//! use clusterkit_client::http::{HttpClient, HttpRequest};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::connect(["127.0.0.1:28001", "127.0.0.1:28002"]).await?;
//!     let http = HttpClient::default();
//!     let call = client.call(b"user:1").service("kv");
//!     let request = HttpRequest::post("/kv/set").body(r#"{"key":"user:1","value":"Jane"}"#);
//!     let response = call.send_http(&http, request).await?;
//!     assert!(response.is_success());
//!     Ok(())
//! }
//! ```
//!
//! A client needs a tokio runtime from the call of [`Client::connect`] onwards, because its
//! background task runs on that runtime.
//!
//! [`typed`] has commands and queries that need no route and no handler. [`Call::send`] takes a
//! closure for any other protocol, and [`Client::scatter`] calls for many keys with one request per
//! node. [`Call::deduplicated`] retries a write that must happen once, and [`lock`] has locks. The
//! client stores no data, and is not a member of the cluster. The embedded node is in the crate
//! `clusterkit`.
//!
//! The manual, which these pages cite, is in the repository.
//!
//! # Cargo features
//!
//! | feature | effect |
//! | --- | --- |
//! | `reqwest` | Implements [`CallFailure`] for the errors of reqwest |
//! | `tonic` | Implements [`CallFailure`] for the errors of tonic |
//! | `opentelemetry` | Sends the trace context with requests to nodes |
#![cfg_attr(docsrs, feature(doc_cfg))]

mod backup;
mod breaker;
mod budget;
mod builder;
mod call;
mod client;
mod error;
mod follow;
#[cfg(any(feature = "reqwest", feature = "tonic"))]
mod foreign;
mod http_source;
pub mod lock;
mod node_ref;
mod request_id;
mod retry;
mod round_robin;
mod routing;
mod shared;
mod source;
mod target;
pub mod typed;

pub use backup::{BackupClient, BackupError, BackupPhase, BackupProgress, BackupSummary};
pub use budget::RetryBudget;
pub use builder::ClientBuilder;
pub use call::Call;
pub use call::scatter::Scatter;
pub use client::Client;
pub use clusterkit_base::net;
pub use clusterkit_core::config::ConfigError;
pub use clusterkit_core::hash::{CustomHash, HashAlgorithm, KeyHasher, Reduction};
pub use clusterkit_core::id::{ClusterId, DiskId, Epoch, Incarnation, NodeId, PartitionId, RaftId};
pub use clusterkit_core::merge;
pub use clusterkit_core::node::{Drain, Node, NodeSpec, NodeStatus};
pub use clusterkit_core::security::{Grant, Permission};
pub use clusterkit_core::text::describe;
pub use clusterkit_core::time::UnixMillis;
pub use clusterkit_core::topology::{Location, LookupError, Topology};
pub use clusterkit_http::api::verify;
pub use clusterkit_http::client as http;
pub use clusterkit_tls::{Token, TokenError};
pub use error::{CallError, ConnectError, NodeFailure, RefreshError};
pub use http_source::{HttpSource, HttpSourceTimeouts, secured_http};
pub use node_ref::NodeRef;
pub use retry::{
    CallFailure, CallOutcome, Decision, ExponentialBackoff, FailedAttempt, RetryPolicy,
};
pub use round_robin::RoundRobinClient;
pub use routing::{Candidate, DefaultRouting, ReadFrom, RouteRequest, RoutingPolicy, ZoneRouting};
pub use source::{SourceError, TopologyFeed, TopologySource};
pub use target::{Target, TargetRole};
