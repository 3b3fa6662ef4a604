//! The only file of xtask that reads the clock. All other code uses a [`Stopwatch`].

use std::time::Duration;

use clusterkit_core::time::UnixMillis;
use jiff::{SignedDuration, Unit};
use tokio::time::Instant;

/// Measures time since it was started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch(Instant);

impl Stopwatch {
    /// Starts measuring.
    pub(crate) fn start() -> Self {
        #[allow(clippy::disallowed_methods, reason = "clock.rs is where time is read")]
        Self(Instant::now())
    }

    /// Returns the time since the start.
    pub(crate) fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// Returns the wall-clock time.
pub(crate) fn wall() -> UnixMillis {
    #[allow(clippy::disallowed_methods, reason = "clock.rs is where time is read")]
    let now = std::time::SystemTime::now();
    let since = now.duration_since(std::time::UNIX_EPOCH);
    UnixMillis(u64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(u64::MAX))
}

/// Returns the CPU time of this process and of its children that have ended. Windows does not sum that up.
pub(crate) fn cpu_time() -> Option<Duration> {
    #[cfg(unix)]
    {
        use nix::sys::resource::{UsageWho, getrusage};
        use nix::sys::time::TimeValLike as _;
        let of = |who| {
            let usage = getrusage(who).ok()?;
            let micros = (usage.user_time() + usage.system_time()).num_microseconds();
            Some(Duration::from_micros(micros.try_into().ok()?))
        };
        Some(of(UsageWho::RUSAGE_SELF)? + of(UsageWho::RUSAGE_CHILDREN)?)
    }
    #[cfg(not(unix))]
    None
}

/// Returns a short number that changes from run to run.
pub(crate) fn seed_of_now() -> u64 {
    wall().0 / 1_000 % 1_000_000
}

/// Formats a duration for humans: `38ms`, `1s 426ms`, `3m 7s`.
pub(crate) fn human(took: Duration) -> String {
    let smallest = match took.as_millis() {
        0 => Unit::Microsecond,
        1..60_000 => Unit::Millisecond,
        _ => Unit::Second,
    };
    let rounded = SignedDuration::try_from(took).and_then(|took| took.round(smallest));
    format!("{:#}", rounded.unwrap_or(SignedDuration::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_read_well() {
        let read = |millis| human(Duration::from_millis(millis));
        assert_eq!(human(Duration::from_micros(120)), "120µs");
        assert_eq!(read(38), "38ms");
        assert_eq!(read(1_426), "1s 426ms");
        assert_eq!(read(187_200), "3m 7s");
    }
}
