//! [`Log`]: the in-memory tail of one partition's log. `persist` makes it durable.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use clusterkit::cluster::UnixMillis;
use clusterkit::id::Epoch;
use clusterkit::internal::{MemoryBudget, Pool};
use clusterkit_core::planted;
use serde::{Deserialize, Serialize};

use crate::position::Position;

/// The size of the tail that is retained so that a replica can catch up without a snapshot, in
/// bytes.
const TAIL_BYTES: usize = 64 * 1024;

/// The limit of one tail while a member is away that may return with its data, in bytes.
const LONG_TAIL_BYTES: usize = 16 << 20;

/// A long tail is no larger than the snapshot that it makes unnecessary, but may always reach this
/// size, because the size of a partition is known only late.
const SMALL_SNAPSHOT_BYTES: usize = 1 << 20;

/// Small operations share allocations of this size, once their log is so long that the unused rest
/// of an allocation does not matter.
const CHUNK_BYTES: usize = 4 << 10;

/// A log copies the operations up to this size, so they may borrow from a larger buffer until then.
pub(super) const SMALL_OPERATION_BYTES: usize = CHUNK_BYTES / 4;

/// For how many trimmed epochs a log remembers where they ended.
const EPOCH_ENDS_MAX: usize = 8;

/// A log entry: epoch, timestamp and encoded operation. A no-op entry has no operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry(
    pub(crate) Epoch,
    pub(crate) UnixMillis,
    pub(crate) Option<Bytes>,
);

impl Entry {
    pub(crate) const fn epoch(&self) -> Epoch {
        self.0
    }

    const fn time(&self) -> UnixMillis {
        self.1
    }

    pub(crate) fn op(&self) -> Option<&[u8]> {
        self.2.as_deref()
    }

    pub(crate) fn size(&self) -> usize {
        size_of::<Self>() + self.op().map_or(0, <[u8]>::len)
    }
}

/// How much memory one log may keep for other replicas, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogLimits {
    tail: usize,
    long_tail: usize,
    /// The limit on what is retained for followers that catch up.
    pub(super) retained: usize,
}

impl LogLimits {
    /// Returns the limits for one replica whose snapshot has about `snapshot_bytes`. `replicas` is
    /// the number of replicas on the node.
    pub(crate) fn new(memory: MemoryBudget, replicas: usize, snapshot_bytes: usize) -> Self {
        planted!(TailsIgnoreBudget => let memory = MemoryBudget::default());
        let share = |pool| memory.share(pool) / replicas.max(1);
        let useful = snapshot_bytes.clamp(SMALL_SNAPSHOT_BYTES, LONG_TAIL_BYTES);
        Self {
            tail: TAIL_BYTES.min(share(Pool::Tails)),
            long_tail: useful.min(share(Pool::LongTails)),
            retained: memory.share(Pool::Retained),
        }
    }
}

impl Default for LogLimits {
    fn default() -> Self {
        Self::new(MemoryBudget::default(), 1, usize::MAX)
    }
}

/// The entries after the position `base`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    base: Position,
    /// The last positions of the epochs before the epoch of `base`, as far as they are known.
    epoch_ends: VecDeque<Position>,
    /// The last operation that is known to be at `base` or before it. `base` itself may be a no-op
    /// entry.
    pub(crate) trimmed_write: Option<Position>,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The free rest of the allocation that has the last small operation.
    chunk: BytesMut,
    /// The last entry that [`Self::take_unpersisted`] has returned.
    submitted: u64,
    /// The lower bound for the timestamp of the next entry, while the log has no entries.
    time: UnixMillis,
    /// [`Self::trim`] drops no entry after this one.
    pub(super) retained_after: Option<u64>,
    /// Whether [`Self::trim`] keeps a long tail.
    pub(super) awaits_member: bool,
}

impl Log {
    /// Returns an empty log that follows a snapshot at `base`.
    pub(crate) fn after(base: Position) -> Self {
        Self {
            base,
            submitted: base.seq,
            ..Self::default()
        }
    }

    /// Returns the entries that were not returned before, and the sequence number before them.
    pub(crate) fn take_unpersisted(&mut self) -> Option<(u64, Vec<Entry>)> {
        let after = self.submitted;
        let last = self.last().seq;
        debug_assert!(after <= last, "the WAL would miss a truncation");
        self.submitted = last;
        if last > after {
            Some((after, self.slice(after, usize::MAX)))
        } else {
            None
        }
    }

    /// Makes [`Self::take_unpersisted`] return the entries after `seq` again.
    pub(crate) fn persist_again_after(&mut self, seq: u64) {
        self.submitted = self.submitted.min(seq);
    }

    pub(crate) const fn base(&self) -> Position {
        self.base
    }

    pub(crate) fn last(&self) -> Position {
        let epoch = self.entries.back().map_or(self.base.epoch, Entry::epoch);
        let seq = self.base.seq + self.entries.len() as u64;
        Position { epoch, seq }
    }

