//! When a primary stops waiting for a replica that is down.
//!
//! After a crash, a primary of `clusterkit-replica` compares its log with the log of another
//! replica that has all writes, because its own disk may have lost the last writes. By default it
//! waits until that replica returns or is removed. If the replica is ephemeral, or a node is
//! configured to prefer availability, the primary gives the replica up. That counts as a loss: the
//! status has an alarm, and a replica that returns with additional writes sets them aside. If all
//! replicas that were given up return without additional writes, the alarm ends.

use alloc::vec::Vec;
use core::time::Duration;

use crate::event::{EventKind, PartitionLost};
use crate::id::{Epoch, PartitionId, RaftId};
use crate::partition::Partition;
use crate::pause::Work;
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::replay::AWAITS_BY_DEFAULT;

/// The longest wait for an ephemeral node. There is a wait at all because the node's process may be
/// restarted in place.
const EPHEMERAL_WAIT: Duration = Duration::from_secs(10);

impl ClusterState {
    /// Returns how long a primary waits for the replicas on the nodes `missing`, `None` if there is
    /// no limit.
    #[must_use]
    pub fn replica_wait_limit(&self, missing: &[RaftId]) -> Option<Duration> {
        if !self.may_give_up_replicas() {
            return None;
        }
        let repair_delay = Duration::from_millis(self.config.repair_delay_ms);
        planted!(GivesUpReplicaUnasked => return Some(repair_delay));
        let is_ephemeral = |node: &RaftId| {
            self.departure_of(*node)
                .is_some_and(|departure| !departure.may_return())
        };
        if missing.iter().all(is_ephemeral) {
            return Some(repair_delay.min(EPHEMERAL_WAIT));
        }
        if self.prefers_availability() {
            Some(repair_delay)
        } else {
            None
        }
    }

    /// Returns whether primaries give up every replica that stays down.
    #[must_use]
    pub fn prefers_availability(&self) -> bool {
        self.awaits_replicas() == Some(false)
    }

    /// Returns whether the members are configured to wait for missing replicas. If their settings
    /// differ, the setting that cannot lose a write applies.
    fn awaits_replicas(&self) -> Option<bool> {
        let reports = self.application.reports.values();
        let settings = reports.filter_map(|(_, report)| report.awaits_replicas);
        settings.max()
    }

    /// Returns whether `apply` accepts a primary's command to give up replicas.
    pub(in crate::state) fn may_give_up_replicas(&self) -> bool {
        planted!(AwaitReplicaForever => return false);
        let is_default = self.gives_up_replicas || self.feature_level >= AWAITS_BY_DEFAULT;
        let is_allowed = self.awaits_replicas().map_or(is_default, |awaits| !awaits);
        is_allowed && !self.is_paused(Work::Repair)
    }

    /// Marks the replicas of `partitions` that are down as diverged, so that no primary waits for
    /// them.
    pub(in crate::state) fn give_up_replicas(
        &mut self,
        partitions: &[(PartitionId, Epoch)],
        change: &mut Change,
    ) {
        if !self.may_give_up_replicas() {
            return;
        }
        for &(id, epoch) in partitions {
            let Some(mut partition) = self.led_in(id, epoch) else {
                continue;
            };
            for behind in &mut partition.behind {
                behind.diverged |= !self.is_live(behind.node);
            }
            if partition != self.partitions[id.index()] {
                change.witnesses.insert(id, self.witnesses(&partition));
                self.continue_after_loss(id, partition, change);
            }
        }
    }

    /// Returns the replicas that the primary gives up, if only their logs could have additional
    /// writes. Otherwise returns an empty list.
    fn witnesses(&self, partition: &Partition) -> Vec<RaftId> {
        let intact = partition.members();
        let intact = intact.filter(|node| !partition.has_lost_data(*node));
        if intact.count() < self.config.replication_factor as usize {
            return Vec::new();
        }
        let members = partition.members();
        members.filter(|node| !self.is_live(*node)).collect()
    }

    /// Records a loss in `partitions`. The state cannot detect this loss by itself: with quorum
    /// writes, an in-sync replica may lack some acknowledged writes.
    pub(in crate::state) fn lose_quorum_writes(
        &mut self,
        partitions: &[(PartitionId, Epoch)],
        change: &mut Change,
    ) {
        for &(id, epoch) in partitions {
            if let Some(partition) = self.led_in(id, epoch) {
                self.continue_after_loss(id, partition, change);
            }
        }
    }

    /// Returns the partition `id`, if it still has the primary of `epoch`.
    fn led_in(&self, id: PartitionId, epoch: Epoch) -> Option<Partition> {
        self.partition(id)
            .filter(|partition| partition.epoch == epoch && partition.primary.is_some())
            .cloned()
    }

    fn continue_after_loss(
        &mut self,
        id: PartitionId,
        mut partition: Partition,
        change: &mut Change,
    ) {
        // Only the writes of earlier epochs count as lost.
        partition.epoch = change.next;
        change.published = true;
        change.emit(EventKind::PartitionLost(PartitionLost {
            partition: id,
            recovered_from: partition.primary,
        }));
        self.partitions[id.index()] = partition;
    }
}
