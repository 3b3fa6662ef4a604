//! Appends the commit index of each replica to the WAL, shortly after it has advanced.
//! `protocol::minimum` says why.

use std::sync::Arc;
use std::time::Duration;

use crate::partitions::Partitions;
use crate::persist::record::Change;

/// The time between two rounds of checkpoints. Each round is one WAL record.
const INTERVAL: Duration = Duration::from_millis(100);

/// The backoff before the node proposes again to declare that `min_in_sync` is enforced.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

impl Partitions {
    /// Tells the cluster that `min_in_sync` is enforced, and then keeps the checkpoints current.
    pub(crate) async fn keep_checkpoints(self: Arc<Self>) {
        while let Err(error) = self.host.node().enforce_min_in_sync().await {
            tracing::debug!(%error, "could not declare yet that min_in_sync is enforced");
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        loop {
            self.uncheckpointed.filled().await;
            tokio::time::sleep(INTERVAL).await;
            self.write_checkpoints();
        }
    }

    /// Submits the new checkpoints to the WAL.
    pub(crate) fn write_checkpoints(&self) {
        let Some(disk) = &self.disk else {
            return;
        };
        let logs_results = self.machine.encodes_answers();
        for partition in self.uncheckpointed.take(usize::MAX) {
            self.peek(partition, |local| {
                local.awaits_checkpoint = false;
                if let Some(checkpoint) = local.replica.take_checkpoint() {
                    // The entries that the checkpoint refers to must reach the WAL before it.
                    disk.submit(partition, &mut local.replica, None);
                    let change = Change::Checkpoint(partition, checkpoint);
                    disk.submit(partition, &mut local.replica, Some(change));
                    let results = self
                        .machine
                        .halts
                        .take_results(partition)
                        .filter(|_| logs_results);
                    disk.submit(
                        partition,
                        &mut local.replica,
                        results.map(|results| Change::Results(partition, results)),
                    );
                }
            });
        }
    }
}
