//! Event retention: which events the state keeps, and how hooks catch up on events that it has
//! dropped.
//!
//! One plan can change more partitions than the state has room for. So the state first drops the
//! partition changes of old events and keeps only their number. A hook that missed them receives
//! the current record of each changed partition instead. Events about nodes and the cluster cannot
//! be replaced by a record, so they are kept longer.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::event::{
    ChangeReason, ChangeStage, Event, EventKind, NodeLeft, PartitionChanged, PartitionsChanged,
    Role,
};
use crate::id::{Epoch, EventSeq, LogIndex, PartitionId, RaftId, StageId};
use crate::partition::{Partition, Stage};
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::{What, changed, release};
use crate::state::placing::moves::what;

/// What replaces the events after a cursor that were dropped completely, or whose partition changes
/// were dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Dropped {
    /// The newest dropped event. [`ClusterState::events_after`] returns all events after it.
    pub upto: EventSeq,
    /// The partitions that have changed since the cursor, in order.
    /// [`ClusterState::present_changes`] returns the current record of each.
    pub partitions: Vec<PartitionId>,
    /// The kept events about nodes and the cluster after the cursor and up to `upto`, oldest first.
    pub others: Vec<Arc<Event>>,
    /// The newest event about nodes or the cluster that is missing in `others`.
    pub lost: Option<EventSeq>,
}

impl ClusterState {
    /// Returns the replacement for dropped events after `cursor`, or `None` if all events after it
    /// are complete.
    #[must_use]
    pub fn dropped_after(&self, cursor: EventSeq) -> Option<Dropped> {
        let dropped = EventSeq(self.events.get(0)?.seq.0 - 1);
        let upto = dropped.max(self.condensed);
        if cursor >= upto {
            return None;
        }
        let changed = self.partitions_by_id();
        let changed = changed.filter(|(_, partition)| partition.last_event > cursor);
        let kept = self.events.iter().take_while(|event| event.seq <= upto);
        let others = self.older_events.iter().chain(kept);
        let others = others.filter(|event| event.seq > cursor && !is_about_partitions(event));
        Some(Dropped {
            upto,
            partitions: changed.map(|(id, _)| id).collect(),
            others: others.cloned().collect(),
            lost: Some(self.lost_event).filter(|&lost| lost > cursor),
        })
    }

    /// Returns partition changes that describe the current record of `id`: first the nodes that
    /// serve the partition, then the nodes that should delete their replica, then the nodes that
    /// should copy it.
    ///
    /// A `Switched` change has [`StageId`] 0, because the record does not contain closed stages.
    #[must_use]
    pub fn present_changes(&self, id: PartitionId) -> Vec<PartitionChanged> {
        let Some(partition) = self.partition(id) else {
            return Vec::new();
        };
        let switched = ChangeStage::Switched;
        let reason = ChangeReason::Rebalance;
        let roles = partition.in_sync().map(|node| {
            let role = if partition.primary == Some(node) {
                Role::Primary
            } else {
                Role::Replica
            };
            (node, what(switched, StageId(0), role, reason, None))
        });
        let mut told: Vec<(RaftId, What)> = roles.collect();
        let open = open_stages(partition);
        planted!(ForgetDroppedStages => let open = Vec::new());
        told.extend(open);
        let told = told.into_iter();
        let told = told.map(|(node, what)| changed(id, partition, node, what));
        let handover = self.handover(id);
        told.chain(handover.map(|handover| release(id, partition, handover)))
            .collect()
    }

    /// Returns the newest kept event of the commands before `index`, 0 if there is none.
    #[must_use]
    pub(crate) fn last_event_before(&self, index: LogIndex) -> EventSeq {
        let known = self.older_events.iter().chain(self.events.iter());
        let before = known.take_while(|event| event.index < index);
        before.last().map_or(EventSeq(0), |event| event.seq)
    }

    /// Returns an epoch after which no process restarted and no node was removed. If events are
    /// missing, the epoch may be later than necessary.
    pub(crate) fn last_replacement(&self) -> Epoch {
        let replaces = |event: &&Arc<Event>| match event.kind {
            EventKind::NodeRejoined { .. } => true,
            EventKind::NodeLeft(NodeLeft { node, .. }) => self.node(node).is_none(),
            _ => false,
        };
        let kept = self.older_events.iter().chain(self.events.iter());
        let last = kept.filter(replaces).last().map(|event| event.epoch);
        // Dropped events are older than all kept events about nodes.
        let oldest = self.older_events.get(0).map(|event| event.epoch);
        let lost = self.lost_event > EventSeq(0);
        let lost = lost.then(|| oldest.unwrap_or(self.epoch));
        last.max(lost).unwrap_or_default()
    }

