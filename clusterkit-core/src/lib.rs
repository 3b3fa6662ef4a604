//! The sans-IO core of ClusterKit: membership, failure detection, partition placement and leases.
//!
//! **This crate is internal, and any release may change it.** Its API is the modules [`hash`],
//! [`placement`] and [`id`], and the items that `clusterkit` and `clusterkit-client` re-export.
//!
//! This example forms a cluster by applying its first command, without a network or a clock:
//!
//! ```
//! use clusterkit_core::id::{ClusterId, DiskId, LogIndex, NodeId};
//! use clusterkit_core::{command::Command, config::ClusterConfig, node::NodeSpec};
//! use clusterkit_core::{state::ClusterState, time::UnixMillis};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let bootstrap = Command::Bootstrap {
//!         cluster: ClusterId::from_bytes([1; 16]),
//!         config: ClusterConfig::default(),
//!         node: NodeSpec::new(NodeId::new("node-1")?, DiskId::from_bytes([2; 16]), "node-1:7300"),
//!         at: UnixMillis(0),
//!     };
//!     let mut state = ClusterState::new();
//!     state.apply(LogIndex(1), &bootstrap)?;
//!     assert!(state.node_by_id("node-1").is_some());
//!     // A cluster forms only once, so every node rejects a second bootstrap.
//!     assert!(state.apply(LogIndex(2), &bootstrap).is_err());
//!     Ok(())
//! }
//! ```
//!
//! # How it works
//! The cluster's metadata is a replicated state machine. A node proposes a
//! [`Command`](command::Command), Raft commits it, and every node applies it to its
//! [`ClusterState`](state::ClusterState). Applying a command is deterministic and emits
//! [events](event). Lookups read a [`Topology`](topology::Topology), an immutable snapshot of that
//! state, versioned by an epoch.
//!
//! - **Partitioning.** A key [hashes](hash) to one of a fixed number of [partitions](partition).
//!   Each has a primary and an in-sync replica set (ISR). Only an in-sync replica can be the
//!   primary.
//! - **Failure detection.** Nodes send heartbeats to the Raft leader and probe each other. The
//!   leader's [`detector`] decides which nodes are down.
//! - **Failover and rebalancing.** The leader's [`coordinator`] turns state, heartbeats and time
//!   into commands. A [`placement`] strategy computes where the replicas belong.
//! - **Balancing.** If the operator chooses it, the leader moves primaries and replicas by their
//!   measured [`load`].
//! - **Leases and fencing.** A process gets ownership tokens only while it holds a [`lease`] from
//!   the leader, so no two processes own a partition at the same time.
//! - **Membership.** [`member`] is the protocol state machine of one process, from bootstrap or
//!   join to graceful shutdown. The embedded node and the simulator drive the same code.
//! - **Authentication.** [`security`] maps a peer's key to a principal: a member, a joining node or
//!   a client.
//!
//! # What it does not do
//! The crate is `no_std` and uses no clock, thread, socket, float or randomly ordered map: time is
//! an argument, and decisions are return values. Raft is in `clusterkit-raft`, behind
//! [`ControlPlane`](control::ControlPlane). HTTP is in `clusterkit-http`, and the embedded node,
//! which applications use, in `clusterkit`. The application stores and replicates its own data, or
//! uses `clusterkit-replica`.
//!
//! The manual, which these pages cite, is in the repository.
//!
//! # Cargo features
//!
//! | feature | effect |
//! | --- | --- |
//! | `schema` | Implements `schemars::JsonSchema` for the types that HTTP documents contain |
//! | `planted` | Internal: lets the unit tests of the other crates plant a bug. The feature itself compiles no bug |
#![cfg_attr(docsrs, feature(doc_cfg))]
#![no_std]
#![deny(clippy::float_arithmetic)]

extern crate alloc;

pub mod adjust;
pub mod alarm;
mod bytes;
pub mod collections;
pub mod command;
pub mod config;
pub mod control;
pub mod coordinator;
pub mod copying;
pub mod departure;
pub mod detector;
pub mod event;
pub mod explain;
pub mod hash;
pub mod health;
pub mod hooks;
pub mod id;
pub mod intent;
pub mod lease;
pub mod level;
mod limits;
pub mod load;
pub mod member;
pub mod merge;
mod model;
pub mod node;
pub mod notice;
pub mod operation;
pub mod partition;
pub mod pause;
pub mod placement;
pub mod planted;
pub mod platform;
mod row;
#[cfg(feature = "schema")]
mod schema;
pub mod security;
pub mod slowness;
pub mod state;
pub mod status;
pub mod store;
pub mod text;
pub mod time;
pub mod topology;
pub mod voting;
