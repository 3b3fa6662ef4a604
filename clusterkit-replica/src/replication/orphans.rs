//! Deletes orphans: replicas of partitions that moved away while this node was down or cut off.
//!
//! The cluster asks only live nodes to delete a replica (see `engine::hooks`), so a node that returns compares what it
//! has with the cluster state.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::{PartitionId, View};
use futures_util::future::join_all;

use crate::partitions::fetched::FetchedSnapshot;
use crate::partitions::local::LocalPartition;
use crate::position::Position;
use crate::replication::Replication;

/// The backoff after a deletion has failed.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

impl Replication {
    /// Deletes orphans from the store and the WAL, whenever the state shows some.
    pub(crate) async fn delete_orphans(self: Arc<Self>) {
        let node = self.host.node();
        // The last view in which no orphan was left.
        let mut checked: Option<Arc<View>> = None;
        loop {
            let view = node.log_view();
            let mut orphans: Vec<PartitionId> = match &checked {
                Some(checked) => {
                    let changed = view.state.partitions().unshared(checked.state.partitions());
                    changed.map(|(partition, ..)| partition).collect()
                }
                None => self.partitions.ids().collect(),
            };
            orphans.retain(|it| self.has_moved_away(&view, *it) && self.has_data(*it));
            if !orphans.is_empty() && !self.delete(&orphans).await {
                checked = None;
                tokio::time::sleep(RETRY_BACKOFF).await;
                continue;
            }
            let version = view.version;
            checked = self.host.member_in(&view).map(|_| view);
            node.log_changed_for(version, None).await;
        }
    }

    /// Returns whether `partition` is served by other nodes and has no use for a replica on this one.
    fn has_moved_away(&self, view: &View, partition: PartitionId) -> bool {
        // A view from before the start of this process may be older than the data on its disk.
        let found = view
            .state
            .partition(partition)
            .zip(self.host.member_in(view));
        found.is_some_and(|(record, me)| record.primary.is_some() && !record.involves(me))
    }

    fn has_data(&self, partition: PartitionId) -> bool {
        let has_data = |local: &mut LocalPartition| {
            local.is_restoring || local.replica.last() != Position::default()
        };
        self.partitions.peek(partition, has_data) == Some(true)
    }

    /// Returns whether all `orphans` were deleted.
    async fn delete(self: &Arc<Self>, orphans: &[PartitionId]) -> bool {
        let deletions = orphans.iter().map(|&partition| async move {
            self.salvage(partition).await?;
            // Checked again under the lock of the replica: the partition may have come back.
            self.partitions
                .install_snapshot(partition, FetchedSnapshot::default(), move |_| {
                    self.has_moved_away(&self.host.node().log_view(), partition)
                })
                .await
        });
        let deleted = join_all(deletions).await.into_iter().flatten().count();
        if deleted > 0 {
            self.partitions.request_compaction();
            tracing::info!(
                partitions = deleted,
                "deleted replicas of partitions that have moved to other nodes"
            );
        }
        deleted == orphans.len()
    }
}
