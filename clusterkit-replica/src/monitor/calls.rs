//! [`Calls`]: the calls of the WAL and of the application's store that are in progress. `watchdog` finds those that
//! hang.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::PartitionId;

use crate::position::{Position, Write};
use crate::store::{Snapshot, Store, StoreError};

/// The calls in progress. Its lock is never held during a call.
///
/// Their age is counted in ticks of the watchdog, so a pause of the whole process does not count.
#[derive(Debug, Default)]
pub(crate) struct Calls(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    ticks: u32,
    begun: u64,
    /// What each call is, and the tick in which it began. The oldest one comes first.
    running: BTreeMap<u64, (&'static str, u32)>,
}

/// A call is in progress until this value is dropped.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    calls: &'a Calls,
    id: u64,
}

impl Calls {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, what: &'static str) -> Call<'_> {
        let mut table = self.table();
        table.begun += 1;
        let (id, ticks) = (table.begun, table.ticks);
        table.running.insert(id, (what, ticks));
        Call { calls: self, id }
    }

    /// Counts a tick. Returns the oldest call, and how many whole ticks it has lasted.
    pub(crate) fn tick(&self) -> Option<(&'static str, u32)> {
        let mut table = self.table();
        let ticks = table.ticks;
        table.ticks = ticks.wrapping_add(1);
        let (_, &(what, since)) = table.running.first_key_value()?;
        Some((what, ticks.wrapping_sub(since)))
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.calls.table().running.remove(&self.id);
    }
}

/// A store or a snapshot whose calls are recorded.
pub(crate) struct Watched<T> {
    pub(crate) inner: T,
    pub(crate) calls: Arc<Calls>,
}

impl<S: Store> Store for Watched<S> {
    type Op = S::Op;
    type Answer = S::Answer;
    type View = S::View;

    fn apply(&self, partition: PartitionId, write: Write<S::Op>) -> S::Answer {
        let _call = self.calls.begin("Store::apply");
        self.inner.apply(partition, write)
    }

    fn apply_batch(
        &self,
        partition: PartitionId,
        writes: Vec<Write<S::Op>>,
    ) -> Result<Vec<Option<S::Answer>>, StoreError> {
        let _call = self.calls.begin("Store::apply_batch");
        self.inner.apply_batch(partition, writes)
    }

    fn is_blocking(&self) -> bool {
        self.inner.is_blocking()
    }

    fn sync(&self, partition: PartitionId) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::sync");
        self.inner.sync(partition)
    }

    fn keeps_snapshots(&self) -> bool {
        self.inner.keeps_snapshots()
    }

    fn keep_snapshot(&self, partition: PartitionId, position: Position) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::keep_snapshot");
        self.inner.keep_snapshot(partition, position)
    }

    fn is_delete(op: &S::Op) -> bool {
        S::is_delete(op)
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&S::View) -> T) -> T {
        let _call = self.calls.begin("Store::view");
        self.inner.view(partition, read)
    }

    fn kept(&self, partition: PartitionId) -> Option<Position> {
        let _call = self.calls.begin("Store::kept");
        self.inner.kept(partition)
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        let _call = self.calls.begin("Store::snapshot");
        Box::new(Watched {
            inner: self.inner.snapshot(partition),
            calls: Arc::clone(&self.calls),
        })
    }

    fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        let _call = self.calls.begin("Store::canonical_snapshot");
        Some(Box::new(Watched {
            inner: self.inner.canonical_snapshot(partition)?,
            calls: Arc::clone(&self.calls),
        }))
    }

    fn damaged(&self) -> BTreeSet<PartitionId> {
        self.inner.damaged()
    }

    fn failure(&self) -> Option<String> {
        self.inner.failure()
    }

    fn reclaim_space(&self) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::reclaim_space");
        self.inner.reclaim_space()
    }

    fn check_page(&self, page: Bytes) -> Result<bool, StoreError> {
        let _call = self.calls.begin("Store::check_page");
        self.inner.check_page(page)
    }

    fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, StoreError> {
        let _call = self.calls.begin("Store::is_partition_empty");
        self.inner.is_partition_empty(partition)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::restore");
        self.inner.restore(partition, page)
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::clear");
        self.inner.clear(partition)
    }
}

impl Snapshot for Watched<Box<dyn Snapshot>> {
    fn next_page(&mut self, max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let _call = self.calls.begin("Snapshot::next_page");
        self.inner.next_page(max_bytes)
    }
}
