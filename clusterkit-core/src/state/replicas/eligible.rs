//! Eligible replicas: members outside the in-sync replica set (ISR) that still have every
//! acknowledged write.
//!
//! An application that [enforces](crate::command::Command::EnforceMinInSync) `min_in_sync` commits
//! nothing while the ISR is smaller than that. So a member that leaves such an ISR has every
//! acknowledged write until the ISR is large enough again. If the last in-sync replica fails or
//! loses its data meanwhile, an eligible replica replaces it, and nothing is lost. Kafka calls them
//! eligible leader replicas (KIP-966).
//!
//! Invariant: an eligible replica is marked as behind. The exception is the eligible replica that
//! stands in for a lost replica while all eligible replicas are down.

use alloc::vec::Vec;

use crate::id::{Epoch, PartitionId, RaftId};
use crate::partition::Partition;
use crate::planted;
use crate::state::change::Change;
use crate::state::replay::LIVENESS;
use crate::state::{ClusterState, Partitions};

impl ClusterState {
    /// Tells whether the application has declared that it commits no write below `min_in_sync`.
    #[must_use]
    pub const fn enforces_min_in_sync(&self) -> bool {
        self.enforces_min_in_sync
    }

    /// Returns how many in-sync replicas a write to `partition` needs: `min_in_sync`, or all
    /// members if there are fewer.
    #[must_use]
    pub fn replicas_needed(&self, partition: &Partition) -> usize {
        (self.config.min_in_sync as usize).min(partition.members().count())
    }

    /// Tells whether the ISR of `partition` is smaller than a write needs.
    #[must_use]
    pub fn is_below_min_in_sync(&self, partition: &Partition) -> bool {
        partition.in_sync().count() < self.replicas_needed(partition)
    }

    /// Returns the members of `partition` that have every acknowledged write although they have
    /// left the ISR.
    #[must_use]
    pub fn eligible_replicas(&self, partition: PartitionId) -> &[RaftId] {
        self.eligible.get(&partition).map_or(&[], |nodes| nodes)
    }

    /// Updates the eligible replicas after a command. `before` has the partitions as they were.
    pub(in crate::state) fn revise_eligible(&mut self, before: &Partitions, is_reconfigured: bool) {
        let changed = self.partitions.unshared(before).map(|(id, ..)| id);
        let mut ids: Vec<PartitionId> = changed.collect();
        if is_reconfigured {
            ids.extend(self.eligible.iter().map(|(id, _)| id));
        }
        for id in ids {
            let partition = &self.partitions[id.index()];
            let old = &before[id.index()];
            let known = self.eligible_replicas(id);
            let mut eligible = Vec::new();
            if self.is_below_min_in_sync(partition) {
                let stays = |node: &RaftId| {
                    if partition.is_behind(*node) {
                        is_intact(partition, *node)
                            && (known.contains(node) || old.is_in_sync(*node))
                    } else {
                        partition.primary.is_none() && known.contains(node)
                    }
                };
                eligible.extend(partition.members().filter(stays));
                eligible.sort_unstable();
            }
            if eligible != known {
                if eligible.is_empty() {
                    drop(self.eligible.remove(&id))
                } else {
                    drop(self.eligible.insert(id, eligible.into()))
                }
            }
        }
    }

    /// Makes a live eligible replica the primary of each partition whose in-sync replicas are all
    /// down. The former in-sync replicas become eligible in turn.
    pub(in crate::state) fn promote_eligible(&mut self, change: &mut Change) {
        planted!(EligibleStaysBehind => return);
        if self.feature_level < LIVENESS {
            return;
        }
        let ids = self.eligible.iter().map(|(id, _)| *id);
        for id in Vec::from_iter(ids.filter(|id| self.partitions[id.index()].primary.is_none())) {
            let mut partition = self.partitions[id.index()].clone();
            // The other replicas could not catch up from a replica that is halted or blocked. A
            // replica that was given up must set its writes aside, so it is not promoted either.
            let able = self.eligible_replicas(id).iter().copied().filter(|&node| {
                self.is_live(node)
                    && is_intact(&partition, node)
                    && !partition
                        .behind
                        .iter()
                        .any(|behind| behind.node == node && behind.diverged)
                    && !self.is_halted(node, id)
                    && self
                        .unhealthy_report(node)
                        .is_none_or(|report| !report.is_blocked)
            });
            if let Some(successor) = able.min_by_key(|&node| self.reluctance(node, change.at)) {
                partition.behind.retain(|behind| behind.node != successor);
                self.take_over(id, &mut partition, successor, &[], change);
                self.open_catch_up(id, &mut partition, change);
                self.partitions[id.index()] = partition;
                self.record_takeover(id, change.next);
                change.published = true;
            }
        }
    }

    /// Moves an eligible replica, preferably a live one, back into the empty ISR of `partition`,
    /// and returns it. Returns `None` if there is no eligible replica.
    pub(in crate::state) fn restore_eligible(
        &self,
        id: PartitionId,
        partition: &mut Partition,
    ) -> Option<RaftId> {
        let eligible = self.eligible_replicas(id).iter().copied();
        let intact = eligible.filter(|&node| is_intact(partition, node));
        let successor =
            intact.max_by_key(|&node| (self.is_live(node), self.may_be_primary(node)))?;
        partition.behind.retain(|behind| behind.node != successor);
        for behind in &mut partition.behind {
            // The member was asked to catch up from the lost replica.
            behind.stage = None;
        }
        Some(successor)
    }

    /// Moves `node`, which is up again, back into the ISR if it is eligible, and `partition` only
    /// waits for another eligible replica that is down.
    pub(in crate::state) fn readmit_eligible(
        &self,
        id: PartitionId,
        partition: &mut Partition,
        node: RaftId,
    ) {
        let eligible = self.eligible_replicas(id);
        let is_stand_in = |member: RaftId| eligible.contains(&member) && !self.is_live(member);
        if partition.in_sync().all(is_stand_in)
            && eligible.contains(&node)
            && is_intact(partition, node)
        {
            partition.behind.retain(|behind| behind.node != node);
        }
    }
}

/// Tells whether `node` is behind, and its store was neither lost nor restored from an old backup.
fn is_intact(partition: &Partition, node: RaftId) -> bool {
    let mut behind = partition.behind.iter();
    behind.any(|behind| behind.node == node && behind.since > Epoch(0))
}
