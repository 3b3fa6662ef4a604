//! `ProcessLimit`: reports that clients have reached a limit of this process, in the log, the
//! metrics and the status.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use tokio::time::Instant;

/// The shortest time between two warnings about one limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The limits that have been reached. This is global, because most limits are shares of the
/// open-file limit, which all servers of a process have in common.
static REACHED: Mutex<BTreeMap<ProcessLimit, Reached>> = Mutex::new(BTreeMap::new());

/// A limit at which clients are refused or delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProcessLimit(&'static str);

#[derive(Default)]
struct Reached {
    count: u64,
    last_message: String,
    quiet_until: Option<Instant>,
}

impl ProcessLimit {
    /// The connection slots of a port.
    pub const CONNECTIONS: Self = Self("connections");
    /// The file descriptors of the process.
    const OPEN_FILES: Self = Self("open_files");
    pub(crate) const STREAMS: Self = Self("streams");
    /// The open watches of a node.
    pub const WATCHES: Self = Self("watches");
    pub(crate) const BODY_BUDGET: Self = Self("body_budget");

    const ALL: [Self; 5] = [
        Self::CONNECTIONS,
        Self::OPEN_FILES,
        Self::STREAMS,
        Self::WATCHES,
        Self::BODY_BUDGET,
    ];

    /// Counts one more time that this limit was reached, and logs `message` at most once a minute.
    pub fn report(self, message: impl Display) {
        let should_warn = reached()
            .entry(self)
            .or_default()
            .record(message.to_string());
        if should_warn {
            tracing::warn!(limit = self.0, "{message}");
        }
    }

    /// Returns whether `error` means that no file descriptor is free. If so, reports that the
    /// open-file limit was reached.
    pub fn report_if_out_of_files(error: &std::io::Error) -> bool {
        // `ENFILE` and `EMFILE` have no `ErrorKind`.
        let is_reached = matches!(error.raw_os_error(), Some(23 | 24));
        if is_reached {
            Self::OPEN_FILES.report("the process has reached its open-file limit (ulimit -n)");
        }
        is_reached
    }

    /// Returns the name of each limit, with the number of refusals at it.
    pub fn refusals() -> impl Iterator<Item = (&'static str, u64)> {
        let count = |limit: Self| reached().entry(limit).or_default().count;
        Self::ALL
            .into_iter()
            .map(move |limit| (limit.0, count(limit)))
    }
}

/// Tracks, for one reader, which limits have been reached since its last check.
#[derive(Debug, Default)]
pub struct LimitWatch(BTreeMap<ProcessLimit, u64>);

impl LimitWatch {
    /// Returns the message of a limit that was reached since the last call.
    pub fn newly_reached(&mut self) -> Option<String> {
        let mut message = None;
        for (limit, reached) in reached().iter() {
            if self.0.insert(*limit, reached.count).unwrap_or(0) < reached.count {
                message = Some(reached.last_message.clone());
            }
        }
        message
    }
}

impl Reached {
    /// Records that the limit was reached, and returns whether a warning is due.
    fn record(&mut self, message: String) -> bool {
        self.last_message = message;
        self.count += 1;
        let is_due = self.quiet_until.is_none_or(|until| until <= clock::now());
        if is_due {
            self.quiet_until = Some(clock::deadline(WARNING_INTERVAL));
        }
        is_due
    }
}

fn reached() -> MutexGuard<'static, BTreeMap<ProcessLimit, Reached>> {
    REACHED.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_warning_is_repeated_after_a_minute() {
        let mut reached = Reached::default();
        assert!(reached.record(String::new()) && !reached.record(String::new()));
        tokio::time::advance(WARNING_INTERVAL).await;
        assert!(reached.record(String::new()) && !reached.record(String::new()));
        assert_eq!(reached.count, 4);
    }
}
