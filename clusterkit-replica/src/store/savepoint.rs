//! [`Slot`]: the state of one partition of `in_memory`, with the savepoint that undoes an operation
//! which panics or rejects.
//!
//! A savepoint is a copy of the state, and a journal of the operations since. It doubles the memory
//! of its partition, so [`Policy`] keeps one only where failures are expected. Elsewhere, the node
//! rebuilds the partition from its WAL.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread;

use clusterkit::cluster::UnixMillis;
use clusterkit_base::codec::value;
use clusterkit_core::planted;

use crate::position::Write;
use crate::store::State;
use crate::store::answer::is_rejection;
use crate::store::journal::Journal;

/// A journal may grow to the size of its state, or to this size if that is larger. So each byte of
/// an operation pays for copying at most one byte of the state.
const JOURNAL_MIN_BYTES: usize = 32 << 10;

/// For how long after a failure savepoints are kept, in milliseconds.
const KEEP_MS: u64 = 10 * 60 * 1_000;

/// After this many rebuilds, each of which reads the whole WAL, all partitions get a savepoint.
const REBUILDS_MAX: u32 = 2;

#[derive(Default)]
pub(super) struct Slot<T> {
    pub(super) state: T,
    /// About how many bytes the state had when it was last hashed or restored.
    pub(super) bytes: usize,
    /// The timestamps of the last two operations.
    pub(super) times: [u64; 2],
    savepoint: Option<Savepoint<T>>,
}

struct Savepoint<T> {
    state: Saved<T>,
    journal: Journal,
}

enum Saved<T> {
    /// The encoded state. Unlike a clone, it keeps no replaced value alive, and so it is cheaper
    /// for the operations that succeed.
    Encoded(Vec<u8>),
    /// A clone of the state. It is used after a failure, because the next failure may follow soon.
    Cloned(Box<T>),
}

/// What has become of the changes of an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Changes {
    Kept,
    Undone,
    /// They had to be undone, but there was no savepoint.
    Torn,
}

/// Decides which partitions of a store have a savepoint.
#[derive(Default)]
pub(super) struct Policy {
    pub(super) has_wal: AtomicBool,
    /// The time of the last operation that has failed.
    failed_at: AtomicU64,
    rebuilds: AtomicU32,
}

impl Policy {
    /// Returns whether `slot` needs a savepoint for an operation at `time`.
    pub(super) fn guards<T>(&self, slot: &Slot<T>, time: UnixMillis) -> bool {
        let is_recent = time
            .0
            .saturating_sub(self.failed_at.load(Ordering::Relaxed))
            < KEEP_MS;
        let is_frequent = || self.rebuilds.load(Ordering::Relaxed) >= REBUILDS_MAX;
        !self.has_wal.load(Ordering::Relaxed)
            || (is_recent && (slot.savepoint.is_some() || is_frequent()))
    }

    /// Records a failed operation. Returns whether it is the first failure in `KEEP_MS`.
    pub(super) fn record_failure(&self, time: UnixMillis, changes: Changes) -> bool {
        let last = self.failed_at.swap(time.0, Ordering::Relaxed);
        let is_first = time.0.saturating_sub(last) >= KEEP_MS;
        if is_first {
            self.rebuilds.store(0, Ordering::Relaxed);
        }
        let rebuilds = u32::from(changes == Changes::Torn);
        self.rebuilds.fetch_add(rebuilds, Ordering::Relaxed);
        is_first
    }
}

impl<T: State> Slot<T> {
    pub(super) const fn new(state: T, bytes: usize) -> Self {
        Self {
            state,
            bytes,
            times: [0; 2],
            savepoint: None,
        }
    }

    /// Applies `write`, with a savepoint if `is_guarded` is true. Returns its answer or its panic,
    /// and what has become of its changes.
    pub(super) fn apply(
        &mut self,
        write: Write<T::Op>,
        is_guarded: bool,
    ) -> (thread::Result<T::Answer>, Changes) {
        let checked = catch_unwind(AssertUnwindSafe(|| self.state.check(&write).err()));
        if let Some(answer) = checked.transpose() {
            return (answer, Changes::Kept);
        }
        let is_atomic = write.is_atomic;
        planted!(FailureKeepsChanges => let is_atomic = false);
        if is_guarded && is_atomic {
            self.log(&write);
        } else {
            self.savepoint = None;
        }
        let answer = catch_unwind(AssertUnwindSafe(|| self.state.apply(write)));
        if is_atomic && !answer.as_ref().is_ok_and(|answer| !is_rejection(answer)) {
            return (answer, self.roll_back());
        }
        (answer, Changes::Kept)
    }

    pub(super) fn upgrade(&mut self, from: u32, to: u32) {
        self.savepoint = None;
        self.state.upgrade(from, to);
    }

    /// Adds `write` to the journal. A write that cannot be encoded discards the savepoint.
    fn log(&mut self, write: &Write<T::Op>) {
        let has_room = |savepoint: &Savepoint<T>| savepoint.journal.bytes() <= self.journal_max();
        if !self.savepoint.as_ref().is_some_and(has_room) {
            self.save();
        }
        self.savepoint
            .take_if(|savepoint| savepoint.journal.push(write).is_err());
    }

    fn journal_max(&self) -> usize {
        self.bytes.max(JOURNAL_MIN_BYTES)
    }

    pub(super) fn save(&mut self) {
        // The old state is dropped first, so that there are never three copies.
        let old = self.savepoint.take();
        let mut journal = old.map(|old| old.journal).unwrap_or_default();
        let mut encoded = Vec::with_capacity(self.bytes + self.bytes / 8);
        let encoding = || value::append("state", &self.state, &mut encoded);
        if let Ok(Ok(())) = catch_unwind(AssertUnwindSafe(encoding)) {
            self.bytes = encoded.len();
            journal.clear(self.journal_max());
            let state = Saved::Encoded(encoded);
            self.savepoint = Some(Savepoint { state, journal });
        }
    }

    /// Returns to the state before the last operation of the journal.
    fn roll_back(&mut self) -> Changes {
        let Some(Savepoint { state, mut journal }) = self.savepoint.take() else {
            return Changes::Torn;
        };
        let repeating = || {
            let mut state: Box<T> = match state {
                Saved::Encoded(record) => Box::new(value::decode("state", &record).ok()?),
                Saved::Cloned(state) => state,
            };
            for write in journal.all_but_last() {
                state.apply(write.with_op(value::decode("operation", write.op).ok()?));
            }
            self.state.clone_from(&state);
            Some(Saved::Cloned(state))
        };
        let Ok(Some(state)) = catch_unwind(AssertUnwindSafe(repeating)) else {
            return Changes::Torn;
        };
        journal.clear(self.journal_max());
        self.savepoint = Some(Savepoint { state, journal });
        Changes::Undone
    }
}
