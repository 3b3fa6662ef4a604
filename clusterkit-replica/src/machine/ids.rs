//! [`Ids`]: the request ids of the recent writes, with their answers. `engine::repeats` looks
//! repetitions up here. `sessions` has the ids of typed calls.
//!
//! Every replica derives the table from its log, and only the primary makes decisions based on it.
//! So replicas need not agree on when they forget an id.
//!
//! A request id is not tied to a key, so after a restore into more partitions, every child
//! partition needs all ids of its parent. The child inherits them as immutable pages, of which a
//! node keeps one copy for all children.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::PartitionId;
use clusterkit_base::codec;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_128;

use super::remembered::ID_BYTES;
pub(crate) use super::remembered::{IdHash, Remembered};
use super::sessions::Sessions;
use crate::store::{PAGE_BYTES, PerPartition, StoreError};

/// How long a client of typed calls may wait for an answer: twice its longest deadline.
const ANSWER_WINDOW: Duration = Duration::from_secs(60);

/// How long, and in how many bytes, a node remembers request ids. The sessions of typed calls have
/// a separate limit of the same size.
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

#[derive(Default)]
struct Table {
    /// In the order of the log.
    writes: VecDeque<Remembered>,
    /// The number of writes that have left `writes`.
    forgotten: usize,
    /// For each id, the number of writes that precede the write with that id.
    numbers: BTreeMap<IdHash, usize>,
    /// The writes before `writes`, in the order of the log.
    inherited: Vec<Inherited>,
    sessions: Sessions,
}

/// A page of request ids that a partition has inherited from its parent.
struct Inherited {
    page: Arc<SharedPage>,
    /// The writes before this time count as forgotten.
    oldest: UnixMillis,
    /// The page is dropped when a write with this timestamp would be forgotten.
    newest: UnixMillis,
}

struct SharedPage {
    /// The encoded page. Snapshots contain these same bytes, by which the page is recognised after
    /// a restart or a move.
    encoded: Bytes,
    /// Sorted by id, and then in the order of the log.
    writes: Box<[Remembered]>,
    newest: UnixMillis,
    bytes: usize,
}

impl SharedPage {
    fn decode(page: &[u8]) -> Result<Self, StoreError> {
        let mut writes = decode_page(page)?;
        writes.sort_by_key(|write| write.id);
        let answers = writes.iter().flat_map(|write| &write.answer);
        Ok(Self {
            encoded: Bytes::copy_from_slice(page),
            newest: writes
                .iter()
                .map(|write| write.time)
                .max()
                .unwrap_or_default(),
            // The answers count twice, because `encoded` also contains each of them.
            bytes: writes.len() * ID_BYTES + 2 * answers.map(Bytes::len).sum::<usize>(),
            writes: writes.into(),
        })
    }
}

impl Inherited {
    fn get(&self, id: IdHash) -> Option<Remembered> {
        let writes = &self.page.writes;
        let write = writes[..writes.partition_point(|write| write.id <= id)].last()?;
        if write.id == id && write.time >= self.oldest {
            Some(write.clone())
        } else {
            None
        }
    }
}

impl Table {
    fn get_mut(&mut self, id: IdHash) -> Option<&mut Remembered> {
        self.writes.get_mut(self.numbers.get(&id)? - self.forgotten)
    }

    /// Forgets the writes before `time`, and returns the size of those that were not inherited.
    fn forget_before(&mut self, time: UnixMillis) -> usize {
        self.inherited.retain_mut(|inherited| {
            inherited.oldest = inherited.oldest.max(time);
            inherited.newest >= time
        });
        let mut bytes = 0;
        while let Some(write) = self.writes.pop_front_if(|write| write.time < time) {
            // Another primary may have forgotten the id sooner, and accepted it again.
            if self.numbers.get(&write.id) == Some(&self.forgotten) {
                self.numbers.remove(&write.id);
            }
            self.forgotten += 1;
            bytes += write.size();
        }
        debug_assert!(
            self.numbers.len() <= self.writes.len(),
            "an id has outlived its write"
        );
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
    /// The size of the ids that were not inherited.
    bytes: AtomicUsize,
    /// The size of the sessions.
    session_bytes: AtomicUsize,
    /// The inherited pages, by their hash.
    shared: Mutex<BTreeMap<u128, Weak<SharedPage>>>,
    /// No write at or after this time is forgotten, whatever the timestamps of later writes are. It
    /// is 0 while the WAL is replayed.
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

    fn shared(&self) -> MutexGuard<'_, BTreeMap<u128, Weak<SharedPage>>> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn bytes(&self) -> usize {
        let mut bytes =
            self.bytes.load(Ordering::Relaxed) + self.session_bytes.load(Ordering::Relaxed);
        self.shared()
            .retain(|_, page| page.upgrade().inspect(|page| bytes += page.bytes).is_some());
        bytes
    }

