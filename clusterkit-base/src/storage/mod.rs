//! The storage of the control plane: the [`Storage`] trait and its obligations.
//!
//! [`MemoryStorage`] is for tests, and for clusters that may lose their state. `clusterkit-raft`
//! has the durable implementation. A storage only handles bytes and positions; the control plane
//! defines the content. Check your own implementation with [`crate::testing::check_storage`].

mod identity;
mod memory;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::id::{ClusterId, NodeId, RaftId};

pub use self::identity::{IDENTITY_KEY, Identity, refuse_format_1};
pub use self::memory::MemoryStorage;
use crate::disk::{Directory, DirectoryLock, LockId};

/// Creates `directory` if it is missing, and takes the lock `name`.
///
/// # Errors
/// [`StorageError::Locked`] if the lock is already taken, otherwise the errors of
/// [`StorageError::of_file`].
pub fn lock(directory: &dyn Directory, name: &str) -> Result<Box<dyn DirectoryLock>, StorageError> {
    let path = directory.path();
    let made = directory.make();
    made.map_err(|source| StorageError::of_file(&path, source))?;
    match directory.lock(name) {
        Ok(Some(lock)) => Ok(lock),
        Ok(None) => Err(StorageError::Locked { path }),
        Err(source) => Err(StorageError::of_file(&path.join(name), source)),
    }
}

/// Stores the Raft log, a few metadata values and one snapshot durably.
///
/// Methods block; the control plane calls [`write`](Self::write) from one thread of its own and
/// reads from its tasks. Calls may overlap, except that only one `write` runs at a time.
///
/// # Obligations
///
/// - **Durable when it returns.** After `write` returned `Ok`, its whole batch survives a crash
///   of the process, a crash of the system and a loss of power.
/// - **Atomic and ordered.** The operations of a batch are applied in their order, as one unit.
///   After a crash, the storage contains the whole batch or no part of it, and never a batch
///   without all earlier ones. A read that overlaps a `write` also sees the whole batch or no part
///   of it.
/// - **Read your writes.** After `write` returned `Ok`, every new read sees the batch.
/// - **Errors are final.** After `write` failed, the state of its batch is unknown. The control
///   plane then stops this node; the storage may refuse every further call.
/// - **No silent corruption.** A read returns the bytes that were written, or it fails. An
///   implementation that cannot rely on its medium must store checksums.
/// - **Any bytes.** Records, values and snapshots are binary, and an empty one differs from a
///   missing one. A record has up to 4 MiB plus 1 KiB. A snapshot has up to 1 GiB. With an external
///   control plane, a metadata value can have up to 1 GiB too. A batch may have thousands of
///   operations.
/// - **Any index below 2^63.** The first index is 0, and each recovery from a lost quorum skips
///   about 10^12.
pub trait Storage: fmt::Debug + Send + Sync + 'static {
    /// Applies `batch` atomically and durably.
    ///
    /// # Errors
    /// [`StorageError`]; whether the batch was applied is then unknown.
    fn write(&self, batch: &[WriteOp]) -> Result<(), StorageError>;

    /// Returns the first and last index in the Raft log, `None` when it holds no record.
    ///
    /// # Errors
    /// [`StorageError`] when the medium fails.
    fn log_bounds(&self) -> Result<Option<(u64, u64)>, StorageError>;

    /// Returns the log records with an index in `from..until`, in ascending order.
    ///
    /// Stops after the record with which the total size exceeds `max_bytes`. So it returns at least
    /// one record if the range contains any. No other limit applies. The size of a record is its
    /// length, to which the storage may add a fixed overhead of up to 64 bytes. The range may be
    /// empty, or extend beyond either end of the log.
    ///
    /// # Errors
    /// [`StorageError`] when the medium fails or a record is damaged.
    fn read_log(
        &self,
        from: u64,
        until: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, StorageError>;

    /// Returns the value stored under `key`.
    ///
    /// # Errors
    /// [`StorageError`] when the medium fails or the value is damaged.
    fn meta(&self, key: &str) -> Result<Option<Bytes>, StorageError>;

    /// Returns the current snapshot.
    ///
    /// # Errors
    /// [`StorageError`] when the medium fails or the snapshot is damaged.
    fn snapshot(&self) -> Result<Option<Bytes>, StorageError>;

    /// Closes the storage, so that it can be opened again while this value still exists. Every
    /// later read or write fails with [`StorageError::Closed`]. Closing twice does nothing.
    ///
    /// The default leaves the storage usable, which suits only a storage that holds no lock.
    fn close(&self) {}

    /// Returns the path of the data, for messages.
    fn location(&self) -> PathBuf;

    /// Returns the time that the caller must still wait for the operations since the last call: see
    /// [`Directory::pending_latency`].
    fn pending_latency(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns a number that changes with each completed step of a write, such as an fsync. Must
    /// not block.
    ///
    /// The disk counts as stalled while a [`write`](Self::write) runs and this number stays the
    /// same for about 2.5 s.
    fn progress(&self) -> u64 {
        0
    }

    /// Returns whether writes that were durable have been found missing.
    fn has_lost_writes(&self) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Records that the lost writes no longer matter.
    fn forget_lost_writes(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Reports the feature level of the cluster. No build of a lower level needs to read the
    /// storage any more. Must not block.
    fn set_feature_level(&self, level: u32) {
        let _ = level;
    }

    /// Returns the [identity](DirectoryLock::id) of the lock that the storage holds until it is
    /// closed. The default is `None`.
    fn lock_id(&self) -> Option<LockId> {
        None
    }
}

/// One record of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    /// The position in the log.
    pub index: u64,
    /// The content, which the storage does not interpret.
    pub bytes: Bytes,
}

/// One step of a batch for [`Storage::write`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_enums,
    reason = "implementations must handle every operation"
)]
pub enum WriteOp {
    /// Stores a record. Replaces an existing record with the same index. The log has no holes: the
    /// index is the last one or directly follows it. An empty log accepts any index, also a purged
    /// one.
    Append(LogRecord),
    /// Removes the record with this index and all later ones. The index may be outside the log.
    TruncateFrom(u64),
    /// Removes the record with this index and all earlier ones. The index may be outside the log.
    PurgeThrough(u64),
    /// Stores `value` under `key`. Replaces an earlier value.
    SetMeta {
        /// The name, up to 64 bytes.
        key: &'static str,
        /// The value.
        value: Bytes,
    },
    /// Stores this snapshot. Replaces the earlier one.
    SaveSnapshot(Bytes),
}

