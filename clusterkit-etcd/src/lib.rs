//! Runs a ClusterKit cluster on an existing etcd, and follows its topology from there.
//!
//! [`Etcd`] has the endpoints, the TLS settings and the user. Both nodes and clients use it:
//!
//! - **Nodes** take it as their control plane, with the default feature `engine`. etcd then
//!   replaces the embedded Raft log and its election, so one surviving node is enough. Heartbeats,
//!   leases and failure detection stay between the nodes.
//! - **Clients** take an [`EtcdSource`], and need no address of a node. With
//!   `default-features = false`, they do not link the control plane.
//!
//! ```
//! use clusterkit_client::Client;
//! use clusterkit_etcd::{Etcd, EtcdSource};
//!
//! async fn connect(ca: &str, password: &str) -> Result<Client, Box<dyn std::error::Error>> {
//!     let etcd = Etcd::new("https://etcd-0:2379,https://etcd-1:2379,https://etcd-2:2379")
//!         .ca(ca)
//!         .user("orders-client", password);
//!     Ok(EtcdSource::new(&etcd, "orders")?.into_builder().connect().await?)
//! }
//!
//! // Settings can be checked without connecting: `https://` needs a CA.
//! assert!(Etcd::new("http://etcd-0:2379").validate().is_ok());
//! assert!(Etcd::new("https://etcd-0:2379").validate().is_err());
//! ```
//!
//! The crate uses three calls of etcd's v3 gRPC API: `Txn`, `Watch` and `Authenticate`. It builds
//! without `protoc`. It keeps all keys of a cluster below one prefix, takes no etcd leases, and
//! never compacts or defragments etcd. It does not discover etcd's members: it uses the endpoints
//! that it is given.
//!
//! # Cargo features
//!
//! The only feature, `engine`, adds the control plane for nodes, and is on by default.
#![cfg_attr(docsrs, feature(doc_cfg))]

mod client;
#[cfg(feature = "engine")]
mod engine;
mod options;
mod public;
mod source;

pub use clusterkit_core::config::ConfigError;
pub use options::Etcd;
pub use source::EtcdSource;
