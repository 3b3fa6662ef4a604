//! Takes a replica out of the ISR when it cannot continue with its data, so that `replication`
//! replaces it by a snapshot. There are two cases:
//!
//! - The store has found the replica [damaged](crate::Store::damaged). `watchdog` queues it, and
//!   reports the node as unhealthy.
//! - The replica is *stranded*: it cannot catch up from the primary's log, for example after a
//!   restore that it has missed. The primary itself may not remove a replica that `min_in_sync`
//!   needs.
//!
//! The last in-sync replica of a partition stays, and nothing is deleted before a snapshot has
//! arrived.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::id::{Epoch, PartitionId};
use clusterkit_core::planted;

use crate::host::view::PartitionView;
use crate::monitor::Monitor;
use crate::position::Position;

/// How long a repair waits for the cluster to record the node as unhealthy, which produces an
/// event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);

/// How soon repaired partitions are removed from the list that the module `damage` keeps.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

impl Monitor {
    /// Reports damaged and stranded replicas as lost.
    pub(crate) async fn report_lost_replicas(self: Arc<Self>) {
        let node = self.host.node();
        let mut listed = self.recheck_listed_damage().await;
        loop {
            let has_damage = tokio::select! {
                biased;
                () = self.stranded.filled() => false,
                () = self.damaged.filled() => true,
                () = tokio::time::sleep(LIST_INTERVAL), if !listed.is_empty() => false,
            };
            self.list_damage(&mut listed).await;
            if has_damage {
                let recorded = self.host.wait_until(|view| {
                    view.me()
                        .is_some_and(|me| view.unhealthy_reason(me).is_some())
                });
                let _ = tokio::time::timeout(EVENT_TIMEOUT, recorded).await;
            }
            let mut lost = self.damaged.take(usize::MAX);
            lost.extend(self.stranded.take(usize::MAX));
            lost.retain(|partition| {
                let is_synced = self.partitions.peek(*partition, |local| {
                    let is_synced = local.condition().counts_as_synced();
                    // If the report fails, the primary announces again that the replica is
                    // stranded.
                    local.set_stranded(false);
                    is_synced
                });
                is_synced == Some(false) && self.is_dispensable(*partition)
            });
            let Some(first) = lost.first() else { continue };
            tracing::warn!(partitions = lost.len(), %first, "replicas on this node are unusable; \
                fetching them again");
            if let Err(error) = node.report_lost(&lost).await {
                tracing::debug!(%error, "could not report lost replicas yet");
            }
        }
    }

    fn is_dispensable(&self, partition: PartitionId) -> bool {
        let view = self.host.view();
        view.partition(partition)
            .is_some_and(PartitionView::can_spare_own_replica)
    }

    /// Handles the announcement by the primary of `epoch` that this replica is stranded. `applied`
    /// is the primary's applied position. Returns whether the replica is given up.
    pub(crate) fn handle_stranded(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        applied: Position,
    ) -> bool {
        planted!(StrandedReplicaStays => return false);
        // Outside a restore, a replica that is ahead of its primary may have the only copy of
        // acknowledged writes.
        let is_obsolete = self.partitions.update(partition, |local| {
            local.replica.epoch() == epoch
                && (local.awaits_restore || local.replica.last() < applied)
        });
        let is_given_up = is_obsolete == Some(true) && self.is_dispensable(partition);
        if is_given_up {
            self.partitions
                .peek(partition, |local| local.set_stranded(true));
            self.stranded.add([partition]);
        }
        is_given_up
    }
}
