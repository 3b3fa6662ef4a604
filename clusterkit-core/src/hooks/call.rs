//! What a node passes to the application's hooks: committed events with the records of their nodes.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::command::Command;
use crate::event::{ChangeStage, Event, EventKind, PartitionChanged};
use crate::id::{Epoch, EventSeq, PartitionId, RaftId, StageId};
use crate::node::Node;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// A stage in which the cluster waits for an acknowledgement from this node.
pub type OpenStage = (PartitionId, StageId);

/// Identifies one hook of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum HookKind {
    /// A partition entered another stage or changed its primary.
    PartitionChange,
    /// A node has become active for the first time.
    NodeJoin,
    /// A known node has rejoined.
    NodeRejoin,
    /// A node was marked down or has left.
    NodeLeave,
    /// The moves of a plan begin.
    RebalanceStart,
    /// The moves of a plan have ended.
    RebalanceComplete,
    /// The health of the cluster changed.
    HealthChange,
    /// The last in-sync replica of a partition is permanently lost.
    PartitionLost,
    /// Events about nodes or the cluster were dropped before their hooks could be called.
    EventsMissed,
}

impl HookKind {
    /// Every hook.
    pub const ALL: [Self; 9] = [
        Self::PartitionChange,
        Self::NodeJoin,
        Self::NodeRejoin,
        Self::NodeLeave,
        Self::RebalanceStart,
        Self::RebalanceComplete,
        Self::HealthChange,
        Self::PartitionLost,
        Self::EventsMissed,
    ];

    /// Returns the name of the hook: `on_partition_change` and so on.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::PartitionChange => "on_partition_change",
            Self::NodeJoin => "on_node_join",
            Self::NodeRejoin => "on_node_rejoin",
            Self::NodeLeave => "on_node_leave",
            Self::RebalanceStart => "on_rebalance_start",
            Self::RebalanceComplete => "on_rebalance_complete",
            Self::HealthChange => "on_health_change",
            Self::PartitionLost => "on_partition_lost",
            Self::EventsMissed => "on_events_missed",
        }
    }

    /// Returns the hook for `kind`, if there is one. Returns `None` for changes of partitions,
    /// because each change is a call of its own.
    #[must_use]
    pub const fn of<N>(kind: &EventKind<N>) -> Option<Self> {
        Some(match kind {
            EventKind::NodeJoined(_) => Self::NodeJoin,
            EventKind::NodeRejoined(_) => Self::NodeRejoin,
            EventKind::NodeLeft(_) => Self::NodeLeave,
            EventKind::RebalanceStarted(_) => Self::RebalanceStart,
            EventKind::RebalanceCompleted(_) => Self::RebalanceComplete,
            EventKind::ClusterHealthChanged(_) => Self::HealthChange,
            EventKind::PartitionLost(_) => Self::PartitionLost,
            _ => return None,
        })
    }
}

/// Events that were dropped before this reader received them, because the reader was too slow or
/// this node was unavailable for too long. The topology is nevertheless up to date.
///
/// Hooks receive this payload only if some of the events were about nodes or the cluster. For
/// partitions with dropped events, the node calls the hooks with the current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventsMissed {
    /// The first event that was missed.
    pub from: EventSeq,
    /// The last event that was missed.
    pub to: EventSeq,
}

impl EventsMissed {
    /// Returns the range of missed events from `from` to `to`.
    #[must_use]
    pub const fn new(from: EventSeq, to: EventSeq) -> Self {
        Self { from, to }
    }
}

/// One change of a partition, for the hooks of one node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Change {
    /// When the change was decided.
    pub at: UnixMillis,
    /// Whether the change is about the node whose hooks are called.
    pub local: bool,
    /// The change.
    pub change: PartitionChanged<Arc<Node>>,
}

impl Change {
    /// Resolves `change`, decided at `at`, for the hooks of `me`. Returns `None` when the record of
    /// its target has been deleted since.
    #[must_use]
    pub fn resolve(
        change: &PartitionChanged,
        at: UnixMillis,
        state: &ClusterState,
        me: RaftId,
    ) -> Option<Self> {
        let local = change.target == me;
        let node = |id| state.node_record(id).cloned();
        let change = change.clone().resolve(node)?;
        Some(Self { at, local, change })
    }

    /// Returns the stage that stays open until this node acknowledges it, and the meaning of that
    /// acknowledgement.
    #[must_use]
    pub fn asks_for(&self) -> Option<(OpenStage, HookAck)> {
        let answer = HookAck::to(self.change.stage).filter(|_| self.local)?;
        Some(((self.change.partition, self.change.stage_id), answer))
    }

