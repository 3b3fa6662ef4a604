//! [`History`]: the last operations of one state with their answers, for all replicas on this node.
//!
//! The oldest operation on the node is evicted first, whichever partition it belongs to. So one
//! busy partition can use all of the memory, and a cursor in an idle partition never expires.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::PartitionId;
use clusterkit_core::collections::{CollectTree as _, SharedSort as _};
use clusterkit_core::planted;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::position::Position;
use crate::store::PAGE_BYTES;

/// What a record takes in memory besides its operation and its answer, in bytes.
const RECORD_BYTES: usize = 200;

/// The number of newest records that are scanned for a position before a binary search is used.
const NEAR: usize = 256;

/// The number of changes of its partition's primary for which a position stays valid.
const EPOCHS_MAX: usize = 256;

/// A partition, and the position after which its changes are wanted. With `None`, only the
/// partition's newest position is wanted.
pub(crate) type Wanted = (PartitionId, Option<Position>);

/// The order of eviction: a time, and the version of the history as the tie-breaker.
///
/// A new record gets the highest time so far, so that records with a time in the future do not
/// displace all later records. A restored record keeps its own time: snapshots arrive one partition
/// at a time, and the newest records of the first partition must not be evicted first.
type Arrival = (UnixMillis, u64);

/// An applied operation.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) at: Position,
    pub(crate) time: UnixMillis,
    pub(crate) op: Bytes,
    /// The encoded answer. It is empty if `apply` has panicked.
    pub(crate) answer: Bytes,
    /// The [`ChangeEvent`](crate::feed::ChangeEvent), which all subscribers on this node share.
    #[serde(skip)]
    pub(crate) decoded: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl Record {
    pub(crate) fn new(at: Position, time: UnixMillis, op: Bytes, answer: Bytes) -> Arc<Self> {
        Arc::new(Self {
            at,
            time,
            op,
            answer,
            decoded: OnceLock::new(),
        })
    }

    fn size(&self) -> usize {
        RECORD_BYTES + self.op.len() + self.answer.len()
    }
}

/// All operations of one partition after `base` and up to `head`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Slice {
    pub(crate) base: Position,
    pub(crate) head: Position,
    /// The last position of each earlier epoch. These distinguish the positions of this log from
    /// the positions of a log that was lost.
    pub(crate) ends: Vec<Position>,
    pub(crate) records: VecDeque<Arc<Record>>,
    /// The arrival of each record on this node.
    #[serde(skip)]
    pub(crate) arrivals: VecDeque<Arrival>,
}

/// What a replica has after a position.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Found {
    /// All operations up to this position.
    Changes(Position, Vec<Arc<Record>>),
    /// The replica has not applied the position yet.
    Behind,
    /// The replica's history starts after the position. Another replica's history may still reach
    /// back to it.
    Evicted,
    /// The position is not in the log of the partition.
    Foreign,
}

impl Slice {
    fn advance(&mut self, position: Position) {
        if position.epoch != self.head.epoch {
            self.ends.push(self.head);
            self.ends.retain(|end| *end >= self.base);
        }
        if self.ends.len() > EPOCHS_MAX {
            self.ends.remove(0);
        }
        self.head = position;
    }

    /// Returns whether `position`, which is not before the base, is in this log.
    fn contains(&self, position: Position) -> bool {
        let mut ends = self.ends.iter().chain([&self.head]);
        ends.any(|end| end.epoch == position.epoch && position.seq <= end.seq)
    }

    /// Returns the last operations up to `head`, as many as fit into `room` bytes.
    fn up_to(&self, head: Position, room: &mut usize) -> Option<Self> {
        if *room == 0 || head <= self.base || !self.contains(head) {
            return None;
        }
        let end = self.records.partition_point(|record| record.at <= head);
        let mut older = self.records.range(..end);
        let mut records = VecDeque::new();
        while *room > 0
            && let Some(record) = older.next_back()
        {
            *room = room.saturating_sub(record.size());
            records.push_front(Arc::clone(record));
        }
        let base = older.next_back().map_or(self.base, |record| record.at);
        let mut ends = self.ends.clone();
        ends.retain(|end| (base.epoch..head.epoch).contains(&end.epoch));
        Some(Self {
            base,
            head,
            ends,
            records,
            arrivals: VecDeque::new(),
        })
    }

