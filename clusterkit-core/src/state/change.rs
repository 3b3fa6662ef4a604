//! [`Change`]: the effects of one command while it is applied.
//!
//! A command is checked first and then applied; the second part cannot fail. [`Change`] collects
//! the events and records whether the published topology has changed, so that the epoch rises by
//! one or not at all.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::ClusterState;
use super::records::Handover;
use crate::command::Applied;
use crate::event::{
    ChangeReason, ChangeStage, Event, EventKind, PartitionChanged, PartitionsChanged, Role,
};
use crate::id::{Epoch, EventSeq, LogIndex, PartitionId, RaftId, StageId};
use crate::partition::Partition;
use crate::planted;
use crate::state::replay::OPERATOR_EVENTS;
use crate::time::UnixMillis;

/// The effects of the command at `index` up to now.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) index: LogIndex,
    pub(super) at: UnixMillis,
    by: Option<Arc<str>>,
    /// The epoch after this command if the published topology changes.
    pub(super) next: Epoch,
    /// Whether the published topology has changed.
    pub(super) published: bool,
    /// Whether the health of the cluster may have changed although the topology did not.
    pub(super) health_may_differ: bool,
    pub(super) node: Option<RaftId>,
    pub(super) refused: Vec<(PartitionId, StageId)>,
    /// For each partition that the command reports as lost, the replicas whose logs may disprove
    /// the loss.
    pub(super) witnesses: BTreeMap<PartitionId, Vec<RaftId>>,
    /// All events except the one for `changes`.
    kinds: Vec<EventKind>,
    /// The partition changes, which become one event.
    changes: Vec<PartitionChanged>,
    /// The position in `kinds` of the event for `changes`: after all events that preceded the last
    /// change.
    changes_at: usize,
}

impl Change {
    pub(super) fn new(
        state: &ClusterState,
        index: LogIndex,
        at: UnixMillis,
        by: Option<&Arc<str>>,
    ) -> Self {
        Self {
            index,
            at,
            by: by.cloned(),
            next: state.epoch.next(),
            published: false,
            health_may_differ: false,
            node: None,
            refused: Vec::new(),
            witnesses: BTreeMap::new(),
            kinds: Vec::new(),
            changes: Vec::new(),
            changes_at: 0,
        }
    }

    /// Returns the identity of stages opened by this command.
    pub(super) const fn stage(&self) -> StageId {
        StageId(self.index.0)
    }

    pub(super) fn emit(&mut self, kind: EventKind) {
        self.kinds.push(kind);
    }

    /// Emits an event about an operator's change, unless the feature level is too low for these
    /// events.
    pub(super) fn tell(&mut self, state: &ClusterState, kind: EventKind) {
        if state.feature_level >= OPERATOR_EVENTS {
            self.emit(kind);
        }
    }

    /// Returns the position of the next event, for [`Self::emit_at`].
    pub(super) const fn position(&self) -> usize {
        self.kinds.len()
    }

    /// Inserts an event at `position`, before all later events and before the partition changes.
    pub(super) fn emit_at(&mut self, position: usize, kind: EventKind) {
        self.kinds.insert(position, kind);
        self.changes_at = self.changes_at.max(position) + 1;
    }

    /// Makes room for `count` more partition changes.
    pub(super) fn reserve(&mut self, count: usize) {
        self.changes.reserve_exact(count);
    }

    /// Adds a partition change for the node `target`, with the current record of the partition.
    pub(super) fn emit_partition(
        &mut self,
        id: PartitionId,
        partition: &Partition,
        target: RaftId,
        what: What,
    ) {
        self.changes.push(changed(id, partition, target, what));
        self.changes_at = self.kinds.len();
    }

    /// Asks the current primary to finish its in-flight work before `handover`.
    pub(super) fn emit_release(
        &mut self,
        id: PartitionId,
        partition: &Partition,
        handover: &Handover,
    ) {
        self.changes.push(release(id, partition, handover));
        self.changes_at = self.kinds.len();
    }

