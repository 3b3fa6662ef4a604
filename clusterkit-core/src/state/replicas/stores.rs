//! Replicas on live nodes that lack writes: the application's store was lost or restored from an
//! old backup, the application found a partition damaged, or a primary cannot reach the node.
//!
//! The Raft entry that reports such a replica also marks it as behind, so that it is never promoted
//! or used as a source. If the primary has lost its replica, another in-sync member takes over. If
//! there is none, the member with the newest data takes over: see `membership/removals.rs`.

use alloc::vec::Vec;

use crate::command::Rejected;
use crate::id::{Epoch, PartitionId, RaftId};
use crate::partition::Partition;
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::membership::members::{mark_behind, reopen_joining, set_primary};
use crate::state::membership::removals::admit_synced;
use crate::store::Kept;

impl ClusterState {
    /// Marks the replicas of `node` as behind if its starting process found no store or an old one.
    /// `fail_over` and `revive` change the primaries afterwards.
    pub(in crate::state) fn check_store(&mut self, node: RaftId, kept: Kept, change: &mut Change) {
        planted!(MissingStoreIsCurrent => return);
        if kept == Kept::All {
            return;
        }
        let held = self.partitions_by_id();
        let held = held.filter(|(_, partition)| partition.is_member(node));
        let held: Vec<PartitionId> = held.map(|(id, _)| id).collect();
        for id in held {
            self.distrust(id, node, kept == Kept::Nothing, change);
        }
    }

    /// Marks the replica of `id` on `node` as behind: any write may be missing. With `lost` the
    /// replica also counts as empty. The primary does not change.
    fn distrust(&mut self, id: PartitionId, node: RaftId, lost: bool, change: &mut Change) {
        let mut partition = self.partitions[id.index()].clone();
        let was_in_sync = partition.is_in_sync(node);
        mark_behind(&mut partition, &[node], Epoch(0));
        for behind in partition
            .behind
            .iter_mut()
            .filter(|behind| behind.node == node)
        {
            behind.since = Epoch(0);
            // An old backup may also have writes that the cluster has lost since.
            behind.diverged = true;
            behind.empty |= lost;
            behind.stage = None;
        }
        let mut is_lost = false;
        if was_in_sync && partition.in_sync().next().is_none() {
            let stand_in = self.stand_in(&partition);
            if stand_in.is_some() {
                admit_synced(&mut partition, stand_in);
            } else {
                self.replace_last_in_sync(id, &mut partition, change);
                is_lost = true;
            }
            partition.epoch = change.next;
        }
        change.published |= was_in_sync;
        self.partitions[id.index()] = partition;
        if is_lost {
            // The joining nodes were copying from the lost replica, so the move cannot finish.
            self.cancel_move(id, change);
        }
    }

    /// Applies the report of a primary about unreachable replicas: see
    /// [`crate::command::Command::Lagging`]. Skips replicas that it may not report.
    pub(in crate::state) fn report_unreached(
        &mut self,
        reporter: RaftId,
        copies: &[(PartitionId, Epoch, RaftId)],
        change: &mut Change,
    ) {
        for &(id, epoch, node) in copies {
            let known = self.partition(id);
            let is_primary = known.is_some_and(|partition| {
                planted!(FormerPrimaryReports if partition.primary != Some(node) => return true);
                (partition.primary, partition.epoch) == (Some(reporter), epoch)
            });
            if !is_primary || node == reporter {
                continue;
            }
            // The slow reporter is most likely at fault itself. Its successor can still report the
            // replica.
            if self.is_slow(reporter) && self.handover(id).is_some() && self.may_be_primary(node) {
                continue;
            }
            let mut partition = self.partitions[id.index()].clone();
            if partition.is_in_sync(node) {
                let others = partition.in_sync().filter(|&other| other != node);
                let left = others.filter(|&other| self.is_live(other)).count();
                let needed = self.config.min_in_sync;
                planted!(ReportIgnoresMinimum => let needed = 1);
                if left < needed as usize {
                    self.note_broken_link(reporter, node, change);
                    continue;
                }
                mark_behind(&mut partition, &[node], epoch);
                change.published = true;
            }
            self.copy_again(id, partition, node, change);
        }
    }

    /// Stores `partition` and asks `node`, which is behind or joining, to copy it again. An earlier
    /// acknowledgement becomes invalid.
    pub(in crate::state) fn copy_again(
        &mut self,
        id: PartitionId,
        mut partition: Partition,
        node: RaftId,
        change: &mut Change,
    ) {
        let asked = partition
            .behind
            .iter_mut()
            .find(|behind| behind.node == node);
        asked.into_iter().for_each(|behind| behind.stage = None);
        self.open_catch_up(id, &mut partition, change);
        reopen_joining(id, &mut partition, node, change);
        self.partitions[id.index()] = partition;
    }

    /// Applies a report of a node about its own lost replicas: see
    /// [`crate::command::Command::Lagging`].
    pub(in crate::state) fn report_lost(
        &mut self,
        reporter: RaftId,
        copies: &[(PartitionId, Epoch, RaftId)],
        change: &mut Change,
    ) -> Result<(), Rejected> {
        for &(partition, given, node) in copies {
            let record = self.partition(partition);
            let current = record.map_or(Epoch(0), |record| record.epoch);
            if record.is_none() || node != reporter {
                return Err(Rejected::ForeignReport {
                    reporter,
                    node,
                    partition,
                });
            }
            if given != current {
                return Err(Rejected::StaleReport {
                    partition,
                    given,
                    current,
                });
            }
        }
        for &(id, _, _) in copies {
            if self.partitions[id.index()].is_member(reporter) {
                self.distrust(id, reporter, true, change);
            }
            let mut partition = self.partitions[id.index()].clone();
            self.replace_primary(id, &mut partition, change);
            reopen_joining(id, &mut partition, reporter, change);
            self.partitions[id.index()] = partition;
        }
        self.complete_plan_if_done(change);
        Ok(())
    }

    /// Promotes the best live in-sync member if the primary is behind, and asks members that are
    /// behind to catch up.
    fn replace_primary(&mut self, id: PartitionId, partition: &mut Partition, change: &mut Change) {
        if partition
            .primary
            .is_some_and(|primary| partition.is_behind(primary))
        {
            set_primary(partition, None);
            partition.epoch = change.next;
        }
        if partition.primary.is_none()
            && let Some(successor) = self.successor(partition, &[], change.at)
        {
            self.take_over(id, partition, successor, &[], change);
        }
        if partition.primary.is_none() {
            // Without a primary there is no source to catch up from.
            for behind in &mut partition.behind {
                behind.stage = None;
            }
        }
        self.open_catch_up(id, partition, change);
    }
}
