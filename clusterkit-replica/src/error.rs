//! [`Error`]: why a call on a replicated partition failed.

use std::fmt::{self, Display};

use clusterkit::error::{ConfigError, StartError, describe};
use clusterkit::id::PartitionId;
use clusterkit::ownership::NoToken;

use crate::position::Position;
use crate::store::StoreError;

/// The reason why a call failed. Only after [`Self::Unknown`] may the operation have been written.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This node cannot act as the primary of the partition now. The topology names the primary.
    #[error("partition {partition} is not served by this node: {reason}")]
    NotPrimary {
        /// The partition.
        partition: PartitionId,
        /// The reason why this node cannot act as the primary.
        reason: NoToken,
    },
    /// The partition has no replica on this node. The topology names the nodes that have one.
    #[error(
        "this node has no replica of partition {partition}: send the request to a node that has \
         one"
    )]
    #[doc(alias = "NoReplica")]
    NoCopy {
        /// The partition.
        partition: PartitionId,
    },
    /// The in-sync replica set (ISR) is too small to acknowledge a write. Nothing was written.
    #[error("partition {partition} has {have} in-sync replicas, a write needs {need}")]
    #[doc(alias = "NotEnoughReplicas")]
    TooFewCopies {
        /// The partition.
        partition: PartitionId,
        /// The size of the ISR.
        have: u32,
        /// The size that the write needs: see
        /// [`min_in_sync`](clusterkit::cluster::ClusterConfig::min_in_sync) and
        /// [`Ack`](crate::Ack).
        need: u32,
    },
    /// Backpressure: for 5 s, the operations in flight have been at their limit of 4 MiB for the
    /// partition or 64 MiB for this node. Nothing was written; a retry can help.
    #[error("partition {partition} or its node has too many operations in flight")]
    Busy {
        /// The partition.
        partition: PartitionId,
    },
    /// The disk of this node is full, or so many replicas have a full disk that too few are left
    /// for a write. Nothing was written. Reads still work, and so do
    /// [deletes](crate::State::is_delete).
    #[error(
        "partition {partition} refuses writes because a disk is full: delete data or add space"
    )]
    DiskFull {
        /// The partition.
        partition: PartitionId,
    },
    /// The encoded operation is too large. Nothing was written.
    ///
    /// serde encodes a `Vec<u8>` as a list of numbers, in which each byte above 127 takes two
    /// bytes. `bytes::Bytes`, and a field with `#[serde(with = "serde_bytes")]`, keep their size.
    #[error("the operation has {bytes} bytes, must be at most {limit}")]
    TooLarge {
        /// Its length.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// The outcome of the write at `position` is unknown: this node lost the partition, the ISR
    /// became too small, or the write timed out. A later read shows the outcome, unless the
    /// partition is below [`min_in_sync`](clusterkit::cluster::ClusterConfig::min_in_sync): the
    /// operation may then be committed when replicas return.
    #[error("partition {partition}: it is not known whether operation {position} was written")]
    Unknown {
        /// The partition.
        partition: PartitionId,
        /// The position of the operation, if it was written.
        position: Position,
    },
    /// The replica on this node is too stale for the request, and did not catch up in time.
    #[error("the replica of partition {partition} on this node is too stale")]
    #[doc(alias = "Stale")]
    TooOld {
        /// The partition.
        partition: PartitionId,
    },
    /// The job was cancelled, because this node lost the partition.
    #[error("the job on partition {partition} was stopped: {reason}")]
    Stopped {
        /// The partition.
        partition: PartitionId,
        /// The reason why this node lost the partition.
        reason: NoToken,
    },
    /// The cluster is being restored from a backup. Nothing was written; a job was not run, or was
    /// cancelled.
    #[error("the cluster is being restored from a backup")]
    RestoreInProgress,
    /// The replica on this node is damaged. Nothing was written; a retry can help, because another
    /// replica takes over.
    #[error("the replica of partition {partition} on this node is damaged")]
    #[doc(alias = "Corrupted")]
    Damaged {
        /// The partition.
        partition: PartitionId,
    },
    /// An earlier write has the same request id, but a different operation. Nothing was written.
    #[error(
        "the request id was already used for another operation, {position} of partition \
         {partition}"
    )]
    RequestIdReused {
        /// The partition.
        partition: PartitionId,
        /// The position of the earlier write.
        position: Position,
    },
    /// The cluster refuses operations of this kind, because they have made replicas diverge.
    /// Nothing was written.
    #[error("{reason}")]
    Diverging {
        /// A message that names the operation, where it has made replicas diverge, the likely
        /// causes, and what ends the refusal.
        reason: String,
    },
    /// The replica on this node may differ from the previous primary. Nothing was written; a retry
    /// can help.
    #[error(
        "the replica of partition {partition} on this node may differ from its former primary, \
         and does not serve yet"
    )]
    Diverged {
        /// The partition.
        partition: PartitionId,
    },
    /// The memory for request ids is full. Nothing was written; a retry can help when older ids
    /// have expired.
    #[error("the request ids on this node take their limit of {limit} bytes: retry later")]
    TooManyRequestIds {
        /// See [`ReplicaBuilder::request_ids`](crate::states::ReplicaBuilder::request_ids).
        limit: usize,
    },
    /// The change feed cannot continue in `partition` without a gap. Read the current data with
    /// [`Replica::read_with_position`](crate::Replica::read_with_position), and continue at its
    /// position.
    #[error(
        "the cursor has expired in partition {partition}: it is older than the history, or from \
         before a restore or a loss of data"
    )]
    CursorExpired {
        /// The first partition in which the cursor was found to have expired.
        partition: PartitionId,
    },
    /// Another node could not handle the operation yet. Nothing was written; a retry helps when the
    /// rolling upgrade has ended.
    #[error("the upgrade of the cluster is unfinished: {needs}")]
    NotUpgraded {
        /// What is missing.
        needs: String,
    },
    /// The call needs something that the node was not [built](crate::Replica::builder) with.
    /// Nothing was written.
    #[error("{needs}")]
    NotConfigured {
        /// What is missing.
        needs: String,
    },
    /// A request id, a cursor or a parameter of a request is invalid. Nothing was written.
    #[error(transparent)]
    Invalid(ConfigError),
    /// The operation could not be encoded, or not be decoded again. Nothing was written.
    #[error("the operation cannot be encoded")]
    Encode(#[source] StoreError),
    /// The store failed.
    #[error("the application's store failed")]
    Store(#[source] StoreError),
    /// The node did not start.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Prints the message and its causes, because a `main` that returns the error shows this form.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe(self))
    }
}

