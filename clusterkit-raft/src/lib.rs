//! The embedded control plane of ClusterKit: Raft with its own storage, behind core's traits.
//!
//! **This crate is internal, and any release may change it.** Its API is the conformance suites for
//! a storage in [`testing`], and [`storage`], which `clusterkit` re-exports.
//!
//! [`RaftControlPlane`] is the main type, built on openraft. The members use it to agree on a
//! durable log of commands, on the state that these commands produce, and on a leader. Storage and
//! transport are traits of `clusterkit-base`. This crate has an on-disk storage and an in-process
//! transport; the HTTP transport is in `clusterkit-http`.
//!
//! ```
//! use std::sync::Arc;
//!
//! use clusterkit_core::control::ControlPlane;
//! use clusterkit_core::{config::ClusterConfig, id::*, node::NodeSpec, time::UnixMillis};
//! use clusterkit_raft::{RaftControlPlane, RaftOptions};
//! use clusterkit_raft::{channel::ChannelNetwork, storage::MemoryStorage};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let (cluster, disk) = (ClusterId::from_bytes([1; 16]), DiskId::from_bytes([2; 16]));
//!     let transport = Arc::new(ChannelNetwork::new().transport("here:1"));
//!     let options = RaftOptions::new(cluster, RaftId::BOOTSTRAP, disk, "here:1");
//!     let storage = Arc::new(MemoryStorage::new());
//!     let control = RaftControlPlane::open(storage, transport, options).await?;
//!     let node = NodeSpec::new(NodeId::new("node-1")?, disk, "here:1");
//!     control.initialize(ClusterConfig::default(), node, UnixMillis(0)).await?;
//!     assert_eq!(control.view().state.nodes().len(), 1);
//!     control.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! This crate does not decide where data is placed or which nodes are down (core does). It does not
//! speak HTTP, admit nodes or detect failures (the embedding crate proposes commands for that). It
//! recovers from a permanent loss of quorum only on an operator's order ([`order_recovery`]), and
//! it rejects a member that returns with an empty disk under its old id.
//!
//! The manual, which these pages cite, is in the repository.

pub mod channel;
mod control_plane;
mod frames;
mod handler;
mod log;
mod member;
mod membership;
mod messages;
mod observer;
mod options;
mod recovery;
mod rpc;
mod runtime;
pub mod storage;
mod supervise;
pub mod testing;
mod types;

pub use control_plane::{InitializeError, OpenError, RaftControlPlane};
pub use options::{RaftOptions, STANDBYS_MAX};
pub use recovery::previous::{forget_previous_state, forked_state};
pub use recovery::quorum_loss::{is_recovery_ordered, order_recovery, recover, withdraw_recovery};
pub use recovery::reversion::{Rejoin, clear_reverted, find_rejoin, is_reverted, mark_reverted};
