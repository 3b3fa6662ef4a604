//! Replicated partitions for programs that do not want to write replication.
//!
//! A program describes the data of one partition and its changes as a [`State`]. [`Replica`] keeps a copy on several nodes
//! of a [ClusterKit](clusterkit) cluster, in the same order of changes on each. Writes survive the loss of nodes, reads
//! are as new as the program asks for, and jobs run on one node at a time.
//!
//! The data is in memory, and every operation is on the disk of each copy before a write is acknowledged.
//! `docs/replicate.md` leads from a `BTreeMap` in one process to a replicated service.

mod ack;
mod engine;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod monitor;
mod net;
mod persist;
mod position;
mod protocol;
mod replica;
mod store;

pub use ack::Ack;
pub use clusterkit::{ClusterKit, Epoch, NoToken, Options, PartitionId, StartError, UnixMillis};
#[cfg(feature = "axum")]
pub use clusterkit::{OwnedKey, OwnerLayer};
pub use error::Error;
pub use position::{Position, Write, Written};
pub use replica::{Fresh, OwnedPartition, Replica};
pub use store::{InMemory, Snapshot, State, Store, StoreError};
