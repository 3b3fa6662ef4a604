//! [`Slot`]: the state of one partition of `in_memory`, with the savepoint that undoes an operation which panics or rejects.
//!
//! A savepoint is a copy of the state, and a journal of the operations since. It doubles the memory of its partition, so
//! [`Policy`] keeps one only where failures are expected. Elsewhere, the node rebuilds the partition from its WAL.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread;

use clusterkit::cluster::UnixMillis;
use clusterkit_base::codec::value;
use clusterkit_core::planted;

use crate::position::Write;
use crate::store::State;
use crate::store::answer::is_rejection;

/// A journal may grow to the size of its state, or to this. So each byte of an operation pays for the copy of one byte.
const JOURNAL_MIN_BYTES: usize = 16 << 10;

/// For how long after a failure savepoints are kept, in milliseconds.
const KEEP_MS: u64 = 10 * 60 * 1_000;

/// After so many rebuilds, each of which reads the whole WAL, all partitions get a savepoint.
const REBUILDS_MAX: u32 = 2;

#[derive(Default)]
pub(super) struct Slot<T> {
    pub(super) state: T,
    /// About how many bytes the state had when it was last hashed or restored.
    pub(super) bytes: usize,
    /// The timestamps of the last two operations.
    pub(super) times: [u64; 2],
    savepoint: Option<Box<Savepoint<T>>>,
}

struct Savepoint<T> {
    state: T,
    journal: Vec<Write<Box<[u8]>>>,
    journal_bytes: usize,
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

    /// Returns whether it is the first failure for a while.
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

    /// Applies `write`, with a savepoint if the slot `is_guarded`. Returns its answer or its panic.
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
        let record = (is_guarded && is_atomic).then(|| value::encode("operation", &write.op));
        let logged = record
            .and_then(Result::ok)
            .map(|record| write.with_op(record.into_boxed_slice()));
        let is_usable =
            |savepoint: &Savepoint<T>| savepoint.journal_bytes <= self.bytes.max(JOURNAL_MIN_BYTES);
        if logged.is_none() {
            self.savepoint = None;
        } else if !self.savepoint.as_deref().is_some_and(is_usable) {
            self.save();
        }
        let answer = catch_unwind(AssertUnwindSafe(|| self.state.apply(write)));
        if is_atomic && !answer.as_ref().is_ok_and(|answer| !is_rejection(answer)) {
            return (answer, self.roll_back());
        }
        if let Some((savepoint, logged)) = self.savepoint.as_mut().zip(logged) {
            savepoint.journal_bytes += size_of_val(&logged) + logged.op.len();
            savepoint.journal.push(logged);
        }
        (answer, Changes::Kept)
    }

    pub(super) fn upgrade(&mut self, from: u32, to: u32) {
        self.savepoint = None;
        self.state.upgrade(from, to);
    }

    pub(super) fn save(&mut self) {
        // First, so that there are never three copies.
        self.savepoint = None;
        self.bytes = value::digest("state", &self.state).map_or(0, |digest| digest.bytes);
        self.savepoint = Some(Box::new(Savepoint {
            state: self.state.clone(),
            journal: Vec::new(),
            journal_bytes: 0,
        }));
    }

    fn roll_back(&mut self) -> Changes {
        let Some(mut savepoint) = self.savepoint.take() else {
            return Changes::Torn;
        };
        let repeating = || {
            for logged in std::mem::take(&mut savepoint.journal) {
                let op = value::decode("operation", &logged.op).ok()?;
                savepoint.state.apply(logged.with_op(op));
            }
            self.state.clone_from(&savepoint.state);
            Some(())
        };
        if !matches!(catch_unwind(AssertUnwindSafe(repeating)), Ok(Some(()))) {
            return Changes::Torn;
        }
        savepoint.journal_bytes = 0;
        self.savepoint = Some(savepoint);
        Changes::Undone
    }
}