impl WriteOp {
    /// Returns the approximate number of bytes that the operation writes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Append(record) => record.bytes.len() + 16,
            Self::TruncateFrom(_) | Self::PurgeThrough(_) => 16,
            Self::SetMeta { key, value } => key.len() + value.len(),
            Self::SaveSnapshot(bytes) => bytes.len(),
        }
    }
}

/// Why a storage could not be opened, read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// The data is damaged: it is truncated, overwritten or was not written by this library.
    /// Nothing was changed. Retrying does not help; the node must join again as a new one.
    #[error(
        "data in {} is damaged ({detail}): move the data directory aside and rejoin as a new node",
        path.display()
    )]
    Corrupted {
        /// The file or directory.
        path: PathBuf,
        /// The kind of damage.
        detail: String,
    },
    /// The directory or file cannot be created or written. Nothing was changed.
    #[error("data directory {} is not writable", path.display())]
    NotWritable {
        /// The file or directory.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// Another process, or another node in this process, has the directory open. Nothing was
    /// changed; a retry succeeds after the other one has stopped.
    #[error("data directory {} is in use by another process", path.display())]
    Locked {
        /// The file.
        path: PathBuf,
    },
    /// The directory belongs to another cluster. Nothing was changed.
    #[error(
        "data directory {} belongs to cluster {found}, expected cluster {expected}",
        path.display()
    )]
    WrongCluster {
        /// The directory.
        path: PathBuf,
        /// The cluster it was written for.
        found: ClusterId,
        /// The expected cluster.
        expected: ClusterId,
    },
    /// The directory belongs to another node. Nothing was changed.
    #[error(
        "data directory {} belongs to node {found}, expected node {expected}: name another \
         directory, or start it \
         as {found}",
        path.display()
    )]
    WrongNode {
        /// The directory.
        path: PathBuf,
        /// The node it was written for.
        found: NodeId,
        /// The expected node.
        expected: NodeId,
    },
    /// The directory was written under another Raft id. Nothing was changed.
    #[error(
        "data directory {} was written under raft id {found}, expected raft id {expected}",
        path.display()
    )]
    WrongRaftId {
        /// The directory.
        path: PathBuf,
        /// The id it was written under.
        found: RaftId,
        /// The expected id.
        expected: RaftId,
    },
    /// A newer version of this library wrote the data. Nothing was changed.
    #[error(
        "data in {} has format {found}, this build reads up to format {known}",
        path.display()
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// The format found.
        found: u8,
        /// The newest format known.
        known: u8,
    },
    /// An earlier release wrote the data, in a format that has to be migrated. Nothing was changed.
    #[error(
        "data in {} has format {found}, this build reads format {known}: stop all nodes and \
         convert their data \
         directories with `cargo xtask migrate --out NEW_DIR DATA_DIR...` in ClusterKit's \
         repository (see docs/guides/operations/migrate.md)",
        path.display()
    )]
    OlderFormat {
        /// The file.
        path: PathBuf,
        /// The format found.
        found: u8,
        /// The oldest format that this build reads.
        known: u8,
    },
    /// The medium failed. After a failed write it is unknown whether the batch was applied.
    #[error("storage in {} failed", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// The storage was closed by its user or after an earlier failure. Nothing was changed.
    #[error("storage in {} is closed", path.display())]
    Closed {
        /// The file.
        path: PathBuf,
    },
}

impl StorageError {
    /// Returns whether the same call can succeed later without a change of the data.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::Locked { .. })
    }

    /// Returns `NotWritable` for a path that cannot be used, `Locked` for a file of another
    /// process, and `Io` for a medium that fails.
    #[must_use]
    pub fn of_file(path: &Path, source: io::Error) -> Self {
        use io::ErrorKind as Kind;
        let path = path.to_path_buf();
        match source.kind() {
            Kind::PermissionDenied
            | Kind::ReadOnlyFilesystem
            | Kind::NotADirectory
            | Kind::IsADirectory
            | Kind::AlreadyExists
            | Kind::NotFound => Self::NotWritable { path, source },
            Kind::ResourceBusy => Self::Locked {
                path: path.parent().unwrap_or(&path).to_path_buf(),
            },
            _ => Self::Io { path, source },
        }
    }

    /// Returns the error for data from `storage` that could be read but not decoded.
    pub fn damaged(storage: &dyn Storage, detail: impl fmt::Display) -> Self {
        Self::Corrupted {
            path: storage.location(),
            detail: detail.to_string(),
        }
    }
}
