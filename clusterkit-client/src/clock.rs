//! The clock of this crate, used only for deadlines of calls and requests.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// The longest deadline. Longer ones are shortened to it, because they could overflow.
pub(crate) const DEADLINE_MAX: Duration = Duration::from_secs(30 * 24 * 3_600);

/// Returns the monotonic time.
#[allow(
    clippy::disallowed_methods,
    reason = "this is the file that reads the clock"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Returns the time `after` from now.
pub(crate) fn deadline(after: Duration) -> Instant {
    now() + after.min(DEADLINE_MAX)
}

/// A moment whose age includes suspends of the machine, which only the wall clock counts everywhere.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    pub(crate) at: Instant,
    /// Unlike `at`, never simulated.
    monotonic: std::time::Instant,
    wall: SystemTime,
}

#[allow(
    clippy::disallowed_methods,
    reason = "this is the file that reads the clock"
)]
impl Stamp {
    pub(crate) fn now() -> Self {
        Self {
            at: now(),
            monotonic: std::time::Instant::now(),
            wall: SystemTime::now(),
        }
    }

    pub(crate) fn age(&self) -> Duration {
        // The wall clock is read within the monotonic one, so a delay between two readings is not taken for a suspend.
        let by_wall = self.wall.elapsed().unwrap_or_default();
        self.at.elapsed() + by_wall.saturating_sub(self.monotonic.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_counts_a_suspend_and_ignores_a_step_back() {
        let (mut stamp, hour) = (Stamp::now(), Duration::from_secs(3_600));
        stamp.wall -= 2 * hour;
        assert!(stamp.age() > hour);
        stamp.wall += 4 * hour;
        assert!(stamp.age() < hour);
    }
}
