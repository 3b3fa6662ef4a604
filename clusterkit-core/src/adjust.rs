//! Changes that an operator makes to a running cluster, and dry runs of them.
//!
//! An [`Adjustment`] names nodes by the operator's ids and is converted to a [`Command`].
//! [`dry_run`] applies a command to a clone of the state; [`may_stop`] checks whether nodes can be
//! stopped safely. [`ClusterState::apply`] decides whether a command is allowed.

use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::command::{Command, Rejected};
use crate::config::{ConfigChange, WritePolicy};
use crate::id::{Epoch, LogIndex, NodeId, RaftId};
use crate::intent::Intent;
use crate::pause::Work;
use crate::state::{ClusterState, FullDisks, risks_of_stopping};
use crate::time::UnixMillis;

pub use crate::model::stop_risk::{MayStop, StopRisk};

/// A change to a running cluster that can change the placement of data or primaries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Adjustment {
    /// Changes settings of a node. `None` keeps the current value.
    Node {
        /// The node.
        node: NodeId,
        /// The share of the data relative to other nodes; 0 moves all data away.
        weight: Option<u32>,
        /// The failure domain, at most 256 bytes; may be empty.
        zone: Option<Arc<str>>,
    },
    /// Changes the settings that all nodes share.
    Config(ConfigChange),
    /// Drains a node, or lets it take data again.
    Drain {
        /// The node.
        node: NodeId,
        /// Whether the node is drained.
        on: bool,
    },
    /// Moves all primary roles away from a node, temporarily or permanently. No data moves.
    Intent {
        /// The node.
        node: NodeId,
        /// What the operator intends to do with the node; `None` withdraws the current intent.
        intent: Option<Intent>,
        /// Skips the safety checks, as in [`Command::SetIntent`].
        force: bool,
    },
    /// Pauses a kind of work: moves that already run continue, new ones do not start.
    Pause {
        /// The kind of work.
        work: Work,
        /// The reason, at most 256 bytes; may be empty.
        reason: Arc<str>,
    },
    /// Resumes paused work.
    Resume {
        /// The kind of work.
        work: Work,
    },
    /// Declares the restart of a node if it can be stopped safely: see [`Command::ReserveStop`].
    ReserveStop {
        /// The node.
        node: NodeId,
        /// How long the reservation lasts, as in [`Intent::Restart`].
        ttl_ms: u64,
    },
    /// Clears the alarms about lost data and diverged replicas. It changes no data.
    Acknowledge,
    /// Resets the time of the replicated partitions whose timestamps are in the future to the
    /// current time.
    ResetTime,
    /// Raises the epochs for a restore: see [`Command::RaiseEpochs`].
    RaiseEpochs {
        /// The highest epoch of the backup.
        above: Epoch,
    },
    /// Records that a backup is complete.
    RecordBackup,
    /// Changes the write policy, together with the settings of [`Self::Config`].
    Policy(WritePolicy, ConfigChange),
}

impl Adjustment {
    /// Returns the node that the adjustment changes, if it changes a single node.
    #[must_use]
    pub const fn node(&self) -> Option<&NodeId> {
        match self {
            Self::Node { node, .. }
            | Self::Drain { node, .. }
            | Self::Intent { node, .. }
            | Self::ReserveStop { node, .. } => Some(node),
            Self::Config(_)
            | Self::Policy(..)
            | Self::Pause { .. }
            | Self::Resume { .. }
            | Self::RaiseEpochs { .. }
            | Self::RecordBackup
            | Self::ResetTime
            | Self::Acknowledge => None,
        }
    }

    /// Returns the command for this adjustment. Returns `None` if the node is not a member in
    /// `state`. The caller adds the promotions, and the voters of [`Command::ReserveStop`].
    #[must_use]
    pub fn command(&self, state: &ClusterState, at: UnixMillis) -> Option<Command> {
        let member = |node: &NodeId| Some(state.node_by_id(node.as_str())?.raft_id);
        Some(match self {
            Self::Node { node, weight, zone } => Command::UpdateNode {
                node: member(node)?,
                weight: *weight,
                zone: zone.clone(),
                at,
                by: None,
            },
            &Self::Config(change) => Command::UpdateConfig {
                change,
                at,
                by: None,
            },
            Self::Policy(policy, change) => Command::UpdatePolicy {
                policy: policy.clone(),
                change: *change,
                at,
                by: None,
            },
            Self::Drain { node, on } => Command::Drain {
                node: member(node)?,
                on: *on,
                leave: false,
                at,
                by: None,
            },
            Self::Intent {
                node,
                intent,
                force,
            } => Command::SetIntent {
                node: member(node)?,
                intent: *intent,
                force: *force,
                promotions: Vec::new(),
                at,
                by: None,
            },
            Self::ReserveStop { node, ttl_ms } => Command::ReserveStop {
                node: member(node)?,
                ttl_ms: *ttl_ms,
                voters: Vec::new(),
                promotions: Vec::new(),
                at,
                by: None,
            },
            Self::Pause { work, reason } => Command::Pause {
                work: *work,
                on: true,
                reason: Arc::clone(reason),
                at,
                by: None,
            },
            Self::Acknowledge => Command::Acknowledge { at, by: None },
            Self::ResetTime => Command::ResetTime { at, by: None },
            Self::RecordBackup => Command::RecordBackup { at },
            &Self::RaiseEpochs { above } => Command::RaiseEpochs { above, at },
            Self::Resume { work } => Command::Pause {
                work: *work,
                on: false,
                reason: Arc::from(""),
                at,
                by: None,
            },
        })
    }
}

/// Returns a clone of `state` with `command` applied.
///
/// # Errors
/// [`Rejected`] when [`ClusterState::apply`] rejects the command.
pub fn dry_run(state: &ClusterState, command: &Command) -> Result<ClusterState, Rejected> {
    let mut then = state.clone();
    then.apply(LogIndex(state.applied().0 + 1), command)?;
    Ok(then)
}

/// The error for a node that is not a member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("no member is called `{node}`")]
#[non_exhaustive]
pub struct UnknownMember {
    /// The requested node.
    pub node: NodeId,
}

/// Checks whether `nodes` can be stopped together in the current `state`. `voters` are the Raft
/// voters; if the list is empty, the quorum is not checked.
///
/// The result contains only risks that stopping the nodes would cause or increase. A partition that
/// is already under-replicated is not a risk if none of its live replicas is on `nodes`. Nodes that
/// are shutting down, or whose restart is declared, count as stopped already.
///
/// # Errors
/// [`UnknownMember`] naming the first of `nodes` that is not a member.
pub fn may_stop(
    state: &ClusterState,
    nodes: &[NodeId],
    voters: &[RaftId],
) -> Result<MayStop, UnknownMember> {
    let mut stopped: Vec<RaftId> = Vec::with_capacity(nodes.len());
    for node in nodes {
        let known = state.node_by_id(node.as_str());
        let known = known.ok_or_else(|| UnknownMember { node: node.clone() })?;
        stopped.push(known.raft_id);
    }
    Ok(risks_of_stopping(
        state,
        &stopped,
        voters,
        FullDisks::DoNotCount,
    ))
}
