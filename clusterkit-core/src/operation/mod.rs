//! [`Operation`]: a long-running task of the cluster, with its progress and what it waits for.
//!
//! Operations are derived from the replicated state, so every node can list them. Only the leader
//! knows whether protected mode is on. [`crate::coordinator`] handles operations that exceed their
//! deadline; an operator may [cancel](Operation::cancel) some of them.

mod blocker;
mod find;
mod settled;

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt;

use serde::{Deserialize, Serialize};

pub use blocker::Blocker;
pub use find::operations;
pub(crate) use settled::planned;
pub use settled::unsettled;

use crate::command::Command;
use crate::id::{NodeId, PartitionId, PlanId, RaftId, StageId};
use crate::time::UnixMillis;

/// The kind of an operation.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OperationKind {
    /// A node was admitted and is not active yet.
    Join,
    /// A node is down, and the repair delay runs before its replicas are replaced.
    Repair,
    /// A node is being drained and stays a member.
    Drain,
    /// A node is being drained and then leaves.
    Leave,
    /// A node hands its primary roles over and still has some.
    Handover,
    /// A node is about to stop and start again.
    Restart,
    /// A placement plan is being executed.
    Plan,
    /// A partition is being copied to new members.
    Migration,
    /// A replica catches up on the writes that it missed while its node was unavailable.
    CatchUp,
    /// Former holders of a partition release their replicas.
    Cleanup,
}

impl OperationKind {
    /// Returns its name: `join`, `repair`, `drain`, `leave`, `handover`, `restart`, `plan`,
    /// `migration`, `catch_up` or `cleanup`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Join => "join",
            Self::Repair => "repair",
            Self::Drain => "drain",
            Self::Leave => "leave",
            Self::Handover => "handover",
            Self::Restart => "restart",
            Self::Plan => "plan",
            Self::Migration => "migration",
            Self::CatchUp => "catch_up",
            Self::Cleanup => "cleanup",
        }
    }
}

impl fmt::Display for OperationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The state of an operation.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OperationState {
    /// It is running, and its deadline has not passed.
    Running,
    /// It waits for a free slot or for another condition.
    Waiting,
    /// An operator has paused this kind of work.
    Paused,
    /// Its deadline has passed; its blockers say why.
    Overdue,
}

impl OperationState {
    /// Returns the name: `running`, `waiting`, `paused` or `overdue`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Waiting => "waiting",
            Self::Paused => "paused",
            Self::Overdue => "overdue",
        }
    }
}

/// The progress of an operation, in replicas or partitions.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "done of total is all there is to progress"
)]
pub struct Progress {
    /// How many are done.
    pub done: u32,
    /// How many there are.
    pub total: u32,
}

/// A long-running task of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Operation {
    /// Its id, the same on every node and until it ends: `drain-node-2`, `migration-12-4711`.
    pub id: String,
    /// Its kind.
    pub kind: OperationKind,
    /// The node it concerns; for a plan the node that caused it, if any.
    pub node: Option<NodeId>,
    /// The partition it concerns.
    pub partition: Option<PartitionId>,
    /// Its state.
    pub state: OperationState,
    /// Its start time.
    pub since: UnixMillis,
    /// Its deadline, by the wall clock. A leader elected in the meantime allows more time.
    pub deadline: UnixMillis,
    /// Its progress.
    pub progress: Progress,
    /// What it waits for. Empty when nothing blocks it.
    pub blockers: alloc::vec::Vec<Blocker>,
    /// Whether it can be cancelled.
    pub cancellable: bool,
    /// The target of [`Self::cancel`].
    #[serde(skip)]
    handle: Option<Handle>,
}

/// The target of a cancellation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handle {
    Drain(RaftId),
    Intent(RaftId),
    Plan(PlanId),
    Migration(PartitionId, StageId),
    Cleanup(PartitionId, StageId),
}

impl Operation {
    /// Returns the command that cancels the operation, `None` when it cannot be cancelled.
    ///
    /// - Drain or leave: the node stays and takes data again.
    /// - Handover or restart: the node may be primary again.
    /// - Plan: drops the moves that have not started and only improve the balance. They stay
    ///   dropped until another change needs a new plan.
    /// - Migration: stops the move, which starts again later unless its cause is cancelled too.
    /// - Cleanup: ends it without waiting for former holders.
    #[must_use]
    pub fn cancel(&self, at: UnixMillis) -> Option<Command> {
        Some(match self.handle? {
            Handle::Drain(node) => Command::Drain {
                node,
                on: false,
                leave: false,
                at,
                by: None,
            },
            Handle::Intent(node) => Command::SetIntent {
                node,
                intent: None,
                force: false,
                promotions: alloc::vec::Vec::new(),
                at,
                by: None,
            },
            Handle::Plan(plan) => Command::CancelPlan { plan, at, by: None },
            Handle::Migration(id, stage) => Command::Revert {
                stages: alloc::vec![(id, stage)],
                at,
                by: None,
            },
            Handle::Cleanup(id, stage) => Command::Abandon {
                stages: alloc::vec![(id, stage)],
                at,
                by: None,
            },
        })
    }
}

fn id_of(kind: OperationKind, subject: &dyn ToString) -> String {
    format!("{kind}-{}", subject.to_string())
}