    /// Returns the operations after `after`, as many as fit into `room` bytes. Returns `None` if
    /// `after` is the newest position.
    fn read(&self, after: Position, room: &mut usize) -> Option<Found> {
        planted!(FeedSkipsEvicted => let after = after.max(self.base));
        if after == self.head {
            return None;
        } else if after > self.head {
            return Some(Found::Behind);
        } else if after < self.base {
            return Some(Found::Evicted);
        } else if !self.contains(after) {
            return Some(Found::Foreign);
        }
        // Most subscribers are close to the end, and each step of a search is a cache miss.
        let newest = self.records.iter().rev().take(NEAR);
        let first = match newest.take_while(|record| record.at > after).count() {
            NEAR => self.records.partition_point(|record| record.at <= after),
            count => self.records.len() - count,
        };
        let mut until = self.head;
        let mut records = Vec::<Arc<Record>>::new();
        records.reserve_exact(NEAR.min(self.records.len() - first));
        for record in self.records.range(first..) {
            if *room == 0 {
                until = records.last()?.at;
                break;
            }
            *room = room.saturating_sub(record.size());
            records.push(Arc::clone(record));
        }
        Some(Found::Changes(until, records))
    }
}

pub(crate) struct History {
    max_bytes: usize,
    inner: Mutex<Inner>,
    changed: Notify,
}

#[derive(Default)]
struct Inner {
    slices: BTreeMap<PartitionId, Slice>,
    /// The arrival of the first record of each slice.
    oldest: BTreeSet<(Arrival, PartitionId)>,
    /// The highest time of any record so far.
    latest: UnixMillis,
    bytes: usize,
    /// Rises with every change that a subscriber must see.
    version: u64,
}