impl Error {
    pub(crate) fn invalid(field: &str, value: impl Display, limit: impl Display) -> Self {
        Self::Invalid(ConfigError::new(field, value, limit))
    }

    /// Returns the HTTP status for this error. Only 504 stands for an unknown outcome: after 421,
    /// 503 and 507, nothing was written.
    #[must_use]
    pub const fn status(&self) -> u16 {
        match self {
            Self::NotPrimary { .. } | Self::NoCopy { .. } => 421,
            Self::Invalid(_) => 400,
            Self::Diverging { .. } => 409,
            Self::CursorExpired { .. } => 410,
            Self::TooLarge { .. } => 413,
            Self::RequestIdReused { .. } => 422,
            Self::TooFewCopies { .. }
            | Self::Busy { .. }
            | Self::TooOld { .. }
            | Self::RestoreInProgress
            | Self::Damaged { .. }
            | Self::Diverged { .. }
            | Self::TooManyRequestIds { .. }
            | Self::NotUpgraded { .. }
            | Self::Stopped { .. } => 503,
            Self::Unknown { .. } => 504,
            Self::DiskFull { .. } => 507,
            Self::NotConfigured { .. } | Self::Encode(_) | Self::Store(_) | Self::Start(_) => 500,
        }
    }
}

/// Responds with [`Error::status`], and with the error as text.
#[cfg(feature = "axum")]
impl axum_core::response::IntoResponse for Error {
    fn into_response(self) -> axum_core::response::Response {
        // The header tells clients that the status comes from the node, and not from a proxy.
        let mark = if self.status() == 503 {
            Some([(clusterkit_http::headers::NO_EFFECT, "1")])
        } else {
            None
        };
        let mut response = (mark, self.to_string()).into_response();
        // All values of `status` are valid.
        *response.status_mut() = self.status().try_into().unwrap_or_default();
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_main_that_returns_an_error_prints_it_with_its_cause() {
        let start = Error::Start(StartError::Bind {
            address: String::from("127.0.0.1:80"),
            source: "permission denied".into(),
        });
        assert_eq!(
            format!("{start:?}"),
            "cannot listen on 127.0.0.1:80: permission denied"
        );
        let store = Error::Store("no such table".into());
        assert_eq!(
            format!("{store:?}"),
            "the application's store failed: no such table"
        );
    }
}
