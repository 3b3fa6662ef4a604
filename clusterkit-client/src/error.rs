//! Errors of connecting, refreshing and calling: one enum per operation.

use std::fmt;
use std::time::Duration;

use clusterkit_core::config::ConfigError;
use clusterkit_core::id::{Epoch, NodeId, PartitionId};
use clusterkit_core::text::describe;

use crate::{CallFailure, SourceError};

/// A failed topology request to one node.
#[derive(Debug)]
#[non_exhaustive]
pub struct NodeFailure {
    /// The address of the node.
    pub address: String,
    /// The reason why it returned no topology.
    pub error: SourceError,
}

impl NodeFailure {
    pub(crate) const fn new(address: String, error: SourceError) -> Self {
        Self { address, error }
    }
}

struct Failures<'a>(&'a [NodeFailure]);

impl fmt::Display for Failures<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, failure) in self.0.iter().enumerate() {
            let separator = if i == 0 { "" } else { "; " };
            write!(f, "{separator}{}", failure.error)?;
        }
        Ok(())
    }
}

/// Reason why a client could not connect. No background task is left running.
///
/// Its `Debug` text is the message with its cause, because a `main` that returns the error prints
/// the `Debug` text.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// A setting is invalid. No request was sent.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// No seed returned a topology in time. A retry helps once one of them is up.
    #[error("no seed responded: {}", Failures(.failures))]
    NoSeedAnswered {
        /// The last failure of each seed, in the order of the seeds.
        failures: Vec<NodeFailure>,
    },
    /// The cluster cannot be used by this version of the client, or with its key hasher. A retry
    /// cannot help.
    #[error("the cluster cannot be used by this client")]
    Incompatible {
        /// The reason, with the address of the node.
        source: SourceError,
    },
}

impl fmt::Debug for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Incompatible { .. } => f.write_str(&describe(self)),
            Self::Config(_) | Self::NoSeedAnswered { .. } => write!(f, "{self}"),
        }
    }
}

/// Reason why the topology could not be refreshed. The client keeps the one it has.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RefreshError {
    /// No node returned a topology.
    #[error("no node responded: {}", Failures(.failures))]
    NoNodeAnswered {
        /// The failure of each node, in the order in which they failed.
        failures: Vec<NodeFailure>,
    },
}

/// Reason why a call failed.
///
/// `E` is the error of an attempt, a type of the application.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError<E: CallFailure> {
    /// The service responded with an error that a retry cannot fix. Only the service knows whether
    /// the call had an effect.
    #[error("{node} refused the call on partition {partition}")]
    Refused {
        /// The node that responded.
        node: NodeId,
        /// The partition of the key.
        partition: PartitionId,
        /// The error that it returned.
        source: E,
    },
    /// An attempt may have been executed, and no later attempt succeeded. The call may have taken
    /// effect, or may still do so. The client retries after such an attempt only if the call is
    /// idempotent.
    #[error(
        "the outcome of the call on partition {partition} is unknown, attempt {attempts} was on \
         {node}"
    )]
    Unknown {
        /// The node of the last attempt.
        node: NodeId,
        /// The partition of the key.
        partition: PartitionId,
        /// How many attempts were made.
        attempts: u32,
        /// The error of the last attempt, `None` if it timed out.
        source: Option<E>,
    },
    /// The deadline expired or the retries were exhausted, and no attempt had an effect: each was
    /// rejected or never sent. Retrying the call is safe and may help.
    #[error(
        "partition {partition} was not served within {after:?}, {attempts} attempts without effect"
    )]
    Unserved {
        /// The partition of the key.
        partition: PartitionId,
        /// How long the call took.
        after: Duration,
        /// How many attempts were made.
        attempts: u32,
        /// The error of the last attempt, `None` when there was none.
        source: Option<E>,
    },
    /// The partition had no primary during the whole call. Nothing was sent.
    #[error("partition {partition} has no primary at epoch {epoch}, waited {after:?}")]
    NoTarget {
        /// The partition of the key.
        partition: PartitionId,
        /// The epoch of the topology at the end.
        epoch: Epoch,
        /// How long the call took.
        after: Duration,
    },
    /// The partition does not exist. Nothing was sent, and a retry cannot help. Calls by key never
    /// return this.
    #[error("partition {partition} does not exist, the cluster has {count}")]
    NoSuchPartition {
        /// The requested partition.
        partition: PartitionId,
        /// The number of partitions in the cluster.
        count: u32,
    },
}

impl<E: CallFailure> CallError<E> {
    /// Returns whether the call certainly had no effect, so that it is safe to retry.
    #[must_use]
    pub const fn is_without_effect(&self) -> bool {
        matches!(
            self,
            Self::Unserved { .. } | Self::NoTarget { .. } | Self::NoSuchPartition { .. }
        )
    }

    /// Returns the error of the last attempt, where there is one.
    #[must_use]
    pub const fn attempt_error(&self) -> Option<&E> {
        match self {
            Self::Refused { source, .. } => Some(source),
            Self::Unknown { source, .. } | Self::Unserved { source, .. } => source.as_ref(),
            Self::NoTarget { .. } | Self::NoSuchPartition { .. } => None,
        }
    }
}