    /// Returns whether new ids must be refused. Inherited ids do not count, because a node may have
    /// inherited the ids of the whole backup.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= self.limits.max_bytes
    }

    /// Returns whether the commands of typed calls must be refused. Large answers never cause that.
    pub(crate) fn has_too_many_sessions(&self) -> bool {
        self.session_bytes.load(Ordering::Relaxed) >= self.limits.max_bytes
    }

    pub(crate) fn get(&self, partition: PartitionId, id: IdHash) -> Option<Remembered> {
        let find = |table: &mut Table| {
            let own = table
                .sessions
                .get(id)
                .cloned()
                .or_else(|| table.get_mut(id).cloned());
            own.or_else(|| table.inherited.iter().rev().find_map(|page| page.get(id)))
        };
        self.tables.with_existing(partition, find)?
    }

    /// Returns the number below which `client` waits for no command in `partition`.
    pub(crate) fn floor(&self, partition: PartitionId, client: u64) -> u64 {
        let floor = self
            .tables
            .with_existing(partition, |table| table.sessions.floor(client));
        floor.unwrap_or(0)
    }

    /// Adds the newest write of `partition`, or completes one that is pending.
    pub(super) fn insert(&self, partition: PartitionId, write: Remembered) {
        let added = write.size();
        let oldest = self.oldest_at(write.time);
        self.tables.with(partition, |table| {
            if write.is_sequenced {
                return self.insert_command(&mut table.sessions, write);
            }
            if self.bytes.fetch_add(added, Ordering::Relaxed) == 0 {
                self.filled.notify_one();
            }
            let freed = match table.get_mut(write.id).filter(|known| known.at == write.at) {
                Some(pending) => std::mem::replace(pending, write).size(),
                None => {
                    // Lower the timestamps that are later than this write's. After a reset of the
                    // time, the earlier writes would otherwise keep all later writes from expiring.
                    for earlier in table
                        .writes
                        .iter_mut()
                        .rev()
                        .take_while(|earlier| earlier.time > write.time)
                    {
                        earlier.time = write.time;
                    }
                    for inherited in &mut table.inherited {
                        inherited.newest = inherited.newest.min(write.time);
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

    fn insert_command(&self, sessions: &mut Sessions, write: Remembered) {
        let used = self.session_bytes.load(Ordering::Relaxed);
        let room = (self.limits.max_bytes / 2).saturating_sub(used);
        let (added, freed) = sessions.insert(write, room);
        // Mostly, a command replaces one of the same size.
        if added != freed
            && self
                .session_bytes
                .fetch_add(added.wrapping_sub(freed), Ordering::Relaxed)
                == 0
        {
            self.filled.notify_one();
        }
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
            let answered = time + self.limits.window.saturating_sub(ANSWER_WINDOW);
            let freed =
                table.sessions.forget_before(time) + table.sessions.forget_large_answers(answered);
            let before = self.session_bytes.fetch_sub(freed, Ordering::Relaxed);
            debug_assert!(freed <= before, "more was freed than counted");
        });
    }

    /// Forgets the ids of the writes before `horizon`, and keeps all later ones until the next
    /// call.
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

    /// Returns the ids that `partition` has now and has not inherited, as pages for
    /// [`Self::restore`].
    pub(super) fn pages(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> + use<> {
        let all = |table: &mut Table| {
            VecDeque::from_iter(table.writes.iter().chain(table.sessions.writes()).cloned())
        };
        let writes = self.tables.with_existing(partition, all);
        let mut writes = writes.unwrap_or_default();
        std::iter::from_fn(move || {
            let mut page = Vec::new();
            let mut bytes = 0;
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

    /// Returns the inherited ids of `partition`, as pages for [`Self::inherit`].
    pub(super) fn inherited_pages(&self, partition: PartitionId) -> Vec<Bytes> {
        let pages = self.tables.with_existing(partition, |table| {
            let pages = table.inherited.iter();
            pages
                .map(|inherited| inherited.page.encoded.clone())
                .collect()
        });
        pages.unwrap_or_default()
    }

    /// Adds a page of the parent of `partition`.
    pub(super) fn inherit(&self, partition: PartitionId, page: &[u8]) -> Result<(), StoreError> {
        let (hash, page) = self.find_or_decode(page)?;
        // Pages are restored one at a time, so no other copy has appeared meanwhile.
        self.shared().insert(hash, Arc::downgrade(&page));
        let inherited = Inherited {
            oldest: UnixMillis(0),
            newest: page.newest,
            page,
        };
        self.tables
            .with(partition, |table| table.inherited.push(inherited));
        self.filled.notify_one();
        Ok(())
    }

    /// Returns the time of the newest write in `page`.
    pub(super) fn newest_in(&self, page: &[u8]) -> Result<UnixMillis, StoreError> {
        Ok(self.find_or_decode(page)?.1.newest)
    }

    fn find_or_decode(&self, page: &[u8]) -> Result<(u128, Arc<SharedPage>), StoreError> {
        let hash = xxh3_128(page);
        let known = self.shared().get(&hash).and_then(Weak::upgrade);
        match known {
            Some(known) if known.encoded == page => Ok((hash, known)),
            _ => Ok((hash, Arc::new(SharedPage::decode(page)?))),
        }
    }
}

fn decode_page(page: &[u8]) -> Result<Vec<Remembered>, StoreError> {
    Ok(codec::decode_own("request ids", page)?)
}

#[cfg(test)]
mod tests {
    use clusterkit::id::Epoch;

    use super::*;
    use crate::position::Position;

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
            is_sequenced: false,
            has_input: false,
            is_pending: false,
        }
    }

    #[test]
    fn an_id_stays_for_its_window_and_then_frees_its_memory() {
        let ids = Ids::default();
        let seq = |id| ids.get(P, [id, 0]).map(|remembered| remembered.at.seq);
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
        let ids = Ids::default();
        let count = 20_000;
        let fill = || (0..count).for_each(|number| ids.insert(P, write(number, number, 1)));
        let memory = allocation_counter::measure(fill);
        assert!(usize::try_from(memory.bytes_current).unwrap() < ids.bytes());
        let copy = Ids::default();
        let pages = ids
            .pages(P)
            .map(|page| copy.restore(P, &page.unwrap()).unwrap());
        assert!(pages.count() > 1);
        assert!((0..count).all(|number| copy.get(P, [number, 0]).unwrap().at.seq == number));
        assert_eq!(copy.bytes(), ids.bytes());
    }

    #[test]
    fn a_client_costs_the_commands_that_it_waits_for_and_a_snapshot_has_them() {
        let command = |number: u64, floor: u64| Remembered {
            id: [7, number],
            op: floor,
            is_sequenced: true,
            ..write(0, number, 10)
        };
        let ids = Ids::default();
        ids.insert(P, command(1, 1));
        let one = ids.bytes();
        (2..10_000).for_each(|number| ids.insert(P, command(number, number)));
        assert_eq!(ids.bytes(), one);
        // The second one is a retry, which has an older floor.
        ids.insert(P, command(10_001, 10_000));
        ids.insert(P, command(10_000, 9_999));
        let copy = Ids::default();
        ids.pages(P)
            .for_each(|page| copy.restore(P, &page.unwrap()).unwrap());
        for ids in [ids, copy] {
            let known = [9_999, 10_000, 10_001].map(|number| ids.get(P, [7, number]).is_some());
            assert_eq!((known, ids.floor(P, 7)), ([false, true, true], 10_000));
            ids.expire(UnixMillis(11));
            assert_eq!((ids.floor(P, 7), ids.bytes()), (0, 0));
        }
    }

    #[test]
    fn neither_large_answers_nor_request_ids_take_the_room_of_clients() {
        let ids = Ids::new(IdLimits {
            max_bytes: 100_000,
            ..IdLimits::default()
        });
        let large = |id, is_sequenced| Remembered {
            answer: Some(vec![0; 30_000].into()),
            is_sequenced,
            ..write(id, id, WINDOW)
        };
        let has_answer = |id| ids.get(P, [id, 0]).unwrap().answer.is_some();
        (1..=8).for_each(|id| ids.insert(P, large(id, id <= 4)));
        assert!(ids.is_full() && !ids.has_too_many_sessions());
        assert_eq!([1, 2].map(has_answer), [true, false]);
        ids.expire(UnixMillis(60_000));
        assert!(has_answer(1));
        ids.expire(UnixMillis(60_001));
        assert_eq!([1, 5].map(has_answer), [false, true]);
        ids.clear(P);
        assert_eq!(ids.bytes(), 0);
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

    #[test]
    fn children_share_the_ids_of_their_parent_until_these_expire() {
        let parent = Ids::default();
        (0..1_000).for_each(|seq| parent.insert(P, write(999 - seq, seq, seq)));
        let page = parent.pages(P).next().unwrap().unwrap();
        let ids = Ids::new(IdLimits {
            max_bytes: 1,
            ..IdLimits::default()
        });
        let fill = || (0..32).for_each(|child| ids.inherit(PartitionId(child), &page).unwrap());
        let memory = allocation_counter::measure(fill);
        assert!(usize::try_from(memory.bytes_current).unwrap() < ids.bytes());
        assert!(ids.bytes() < 2 * parent.bytes() && !ids.is_full());
        ids.clear(PartitionId(0));
        ids.expire(UnixMillis(500));
        let seq = |id| ids.get(P, [id, 0]).map(|write| write.at.seq);
        assert_eq!(
            [0, 499, 500, 1_000].map(seq),
            [Some(999), Some(500), None, None]
        );
        assert_eq!(ids.inherited_pages(P), [page]);
        ids.expire(UnixMillis(1_000));
        assert_eq!((seq(0), ids.bytes()), (None, 0));
    }
}
