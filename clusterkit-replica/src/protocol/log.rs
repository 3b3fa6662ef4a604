//! [`Log`]: the newest operations of one partition, in the order of their primary.

use std::collections::VecDeque;

use bytes::Bytes;
use clusterkit::{Epoch, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::position::Position;

/// The size of the log that is kept for copies that come back, in bytes.
const TAIL_BYTES: usize = 64 * 1024;

/// The size of the tails of all copies on a node, in bytes.
const TAILS_BYTES: usize = 64 << 20;

/// One operation: its epoch, its time, and its bytes. Each primary begins with an entry without an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry(
    pub(crate) Epoch,
    pub(crate) UnixMillis,
    pub(crate) Option<Bytes>,
);

impl Entry {
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>() + self.2.as_ref().map_or(0, Bytes::len)
    }
}

/// The entries after the position `base`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    base: Position,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The last entry that [`Self::unsaved`] has returned.
    saved: u64,
    /// No later entry has an earlier time.
    time: UnixMillis,
}

impl Log {
    /// Returns the log of a copy that has everything up to `base`.
    pub(crate) fn after(base: Position) -> Self {
        Self {
            base,
            saved: base.seq,
            ..Self::default()
        }
    }

    /// Returns the entries that were not returned before, and the number of the entry before them.
    pub(crate) fn unsaved(&mut self) -> Option<(u64, Vec<Entry>)> {
        let (after, last) = (self.saved, self.last().seq);
        self.saved = last;
        (last > after).then(|| (after, self.slice(after, usize::MAX)))
    }

    /// Lets [`Self::unsaved`] return the entries after `seq` again.
    pub(crate) fn save_again(&mut self, seq: u64) {
        self.saved = self.saved.min(seq);
    }

    pub(crate) fn last(&self) -> Position {
        let epoch = self.entries.back().map_or(self.base.epoch, |entry| entry.0);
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

    /// Returns the time that the next entry has at least.
    pub(crate) fn time(&self) -> UnixMillis {
        let last = self.entries.back().map(|entry| entry.1);
        last.unwrap_or_default().max(self.time)
    }

    /// Takes the news that an operation before this log has this time.
    pub(crate) fn begins_at(&mut self, time: UnixMillis) {
        self.time = self.time.max(time);
    }

    fn index(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.base.seq + 1)?).ok()
    }

    pub(crate) fn entry(&self, seq: u64) -> Option<&Entry> {
        self.entries.get(self.index(seq)?)
    }

    /// Returns the position `seq`, if the log knows it.
    pub(crate) fn position(&self, seq: u64) -> Option<Position> {
        if seq == self.base.seq {
            return Some(self.base);
        }
        let epoch = self.entry(seq)?.0;
        Some(Position { epoch, seq })
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        self.bytes += entry.size();
        self.entries.push_back(entry);
    }

    /// Removes all entries after `seq`.
    pub(crate) fn cut_after(&mut self, seq: u64) {
        while self.last().seq > seq
            && let Some(entry) = self.entries.pop_back()
        {
            self.bytes -= entry.size();
        }
        self.save_again(seq);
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

    /// Drops old entries up to `seq`, except a tail. The node has `copies` such logs.
    pub(crate) fn trim(&mut self, seq: u64, copies: usize) {
        let tail = TAIL_BYTES.min(TAILS_BYTES / copies.max(1));
        while self.bytes > tail && self.base.seq < seq {
            let Some(entry) = self.entries.pop_front() else {
                return;
            };
            self.bytes -= entry.size();
            self.begins_at(entry.1);
            let seq = self.base.seq + 1;
            self.base = Position {
                epoch: entry.0,
                seq,
            };
        }
    }

    /// Returns the last position that may be the same in another log, which has `other`.
    pub(crate) fn common(&self, other: Position) -> Option<Position> {
        let mut seq = other.seq.min(self.last().seq);
        loop {
            let known = self.position(seq)?;
            // If the same primary ordered both, they are the same up to the shorter one.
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

    #[test]
    fn the_tails_of_a_node_stay_within_their_limit() {
        let entry = Entry(Epoch(1), UnixMillis(1), Some(vec![0; 100].into()));
        for (copies, tail) in [(1, 64 << 10), (1_024, 64 << 10), (16_384, 4 << 10)] {
            let mut log = Log::default();
            (0..1_000).for_each(|_| log.push(entry.clone()));
            log.trim(10, copies);
            assert!(log.entry(11).is_some(), "another copy needs it");
            log.trim(1_000, copies);
            assert_eq!(log.entries.len(), tail / entry.size());
        }
    }
}