    /// Updates epoch, health, events and applied index in `state`, and returns the result of the
    /// command.
    pub(super) fn finish(mut self, state: &mut ClusterState, returns_events: bool) -> Applied {
        if !self.changes.is_empty() {
            debug_assert!(
                self.published
                    || self
                        .changes
                        .iter()
                        .all(|change| change.epoch <= state.epoch),
                "a partition has a new epoch, but the cluster has none"
            );
            let mut partitions: Vec<PartitionId> =
                self.changes.iter().map(|change| change.partition).collect();
            partitions.sort_unstable();
            partitions.dedup();
            self.changes.shrink_to_fit();
            let changed = PartitionsChanged {
                partitions: u32::try_from(partitions.len()).unwrap_or(u32::MAX),
                changes: self.changes,
            };
            let kind = EventKind::PartitionsChanged(changed);
            self.kinds.insert(self.changes_at, kind);
        }
        planted!(EpochStandsStill if self.kinds.is_empty() => self.next = state.epoch);
        if self.published {
            state.epoch = self.next;
        }
        if self.published || self.health_may_differ {
            let health = state.compute_health();
            let before = core::mem::replace(&mut state.health, health);
            let health = &state.health;
            // A change of the cluster size alone is not a change of health.
            if health.status != before.status || health.unhealthy_nodes != before.unhealthy_nodes {
                self.kinds
                    .push(EventKind::ClusterHealthChanged(health.clone()));
            }
        }
        let mut events = Vec::with_capacity(self.kinds.len());
        for kind in self.kinds {
            if let EventKind::PartitionLost(lost) = &kind {
                let witnesses = self.witnesses.remove(&lost.partition).unwrap_or_default();
                state.record_loss(lost.partition, &witnesses, self.at);
            }
            state.last_event = EventSeq(state.last_event.0 + 1);
            events.push(Event {
                seq: state.last_event,
                index: self.index,
                epoch: state.epoch,
                at: self.at,
                by: self.by.clone(),
                kind,
            });
        }
        if self.published {
            state.revise_presumed_losses();
        }
        let returned = returns_events.then(|| events.clone());
        state.keep_events(events);
        state.applied = self.index;
        Applied {
            index: self.index,
            epoch: state.epoch,
            node: self.node,
            refused: self.refused,
            events: returned.unwrap_or_default(),
        }
    }
}

/// The fields of a [`PartitionChanged`] that are not in the partition record.
#[derive(Clone, Copy, Debug)]
pub(super) struct What {
    pub(super) stage: ChangeStage,
    pub(super) stage_id: StageId,
    pub(super) role: Role,
    pub(super) reason: ChangeReason,
    pub(super) old_primary: Option<RaftId>,
}

/// Returns the change that asks the current primary to finish its in-flight work before `handover`.
pub(super) fn release(
    id: PartitionId,
    partition: &Partition,
    handover: &Handover,
) -> PartitionChanged {
    let what = What {
        stage: ChangeStage::Releasing,
        stage_id: handover.stage,
        role: Role::Replica,
        reason: handover.reason,
        old_primary: Some(handover.primary),
    };
    let mut change = changed(id, partition, handover.primary, what);
    change.sources.retain(|&node| node != handover.successor);
    change.sources.insert(0, handover.successor);
    change
}

/// Returns the change for `target`, with the current record of the partition.
pub(super) fn changed(
    id: PartitionId,
    partition: &Partition,
    target: RaftId,
    what: What,
) -> PartitionChanged {
    let behind = partition.behind.iter().find(|behind| behind.node == target);
    PartitionChanged {
        partition: id,
        stage: what.stage,
        stage_id: what.stage_id,
        sources: partition.sources(target),
        target,
        role: what.role,
        reason: what.reason,
        old_primary: what.old_primary,
        new_primary: partition.primary,
        behind_since: behind.filter(|b| !b.diverged).map(|b| b.since),
        epoch: partition.epoch,
    }
}
