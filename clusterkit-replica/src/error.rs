//! [`Error`]: why a call on a replicated partition failed.

use clusterkit::{NoToken, PartitionId, StartError};

use crate::position::Position;
use crate::store::StoreError;

/// The reason why a call failed. Only [`Self::Unknown`] may have written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This node cannot act as the primary of the partition now. The topology names the primary.
    #[error("partition {partition} is not served by this node: {reason}")]
    NotPrimary {
        /// The partition.
        partition: PartitionId,
        /// What is missing.
        reason: NoToken,
    },
    /// Other nodes have the copies of the partition. The topology names them.
    #[error(
        "this node has no copy of partition {partition}: ask its primary or one of its replicas"
    )]
    NoCopy {
        /// The partition.
        partition: PartitionId,
    },
    /// Too few copies are in sync to acknowledge a write. Nothing was written.
    #[error("partition {partition} has {have} copies in sync, a write needs {need}")]
    TooFewCopies {
        /// The partition.
        partition: PartitionId,
        /// The number of copies in sync.
        have: u32,
        /// [`min_in_sync`](clusterkit::ClusterConfig::min_in_sync).
        need: u32,
    },
    /// Too many operations have been under way for 5 s: 4 MiB of the partition, or 64 MiB of this node.
    /// Nothing was written; a retry can help.
    #[error("partition {partition} or its node has too many operations under way")]
    Busy {
        /// The partition.
        partition: PartitionId,
    },
    /// The disk of this node is full, or those of so many replicas that too few are left for a write. Nothing was written.
    /// Reads still work, and so do [deletes](crate::State::is_delete).
    #[error(
        "partition {partition} refuses writes because a disk is full: delete data or add space"
    )]
    DiskFull {
        /// The partition.
        partition: PartitionId,
    },
    /// The operation is too long. Nothing was written.
    #[error("the operation has {bytes} bytes, must be at most {limit}")]
    TooLarge {
        /// Its length.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// It is not known whether the operation at `position` was written: this node lost the partition, too few copies
    /// were left, or no answer came in time. A later read tells, unless the partition is below
    /// [`min_in_sync`](clusterkit::ClusterConfig::min_in_sync): the operation may then be committed when replicas return.
    #[error("partition {partition}: it is not known whether operation {position} was written")]
    Unknown {
        /// The partition.
        partition: PartitionId,
        /// The position of the operation, if it was written.
        position: Position,
    },
    /// This node has no copy that is new enough, and none came in time.
    #[error("the copy of partition {partition} on this node is not new enough")]
    TooOld {
        /// The partition.
        partition: PartitionId,
    },
    /// The job was dropped before its end, because this node lost the partition.
    #[error("the job on partition {partition} was stopped: {reason}")]
    Stopped {
        /// The partition.
        partition: PartitionId,
        /// Why.
        reason: NoToken,
    },
    /// The operation could not be encoded. Nothing was written.
    #[error("the operation cannot be encoded")]
    Encode(#[source] StoreError),
    /// The store failed.
    #[error("the store of the program failed")]
    Store(#[source] StoreError),
    /// The node did not start.
    #[error(transparent)]
    Start(#[from] StartError),
}

impl Error {
    /// Returns the HTTP status for this error. Only 504 stands for an unknown outcome: after 421, 503 and 507, nothing was
    /// written.
    #[must_use]
    pub const fn status(&self) -> u16 {
        match self {
            Self::NotPrimary { .. } | Self::NoCopy { .. } => 421,
            Self::TooLarge { .. } => 413,
            Self::TooFewCopies { .. }
            | Self::Busy { .. }
            | Self::TooOld { .. }
            | Self::Stopped { .. } => 503,
            Self::Unknown { .. } => 504,
            Self::DiskFull { .. } => 507,
            Self::Encode(_) | Self::Store(_) | Self::Start(_) => 500,
        }
    }
}

/// Answers with [`Error::status`], and with the error as text.
#[cfg(feature = "axum")]
impl axum_core::response::IntoResponse for Error {
    fn into_response(self) -> axum_core::response::Response {
        let mut answer = self.to_string().into_response();
        // All values of `status` are valid.
        *answer.status_mut() = self.status().try_into().unwrap_or_default();
        answer
    }
}
