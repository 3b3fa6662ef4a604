//! [`Ids`]: the request ids of the recent writes, with their answers. `engine::repeats` looks repetitions up here.
//!
//! Every replica derives the table from its log, and only the primary decides by it. So replicas need not agree on when
//! they forget an id.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::{PartitionId, UnixMillis};
use clusterkit_raft::codec;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::position::Position;
use crate::store::{PAGE_BYTES, PerPartition, StoreError};

/// What an id takes in memory besides its answer, in bytes.
const ID_BYTES: usize = 200;

/// The hash of a request id.
pub(crate) type IdHash = [u64; 2];

/// How long, and in how many bytes, a node remembers request ids.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdLimits {
    pub(crate) window: Duration,
    pub(crate) max_bytes: usize,
}

impl Default for IdLimits {
    fn default() -> Self {
        Self {
            window: Duration::from_secs(300),
            max_bytes: 512 << 20,
        }
    }
}

/// A write with a request id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Remembered {
    pub(crate) id: IdHash,
    /// The hash of its entry.
    pub(crate) op: u64,
    pub(crate) at: Position,
    pub(crate) time: UnixMillis,
    /// See [`Due::encoded`](super::Due::encoded).
    pub(crate) answer: Option<Bytes>,
    /// Whether a blocking store is still applying it.
    #[serde(skip)]
    pub(crate) is_pending: bool,
}

impl Remembered {
    fn size(&self) -> usize {
        ID_BYTES + self.answer.as_ref().map_or(0, Bytes::len)
    }
}

#[derive(Default)]
struct Table {
    /// In the order of the log.
    writes: VecDeque<Remembered>,
    /// The number of writes that have left `writes`.
    forgotten: usize,
    /// For each id, the number of writes before its own.
    numbers: BTreeMap<IdHash, usize>,
}

impl Table {
    fn get_mut(&mut self, id: IdHash) -> Option<&mut Remembered> {
        self.writes.get_mut(self.numbers.get(&id)? - self.forgotten)
    }

    /// Forgets the writes before `time`, and returns their size.
    fn forget_before(&mut self, time: UnixMillis) -> usize {
        let mut bytes = 0;
        while let Some(write) = self.writes.pop_front_if(|it| it.time < time) {
            // Another primary may have forgotten the id sooner, and accepted it again.
            if self.numbers.get(&write.id) == Some(&self.forgotten) {
                self.numbers.remove(&write.id);
            }
            self.forgotten += 1;
            bytes += write.size();
        }
        if self.writes.len() < self.writes.capacity() / 4 {
            self.writes.shrink_to(self.writes.len() * 2);
        }
        bytes
    }
}

/// The ids of all replicas on this node.
#[derive(Default)]
pub(crate) struct Ids {
    pub(crate) limits: IdLimits,
    tables: PerPartition<Table>,
    bytes: AtomicUsize,
    /// No write from this time on is forgotten, whatever the timestamps of later ones say. 0 while the WAL is replayed.
    horizon: AtomicU64,
    filled: Notify,
}

