//! [`Drift`]: the replicas whose store may encode the same data differently from its peers, because
//! it has applied operations with the fields of another build. `backup::align` makes the stores
//! equal again.

use clusterkit_core::collections::CollectTree as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::id::PartitionId;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Drift {
    marks: Mutex<Marks>,
    /// Notifies when the set of marked partitions changes, or when another partition is being
    /// aligned.
    pub(crate) changed: watch::Sender<()>,
}

#[derive(Default)]
struct Marks {
    /// The number of the last mark of each partition.
    partitions: BTreeMap<PartitionId, u64>,
    count: u64,
    /// The last entry of another build that this process has applied.
    sample: Option<Bytes>,
    aligning: Option<PartitionId>,
}

impl Drift {
    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the replica of `partition`, because of `entry` or of an earlier mark.
    pub(crate) fn mark(&self, partition: PartitionId, entry: Option<Bytes>) {
        let marks = &mut *self.marks();
        marks.count += 1;
        marks.sample = entry.or_else(|| marks.sample.take());
        if marks.partitions.insert(partition, marks.count).is_none() {
            self.changed.send_replace(());
        }
    }

    pub(crate) fn get(&self, partition: PartitionId) -> Option<u64> {
        self.marks().partitions.get(&partition).copied()
    }

    pub(crate) fn partitions(&self) -> BTreeSet<PartitionId> {
        self.marks().partitions.keys().copied().collect_tree()
    }

    pub(crate) fn sample(&self) -> Option<Bytes> {
        self.marks().sample.clone()
    }

    pub(crate) fn clear(&self, partition: PartitionId) {
        self.clear_until(partition, u64::MAX);
    }

    /// Clears the mark of `partition`, unless it has been marked again since [`Self::get`] returned
    /// `number`.
    pub(crate) fn clear_until(&self, partition: PartitionId, number: u64) {
        let mut marks = self.marks();
        if marks
            .partitions
            .get(&partition)
            .is_some_and(|last| *last <= number)
        {
            marks.partitions.remove(&partition);
            self.changed.send_replace(());
        }
    }

    /// Returns the replica that is about to take a snapshot, and so should not be a primary.
    pub(crate) fn aligning(&self) -> Option<PartitionId> {
        self.marks().aligning
    }

    pub(crate) fn set_aligning(&self, partition: Option<PartitionId>) {
        self.marks().aligning = partition;
        self.changed.send_replace(());
    }
}
