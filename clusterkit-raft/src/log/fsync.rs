//! Monitors the writes of the Raft store: measures them, warns of a slow disk and detects a stalled
//! one.
//!
//! `writer.rs` reports each write. `election_backoff.rs` delays elections when the disk is slow.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::storage::Storage;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// Writes that take this long are slow. [`SLOW_STREAK`] of them in a row cause a warning.
const SLOW: Duration = Duration::from_millis(100);
const SLOW_STREAK: u32 = 3;

/// A single write that takes this long causes a warning.
const VERY_SLOW: Duration = Duration::from_secs(1);

/// Shortest time between two warnings.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A write that makes no progress for [`STALL_TICKS`] ticks is stalled. Counting ticks keeps a
/// pause of the whole process from looking like a stall.
const TICK: Duration = Duration::from_millis(250);
const STALL_TICKS: u32 = 9;

type Observer = Box<dyn Fn(Duration) + Send + Sync>;

/// The state of the writes of one member.
#[derive(Default)]
pub(crate) struct FsyncMonitor {
    is_writing: AtomicBool,
    begun: Notify,
    completed: AtomicU64,
    /// The number of slow writes in a row, and the time of the last warning.
    slow: Mutex<(u32, Option<Instant>)>,
    pub(crate) stalled: watch::Sender<bool>,
    pub(crate) observer: OnceLock<Observer>,
}

impl FsyncMonitor {
    /// Records that a write begins. Pass the result to [`Self::end`].
    pub(crate) fn begin(&self) -> Instant {
        self.is_writing.store(true, Ordering::Relaxed);
        self.begun.notify_waiters();
        clock::now()
    }

    /// Records that the write that began at `begun` has ended.
    pub(crate) fn end(&self, begun: Instant) {
        self.is_writing.store(false, Ordering::Relaxed);
        self.completed.fetch_add(1, Ordering::Relaxed);
        let now = clock::now();
        let took = now.saturating_duration_since(begun);
        if let Some(observe) = self.observer.get() {
            observe(took);
        }
        let mut slow = self.slow.lock().unwrap_or_else(PoisonError::into_inner);
        let (streak, warned_at) = &mut *slow;
        *streak = if took >= SLOW {
            streak.saturating_add(1)
        } else {
            0
        };
        let is_due = warned_at.is_none_or(|at| now >= at + WARN_EVERY);
        if is_due && (*streak >= SLOW_STREAK || took >= VERY_SLOW) {
            *warned_at = Some(now);
            tracing::warn!(
                ?took,
                "slow fsync of the Raft log: commits and elections wait for this disk"
            );
        }
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.is_writing.load(Ordering::Relaxed)
    }

    /// Waits until a write is in progress, or until one has begun since this call.
    pub(crate) async fn writing(&self) {
        let begun = self.begun.notified();
        if !self.is_writing() {
            begun.await;
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        *self.stalled.borrow()
    }

    /// Keeps [`Self::stalled`] up to date. Never returns.
    pub(crate) async fn detect_stalls(self: Arc<Self>, storage: Arc<dyn Storage>) {
        let mut known = (0, 0);
        let mut ticks = 0;
        loop {
            if !self.is_stalled() {
                self.writing().await;
            }
            tokio::time::sleep(TICK).await;
            let progress = (self.completed.load(Ordering::Relaxed), storage.progress());
            let hangs = std::mem::replace(&mut known, progress) == progress && self.is_writing();
            ticks = if hangs { STALL_TICKS.min(ticks + 1) } else { 0 };
            let is_stalled = ticks == STALL_TICKS;
            if is_stalled == self.is_stalled() {
                continue;
            }
            self.stalled.send_replace(is_stalled);
            let path = storage.location();
            if is_stalled {
                tracing::error!(
                    path = %path.display(),
                    after = ?TICK * STALL_TICKS,
                    "the disk is stalled: an fsync of the Raft log hangs"
                )
            } else {
                tracing::info!(path = %path.display(), "the disk has recovered")
            }
        }
    }
}
