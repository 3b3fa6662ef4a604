//! Rebuilds the replicas that a failed operation has torn (`machine::rebuild`). That reads the WAL,
//! so a store that does not block cannot do it in `apply`. Only the torn replica waits meanwhile.

use std::sync::Arc;

use clusterkit::id::PartitionId;

use crate::machine::logged::ReadWal;
use crate::partitions::Partitions;
use crate::store::StoreError;

impl Partitions {
    pub(super) fn wal(&self) -> Option<&dyn ReadWal> {
        self.disk.as_deref().map(|disk| disk as _)
    }

    /// Stops the node if a replica cannot be rebuilt: its WAL is damaged.
    pub(crate) async fn rebuild_torn(self: Arc<Self>) {
        loop {
            self.torn.filled().await;
            for partition in self.torn.take(usize::MAX) {
                if let Err(error) = self.rebuild(partition).await {
                    self.machine.fail(error.to_string());
                }
            }
        }
    }

    async fn rebuild(self: &Arc<Self>, partition: PartitionId) -> Result<(), StoreError> {
        let _replacing = self.locks(partition)?.replacing.lock().await;
        // A snapshot may have replaced the replica meanwhile.
        let Some(failed) = self.peek(partition, |local| local.torn_by).flatten() else {
            return Ok(());
        };
        let partitions = Arc::clone(self);
        self.machine
            .call_store(move |machine| machine.rebuild(partition, failed, partitions.wal()))
            .await?;
        self.update(partition, |local| {
            local.torn_by = None;
            self.renew_timers(partition, local);
        });
        Ok(())
    }
}
