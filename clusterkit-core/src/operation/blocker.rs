//! [`Blocker`]: one reason why an operation waits, with its values.

use core::fmt;
use core::time::Duration;

use alloc::string::String;
use serde::{Deserialize, Serialize};

use crate::copying::CopyProgress;
use crate::id::{NodeId, PartitionId, StageId};
use crate::pause::Work;
use crate::time::UnixMillis;

/// A reason why an operation waits. In JSON, the field `blocker` names the variant, and the
/// variant's values are sibling fields.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "blocker", rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named as the text names them")]
pub enum Blocker {
    /// A node has not reported that its transfer is complete. `copied` is its last reported
    /// progress, and `left_ms` the remaining time at the same rate.
    CopyUnanswered {
        node: NodeId,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        source: Option<NodeId>,
        partition: PartitionId,
        stage: StageId,
        waited_ms: u64,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        copied: Option<CopyProgress>,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        left_ms: Option<u64>,
    },
    /// A former holder has not acknowledged that it released its replica.
    ReleaseUnanswered {
        node: NodeId,
        partition: PartitionId,
        stage: StageId,
        waited_ms: u64,
    },
    /// A primary finishes its in-flight work before `successor` takes over.
    WorkUnfinished {
        node: NodeId,
        partition: PartitionId,
        successor: NodeId,
        waited_ms: u64,
    },
    /// A node is down, and its replicas are not replaced until the repair delay expires. The delay
    /// is longer when the node has failed several times: see `outages`.
    RepairDelay {
        node: NodeId,
        until: UnixMillis,
        left_ms: u64,
        #[serde(default)]
        outages: u32,
    },
    /// An operator has paused the work.
    Paused { work: Work, reason: String },
    /// Protected mode: too many nodes are down, so only partitions below `min_in_sync` get new
    /// replicas.
    Protected,
    /// The limits of concurrent moves are reached.
    MoveLimits {
        waiting: u32,
        in_flight: u32,
        in_flight_limit: u32,
        per_node_limit: u32,
    },
    /// No live node has a replica of the partition, so there is no source to copy from.
    NoLiveSource { partition: PartitionId },
    /// The node that should receive the replica is down.
    NodeDown { node: NodeId },
    /// The node has not reported that it caught up with the Raft log.
    NotCaughtUp { node: NodeId },
    /// The transfers are complete, but a switch would reduce the number of live replicas.
    WouldLoseCopies { partition: PartitionId },
    /// The move was cancelled and is retried after a backoff.
    Retry {
        partition: PartitionId,
        times: u32,
        until: UnixMillis,
        left_ms: u64,
    },
    /// A new plan has to be computed first.
    AwaitsPlan,
    /// Former holders have to release their replicas before the partition moves again.
    AwaitsCleanup { partition: PartitionId },
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Durations of one second or more are rounded down to whole seconds.
        let waited = |ms: &u64| match *ms {
            ms if ms >= 1_000 => Duration::from_secs(ms / 1_000),
            ms => Duration::from_millis(ms),
        };
        match self {
            Self::CopyUnanswered {
                node,
                source,
                partition,
                stage,
                waited_ms,
                copied,
                left_ms,
            } => {
                write!(f, "{node} copies partition {partition}")?;
                if let Some(source) = source {
                    write!(f, " from {source}")?;
                }
                write!(f, " (stage {stage}")?;
                if let Some(copied) = copied {
                    write!(f, ", {copied}")?;
                }
                if let Some(left_ms) = left_ms {
                    write!(f, ", about {:?} left", waited(left_ms))?;
                }
                let waited = waited(waited_ms);
                write!(f, ") and has not reported completion for {waited:?}.")
            }
            Self::ReleaseUnanswered {
                node,
                partition,
                stage,
                waited_ms,
            } => write!(
                f,
                "{node} has to release partition {partition} (stage {stage}) and has not \
                 acknowledged for {:?}.",
                waited(waited_ms)
            ),
            Self::WorkUnfinished {
                node,
                partition,
                successor,
                waited_ms,
            } => write!(
                f,
                "{successor} takes over partition {partition} when {node} has finished its \
                 in-flight work. {node} has not acknowledged for {:?}.",
                waited(waited_ms)
            ),
            Self::RepairDelay {
                node,
                left_ms,
                outages,
                ..
            } => {
                let left = waited(left_ms);
                write!(
                    f,
                    "{node} is down. If it does not return within {left:?}, its replicas are \
                     rebuilt on other nodes."
                )?;
                match outages {
                    0 | 1 => Ok(()),
                    _ => write!(
                        f,
                        " The delay is longer because it failed {outages} times recently."
                    ),
                }
            }
            Self::Paused { work, reason } => {
                write!(f, "An operator has paused {work}")?;
                match reason.as_str() {
                    "" => f.write_str("."),
                    reason => write!(f, ": {reason}."),
                }
            }
            Self::Protected => f.write_str(
                "Too many nodes are down, so only partitions below min_in_sync get new replicas \
                 (protected mode).",
            ),
            Self::MoveLimits {
                waiting,
                in_flight,
                in_flight_limit,
                per_node_limit,
            } => write!(
                f,
                "{waiting} partitions wait to move: {in_flight} of at most {in_flight_limit} \
                 moves are running, with at most {per_node_limit} transfers per node."
            ),
            Self::NoLiveSource { partition } => write!(
                f,
                "Partition {partition} has no live replica: it waits until one returns."
            ),
            Self::NodeDown { node } => write!(f, "{node} has to receive a replica but is down."),
            Self::NotCaughtUp { node } => write!(
                f,
                "{node} has not reported that it has caught up with the Raft log."
            ),
            Self::WouldLoseCopies { partition } => write!(
                f,
                "The transfers of partition {partition} are complete, but a switch now would \
                 reduce the number of live replicas, or leave only halted ones."
            ),
            Self::Retry {
                partition,
                times,
                left_ms,
                ..
            } => write!(
                f,
                "The move of partition {partition} was cancelled {times} times in a row and is \
                 retried in {:?}.",
                waited(left_ms)
            ),
            Self::AwaitsPlan => f.write_str("A new plan has to be computed first."),
            Self::AwaitsCleanup { partition } => write!(
                f,
                "Former holders of partition {partition} have to release their replicas first."
            ),
        }
    }
}
