//! Deletes orphans: replicas of partitions that moved away while this node was down or cut off.
//!
//! The cluster asks only live nodes to delete a replica (see `engine::hooks`), so a node that
//! returns compares what it has with the cluster state.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::id::PartitionId;
use futures_util::future::join_all;

use crate::host::view::{ClusterView, PartitionView};
use crate::partitions::local::LocalPartition;
use crate::position::Position;
use crate::replication::Replication;
use crate::replication::discard::Reason;

/// The backoff after a deletion has failed.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

impl Replication {
    /// Deletes orphans from the store and the WAL, whenever the state shows some.
    pub(crate) async fn delete_orphans(self: Arc<Self>) {
        // The last view in which no orphan was left.
        let mut checked: Option<ClusterView<'_>> = None;
        let mut has_garbage = false;
        loop {
            let view = self.host.view();
            let mut orphans: Vec<PartitionId> = match &checked {
                Some(checked) => {
                    let changed = view.touched_since(checked).into_iter();
                    changed.map(|(partition, ..)| partition).collect()
                }
                None => self.partitions.ids().collect(),
            };
            orphans
                .retain(|partition| has_moved_away(&view, *partition) && self.has_data(*partition));
            has_garbage |= !orphans.is_empty()
                && self
                    .machine
                    .used()
                    .any(|(_, state)| !state.store.keeps_snapshots());
            // The hook deletes the replicas that await cleanup. If it cannot, they become orphans
            // once their stage has ended.
            orphans.retain(|partition| {
                !view
                    .partition(*partition)
                    .is_some_and(PartitionView::awaits_cleanup)
            });
            if !orphans.is_empty() && !self.delete(&orphans).await {
                checked = None;
                tokio::time::sleep(RETRY_BACKOFF).await;
                continue;
            }
            // The deleted data leaves the WAL in one compaction at the end. A compaction for each
            // move would delay writes throughout the rebalancing.
            if has_garbage
                && !view.is_rebalancing()
                && !view.partitions().any(PartitionView::awaits_cleanup)
            {
                has_garbage = false;
                self.partitions.request_compaction();
            }
            checked = view.me().map(|_| view.clone());
            view.next(None).await;
        }
    }

    fn has_data(&self, partition: PartitionId) -> bool {
        let has_data = |local: &mut LocalPartition| {
            !local.condition().is_complete() || local.replica.last() != Position::default()
        };
        self.partitions.peek(partition, has_data) == Some(true)
    }

    /// Returns whether all `orphans` were deleted.
    async fn delete(self: &Arc<Self>, orphans: &[PartitionId]) -> bool {
        let deletions = orphans.iter().map(|&partition| async move {
            let discarded = self.discard(partition, Reason::MovedAway).await?;
            // Checked again under the lock of the replica: the partition may have come back.
            discarded
                .delete(|| has_moved_away(&self.host.view(), partition))
                .await
        });
        let deleted = join_all(deletions).await.into_iter().flatten().count();
        if deleted > 0 {
            tracing::info!(
                partitions = deleted,
                "deleted replicas of partitions that have moved to other nodes"
            );
        }
        deleted == orphans.len()
    }
}

fn has_moved_away(view: &ClusterView<'_>, partition: PartitionId) -> bool {
    view.partition(partition)
        .is_some_and(PartitionView::has_moved_away)
}
