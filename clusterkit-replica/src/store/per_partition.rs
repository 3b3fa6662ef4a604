//! [`PerPartition`]: a value for each partition, each with its own lock. Every write uses several
//! of these tables, so finding a value takes no other lock.

use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use clusterkit::id::PartitionId;
use clusterkit_core::config::PARTITIONS_MAX;

/// The number of consecutive partitions whose values are allocated together.
const CHUNK: usize = 256;

type Chunk<T> = Box<[Mutex<Option<T>>]>;

pub(crate) struct PerPartition<T>(Box<[OnceLock<Chunk<T>>]>);

impl<T> Default for PerPartition<T> {
    fn default() -> Self {
        let chunks = (PARTITIONS_MAX as usize).div_ceil(CHUNK);
        Self((0..chunks).map(|_| OnceLock::new()).collect())
    }
}

fn lock<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: Default> PerPartition<T> {
    fn existing(&self, partition: PartitionId) -> Option<MutexGuard<'_, Option<T>>> {
        let index = partition.index();
        Some(lock(&self.0.get(index / CHUNK)?.get()?[index % CHUNK]))
    }

    /// Calls `work` with the value of `partition`, which begins as the default.
    pub(crate) fn with<R>(&self, partition: PartitionId, work: impl FnOnce(&mut T) -> R) -> R {
        let index = partition.index();
        let chunk =
            self.0[index / CHUNK].get_or_init(|| (0..CHUNK).map(|_| Mutex::new(None)).collect());
        work(lock(&chunk[index % CHUNK]).get_or_insert_default())
    }

    pub(crate) fn with_existing<R>(
        &self,
        partition: PartitionId,
        work: impl FnOnce(&mut T) -> R,
    ) -> Option<R> {
        self.existing(partition)?.as_mut().map(work)
    }

    /// Returns the partitions that have a value.
    pub(crate) fn partitions(&self) -> Vec<PartitionId> {
        let chunks = self.0.iter().enumerate();
        let chunks = chunks.filter_map(|(number, chunk)| Some((number * CHUNK, chunk.get()?)));
        chunks
            .flat_map(|(first, chunk)| (first..).zip(chunk))
            .filter(|(_, value)| lock(value).is_some())
            .filter_map(|(index, _)| index.try_into().ok().map(PartitionId))
            .collect()
    }

    pub(crate) fn remove(&self, partition: PartitionId) {
        // The value is dropped after the lock is released.
        let removed = self.existing(partition).and_then(|mut value| value.take());
        drop(removed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_in_different_chunks_have_their_own_values() {
        let values = PerPartition::<usize>::default();
        let partitions = [0, 255, 256, 65_535].map(PartitionId);
        for (number, partition) in partitions.into_iter().enumerate() {
            values.with(partition, |value| *value += number);
        }
        assert_eq!(values.partitions(), partitions);
        values.remove(partitions[1]);
        assert_eq!(
            partitions.map(|partition| values.with_existing(partition, |value| *value)),
            [Some(0), None, Some(2), Some(3)]
        );
    }
}
