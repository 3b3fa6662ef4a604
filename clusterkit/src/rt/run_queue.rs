//! [`RunQueue`]: how long the application's threads wait for a core, as Linux counts it.
//!
//! A scheduler prefers threads that mostly sleep. So the node's timers, which core's `LocalHealth`
//! watches, can be on time while the threads that serve requests hardly run. `driver/watchdog.rs`
//! takes the samples.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread::ThreadId;
use std::time::Duration;

use clusterkit_base::disk::{Directory, OsDirectory};
use clusterkit_core::time::Instant;

/// The shortest time between two samples of a thread.
const INTERVAL: Duration = Duration::from_secs(2);

/// A thread is starved if it waits for a core at least half of the time, and at least this many
/// times as long as it runs.
const WAIT_FACTOR: u32 = 10;

/// How long the node counts as starved after one of its threads was starved.
const MEMORY: Duration = Duration::from_secs(5);

/// The time that a thread has run, and has waited for a core, since its start.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    ran: Duration,
    waited: Duration,
}

impl Sample {
    fn of_this_thread(at: Instant) -> Option<Self> {
        let bytes = OsDirectory::new("/proc/thread-self").read("schedstat");
        let text = String::from_utf8(bytes.ok()??).ok()?;
        let mut fields = text.split(' ');
        let mut next = || fields.next()?.parse().ok().map(Duration::from_nanos);
        let ran = next()?;
        let waited = next()?;
        Some(Self { at, ran, waited })
    }

    fn is_starved_since(self, earlier: Self) -> bool {
        let waited = self.waited.saturating_sub(earlier.waited);
        waited >= self.at.saturating_since(earlier.at) / 2
            && waited >= self.ran.saturating_sub(earlier.ran) * WAIT_FACTOR
    }
}

#[derive(Debug, Default)]
pub(crate) struct RunQueue {
    last: Mutex<HashMap<ThreadId, Sample>>,
    /// An [`Instant`], in nanoseconds. It is atomic, because a starved thread would hold a lock for
    /// a long time.
    starved_until: AtomicU64,
}

impl RunQueue {
    /// Samples the calling thread, if a sample is due. Does nothing on systems other than Linux.
    pub(crate) fn sample(&self, now: Instant) {
        let thread = std::thread::current().id();
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = last.get(&thread).copied();
        if cfg!(target_os = "linux")
            && earlier.is_none_or(|previous| now >= previous.at + INTERVAL)
            && let Some(sample) = Sample::of_this_thread(now)
        {
            // Forget old threads, because a runtime replaces the threads that `block_in_place`
            // takes.
            last.retain(|_, previous| now < previous.at + MEMORY * 12);
            last.insert(thread, sample);
            if earlier.is_some_and(|previous| sample.is_starved_since(previous)) {
                let until = (now + MEMORY).as_nanos();
                self.starved_until.store(until, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn is_starved(&self, now: Instant) -> bool {
        now.as_nanos() < self.starved_until.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_starved_only_if_it_mostly_waits_and_hardly_runs() {
        let sample = |at, ran, waited| Sample {
            at: Instant::from_millis(at),
            ran: Duration::from_millis(ran),
            waited: Duration::from_millis(waited),
        };
        let earlier = sample(10_000, 3_000, 5_000);
        let is_starved = |ran: u64, waited: u64| {
            sample(12_000, 3_000 + ran, 5_000 + waited).is_starved_since(earlier)
        };
        assert!(is_starved(100, 1_000));
        assert!(!is_starved(1, 999), "mostly asleep");
        assert!(!is_starved(500, 1_500), "shares a core with three others");
    }
}
