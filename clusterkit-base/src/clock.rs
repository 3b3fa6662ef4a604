//! The clocks. No other file reads the time.
//!
//! The rules of `clusterkit-core` take the time as an argument, which a node reads from its
//! [`Clock`]. Timeouts and intervals use [`now`], the clock of the async runtime. A simulation
//! controls both.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the file that reads clocks"
)]

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clusterkit_core::time::{Instant, UnixMillis};

/// The longest deadline. Longer ones are shortened to it, because they could overflow.
pub const DEADLINE_MAX: Duration = Duration::from_secs(30 * 24 * 3_600);

/// The longest time for which a task sleeps while it waits for its next scheduled action.
pub const SLEEP_MAX: Duration = Duration::from_secs(60);

/// Returns the monotonic time of the async runtime.
#[must_use]
pub fn now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

/// Returns the time that is `after` from now.
#[must_use]
pub fn deadline(after: Duration) -> tokio::time::Instant {
    now() + after.min(DEADLINE_MAX)
}

/// Returns the wall-clock time of the operating system.
#[must_use]
pub fn wall() -> UnixMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let millis = since.map_or(0, |since| since.as_millis());
    UnixMillis(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// A source of time: a monotonic clock for deadlines, and a wall clock for timestamps.
///
/// Implement it to run nodes in simulated time. Both functions must be cheap.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns the monotonic time. It never goes backwards, and should keep advancing while the
    /// machine is suspended.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time. It may jump in both directions. The lease of a node also
    /// expires when this clock has passed its end.
    fn wall(&self) -> UnixMillis;
}

/// The clocks of the operating system.
///
/// The monotonic time begins when this value is created. It does not stop when a test pauses the
/// clock of the async runtime, because a lease must be as old for the node as for the application.
/// It includes the time for which the machine was suspended: on Linux, it is `CLOCK_BOOTTIME`.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock {
    start: Duration,
}

impl SystemClock {
    /// Starts a clock at [`Instant::ZERO`].
    #[must_use]
    pub fn new() -> Self {
        Self { start: uptime() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::ZERO + uptime().saturating_sub(self.start)
    }

    fn wall(&self) -> UnixMillis {
        wall()
    }
}

/// Returns the time since a fixed moment, suspends included. The clock of the standard library
/// leaves them out.
#[cfg(unix)]
fn uptime() -> Duration {
    use nix::time::ClockId;
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let clock = ClockId::CLOCK_BOOTTIME;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let clock = ClockId::CLOCK_MONOTONIC;
    let now = clock.now();
    now.expect("invariant: the system has this clock").into()
}

#[cfg(not(unix))]
fn uptime() -> Duration {
    static START: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    START.get_or_init(std::time::Instant::now).elapsed()
}

/// Detects suspends, during which a [`Clock`] advances and the clock of the async runtime does not.
/// An age that was measured by the runtime is too low if it spans a suspend.
#[derive(Debug, Default)]
pub struct SuspendDetector {
    /// The readings of both clocks at the last call.
    last: Option<(Instant, tokio::time::Instant)>,
    resumed_at: Instant,
}

impl SuspendDetector {
    /// Returns a time after the last suspend that was longer than `tolerance`.
    pub fn resumed_at(&mut self, now: Instant, tolerance: Duration) -> Instant {
        let runtime = tokio::time::Instant::now();
        if let Some((last, last_runtime)) = self.last.replace((now, runtime))
            && now.saturating_since(last) > runtime - last_runtime + tolerance
        {
            self.resumed_at = now;
        }
        self.resumed_at
    }
}

/// Measures the time since it was started.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(tokio::time::Instant);

impl Stopwatch {
    /// Starts measuring.
    #[must_use]
    pub fn start() -> Self {
        Self(now())
    }

    /// Returns the time since the start.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// A point in time whose age includes the time for which the machine was suspended. Only the wall
/// clock counts that time on every platform.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    /// The time of the async runtime.
    pub at: tokio::time::Instant,
    /// The real monotonic time. Unlike `at`, it is never simulated.
    monotonic: std::time::Instant,
    wall: SystemTime,
}

impl Stamp {
    /// Returns the current moment.
    #[must_use]
    pub fn now() -> Self {
        Self {
            at: now(),
            monotonic: std::time::Instant::now(),
            wall: SystemTime::now(),
        }
    }

    /// Returns the time since this moment.
    #[must_use]
    pub fn age(&self) -> Duration {
        // The two readings of the monotonic clock enclose those of the wall clock, so a delay
        // between readings is not mistaken for a suspend.
        let by_wall = self.wall.elapsed().unwrap_or_default();
        self.at.elapsed() + by_wall.saturating_sub(self.monotonic.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_paused_runtime_does_not_stop_the_clock_of_a_node() {
        let clock = SystemClock::new();
        tokio::time::advance(Duration::from_secs(3_600)).await;
        assert!(clock.now() < Instant::ZERO + Duration::from_secs(3_600));
        assert!(clock.wall() > UnixMillis(1_600_000_000_000));
    }

    #[tokio::test(start_paused = true)]
    async fn only_time_that_the_runtime_has_missed_is_a_suspend() {
        let mut detector = SuspendDetector::default();
        let mut resumed_at =
            |ms| detector.resumed_at(Instant::from_millis(ms), Duration::from_millis(5));
        assert_eq!(resumed_at(100), Instant::ZERO);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(resumed_at(1_105), Instant::ZERO);
        assert_eq!(resumed_at(1_200), Instant::from_millis(1_200));
        assert_eq!(resumed_at(1_201), Instant::from_millis(1_200));
    }

    #[test]
    fn an_age_counts_a_suspend_and_ignores_a_step_back() {
        let mut stamp = Stamp::now();
        let hour = Duration::from_secs(3_600);
        stamp.wall -= 2 * hour;
        assert!(stamp.age() > hour);
        stamp.wall += 4 * hour;
        assert!(stamp.age() < hour);
    }
}
