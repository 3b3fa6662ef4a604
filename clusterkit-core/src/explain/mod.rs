//! Explains why data is where it is, from the record of the plan that placed it.
//!
//! [`PlanRecord`] keeps the input and the result of a placement; it can be stored and replayed.
//! [`PlanRecord::explain`] returns typed [`Reason`]s, whose text includes their values.
//! [`PlanRecord::preview`] returns the changes that a plan would make, with the [`PreviewId`] under
//! which the plan can be applied.
//!
//! This module decides nothing: `placement` computes a placement, `placement::verify` checks it,
//! and the cluster state executes it. Every node keeps the records of the last plans in a
//! [`PlanHistory`].

mod answer;
mod cause;
mod history;
mod loads;
mod pair;
mod preview;
mod reason;
mod record;
#[cfg(test)]
mod tests;

pub use answer::Explanation;
pub use cause::{Cause, Condition};
pub use history::{PLANS_KEPT, PlanHistory};
pub use preview::{LIMITS_NAMED_MAX, Limit, NodeLoad, Preview, PreviewId, PrimaryChange, Transfer};
pub use reason::Reason;
pub use record::{PlanRecord, RecordedNode};

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::event::Role;
use crate::id::{NodeId, PartitionId};

/// Change that a plan made to a node's replica of a partition.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "a replica exists or not before the plan, and exists or not after it"
)]
pub enum Outcome {
    /// The node had a replica and keeps it.
    Kept,
    /// The node had no replica and gets one.
    Added,
    /// The node had a replica and drops it.
    Dropped,
    /// The node had no replica and gets none.
    Absent,
}

/// Explanation why one node has, gets, loses or lacks one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Placed {
    /// The partition.
    pub partition: PartitionId,
    /// The node.
    pub node: NodeId,
    /// The change to the replica.
    pub outcome: Outcome,
    /// The role of the node for the partition before the plan.
    pub role_before: Role,
    /// The role of the node for the partition after the plan.
    pub role_after: Role,
    /// The reasons, strongest first. Never empty.
    pub reasons: alloc::vec::Vec<Reason>,
}

/// The reason why a plan cannot be explained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ExplainError {
    /// The partition does not exist.
    #[error("partition is `{partition}`, must be 0 to {last}")]
    UnknownPartition {
        /// The requested partition.
        partition: PartitionId,
        /// The highest partition id of the cluster.
        last: u32,
    },
    /// The node was not a member when the plan was made.
    #[error("no member was called `{node}` when the plan was made")]
    UnknownNode {
        /// The requested node.
        node: NodeId,
    },
    /// The record exceeds a limit of placement.
    #[error("the record cannot be explained: {0}")]
    Input(crate::placement::PlacementError),
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kept => "kept",
            Self::Added => "added",
            Self::Dropped => "dropped",
            Self::Absent => "absent",
        })
    }
}