impl History {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            inner: Mutex::default(),
            changed: Notify::new(),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) const fn max_bytes(&self) -> usize {
        self.max_bytes
    }

    pub(crate) fn bytes(&self) -> usize {
        self.inner().bytes
    }

    /// Changes the slice of `partition` by `change`, which returns how many bytes it has added and
    /// removed.
    fn change(&self, partition: PartitionId, change: impl FnOnce(&mut Slice) -> (usize, usize)) {
        let mut guard = self.inner();
        let inner = &mut *guard;
        let first =
            |slice: &Slice, partition| slice.arrivals.front().map(|arrival| (*arrival, partition));
        let slice = inner.slices.entry(partition).or_default();
        let before = first(slice, partition);
        let (added, removed) = change(slice);
        if let Some(newest) = slice.records.back() {
            inner.latest = inner.latest.max(newest.time);
        }
        slice
            .arrivals
            .resize(slice.records.len(), (inner.latest, inner.version));
        if before != first(slice, partition) {
            before.map(|entry| inner.oldest.remove(&entry));
            inner.oldest.extend(first(slice, partition));
        }
        inner.bytes = inner.bytes + added - removed;
        while inner.bytes > self.max_bytes
            && let Some((_, partition)) = inner.oldest.pop_first()
            && let Some(slice) = inner.slices.get_mut(&partition)
            && let Some(evicted) = slice.records.pop_front()
        {
            slice.base = evicted.at;
            slice.arrivals.pop_front();
            if slice.records.len() < slice.records.capacity() / 4 {
                slice.records.shrink_to(slice.records.len() * 2);
                slice.arrivals.shrink_to(slice.records.len() * 2);
            }
            inner.bytes -= evicted.size();
            inner.oldest.extend(first(slice, partition));
        }
        debug_assert!(inner.bytes <= self.max_bytes);
        debug_assert_eq!(inner.oldest.is_empty(), inner.bytes == 0);
        inner.version += 1;
        drop(guard);
        self.changed.notify_waiters();
    }

    /// Adds the next entry of `partition`, which is an operation of this state.
    pub(crate) fn push(&self, partition: PartitionId, record: Arc<Record>) {
        self.change(partition, |slice| {
            let size = record.size();
            slice.advance(record.at);
            slice.records.push_back(record);
            (size, 0)
        });
    }

    /// Advances past the next entry of `partition`, which is not an operation of this state.
    pub(crate) fn advance(&self, partition: PartitionId, position: Position) {
        let mut inner = self.inner();
        inner.slices.entry(partition).or_default().advance(position);
    }

    /// Lets the history of `partition` begin after `position`.
    pub(crate) fn reset(&self, partition: PartitionId, position: Position) {
        self.change(partition, |slice| {
            let old = std::mem::take(slice);
            slice.base = position;
            slice.head = position;
            (0, old.records.iter().map(|record| record.size()).sum())
        });
    }

    /// Returns the history of `partition` for a snapshot. The first slice has the last
    /// `newest_bytes`. With `has_all`, further slices have the rest, from the newest to the oldest.
    pub(crate) fn slices(
        &self,
        partition: PartitionId,
        newest_bytes: usize,
        has_all: bool,
    ) -> Vec<Slice> {
        let inner = self.inner();
        let Some(all) = inner.slices.get(&partition) else {
            return Vec::new();
        };
        let mut older = all.records.iter().rev().peekable();
        let mut slices = Vec::new();
        let mut head = all.head;
        let mut ends = all.ends.clone();
        let mut room = newest_bytes;
        loop {
            let mut records = VecDeque::new();
            let may_exceed = |records: &VecDeque<_>| records.is_empty() && !slices.is_empty();
            while let Some(record) =
                older.next_if(|record| record.size() <= room || may_exceed(&records))
            {
                room = room.saturating_sub(record.size());
                records.push_front(Arc::clone(record));
            }
            let base = older.peek().map_or(all.base, |record| record.at);
            slices.push(Slice {
                base,
                head,
                ends: std::mem::take(&mut ends),
                records,
                arrivals: VecDeque::new(),
            });
            if older.peek().is_none() || !has_all {
                return slices;
            }
            head = base;
            room = PAGE_BYTES;
        }
    }

    /// Returns the position after which the history of each partition begins.
    pub(crate) fn starts(&self) -> BTreeMap<PartitionId, Position> {
        let slices = &self.inner().slices;
        slices
            .iter()
            .map(|(partition, slice)| (*partition, slice.base))
            .collect_tree()
    }

    /// Returns a page of the operations that precede the [`Self::starts`] of another node.
    pub(crate) fn older(
        &self,
        starts: BTreeMap<PartitionId, Position>,
    ) -> Vec<(PartitionId, Slice)> {
        let inner = self.inner();
        let mut room = PAGE_BYTES;
        let older = starts.into_iter().filter_map(|(partition, start)| {
            Some((
                partition,
                inner.slices.get(&partition)?.up_to(start, &mut room)?,
            ))
        });
        older.collect()
    }

    /// Extends the history of `partition` into the past, by the next slice from [`Self::slices`] or
    /// [`Self::older`].
    pub(crate) fn restore(&self, partition: PartitionId, older: Slice) {
        self.change(partition, |slice| {
            // An eviction since the previous slice has left a gap.
            if older.head != slice.base {
                return (0, 0);
            }
            let size = older.records.iter().map(|record| record.size()).sum();
            slice.base = older.base;
            slice.ends.extend(older.ends);
            slice.ends.order();
            slice.ends.dedup();
            for record in older.records.into_iter().rev() {
                slice.arrivals.push_front((record.time, 0));
                slice.records.push_front(record);
            }
            (size, 0)
        });
    }

    /// Returns the position of the last operation of `partition`, or the start of its history.
    pub(crate) fn last_operation(&self, partition: PartitionId) -> Position {
        let last = |slice: &Slice| slice.records.back().map_or(slice.base, |record| record.at);
        self.inner()
            .slices
            .get(&partition)
            .map(last)
            .unwrap_or_default()
    }

    /// Returns what follows each position, and omits the partitions in which nothing follows. Also
    /// returns whether there may be more.
    pub(crate) fn read(
        &self,
        cursor: impl Iterator<Item = (PartitionId, Position)>,
    ) -> (BTreeMap<PartitionId, Found>, bool) {
        let inner = self.inner();
        let empty = Slice::default();
        let mut room = PAGE_BYTES;
        let found = cursor.filter_map(|(partition, after)| {
            let slice = inner.slices.get(&partition).unwrap_or(&empty);
            Some((partition, slice.read(after, &mut room)?))
        });
        (found.collect_tree(), room == 0)
    }

    pub(crate) fn version(&self) -> u64 {
        self.inner().version
    }

    /// Waits until the version is not `seen`.
    pub(crate) async fn changed(&self, seen: u64) {
        let changed = self.changed.notified();
        if self.version() == seen {
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use clusterkit::id::Epoch;

    use super::*;

    const P: PartitionId = PartitionId(1);
    const Q: PartitionId = PartitionId(2);

    fn at(epoch: u64, seq: u64) -> Position {
        let epoch = Epoch(epoch);
        Position { epoch, seq }
    }

    fn push(history: &History, partition: PartitionId, at: Position, bytes: usize) {
        let op = vec![0; bytes - RECORD_BYTES].into();
        history.push(
            partition,
            Record::new(at, UnixMillis(at.seq), op, Bytes::new()),
        );
    }

    /// Returns the positions of the operations after `after`, or why there are none.
    fn read(history: &History, partition: PartitionId, mut after: Position) -> String {
        let mut text = String::new();
        while let Some((_, found)) = history.read([(partition, after)].into_iter()).0.pop_first() {
            let Found::Changes(until, records) = found else {
                return format!("{found:?}");
            };
            text.extend(records.iter().map(|record| format!("{} ", record.at)));
            after = until;
        }
        text
    }

    #[test]
    fn the_oldest_operation_of_the_node_is_evicted_first() {
        let history = History::new(3_000);
        for (partition, seq) in [(P, 1), (Q, 2), (Q, 3), (Q, 4), (Q, 5)] {
            push(&history, partition, at(1, seq), 1_000);
        }
        assert_eq!(history.bytes(), 3_000);
        assert_eq!(read(&history, Q, at(1, 2)), "1.3 1.4 1.5 ");
        assert_eq!(read(&history, Q, at(1, 1)), "Evicted");
        assert_eq!(read(&history, P, Position::START), "Evicted");
        history.advance(P, at(2, 2));
        assert_eq!(read(&history, P, at(1, 1)), "", "nothing was missed");
    }

    #[test]
    fn a_restored_history_evicts_its_oldest_operations_first() {
        let history = History::new(4_000);
        let copy = History::new(4_000);
        for (partition, seq) in [(P, 1), (Q, 2), (Q, 3), (P, 4)] {
            push(&history, partition, at(1, seq), 1_000);
        }
        for partition in [P, Q] {
            let slice = history.slices(partition, usize::MAX, true).remove(0);
            copy.reset(partition, slice.head);
            copy.restore(partition, slice);
        }
        push(&copy, Q, at(1, 5), 2_000);
        assert_eq!(read(&copy, P, at(1, 1)), "1.4 ");
        assert_eq!(read(&copy, Q, at(1, 2)), "1.3 1.5 ");
    }

    #[test]
    fn a_history_is_refilled_in_pages_and_only_from_the_same_log() {
        let history = History::new(usize::MAX);
        let copy = History::new(usize::MAX);
        for position in [at(1, 1), at(1, 2), at(3, 3), at(4, 4), at(4, 5)] {
            push(&history, P, position, PAGE_BYTES / 2);
        }
        copy.reset(P, at(1, 3));
        assert!(history.older(copy.starts()).is_empty());
        copy.reset(P, at(4, 4));
        while let Some((partition, slice)) = history.older(copy.starts()).pop() {
            copy.restore(partition, slice);
        }
        assert_eq!(read(&copy, P, Position::START), "1.1 1.2 3.3 4.4 ");
        assert_eq!(read(&copy, P, at(3, 3)), "4.4 ");
        assert_eq!(read(&copy, P, at(1, 3)), "Foreign");
    }

    #[test]
    fn a_position_of_a_lost_log_is_refused() {
        let history = History::new(usize::MAX);
        for position in [at(1, 1), at(1, 2), at(3, 3), at(3, 4)] {
            push(&history, P, position, 1_000);
        }
        assert_eq!(read(&history, P, at(1, 2)), "3.3 3.4 ");
        assert_eq!(read(&history, P, at(1, 3)), "Foreign");
        assert_eq!(read(&history, P, at(2, 3)), "Foreign");
        assert_eq!(read(&history, P, at(3, 5)), "Behind");
    }

    #[test]
    fn a_copy_has_the_newest_operations_or_all_of_them() {
        let history = History::new(usize::MAX);
        for (seq, bytes) in (1..).zip([500, 2 * PAGE_BYTES, 500, PAGE_BYTES, 500, 500]) {
            push(&history, P, at(1 + seq / 4, seq), bytes);
        }
        let copy = |has_all| {
            let copy = History::new(usize::MAX);
            copy.reset(P, at(2, 6));
            for slice in history.slices(P, 1_200, has_all) {
                copy.restore(P, slice);
            }
            copy
        };
        let all = read(&copy(true), P, Position::START);
        assert_eq!(all, "1.1 1.2 1.3 2.4 2.5 2.6 ");
        assert_eq!(copy(true).bytes(), history.bytes());
        assert_eq!(read(&copy(false), P, at(2, 4)), "2.5 2.6 ");
        assert_eq!(read(&copy(false), P, at(1, 3)), "Evicted");
    }
}
