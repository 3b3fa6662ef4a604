//! [`Notices`]: the problems on this node, such as long waits, repeated failures and wrong
//! settings. `driver/notices.rs` has them committed, so that the status of every node shows them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_core::notice::Notice;
use clusterkit_core::time::{Instant, UnixMillis};

/// Failures are shown once they have continued for this long. A failover and the timeout of a
/// request are both shorter.
const SHOWN_AFTER: Duration = Duration::from_secs(6);

/// The maximum time that a single attempt counts towards `SHOWN_AFTER`, because the attempt may
/// have been a long poll.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);

/// A series of failures has ended when the next failure is overdue by this long.
const QUIET: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Notices(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// Notices that stay until their source withdraws them, keyed by that source.
    standing: BTreeMap<&'static str, Vec<Notice>>,
    /// Notices that expire unless they are repeated, keyed by their kind.
    recurring: BTreeMap<Arc<str>, Streak>,
}

#[derive(Debug)]
struct Streak {
    notice: Notice,
    lasts: Range<Instant>,
    is_shown: bool,
}

impl Notices {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the notices of `source`.
    pub(crate) fn set(&self, source: &'static str, notices: impl IntoIterator<Item = Notice>) {
        let notices = Vec::from_iter(notices);
        self.entries().standing.insert(source, notices);
    }

    /// Shows `text`, which is about a setting, until the process ends.
    pub(crate) fn warn(&self, text: &'static str) {
        self.set(text, [Notice::new("setting", text)]);
    }

    /// Records an `attempt` that has just failed. The next attempt begins after the `backoff`, and
    /// may take as long as this one.
    pub(crate) fn record_failure(
        &self,
        notice: Notice,
        attempt: Range<Instant>,
        backoff: Duration,
    ) {
        let now = attempt.end;
        let took = attempt.end.saturating_since(attempt.start);
        let counted = took.min(ATTEMPT_MAX);
        self.extend(
            notice,
            now - counted..now + backoff + counted + QUIET,
            |since| now >= since + SHOWN_AFTER,
        );
    }

    /// Shows `notice` from now until the end of `lasts`. Returns whether it is new.
    pub(crate) fn show(&self, notice: Notice, lasts: Range<Instant>) -> bool {
        self.extend(notice, lasts, |_| true)
    }

    fn extend(
        &self,
        notice: Notice,
        mut lasts: Range<Instant>,
        is_shown: impl FnOnce(Instant) -> bool,
    ) -> bool {
        let mut entries = self.entries();
        let known = entries
            .recurring
            .remove(&notice.kind)
            .filter(|known| lasts.start < known.lasts.end);
        if let Some(known) = &known {
            lasts = known.lasts.start.min(lasts.start)..known.lasts.end.max(lasts.end);
        }
        let kind = Arc::clone(&notice.kind);
        let is_shown = is_shown(lasts.start);
        entries.recurring.insert(
            kind,
            Streak {
                notice,
                lasts,
                is_shown,
            },
        );
        known.is_none()
    }

    pub(crate) fn current(&self, now: Instant, wall: UnixMillis) -> Vec<Notice> {
        let entries = self.entries();
        let streaks = entries
            .recurring
            .values()
            .filter(|streak| streak.is_shown && now < streak.lasts.end);
        let recurring = streaks.map(|streak| {
            streak
                .notice
                .clone()
                .since(earlier(wall, now.saturating_since(streak.lasts.start)))
        });
        entries
            .standing
            .values()
            .flatten()
            .cloned()
            .chain(recurring)
            .collect()
    }
}

/// Returns the time that was `age` before `wall`.
pub(crate) fn earlier(wall: UnixMillis, age: Duration) -> UnixMillis {
    UnixMillis(
        wall.0
            .saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second since which the failed `attempts` are shown in the status, as of the
    /// second `now`.
    fn shown_since(attempts: &[(u64, u64)], now: u64) -> Option<u64> {
        let notices = Notices::default();
        let at = |second: u64| Instant::from_millis(second * 1_000);
        for &(begun, ended) in attempts {
            notices.record_failure(
                Notice::new("requests", "fail"),
                at(begun)..at(ended),
                Duration::ZERO,
            );
        }
        Some(
            notices
                .current(at(now), UnixMillis(now * 1_000))
                .pop()?
                .since?
                .0
                / 1_000,
        )
    }

    #[test]
    fn failures_are_shown_only_while_they_go_on() {
        let steady = [(10, 10), (12, 12), (14, 14), (16, 16)];
        assert_eq!(shown_since(&steady[..3], 16), None);
        assert_eq!(shown_since(&steady, 18), Some(10));
        assert_eq!(shown_since(&steady, 19), None);
        assert_eq!(shown_since(&[(10, 10), (14, 14), (18, 18)], 18), None);
    }

    #[test]
    fn a_client_that_waits_for_each_timeout_counts_but_one_broken_long_poll_does_not() {
        assert_eq!(shown_since(&[(10, 15), (15, 20)], 25), Some(10));
        assert_eq!(shown_since(&[(10, 30), (11, 30)], 30), None);
    }
}