    /// Appends the new `events`. Above the limit, the partition changes of old events are dropped
    /// first, then the events themselves.
    pub(in crate::state) fn keep_events(&mut self, events: Vec<Event>) {
        let limit = self.config.events_kept;
        for event in events {
            self.home.edit(&mut self.partitions, |partitions| {
                for change in event.kind.changes() {
                    partitions[change.partition.index()].last_event = event.seq;
                }
            });
            self.changes_kept = self.changes_kept.saturating_add(count(&event));
            self.events.push_back(Arc::new(event));
            // Hooks have not seen the newest event yet, so it stays complete for now.
            self.condense_events(self.events.len() - 1);
            if self.events.len() > limit as usize {
                self.drop_oldest();
            }
        }
    }

    /// Tells whether the state keeps more partition changes than its limit, because the newest
    /// event has that many.
    pub(crate) const fn exceeds_events_kept(&self) -> bool {
        self.changes_kept > self.config.events_kept
    }

    /// Drops the partition changes of the oldest events until the limit holds. Only the first
    /// `among` events are considered.
    pub(in crate::state) fn condense_events(&mut self, among: usize) {
        while self.exceeds_events_kept() {
            let oldest = self.events.get(0).map_or(0, |event| event.seq.0);
            let first = (self.condensed.0 + 1).saturating_sub(oldest);
            let first = usize::try_from(first).unwrap_or(usize::MAX);
            let mut older = (first..among).zip(self.events.iter_from(first));
            let found = older.find_map(|(at, event)| match &event.kind {
                EventKind::PartitionsChanged(changed) if count(event) > 0 => {
                    let condensed = EventKind::PartitionsChanged(PartitionsChanged {
                        partitions: changed.partitions,
                        changes: Vec::new(),
                    });
                    Some((at, count(event), event.with(condensed)))
                }
                _ => None,
            });
            drop(older);
            let Some((at, changes, event)) = found else {
                return;
            };
            self.condensed = event.seq;
            self.changes_kept -= changes;
            self.events.replace(at, Arc::new(event));
        }
    }

    pub(super) fn drop_oldest(&mut self) {
        let Some(dropped) = self.events.pop_front() else {
            return;
        };
        self.changes_kept -= count(&dropped);
        if is_about_partitions(&dropped) {
            return;
        }
        let older = &mut self.older_events;
        older.push_back(dropped);
        let limit = self.config.events_kept.div_ceil(OLDER_EVENTS_SHARE);
        if older.len() > limit as usize
            && let Some(lost) = older.pop_front()
        {
            self.lost_event = lost.seq;
        }
    }
}

/// Returns the number of partition changes in `event`.
pub(in crate::state) fn count(event: &Event) -> u32 {
    u32::try_from(event.kind.changes().len()).unwrap_or(u32::MAX)
}

const fn is_about_partitions(event: &Event) -> bool {
    matches!(event.kind, EventKind::PartitionsChanged(_))
}

/// The event limit divided by this number is the limit for additional events about nodes and the
/// cluster.
const OLDER_EVENTS_SHARE: u32 = 8;

/// Returns the open tasks of `partition`: nodes that should delete their replica, and nodes that
/// should copy.
fn open_stages(partition: &Partition) -> Vec<(RaftId, What)> {
    let primary = partition.primary;
    let ask = |node, stage, id, role, reason| (node, what(stage, id, role, reason, primary));
    let mut open = Vec::new();
    match &partition.stage {
        Stage::Stable => {}
        // The record does not tell whether a switch or a cancelled move opened the cleanup. The
        // task is the same.
        Stage::Cleanup { id, leaving, .. } => open.extend(leaving.iter().map(|&node| {
            let stage = ChangeStage::Cleanup;
            let reason = ChangeReason::Rebalance;
            ask(node, stage, *id, Role::None, reason)
        })),
        Stage::Syncing(migration) => {
            let reason = migration.reason;
            open.extend(migration.leaving.iter().map(|&node| {
                let stage = ChangeStage::Reverted;
                ask(node, stage, migration.id, Role::None, reason)
            }));
            let copying = migration.joining.iter().filter(|joining| !joining.synced);
            open.extend(copying.map(|joining| {
                let role = migration.role_of(joining.node);
                ask(
                    joining.node,
                    ChangeStage::Syncing,
                    joining.stage,
                    role,
                    reason,
                )
            }));
        }
    }
    open.extend(partition.behind.iter().filter_map(|behind| {
        let stage = ChangeStage::Syncing;
        let reason = ChangeReason::NodeJoin;
        Some(ask(
            behind.node,
            stage,
            behind.stage?,
            Role::Replica,
            reason,
        ))
    }));
    open
}
