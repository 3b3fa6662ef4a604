//! [`Blocker`]: one reason why an operation waits, with its values.

use core::fmt;
use core::time::Duration;

use alloc::string::String;
use serde::{Deserialize, Serialize};

use crate::copying::CopyProgress;
use crate::id::{NodeId, PartitionId, StageId};
use crate::pause::Work;
use crate::time::UnixMillis;

/// A reason why an operation waits. In JSON the field `blocker` names it, next to its values.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "blocker", rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named as the text names them")]
pub enum Blocker {
    /// A node has not reported that its copy is complete. `copied` is its last reported progress, and `left_ms` the time
    /// that the rest takes at the same rate.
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
    /// A former holder has not confirmed that it released its copy.
    ReleaseUnanswered {
        node: NodeId,
        partition: PartitionId,
        stage: StageId,
        waited_ms: u64,
    },
    /// A primary lets its work end before `successor` takes over.
    WorkUnfinished {
        node: NodeId,
        partition: PartitionId,
        successor: NodeId,
        waited_ms: u64,
    },
    /// A node is down, and its copies are not replaced before the repair delay ends. The delay is longer when the node has
    /// failed several times: see `outages`.
    RepairDelay {
        node: NodeId,
        until: UnixMillis,
        left_ms: u64,
        #[serde(default)]
        outages: u32,
    },
    /// An operator has paused the work.
    Paused { work: Work, reason: String },
    /// Protected mode: too many nodes are down, so only partitions below `min_in_sync` get new replicas.
    Protected,
    /// The limits of concurrent moves are reached.
    MoveLimits {
        waiting: u32,
        in_flight: u32,
        in_flight_limit: u32,
        per_node_limit: u32,
    },
    /// No live node holds the partition, so there is no source to copy from.
    NoLiveSource { partition: PartitionId },
    /// The node that should receive the copy is down.
    NodeDown { node: NodeId },
    /// The node has not reported that it caught up with the log.
    NotCaughtUp { node: NodeId },
    /// The copies are complete, but a switch would reduce the number of live copies.
    WouldLoseCopies { partition: PartitionId },
    /// The move was cancelled and starts again later.
    Retry {
        partition: PartitionId,
        times: u32,
        until: UnixMillis,
        left_ms: u64,
    },
    /// A new plan has to be made first.
    AwaitsPlan,
    /// Former holders have to release their copies before the partition moves again.
    AwaitsCleanup { partition: PartitionId },
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Whole seconds, from one second on.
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
                 confirmed for {:?}.",
                waited(waited_ms)
            ),
            Self::WorkUnfinished {
                node,
                partition,
                successor,
                waited_ms,
            } => write!(
                f,
                "{successor} takes over partition {partition} when the work of {node} on it has \
                 ended. {node} has not confirmed for {:?}.",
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
                    "{node} is down. If it does not return within {left:?}, its copies are replaced on \
                     other nodes."
                )?;
                match outages {
                    0 | 1 => Ok(()),
                    _ => write!(
                        f,
                        " It has more time because it failed {outages} times lately."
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
            Self::Protected => {
                f.write_str("Too many nodes are down, so only partitions below min_in_sync get new replicas (protected mode).")
            }
            Self::MoveLimits {
                waiting,
                in_flight,
                in_flight_limit,
                per_node_limit,
            } => write!(
                f,
                "{waiting} partitions wait to move: {in_flight} of at most {in_flight_limit} moves \
                 are running, with at most {per_node_limit} copies per node."
            ),
            Self::NoLiveSource { partition } => write!(
                f,
                "No live node holds partition {partition}: it waits until a holder returns."
            ),
            Self::NodeDown { node } => write!(f, "{node} has to copy data but is down."),
            Self::NotCaughtUp { node } => write!(
                f,
                "{node} has not reported that it has caught up with the log."
            ),
            Self::WouldLoseCopies { partition } => write!(
                f,
                "The copies of partition {partition} are complete, but a switch now would reduce \
                 the number of live copies."
            ),
            Self::Retry {
                partition,
                times,
                left_ms,
                ..
            } => write!(
                f,
                "The move of partition {partition} was cancelled {times} times in a row and \
                 starts again in {:?}.",
                waited(left_ms)
            ),
            Self::AwaitsPlan => f.write_str("A new plan has to be made first."),
            Self::AwaitsCleanup { partition } => write!(
                f,
                "Former holders of partition {partition} have to release their copies first."
            ),
        }
    }
}
