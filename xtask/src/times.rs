//! Measures CPU time, and formats durations.

use std::time::Duration;

use clusterkit_base::clock::wall;
use jiff::{SignedDuration, Unit};

/// Returns the CPU time of this process and of its children that have ended. Returns `None` on
/// Windows, which does not keep that sum.
pub fn cpu_time() -> Option<Duration> {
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
pub fn seed_of_now() -> u64 {
    wall().0 / 1_000 % 1_000_000
}

/// Returns the percentile `percent` of `times`, by the nearest-rank method.
pub fn percentile(times: &[Duration], percent: usize) -> Option<Duration> {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied()
}

/// Formats a duration for humans: `38ms`, `1s 426ms`, `3m 7s`.
pub fn human(took: Duration) -> String {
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