    /// Replaces the sources, the new primary and the epoch with their current values, for a delayed
    /// or retried call.
    pub(super) fn refresh(&mut self, state: &ClusterState) {
        let Some(partition) = state.partition(self.change.partition) else {
            return;
        };
        let one = |id: RaftId| state.node_record(id).cloned();
        let sources = partition.sources(self.change.target.raft_id).into_iter();
        self.change.sources = sources.filter_map(one).collect();
        self.change.new_primary = partition.primary.and_then(one);
        self.change.epoch = partition.epoch;
    }
}

/// One call of a hook.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_enums, reason = "the driver makes every call")]
pub enum DueCall {
    /// A partition entered another stage or changed its primary.
    Change(Change),
    /// An event about nodes or the cluster.
    Event(Event<EventKind<Arc<Node>>>),
    /// Events were dropped before this node could call their hooks.
    Missed(EventsMissed),
}

impl DueCall {
    /// Resolves the nodes of `event`. Returns `None` when the record of the node has been deleted
    /// since, and for events without a hook. [`Change::resolve`] handles changes of partitions.
    #[must_use]
    pub fn resolve(event: &Event, state: &ClusterState) -> Option<Self> {
        HookKind::of(&event.kind)?;
        let node = |id| state.node_record(id).cloned();
        let kind = event.kind.clone().resolve(node, |at| at)?;
        Some(Self::Event(event.with(kind)))
    }
}

/// The acknowledgement that `Ok` from a hook of this node stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver proposes every answer")]
pub enum HookAck {
    /// This node has every write of the partition.
    Synced,
    /// This node has deleted its replica.
    Released,
    /// This node has finished its in-flight work as primary.
    WorkEnded,
}

impl HookAck {
    /// Returns the acknowledgement that `stage` requires.
    #[must_use]
    pub const fn to(stage: ChangeStage) -> Option<Self> {
        match stage {
            ChangeStage::Syncing => Some(Self::Synced),
            ChangeStage::Cleanup | ChangeStage::Reverted => Some(Self::Released),
            ChangeStage::Releasing => Some(Self::WorkEnded),
            ChangeStage::Switched => None,
        }
    }

    /// Returns whether the call is obsolete once its stage has ended. It is then cancelled, and it
    /// is not repeated for the same stage after a restart.
    #[must_use]
    pub(crate) const fn ends_with_stage(self) -> bool {
        matches!(self, Self::Synced | Self::WorkEnded)
    }

    /// Returns whether the cluster waits for this acknowledgement from `me`.
    #[must_use]
    pub fn is_awaited(self, state: &ClusterState, me: RaftId, open: OpenStage) -> bool {
        let (id, stage) = open;
        state.partition(id).is_some_and(|partition| match self {
            Self::Synced => partition.is_syncing(me, stage) && !partition.has_synced(me, stage),
            Self::Released => partition.is_releasing(me, stage),
            Self::WorkEnded => state.is_handing_over(me, id, stage),
        })
    }

    /// Returns whether the hook should still be called. Deleting a replica is still correct when
    /// its stage was closed for another reason, but not when this node is to hold the partition
    /// again.
    #[must_use]
    pub fn is_wanted(self, state: &ClusterState, me: RaftId, open: OpenStage) -> bool {
        let (id, stage) = open;
        state.partition(id).is_some_and(|partition| match self {
            Self::Synced => partition.is_syncing(me, stage),
            Self::Released => partition.is_releasing(me, stage) || !partition.involves(me),
            Self::WorkEnded => state.is_handing_over(me, id, stage),
        })
    }
}

/// The acknowledgements of this node that the cluster has not applied yet. Proposing them is
/// idempotent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "the driver proposes both")]
pub struct HookAcks {
    /// The stages in which this node has copied the partition.
    pub synced: Vec<OpenStage>,
    /// The stages in which a primary has admitted the replica, each with the primary's epoch.
    pub admitted: Vec<(PartitionId, StageId, Epoch)>,
    /// The stages in which this node has deleted its replica, or has finished its work as primary.
    pub released: Vec<OpenStage>,
}

impl HookAcks {
    /// Returns the commands that carry these acknowledgements of `node`, at the time `at`.
    #[must_use]
    pub fn commands(self, node: RaftId, at: UnixMillis) -> Vec<Command> {
        let stages = self.synced;
        let synced = if !stages.is_empty() {
            Some(Command::Synced { node, stages, at })
        } else {
            None
        };
        let stages = self.admitted;
        let admitted = if !stages.is_empty() {
            Some(Command::Admitted { node, stages, at })
        } else {
            None
        };
        let stages = self.released;
        let released = if !stages.is_empty() {
            Some(Command::Released { node, stages, at })
        } else {
            None
        };
        let answers = [synced, admitted, released].into_iter();
        answers.flatten().collect()
    }
}
