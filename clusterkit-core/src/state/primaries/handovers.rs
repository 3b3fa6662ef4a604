//! Planned handovers: the current primary finishes its in-flight work before its successor takes
//! over.
//!
//! A node that fails loses its roles at once. If a role only moves, the state asks the primary to
//! finish its work (`ChangeStage::Releasing`). Until it acknowledges, the primary keeps its role
//! and its epoch, so that the work can write its result. The leader completes a handover that times
//! out, unless the primary may be making a *final copy* of its data: the switch would then delete
//! writes that no other node has.
//!
//! Invariant: a handover is open only while it is possible. `revise_handovers` runs after every
//! command, so no other rule has to care about open handovers.

use alloc::vec::Vec;
use core::time::Duration;

use crate::event::{ChangeReason, Role};
use crate::id::{PartitionId, RaftId, StageId};
use crate::partition::{Partition, Stage};
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::membership::members::{set_primary, switched};
use crate::state::records::Handover;
use crate::state::replay::HANDOVERS_WAIT;
use crate::time::UnixMillis;

impl ClusterState {
    /// Returns the open handover of `partition`: its primary finishes its work before another node
    /// takes over.
    #[must_use]
    pub fn handover(&self, partition: PartitionId) -> Option<&Handover> {
        self.handovers.get(&partition)
    }

    /// Returns all open handovers.
    pub fn handovers(&self) -> impl ExactSizeIterator<Item = (PartitionId, &Handover)> {
        self.handovers.iter().map(|(&id, handover)| (id, handover))
    }

    /// Tells whether `node` has been asked, with the stage id `stage`, to finish its work as
    /// primary of `partition`.
    #[must_use]
    pub(crate) fn is_handing_over(
        &self,
        node: RaftId,
        partition: PartitionId,
        stage: StageId,
    ) -> bool {
        self.handover(partition)
            .is_some_and(|handover| (handover.primary, handover.stage) == (node, stage))
    }

    /// Returns the stage id of the move of `partition`, if its open handover may be a final copy:
    /// the hooks of the primary move data, and the switch deletes the primary's replica.
    pub(crate) fn final_copy(&self, partition: PartitionId) -> Option<StageId> {
        let primary = self.handover(partition)?.primary;
        let Stage::Syncing(migration) = &self.partition(partition)?.stage else {
            return None;
        };
        if self.application_report(primary)?.moves_data && !migration.target.contains(&primary) {
            Some(migration.id)
        } else {
            None
        }
    }

    /// Tells whether `partition` has lost its primary before a final copy. Its move then waits
    /// until that node returns with its last writes, or is removed.
    pub(in crate::state) fn awaits_final_copy(&self, partition: PartitionId) -> bool {
        let may_have_more = |node: RaftId| {
            let store = self.node(node).and_then(|node| node.store);
            self.application_report(node)
                .is_some_and(|report| report.moves_data)
                && store.is_none_or(|store| !store.is_volatile())
        };
        self.partition(partition)
            .is_some_and(|record| record.primary.is_none() && record.in_sync().any(may_have_more))
    }

    /// Returns when the primary must drop its jobs on `partition`, so that its hook can make a
    /// final copy.
    #[must_use]
    pub fn final_copy_due(&self, partition: PartitionId) -> Option<UnixMillis> {
        self.final_copy(partition)?;
        Some(
            self.handover(partition)?.asked_at
                + Duration::from_millis(self.config.handover_deadline_ms),
        )
    }

    /// Tells whether planned handovers wait for the work of the current primary.
    pub(in crate::state) const fn lets_work_end(&self) -> bool {
        self.feature_level >= HANDOVERS_WAIT && self.config.handover_deadline_ms > 0
    }

    /// Makes `successor` the primary of `id`, once the current primary has finished its work. Does
    /// so at once if the partition has no primary.
    pub(in crate::state) fn begin_handover(
        &mut self,
        id: PartitionId,
        successor: RaftId,
        reason: ChangeReason,
        change: &mut Change,
    ) {
        let partition = &self.partitions[id.index()];
        let present = partition.primary.filter(|_| self.lets_work_end());
        let Some(primary) = present else {
            return self.pass_on(id, successor, reason, change);
        };
        // A repeated request does not restart the timeout.
        let asked_at = self.handover(id).map_or(change.at, |known| known.asked_at);
        planted!(HandoverForgetsLimit => let asked_at = change.at);
        let handover = Handover {
            primary,
            epoch: partition.epoch,
            successor,
            stage: change.stage(),
            reason,
            asked_at,
        };
        change.emit_release(id, partition, &handover);
        self.handovers.insert(id, handover);
    }