    /// Returns the size of all entries.
    pub(crate) const fn size(&self) -> usize {
        self.bytes
    }

    /// Returns the size of the entries after `seq`.
    pub(crate) fn size_after(&self, seq: u64) -> usize {
        let from = self.index(seq + 1).unwrap_or(0);
        self.entries.iter().skip(from).map(Entry::size).sum()
    }

    /// Returns the lower bound for the timestamp of the next entry.
    pub(crate) fn time(&self) -> UnixMillis {
        self.entries.back().map_or(self.time, Entry::time)
    }

    /// Records that an entry before this log has the timestamp `time`.
    pub(crate) fn advance_time(&mut self, time: UnixMillis) {
        self.time = self.time.max(time);
    }

    fn index(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.base.seq + 1)?).ok()
    }

    pub(crate) fn entry(&self, seq: u64) -> Option<&Entry> {
        self.entries.get(self.index(seq)?)
    }

    /// Returns the position of the entry `seq`, if that is `base` or in the log.
    pub(crate) fn position(&self, seq: u64) -> Option<Position> {
        if seq == self.base.seq {
            return Some(self.base);
        }
        let epoch = self.entry(seq)?.epoch();
        Some(Position { epoch, seq })
    }

    pub(crate) fn push(&mut self, mut entry: Entry) {
        debug_assert_eq!(self.entries.is_empty(), self.bytes == 0);
        if let Some(op) = &mut entry.2
            && op.len() <= SMALL_OPERATION_BYTES
        {
            *op = self.copy(op);
        }
        self.bytes += entry.size();
        if self.entries.is_empty() {
            // An idle partition has only its no-op entry.
            self.entries.reserve_exact(1);
        }
        self.entries.push_back(entry);
    }

    fn copy(&mut self, op: &[u8]) -> Bytes {
        if self.bytes < 8 * CHUNK_BYTES {
            return Bytes::copy_from_slice(op);
        }
        // By the time that an entry is trimmed, it has left the processor's caches. Freeing each
        // operation separately then costs more than a shared allocation.
        if self.chunk.capacity() < op.len() {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
        self.chunk.extend_from_slice(op);
        self.chunk.split().freeze()
    }

    /// Puts entries that [`Self::trim`] has dropped back at the start of the log. They are taken
    /// from `entries`, which follow `position`.
    pub(super) fn extend_back_to(&mut self, position: Position, entries: Vec<Entry>) {
        let Some(last) = self.base.seq.checked_sub(position.seq + 1) else {
            return;
        };
        let dropped = usize::try_from(last + 1).unwrap_or(usize::MAX);
        debug_assert!(dropped <= entries.len(), "the log would have a hole");
        for entry in entries.into_iter().take(dropped).rev() {
            self.bytes += entry.size();
            self.entries.push_front(entry);
        }
        self.base = position;
        self.epoch_ends.retain(|end| end.epoch < position.epoch);
        self.trimmed_write.take_if(|write| *write > position);
    }

    /// Removes all entries after `seq`.
    pub(crate) fn truncate_after(&mut self, seq: u64) {
        while self.last().seq > seq
            && let Some(entry) = self.entries.pop_back()
        {
            self.bytes -= entry.size();
        }
        debug_assert_eq!(self.entries.is_empty(), self.bytes == 0);
        self.persist_again_after(seq);
    }

    /// Returns the entries after `seq`, about `max_bytes` long and at least one.
    pub(crate) fn slice(&self, seq: u64, max_bytes: usize) -> Vec<Entry> {
        let mut room = max_bytes;
        let from = self.index(seq + 1).unwrap_or(usize::MAX);
        let mut slice = Vec::new();
        for entry in self.entries.iter().skip(from) {
            if room < entry.size() && !slice.is_empty() {
                break;
            }
            room = room.saturating_sub(entry.size());
            slice.push(entry.clone());
        }
        slice
    }

    /// Drops the entries up to `seq`, except for a tail.
    pub(crate) fn trim(&mut self, seq: u64, limits: LogLimits) {
        let tail = if self.awaits_member {
            limits.long_tail
        } else {
            limits.tail
        };
        let seq = self
            .retained_after
            .map_or(seq, |retained| retained.min(seq));
        while self.bytes > tail && self.base.seq < seq {
            let Some(entry) = self.entries.pop_front() else {
                return;
            };
            self.bytes -= entry.size();
            self.time = entry.time();
            if entry.epoch() != self.base.epoch {
                if self.epoch_ends.len() == EPOCH_ENDS_MAX {
                    self.epoch_ends.pop_front();
                }
                self.epoch_ends.push_back(self.base);
                debug_assert!(
                    self.epoch_ends.len() <= EPOCH_ENDS_MAX,
                    "the ends are unbounded"
                );
            }
            let seq = self.base.seq + 1;
            self.base = Position {
                epoch: entry.epoch(),
                seq,
            };
            if entry.op().is_some() {
                self.trimmed_write = Some(self.base);
            }
        }
    }

    /// Returns the last entry up to `seq` that is in the log and has an operation.
    pub(super) fn last_write_until(&self, seq: u64) -> Option<Position> {
        let is_write = |seq: &u64| self.entry(*seq).is_some_and(|entry| entry.op().is_some());
        self.position((self.base.seq + 1..=seq).rfind(is_write)?)
    }

    /// Returns whether the entry at `position` is part of the history of this log, or `None` if
    /// that is no longer known.
    pub(crate) fn has_passed(&self, position: Position) -> Option<bool> {
        let retained = (self.base.seq..=self.last().seq).filter_map(|seq| self.position(seq));
        let mut known = self.epoch_ends.iter().copied().chain(retained);
        match known.rfind(|known| known.epoch <= position.epoch) {
            Some(end) => Some(position <= end),
            None => {
                if self.last().seq < position.seq {
                    Some(false)
                } else {
                    None
                }
            }
        }
    }

    /// Returns the last position at which this log may match another log that contains the position
    /// `other`.
    pub(crate) fn last_possible_match(&self, other: Position) -> Option<Position> {
        let mut seq = other.seq.min(self.last().seq);
        loop {
            let known = self.position(seq)?;
            // Two logs with entries of the same primary match up to the end of the shorter one.
            if known.epoch <= other.epoch {
                return Some(known);
            }
            seq = seq.checked_sub(1)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_of(replicas: usize) -> LogLimits {
        LogLimits::new(MemoryBudget::default(), replicas, usize::MAX)
    }

    #[test]
    fn a_long_tail_follows_the_memory_of_the_node_and_the_size_of_its_partition() {
        let memory = clusterkit::Options::new("node-1", ":0").memory(256 << 20);
        let long_tail = |replicas, snapshot| {
            LogLimits::new(memory.memory_budget(), replicas, snapshot).long_tail
        };
        assert_eq!(long_tail(4, 1 << 30), 8 << 20);
        assert_eq!(long_tail(4, 3 << 20), 3 << 20);
        assert_eq!(long_tail(4, 0), SMALL_SNAPSHOT_BYTES);
    }

    #[test]
    fn the_tails_of_a_node_stay_within_their_limit() {
        let entry = Entry(Epoch(1), UnixMillis(1), Some(vec![0; 100].into()));
        for (replicas, tail) in [(1, 64 << 10), (1_024, 64 << 10), (16_384, 4 << 10)] {
            let mut log = Log::default();
            (0..1_000).for_each(|_| log.push(entry.clone()));
            log.trim(10, one_of(replicas));
            assert!(log.entry(11).is_some(), "a follower needs it");
            log.trim(1_000, one_of(replicas));
            assert_eq!(log.entries.len(), tail / entry.size());
        }
    }

    #[test]
    fn a_log_keeps_a_long_tail_only_while_it_awaits_a_member() {
        let entry = Entry(Epoch(1), UnixMillis(1), Some(vec![0; 100_000].into()));
        let mut log = Log::default();
        (0..100).for_each(|_| log.push(entry.clone()));
        log.awaits_member = true;
        log.trim(100, one_of(1));
        assert_eq!(log.entries.len(), 100);
        log.trim(100, one_of(256));
        assert_eq!(log.entries.len(), (1 << 20) / entry.size());
        log.awaits_member = false;
        log.trim(100, one_of(256));
        assert!(log.entries.is_empty());
    }

    #[test]
    fn operations_that_share_an_allocation_keep_their_bytes() {
        let entry = |number: u16| {
            let op = number.to_be_bytes().repeat(usize::from(number % 600));
            Entry(Epoch(1), UnixMillis(1), Some(op.into()))
        };
        let mut log = Log::default();
        (0..1_000).for_each(|number| log.push(entry(number)));
        assert_eq!(
            log.slice(0, usize::MAX),
            Vec::from_iter((0..1_000).map(entry))
        );
        let [first, second, third] =
            [901, 902, 903].map(|seq| log.entry(seq).unwrap().op().unwrap());
        let follows = |op: &[u8], next: &[u8]| op.as_ptr_range().end == next.as_ptr();
        assert!(follows(first, second) || follows(second, third));
    }

    #[test]
    fn a_trimmed_log_tells_its_history_from_another_one() {
        let at = |epoch, seq| Position {
            epoch: Epoch(epoch),
            seq,
        };
        let mut log = Log::after(at(2, 10));
        for epoch in [2, 4, 4, 6] {
            log.push(Entry(
                Epoch(epoch),
                UnixMillis(0),
                Some(vec![0; TAIL_BYTES].into()),
            ));
        }
        log.trim(14, one_of(1));
        assert_eq!(log.base(), at(6, 14));
        for own in [at(2, 11), at(4, 12), at(6, 14)] {
            assert_eq!(log.has_passed(own), Some(true));
        }
        for lost in [at(2, 12), at(3, 12), at(4, 14), at(7, 14), at(1, 15)] {
            assert_eq!(log.has_passed(lost), Some(false));
        }
        assert_eq!(log.has_passed(at(1, 3)), None);
    }
}
