//! [`BackupError`]: why a backup or a restore failed.

use std::io;
use std::path::PathBuf;

use clusterkit_http::client::HttpError;

/// The reason why a backup or a restore failed. The cluster has changed only after `Unfinished` and
/// `LastKeyMissing`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The directory for a new backup has files already.
    #[error("{} is not empty: each backup needs a new directory", .path.display())]
    DirectoryInUse {
        /// The directory.
        path: PathBuf,
    },
    /// The application keeps its own storage: see
    /// [`cluster_only`](crate::BackupClient::cluster_only).
    #[error(
        "the backup would have none of the application's data, because the cluster has no \
         replicated partitions"
    )]
    NoApplicationData,
    /// A file of the backup cannot be written or read.
    #[error("cannot access {}", .path.display())]
    Io {
        /// The file or the directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A file of the backup is missing, or has changed.
    #[error("the backup is incomplete or damaged: {} {defect}", .path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        defect: &'static str,
    },
    /// The backup does not suit this build or this cluster.
    #[error("{reason}")]
    Incompatible {
        /// The difference, and how to remove it.
        reason: String,
    },
    /// The cluster has data that the restore would replace: see
    /// [`overwrite`](crate::BackupClient::overwrite).
    #[error("the cluster is not empty: {found}")]
    NotEmpty {
        /// The first data that was found.
        found: String,
    },
    /// The cluster has an unfinished restore. It blocks the restore of a different backup, and the
    /// taking of any backup.
    #[error("the cluster has an unfinished restore")]
    OtherRestore,
    /// A request was refused, or failed for as long as it was retried.
    #[error(transparent)]
    Request(#[from] HttpError),
    /// The restore has begun, and failed for this reason. Run it again to continue.
    #[error("the restore is unfinished, run it again")]
    Unfinished(#[source] Box<Self>),
    /// The restore is complete except for one key. If the custom data is at its size limit, that
    /// key fits only after the restore has ended.
    #[error(
        "all is restored except the custom data `{key}`: set it, or restore again with overwriting"
    )]
    LastKeyMissing {
        /// The key.
        key: String,
        /// Why it was not written.
        source: Box<Self>,
    },
}