    /// Makes `successor` the primary of `id` at once. A joining node becomes a member by the switch
    /// of its move.
    pub(in crate::state) fn pass_on(
        &mut self,
        id: PartitionId,
        successor: RaftId,
        reason: ChangeReason,
        change: &mut Change,
    ) {
        self.handovers.remove(&id);
        let mut partition = self.partitions[id.index()].clone();
        if !partition.is_member(successor) {
            if let Stage::Syncing(migration) = &partition.stage {
                self.switch_members(id, migration, change);
            }
            return;
        }
        let old = partition.primary;
        set_primary(&mut partition, Some(successor));
        partition.epoch = change.next;
        let what = switched(change, Role::Primary, reason, old);
        change.emit_partition(id, &partition, successor, what);
        if let Some(old) = old {
            let what = switched(change, Role::Replica, reason, Some(old));
            change.emit_partition(id, &partition, old, what);
        }
        self.partitions[id.index()] = partition;
        change.published = true;
        if self.target(id).and_then(|row| row.first()) == Some(&successor) {
            self.count_moved(id);
        } else {
            self.primaries_outdated = true;
        }
    }

    /// Ends the open handover of `id` that has the stage id `stage`: the successor takes over.
    /// Returns false if there is no such handover.
    pub(in crate::state) fn end_handover(
        &mut self,
        id: PartitionId,
        stage: StageId,
        change: &mut Change,
    ) -> bool {
        let open = self.handover(id).filter(|open| open.stage == stage);
        let Some(Handover {
            successor, reason, ..
        }) = open.copied()
        else {
            return false;
        };
        self.pass_on(id, successor, reason, change);
        true
    }

    /// Ends the handovers that the command has made impossible or unnecessary. If the primary must
    /// still hand over its role, it is asked again, with another successor. Otherwise it is told
    /// that it stays the primary.
    ///
    /// If `affected` is given, the command cannot have changed any other partition.
    pub(in crate::state) fn revise_handovers(
        &mut self,
        affected: Option<Vec<PartitionId>>,
        change: &mut Change,
    ) {
        let mut ids = affected.unwrap_or_else(|| self.handovers().map(|(id, _)| id).collect());
        ids.sort_unstable();
        ids.dedup();
        let open = ids.iter().filter_map(|&id| Some((id, self.handover(id)?)));
        let ended = open.filter(|(id, handover)| !self.is_possible(*id, handover));
        let ended: Vec<_> = ended.map(|(id, handover)| (id, *handover)).collect();
        for &(
            id,
            Handover {
                primary, reason, ..
            },
        ) in &ended
        {
            if self.partitions[id.index()].primary == Some(primary) {
                if let Some(successor) = self.stand_in_for_primary(id, &[], change) {
                    self.begin_handover(id, successor, reason, change);
                    continue;
                }
                let what = switched(change, Role::Primary, reason, Some(primary));
                change.emit_partition(id, &self.partitions[id.index()], primary, what);
            }
            self.handovers.remove(&id);
        }
        if !ended.is_empty() {
            self.complete_plan_if_done(change);
        }
    }

    /// Tells whether `handover` can still take place, and still has a cause.
    pub(in crate::state) fn is_possible(&self, id: PartitionId, handover: &Handover) -> bool {
        let partition = &self.partitions[id.index()];
        let is_same =
            partition.epoch == handover.epoch && partition.primary == Some(handover.primary);
        if !is_same || !self.lets_work_end() {
            return false;
        }
        let successor = handover.successor;
        let takes_over = partition.is_in_sync(successor) && self.may_stand_in(successor);
        (takes_over && !self.may_be_primary(handover.primary))
            || self.planned_primary(id, partition) == Some(successor)
    }

    /// Returns the primary that `partition` gets from its running move, if all transfers of that
    /// move are complete, or from the plan, if the partition's target row needs no transfers.
    fn planned_primary(&self, id: PartitionId, partition: &Partition) -> Option<RaftId> {
        if let Stage::Syncing(migration) = &partition.stage {
            let is_complete = self.is_complete(id, migration);
            return is_complete
                .then(|| self.primary_after(id, &migration.target, &migration.joining))?;
        }
        let row = self.target(id)?;
        let needs_copies = row.iter().any(|&node| !partition.is_member(node));
        (!needs_copies && self.keeps_copies(id, row, &[]))
            .then(|| self.primary_after(id, row, &[]))?
    }
}
