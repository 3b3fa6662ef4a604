//! The task that watches the elections and the resources of the process, and releases the notices
//! of this node to be published in the cluster's log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit_core::notice::{Impact, Notice};
use clusterkit_core::state::ClusterState;
use clusterkit_core::text::counted;
use clusterkit_core::time::Instant;
use clusterkit_http::limit::LimitWatch;

use crate::node::inner::Inner;
use crate::telemetry::logging::DROPPED_LINES;
use crate::telemetry::notices::earlier;

const TICK: Duration = Duration::from_millis(500);

/// The minimum interval at which the cluster's log gets updated figures or errors for the same
/// notices. In a larger cluster, the interval is one second for each node.
const REFRESH: Duration = Duration::from_secs(10);

/// Elections count as frequent when there are this many new leaders within the window. A rolling
/// restart of five voters causes fewer.
const ELECTIONS_MAX: usize = 6;
const ELECTION_WINDOW: Duration = Duration::from_secs(60);

/// The notice about frequent elections ends when a leader has lasted this long.
const STABLE_AFTER: Duration = Duration::from_secs(12);

/// Starvation is shown only after it has lasted this long. A single stall is forgotten sooner, and
/// is not worth an entry in the cluster's log.
const STARVED_SHOWN_AFTER: Duration = Duration::from_secs(10);

/// How long the notice about dropped log lines is shown. A healthy node logs little, so it may be a
/// long time until it drops the next line.
const DROPPED_SHOWN_FOR: Duration = Duration::from_mins(5);

impl Inner {
    /// Returns all notices that this node has to report.
    pub(crate) fn own_notices(&self, state: &ClusterState) -> Vec<Notice> {
        let now = self.clock.now();
        let mut notices = self.notices.current(now, self.clock.wall());
        let settings = self.ignored_options(state).into_iter();
        notices.extend(settings.map(|text| Notice::new("setting", text)));
        notices.extend(
            self.clocks
                .round_trips
                .warning(state, now)
                .map(|text| Notice::new("latency", text)),
        );
        notices
    }

    fn show_starvation(&self, age: Duration) {
        let notice = if age >= STARVED_SHOWN_AFTER {
            Some(
                Notice::new("cpu", format!("{} is starved of CPU", self.local.spec.id))
                    .since(earlier(self.clock.wall(), age))
                    .with_next("reserve cores for it, or raise its CPU limit"),
            )
        } else {
            None
        };
        self.notices.set("cpu", notice);
    }

    /// Updates the notices of this node at each tick, and releases them to be published when they
    /// have changed. Never returns.
    pub(super) async fn release_notices(&self) {
        let mut elections = Elections::default();
        let mut refresh_at = Instant::ZERO;
        let mut limits = LimitWatch::default();
        let mut starved_since = None;
        // Discard the earlier refusals, which came from another node in this process.
        limits.newly_reached();
        let mut dropped_lines = DROPPED_LINES.load(Ordering::Relaxed);
        loop {
            tokio::time::sleep(TICK).await;
            let view = self.view();
            let now = self.clock.now();
            if view.leadership.leader.is_some()
                && let Some(since) = elections.observe(view.leadership.term, now)
                && view.leadership.is_leader
            {
                let notice = Notice::new("elections", "the leader keeps changing").with_next(
                    "check the network, the disks and the CPU of the voters, or set \
                     CLUSTERKIT_PROFILE=wan",
                );
                self.notices.show(notice, since..now + STABLE_AFTER);
            }
            if let Some(message) = limits.newly_reached() {
                let notice = Notice::new("limit", "clients keep reaching a limit")
                    .with_impact(Impact::Degraded)
                    .with_error(&message)
                    .with_next(
                        "raise the limit (for connections, ulimit -n), or spread the clients over \
                         more nodes",
                    );
                self.notices
                    .record_failure(notice, now..now, Duration::ZERO);
            }
            let dropped = DROPPED_LINES.load(Ordering::Relaxed);
            if std::mem::replace(&mut dropped_lines, dropped) < dropped {
                let text = format!(
                    "{} has dropped {} of its log",
                    self.local.spec.id,
                    counted(usize::try_from(dropped).unwrap_or(usize::MAX), "line")
                );
                let notice = Notice::new("log", text).with_next(
                    "free the disk of its log file, or restart the reader of its output",
                );
                self.notices.show(notice, now..now + DROPPED_SHOWN_FOR);
            }
            starved_since = if self.is_starved() {
                Some(starved_since.unwrap_or(now))
            } else {
                None
            };
            self.show_starvation(now.saturating_since(starved_since.unwrap_or(now)));
            let notices = self.own_notices(&view.state);
            let reported = view.state.notices().map(|(_, notice)| notice);
            let is_unready = reported
                .chain(&notices)
                .any(|notice| notice.impact == Impact::Unready);
            self.local.set_in_second_cluster(is_unready);
            let refresh = REFRESH.max(Duration::from_secs(view.state.nodes().len() as u64));
            self.alarms.notices.send_if_modified(|released| {
                let kind = |notice: &Notice| (Arc::clone(&notice.kind), notice.impact);
                let wording =
                    |notice: &Notice| (Arc::clone(&notice.text), notice.last_error.clone());
                let is_due = released.iter().map(kind).ne(notices.iter().map(kind))
                    || (now >= refresh_at
                        && released.iter().map(wording).ne(notices.iter().map(wording)));
                if is_due {
                    *released = notices;
                    refresh_at = now + refresh;
                }
                is_due
            });
        }
    }
}

/// When this node first saw the leaders of the last terms.
#[derive(Default)]
struct Elections {
    term: Option<u64>,
    times: VecDeque<Instant>,
}

impl Elections {
    /// Records that `term` has a leader. If the elections are now too frequent, returns the time of
    /// the first one in the window.
    fn observe(&mut self, term: u64, now: Instant) -> Option<Instant> {
        self.term.replace(term).filter(|known| *known != term)?;
        self.times.retain(|at| now < *at + ELECTION_WINDOW);
        self.times.push_back(now);
        self.times
            .front()
            .copied()
            .filter(|_| self.times.len() >= ELECTIONS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn six_new_leaders_in_a_minute_are_frequent() {
        let first_frequent = |gap_ms: u64| {
            let mut elections = Elections::default();
            (0..20).find(|term| {
                elections
                    .observe(*term, Instant::from_millis(term * gap_ms))
                    .is_some()
            })
        };
        assert_eq!(
            (first_frequent(1_000), first_frequent(12_000)),
            (Some(6), None)
        );
    }
}
