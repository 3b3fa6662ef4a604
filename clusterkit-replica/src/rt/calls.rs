//! [`Calls`]: the calls of the WAL and of the application's store that are in progress. `monitor::watchdog` finds those
//! that hang.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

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
