//! [`PartitionQueue`]: the partitions that have work for one background task.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use clusterkit::id::PartitionId;
use tokio::sync::Notify;

/// A round-robin queue of partitions without duplicates.
#[derive(Debug, Default)]
pub(crate) struct PartitionQueue {
    due: Mutex<Due>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Due {
    partitions: BTreeSet<PartitionId>,
    /// The next partition to take, so that all get their turn.
    next: PartitionId,
}

impl PartitionQueue {
    fn due(&self) -> MutexGuard<'_, Due> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, partitions: impl IntoIterator<Item = PartitionId>) {
        let mut due = self.due();
        let before = due.partitions.len();
        due.partitions.extend(partitions);
        if before == 0 && !due.partitions.is_empty() {
            self.changed.notify_one();
        }
    }

    /// Waits until there are partitions. Only one task may wait.
    pub(crate) async fn filled(&self) {
        while self.due().partitions.is_empty() {
            self.changed.notified().await;
        }
    }

    /// Takes at most `max` partitions.
    pub(crate) fn take(&self, max: usize) -> Vec<PartitionId> {
        let mut due = self.due();
        let later = due.partitions.range(due.next..);
        let taken = later.chain(due.partitions.range(..due.next)).take(max);
        let taken: Vec<PartitionId> = taken.copied().collect();
        for partition in &taken {
            due.partitions.remove(partition);
            due.next = PartitionId(partition.value() + 1);
        }
        taken
    }

    pub(crate) fn remove(&self, partitions: impl Iterator<Item = PartitionId>) {
        let mut due = self.due();
        for partition in partitions {
            due.partitions.remove(&partition);
        }
    }
}