impl Ids {
    pub(super) fn new(limits: IdLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn get(&self, partition: PartitionId, id: IdHash) -> Option<Remembered> {
        let find = |table: &mut Table| table.get_mut(id).cloned();
        self.tables.with_existing(partition, find)?
    }

    /// Adds the newest write of `partition`, or completes one that is pending.
    pub(super) fn insert(&self, partition: PartitionId, write: Remembered) {
        let (added, oldest) = (write.size(), self.oldest_at(write.time));
        self.tables.with(partition, |table| {
            if self.bytes.fetch_add(added, Ordering::Relaxed) == 0 {
                self.filled.notify_one();
            }
            let freed = match table.get_mut(write.id).filter(|it| it.at == write.at) {
                Some(pending) => std::mem::replace(pending, write).size(),
                None => {
                    // After a reset of the time, the earlier writes would keep all later ones from expiring.
                    for earlier in table
                        .writes
                        .iter_mut()
                        .rev()
                        .take_while(|earlier| earlier.time > write.time)
                    {
                        earlier.time = write.time;
                    }
                    let number = table.forgotten + table.writes.len();
                    table.numbers.insert(write.id, number);
                    table.writes.push_back(write);
                    table.forget_before(oldest)
                }
            };
            self.release(freed);
        });
    }

    fn release(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(bytes <= before, "more was freed than counted");
    }

    /// Returns the time of the oldest write that must be remembered at `now`.
    fn oldest_at(&self, now: UnixMillis) -> UnixMillis {
        let window = u64::try_from(self.limits.window.as_millis()).unwrap_or(u64::MAX);
        let oldest = now.value().saturating_sub(window);
        match self.horizon.load(Ordering::Relaxed) {
            0 => UnixMillis(oldest),
            horizon => UnixMillis(oldest.min(horizon)),
        }
    }

    fn forget_before(&self, partition: PartitionId, time: UnixMillis) {
        self.tables.with_existing(partition, |table| {
            self.release(table.forget_before(time));
        });
    }

    /// Forgets the ids of the writes before `horizon`, and keeps all later ones until the next call.
    pub(crate) fn expire(&self, horizon: UnixMillis) {
        self.horizon
            .store(horizon.value().max(1), Ordering::Relaxed);
        for partition in self.tables.partitions() {
            self.forget_before(partition, horizon);
        }
    }

    pub(super) fn clear(&self, partition: PartitionId) {
        self.forget_before(partition, UnixMillis(u64::MAX));
        self.tables.remove(partition);
    }

    /// Waits until there are ids. Only one task may wait.
    pub(crate) async fn filled(&self) {
        while self.bytes() == 0 {
            self.filled.notified().await;
        }
    }

    /// Returns the ids that `partition` has now, as pages for [`Self::restore`].
    pub(super) fn pages(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> + use<> {
        let writes = self.tables.with_existing(partition, |it| it.writes.clone());
        let mut writes = writes.unwrap_or_default();
        std::iter::from_fn(move || {
            let (mut page, mut bytes) = (Vec::new(), 0);
            while let Some(write) = writes.pop_front_if(|_| bytes < PAGE_BYTES) {
                bytes += write.size();
                page.push(write);
            }
            (!page.is_empty()).then(|| Ok(codec::encode("request ids", &page)?))
        })
    }

    pub(super) fn restore(&self, partition: PartitionId, page: &[u8]) -> Result<(), StoreError> {
        for write in decode_page(page)? {
            self.insert(partition, write);
        }
        Ok(())
    }
}

pub(super) fn decode_page(page: &[u8]) -> Result<Vec<Remembered>, StoreError> {
    Ok(codec::decode_own("request ids", page)?)
}

#[cfg(test)]
mod tests {
    use clusterkit::Epoch;

    use super::*;

    const P: PartitionId = PartitionId(1);
    const WINDOW: u64 = 300_000;

    fn write(id: u64, seq: u64, time: u64) -> Remembered {
        Remembered {
            id: [id, 0],
            op: 0,
            at: Position {
                epoch: Epoch(1),
                seq,
            },
            time: UnixMillis(time),
            answer: Some("answer".into()),
            is_pending: false,
        }
    }

    #[test]
    fn an_id_stays_for_its_window_and_then_frees_its_memory() {
        let ids = Ids::default();
        let seq = |id| ids.get(P, [id, 0]).map(|it| it.at.seq);
        ids.insert(P, write(1, 1, 10));
        ids.insert(P, write(2, 2, 10 + WINDOW));
        assert_eq!((seq(1), seq(2)), (Some(1), Some(2)));
        ids.insert(P, write(2, 3, 11 + WINDOW));
        assert_eq!((seq(1), seq(2)), (None, Some(3)));
        ids.expire(UnixMillis(11 + WINDOW));
        assert_eq!((seq(2), ids.bytes()), (Some(3), ID_BYTES + 6));
        ids.expire(UnixMillis(12 + WINDOW));
        assert_eq!((seq(2), ids.bytes()), (None, 0));
    }

    #[test]
    fn the_counted_bytes_cover_the_memory_and_pages_have_every_id() {
        let (ids, count) = (Ids::default(), 20_000);
        let fill = || (0..count).for_each(|it| ids.insert(P, write(it, it, 1)));
        let memory = allocation_counter::measure(fill);
        assert!(usize::try_from(memory.bytes_current).unwrap() < ids.bytes());
        let copy = Ids::default();
        let pages = ids
            .pages(P)
            .map(|it| copy.restore(P, &it.unwrap()).unwrap());
        assert!(pages.count() > 1);
        assert!((0..count).all(|it| copy.get(P, [it, 0]).unwrap().at.seq == it));
        assert_eq!(copy.bytes(), ids.bytes());
    }

    #[test]
    fn a_write_from_the_future_neither_expires_nor_pins_other_ids() {
        let ids = Ids::default();
        ids.insert(P, write(1, 1, 10));
        ids.expire(UnixMillis(5));
        ids.insert(P, write(2, 2, 1_000 * WINDOW));
        assert!(ids.get(P, [1, 0]).is_some());
        ids.insert(P, write(3, 3, 20));
        ids.expire(UnixMillis(21));
        assert_eq!(ids.bytes(), 0);
    }
}
