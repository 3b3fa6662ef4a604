//! [`Calls`]: the calls of the WAL and of the application's store that are in progress.
//! `monitor::watchdog` finds those that hang.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};

/// The calls in progress. Its lock is never held during a call.
///
/// The age of a call is counted in ticks of the watchdog, so a pause of the whole process does not
/// count. Calls may queue for a lock of the store, so the age of the oldest call counts only from
/// when its queue last moved.
#[derive(Debug, Default)]
pub(crate) struct Calls(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    ticks: u32,
    begun: u64,
    /// The oldest call comes first.
    running: Vec<Running>,
}

#[derive(Debug)]
struct Running {
    id: u64,
    what: &'static str,
    thread: ThreadId,
    /// Whether it may wait in one queue with the other calls of its name.
    may_queue: bool,
    /// The tick in which it began, or last made progress.
    since: u32,
}

thread_local! {
    static THREAD: ThreadId = thread::current().id();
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
        self.add(what, true)
    }

    /// Begins a call that others of its name overtake if it is slow, so that their end is no
    /// progress of this one.
    pub(crate) fn begin_in_pool(&self, what: &'static str) -> Call<'_> {
        self.add(what, false)
    }

    fn add(&self, what: &'static str, may_queue: bool) -> Call<'_> {
        let mut table = self.table();
        table.begun += 1;
        let since = table.ticks;
        let thread = THREAD.with(|id| *id);
        let id = table.begun;
        table.running.push(Running {
            id,
            what,
            thread,
            may_queue,
            since,
        });
        Call { calls: self, id }
    }

    /// Records that the calls on `threads` have made progress.
    pub(crate) fn note_progress(&self, threads: &[ThreadId]) {
        let table = &mut *self.table();
        let busy = table.running.iter_mut();
        for call in busy.filter(|call| threads.contains(&call.thread)) {
            call.since = table.ticks;
        }
    }

    /// Counts a tick. Returns the oldest call, and how many whole ticks it has lasted.
    pub(crate) fn tick(&self) -> Option<(&'static str, u32)> {
        let mut table = self.table();
        let ticks = table.ticks;
        table.ticks = ticks.wrapping_add(1);
        let &Running { what, since, .. } = table.running.first()?;
        Some((what, ticks.wrapping_sub(since)))
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let table = &mut *self.calls.table();
        let index = table.running.iter().rposition(|call| call.id == self.id);
        let index = index.expect("invariant: a call is listed until it ends");
        let ended = table.running.remove(index);
        if let Some(oldest) = table.running.first_mut()
            && (index == 0 || (oldest.may_queue && ended.what == oldest.what))
        {
            oldest.since = table.ticks;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_in_a_queue_that_moves_does_not_hang() {
        let calls = Calls::default();
        let age_after = |ticks| (0..ticks).map(|_| calls.tick()).last().flatten().unwrap().1;
        let [first, _second, third] = ["apply", "clear", "clear"].map(|what| calls.begin(what));
        assert_eq!(age_after(5), 4);
        drop(first);
        assert_eq!(age_after(5), 4);
        drop(third);
        assert_eq!(age_after(5), 4);
        drop(calls.begin("fsync"));
        assert_eq!(age_after(5), 9);
        calls.note_progress(&[thread::spawn(|| ()).thread().id()]);
        assert_eq!(age_after(1), 10);
        calls.note_progress(&[thread::current().id()]);
        assert_eq!(age_after(1), 0);
    }

    #[test]
    fn the_batches_of_other_partitions_do_not_hide_one_that_hangs() {
        let calls = Calls::default();
        let _hung = calls.begin_in_pool("apply_batch");
        for age in 0..5 {
            drop(calls.begin_in_pool("apply_batch"));
            assert_eq!(calls.tick(), Some(("apply_batch", age)));
        }
    }
}
