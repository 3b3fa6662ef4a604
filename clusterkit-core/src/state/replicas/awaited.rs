//! The end of the wait for a replica that is down.
//!
//! After a crash, a primary of `clusterkit-replica` compares its log with another complete one, because its disk may have
//! lost the last writes. That is unlikely, while the outage is certain. So the primary may give the missing replicas up,
//! which counts as a loss: the status has an alarm, and a replica that returns with more writes sets them aside.
//! If all of them return with nothing more, the alarm ends.

use alloc::vec::Vec;
use core::time::Duration;

use crate::event::{EventKind, PartitionLost};
use crate::id::{Epoch, PartitionId, RaftId};
use crate::partition::Partition;
use crate::pause::Work;
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::Change;

impl ClusterState {
    /// Returns how long a primary waits for such a replica, `None` if there is no limit. If the settings of the members
    /// differ, the one that cannot lose a write applies.
    #[must_use]
    pub fn replica_wait_limit(&self) -> Option<Duration> {
        planted!(AwaitReplicaForever => return None);
        let reports = self.application.reports.values();
        let settings = reports.filter_map(|(_, report)| report.awaits_replicas);
        let is_unlimited = settings.max().unwrap_or(!self.gives_up_replicas);
        (!is_unlimited && !self.is_paused(Work::Repair))
            .then(|| Duration::from_millis(self.config.repair_delay_ms))
    }

    /// Marks the replicas of `partitions` that are down as diverged, so that no primary waits for them.
    pub(in crate::state) fn give_up_replicas(
        &mut self,
        partitions: &[(PartitionId, Epoch)],
        change: &mut Change,
    ) {
        if self.replica_wait_limit().is_none() {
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

    /// Returns the replicas that the primary gives up, if their logs are all that could have more writes. Otherwise none.
    fn witnesses(&self, partition: &Partition) -> Vec<RaftId> {
        let intact = partition.members();
        let intact = intact.filter(|node| !partition.has_lost_data(*node));
        if intact.count() < self.config.replication_factor as usize {
            return Vec::new();
        }
        let members = partition.members();
        members.filter(|node| !self.is_live(*node)).collect()
    }

    /// Records a loss in `partitions`. The state cannot tell that itself: with quorum writes, an in-sync replica may lack some.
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
