//! Replicated partitions for [ClusterKit](clusterkit) applications: write a state machine, and get
//! replication, failover and exclusive jobs.
//!
//! An application describes the data of one partition and its operations as a [`State`].
//! [`Replica`] runs that state machine on several nodes. The manual's page "A replicated state in
//! Rust" builds a replicated service with it.
//!
//! ```
//! use std::collections::BTreeMap;
//!
//! use clusterkit_replica::{Fresh, InMemory, Options, Replica, State, Write};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Kv(BTreeMap<String, String>); // one partition
//!
//! #[derive(Serialize, Deserialize)]
//! enum Op {
//!     Set(String, String),
//!     Delete(String),
//! }
//!
//! impl State for Kv {
//!     type Op = Op;
//!     type Answer = Option<String>; // the previous value
//!
//!     fn apply(&mut self, write: Write<Op>) -> Option<String> {
//!         match write.op {
//!             Op::Set(key, value) => self.0.insert(key, value),
//!             Op::Delete(key) => self.0.remove(&key),
//!         }
//!     }
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
//!     let kv = Replica::start(options, InMemory::<Kv>::default()).await?;
//!     let at = kv.partition(b"user:1");
//!     let written = kv.write(at, Op::Set("user:1".into(), "Ada".into())).await?;
//!     let after = Fresh::After(written.position);
//!     let name = kv.read(at, after, |kv| kv.0.get("user:1").cloned()).await?;
//!     assert_eq!(name.as_deref(), Some("Ada"));
//!     kv.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! # How it works
//!
//! Each partition uses primary-backup replication with an in-sync replica set (ISR), as in PacificA
//! and Kafka. The cluster's Raft group decides which replica is the primary and which ones are in
//! the ISR; the data does not pass through Raft. The primary orders the operations and sends them
//! to the other replicas, which append them to a write-ahead log (WAL). By default, a write is
//! acknowledged when the whole ISR has fsynced it. A replica that lags is removed from the ISR, and
//! catches up from the primary's log or from a snapshot.
//!
//! - [`Ack`] chooses what a write waits for, and [`Fresh`] how stale a read may be.
//! - [`Replica::run_each`] runs a job for each partition, on one node at a time.
//! - A [`State`] lives in memory. For data that is larger than memory, use `OnDisk` (feature
//!   `redb`), or implement [`Store`] for a database of your own and test it with [`check_store`].
//! - [`Replica::builder`] adds [typed calls](typed), [request ids](idempotency), a [change
//!   feed](feed), further [states] and, with the feature `axum`, locks. Any state can have
//!   [timers].
//!
//! Operations are ordered only within a partition: there are no transactions across partitions.
//!
//! The manual, which these pages cite, is in the repository.
//!
//! # Cargo features
//!
//! | feature | effect |
//! | --- | --- |
//! | `axum` | Re-exports `OwnerLayer`, turns errors into axum responses, reads `Idempotency-Key`, and serves locks |
//! | `redb` | Adds `OnDisk`, a store for data that is larger than memory |
//! | `testing` | Adds `testing::TestCluster`, which runs a [`Replica`] on several nodes in one process |
#![cfg_attr(docsrs, feature(doc_cfg))]

mod ack;
mod backup;
mod check;
mod compaction;
mod engine;
mod error;
pub mod feed;
#[doc(hidden)] // for the fuzz targets
pub mod fuzzing;
mod host;
pub mod idempotency;
#[cfg(feature = "axum")]
pub mod locks;
mod machine;
mod metrics;
mod monitor;
mod net;
#[cfg(feature = "redb")]
mod on_disk;
mod partitions;
mod persist;
mod position;
mod protocol;
mod replica;
mod replication;
mod rt;
pub mod states;
mod store;
#[cfg(feature = "testing")]
pub mod testing;
pub mod timers;
pub mod typed;

/// What the other crates of ClusterKit need from this one beyond its API. Any release may change
/// it.
#[doc(hidden)]
pub mod internal {
    #[cfg(feature = "redb")]
    pub use crate::on_disk::with_timers_that_forget_ids;
    pub use crate::store::internals::{Migrator, Rollback, Step, StoreInternals};
}

pub use ack::Ack;
pub use check::{StoreDefect, check_store};
pub use clusterkit::cluster::UnixMillis;
pub use clusterkit::error::StartError;
pub use clusterkit::id::{Epoch, PartitionId};
pub use clusterkit::ownership::NoToken;
#[cfg(feature = "axum")]
pub use clusterkit::routing::{OwnedKey, OwnerLayer};
pub use clusterkit::{ClusterKit, Options};
pub use engine::reads::Fresh;
pub use error::Error;
#[cfg(feature = "redb")]
pub use on_disk::{DiskState, DiskView, OnDisk, Transaction};
pub use position::{Position, Write, Written};
pub use replica::Replica;
pub use replica::jobs::OwnedPartition;
pub use store::in_memory::InMemory;
pub use store::{Snapshot, State, Store, StoreError, buffer};
