//! [`Standing`]: changes by an operator that stay in force until the operator reverts them.
//!
//! At both levels the simulated operator repeats the reverting command until the state shows it: a
//! command can arrive late or get lost.

use std::time::Duration;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::config::{ClusterConfig, ConfigChange};
use clusterkit_core::id::NodeId;
use clusterkit_core::intent::Intent;
use clusterkit_core::pause::Work;
use clusterkit_core::state::ClusterState;

use crate::Fault;

/// A change that the operator has to revert.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "only our own tests use it")]
pub enum Standing {
    /// This work is paused.
    Pause(Work),
    /// The roles of this node are handed over to other nodes.
    Handover(NodeId),
    /// Copies and cleanups have a shorter timeout than the default.
    Deadline,
}

impl Standing {
    /// Returns the change that `fault` leaves in force, or `None` if it ends by itself. `name`
    /// returns the id of the node with a number.
    pub fn of(fault: &Fault, name: impl Fn(u32) -> Option<NodeId>) -> Option<Self> {
        match fault {
            Fault::PauseMoves { work, .. } => Some(Self::Pause(*work)),
            Fault::Handover { node, .. } => name(*node).map(Self::Handover),
            Fault::Deadline { .. } => Some(Self::Deadline),
            // An announced restart ends at the next start of the process, or when it expires.
            _ => None,
        }
    }

    /// Returns true if the change is in force in `state`.
    pub fn holds(&self, state: &ClusterState) -> bool {
        match self {
            Self::Pause(work) => state.is_paused(*work),
            Self::Handover(node) => {
                let node = state.node_by_id(node.as_str());
                let intended = node.and_then(|node| state.intent(node.raft_id));
                intended.is_some_and(|intended| intended.intent == Intent::Handover)
            }
            Self::Deadline => {
                deadlines(None).apply_to(state.config()).as_ref() != Ok(state.config())
            }
        }
    }

    /// Returns the adjustment that reverts the change.
    pub fn end(&self) -> Adjustment {
        match self {
            Self::Pause(work) => Adjustment::Resume { work: *work },
            Self::Handover(node) => Adjustment::Intent {
                node: node.clone(),
                intent: None,
                force: false,
            },
            Self::Deadline => Adjustment::Config(deadlines(None)),
        }
    }
}

/// Returns a change that sets the timeouts for copies and cleanups to `limit`, or to their defaults
/// if `limit` is `None`.
pub fn deadlines(limit: Option<Duration>) -> ConfigChange {
    let first = ClusterConfig::default();
    let limit = limit.map(|limit| u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
    ConfigChange {
        copy_deadline_ms: Some(limit.unwrap_or(first.copy_deadline_ms)),
        cleanup_deadline_ms: Some(limit.unwrap_or(first.cleanup_deadline_ms)),
        ..ConfigChange::default()
    }
}
