//! The storage of the control plane: the [`Storage`] trait and its two implementations.
//!
//! [`RedbStorage`] is in the data directory. [`MemoryStorage`] is for tests, and for clusters that
//! may lose their state. Check your own implementation with [`crate::testing::check_storage`].

mod file;
mod redb;
mod verify;
mod wal;

pub use clusterkit_base::storage::{
    Identity, LogRecord, MemoryStorage, Storage, StorageError, WriteOp, lock,
};

pub use self::redb::{DATABASE_FILE, RedbStorage};

/// The name of the WAL file in the data directory.
pub const WAL_FILE: &str = wal::FILE;
