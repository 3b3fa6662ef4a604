//! Reasons why a node takes no data, derived from its own record.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::node::{Drain, Node, NodeStatus};

/// Membership state of a node when the plan was made.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Condition {
    /// Its status.
    pub status: NodeStatus,
    /// Whether the node is being drained, and whether it then leaves the cluster.
    pub drain: Drain,
    /// Whether the node was down for longer than the repair delay.
    pub evicted: bool,
}

impl Condition {
    /// The condition of a node that is no longer a member.
    pub(super) const GONE: Self = Self {
        status: NodeStatus::Left,
        drain: Drain::No,
        evicted: false,
    };

    /// Returns whether the node is down.
    #[must_use]
    pub const fn is_down(&self) -> bool {
        matches!(self.status, NodeStatus::Down)
    }

    /// Returns the condition of `node`.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        Self {
            status: node.status,
            drain: node.drain,
            evicted: node.evicted,
        }
    }

    /// Returns the reason why a node of `weight` takes no data, or `None` if it takes data.
    #[must_use]
    pub const fn cause(&self, weight: u32) -> Option<Cause> {
        match (self.drain, self.status) {
            (Drain::Leave, _) => Some(Cause::Leaving),
            (Drain::Empty, _) => Some(Cause::Draining),
            (Drain::No, NodeStatus::Joining) => Some(Cause::Joining),
            (Drain::No, NodeStatus::Draining) => Some(Cause::Draining),
            (Drain::No, NodeStatus::Left) => Some(Cause::Gone),
            (Drain::No, NodeStatus::Down) if self.evicted => Some(Cause::Evicted),
            (Drain::No, NodeStatus::Active | NodeStatus::Down) if weight == 0 => {
                Some(Cause::WeightZero)
            }
            (Drain::No, NodeStatus::Active | NodeStatus::Down) => None,
        }
    }
}

/// Reason why a node takes no data.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// The node is being drained and stays a member.
    Draining,
    /// The node is being drained and then leaves the cluster.
    Leaving,
    /// The weight of the node is 0.
    WeightZero,
    /// The node is joining and has not caught up with the Raft log yet.
    Joining,
    /// The node was down for longer than the repair delay, so its replicas are rebuilt on other
    /// nodes.
    Evicted,
    /// The node is no longer a member.
    Gone,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Draining => "it is being drained",
            Self::Leaving => "it is being drained and will then leave the cluster",
            Self::WeightZero => "its weight is 0",
            Self::Joining => "it is joining and has not caught up with the Raft log yet",
            Self::Evicted => {
                "it was down for longer than the repair delay, so other nodes rebuild its replicas"
            }
            Self::Gone => "it is no longer a member",
        })
    }
}
