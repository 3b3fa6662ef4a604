//! [`Files`]: a store that keeps its own data over a restart. The tests of replication and of the
//! simulator include this file.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use clusterkit::disk::Directory;
use clusterkit_base::codec;
use clusterkit_replica::{
    InMemory, PartitionId, Position, Snapshot, State, Store, StoreError, Write,
};

/// A store that writes a partition to a file after some of its operations. A restart loses the
/// operations since the last file.
pub(crate) struct Files<T> {
    data: InMemory<T>,
    kept: Mutex<BTreeMap<PartitionId, Position>>,
    pub(crate) directory: Arc<dyn Directory>,
    /// The number of operations between two files. With 0, the store keeps nothing.
    every: u64,
}

fn name(partition: PartitionId) -> String {
    format!("partition-{partition}")
}

impl<T: State> Files<T> {
    pub(crate) fn open(
        directory: Arc<dyn Directory>,
        partitions: u32,
        every: u64,
    ) -> Result<Self, StoreError> {
        let data = InMemory::default();
        let mut kept = BTreeMap::new();
        for partition in (0..partitions).map(PartitionId).filter(|_| every > 0) {
            directory.make()?;
            if let Some(file) = directory.read(&name(partition))? {
                let (position, page) = codec::decode("file", &file)?;
                data.restore(partition, page)?;
                kept.insert(partition, position);
            }
        }
        Ok(Self {
            data,
            kept: Mutex::new(kept),
            directory,
            every,
        })
    }

    fn positions(&self) -> std::sync::MutexGuard<'_, BTreeMap<PartitionId, Position>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn save(&self, partition: PartitionId, position: Position) -> Result<(), StoreError> {
        let page = self.snapshot(partition).next_page(usize::MAX)?;
        let file = codec::encode("file", &(position, page.unwrap_or_default()))?;
        Ok(self.directory.publish(&name(partition), &file)?)
    }
}

impl<T: State> Store for Files<T> {
    type Op = T::Op;
    type Answer = T::Answer;
    type View = T;

    fn apply(&self, partition: PartitionId, write: Write<T::Op>) -> T::Answer {
        let position = write.position;
        let answer = self.data.apply(partition, write);
        if position.seq.is_multiple_of(self.every) && self.save(partition, position).is_ok() {
            self.positions().insert(partition, position);
        }
        answer
    }

    fn view<R>(&self, partition: PartitionId, read: impl FnOnce(&T) -> R) -> R {
        self.data.view(partition, read)
    }

    fn kept(&self, partition: PartitionId) -> Option<Position> {
        self.positions().get(&partition).copied()
    }

    /// This depends on `every`, so that the simulator exercises both ways in which a snapshot
    /// arrives.
    fn keeps_snapshots(&self) -> bool {
        self.every > 0 && self.every.is_multiple_of(2)
    }

    fn keep_snapshot(&self, partition: PartitionId, position: Position) -> Result<(), StoreError> {
        self.save(partition, position)?;
        self.positions().insert(partition, position);
        Ok(())
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        self.data.snapshot(partition)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        self.data.restore(partition, page)
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        if self.every > 0 {
            // Without an fsync: a crash may bring the file back.
            self.directory.remove(&name(partition))?;
        }
        self.positions().remove(&partition);
        self.data.clear(partition)
    }
}
