//! Parses and formats times and durations.

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

/// The polling interval of commands that wait.
pub(crate) const POLL: Duration = Duration::from_millis(500);

/// Reads a duration such as `30s` or `10m`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    clusterkit_base::input::duration(text).map_err(|limit| format!("must be {limit}"))
}

/// Writes `duration` in whole seconds: `12s`, `1m 30s`.
pub(crate) fn human(duration: Duration) -> String {
    let seconds = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    format!("{:#}", SignedDuration::from_secs(seconds))
}

/// Returns the time since `at`, which is in the form of RFC 3339.
pub(crate) fn since(at: &str) -> Option<Duration> {
    let since = now().duration_since(at.parse().ok()?);
    Some(Duration::try_from(since).unwrap_or_default())
}

pub(crate) fn now() -> Timestamp {
    let millis = i64::try_from(clusterkit_base::clock::wall().0).unwrap_or(i64::MAX);
    Timestamp::from_millisecond(millis).unwrap_or(Timestamp::MAX)
}

/// Returns the current time in a form that can be part of a name.
pub(crate) fn stamp() -> String {
    now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Writes `at` as a time of day, or with its date if it is more than 12 hours away.
pub(crate) fn local(at: &str) -> String {
    let Ok(at) = at.parse::<Timestamp>() else {
        return at.to_owned();
    };
    let away = now().duration_since(at).unsigned_abs();
    let form = if away < Duration::from_secs(12 * 3_600) {
        "%H:%M:%S"
    } else {
        "%Y-%m-%d %H:%M"
    };
    at.to_zoned_datetime(TimeZone::system())
        .strftime(form)
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_and_written_alike() {
        let read = |text| duration(text).map(human);
        assert_eq!(read("90s"), Ok(String::from("1m 30s")));
        assert_eq!(read("10m"), Ok(String::from("10m")));
        assert_eq!(read("1h 30m"), Ok(String::from("1h 30m")));
        for wrong in ["", "10", "-5s", "soon"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
