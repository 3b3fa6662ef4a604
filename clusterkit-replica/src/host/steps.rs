//! [`Steps`]: the recent forward steps of the cluster's time, which must not shorten the window of
//! a request id.

use std::collections::VecDeque;
use std::time::Duration;

use clusterkit::cluster::{Instant, UnixMillis};

/// The threshold for a step. A smaller difference between the progress of the wall clock and of the
/// monotonic clock counts as drift.
const STEP_MIN: Duration = Duration::from_secs(1);

/// Notices steps between two readings of the clocks, and remembers each for one window.
#[derive(Default)]
pub(super) struct Steps {
    last: Option<(UnixMillis, Instant)>,
    /// The size of each step, and when its window ends.
    recent: VecDeque<(Duration, Instant)>,
}

/// The effect of the recent steps.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lead {
    /// The total amount by which the steps have moved the time forward.
    pub(crate) by: Duration,
    /// The time at which the oldest step is forgotten.
    pub(crate) until: UnixMillis,
}

impl Steps {
    /// Records a reading of both clocks, and returns the effect of the recent steps.
    pub(super) fn lead(&mut self, wall: UnixMillis, now: Instant, window: Duration) -> Lead {
        if let Some((then, at)) = self.last.replace((wall, now)) {
            let step = wall.saturating_since(then + now.saturating_since(at));
            if step > STEP_MIN {
                self.recent.push_back((step, now + window));
            }
        }
        self.recent.retain(|(_, end)| *end > now);
        let oldest = self.recent.front();
        Lead {
            by: self.recent.iter().map(|(step, _)| *step).sum(),
            until: oldest.map_or(wall, |(_, end)| wall + end.saturating_since(now)),
        }
    }
}

impl Lead {
    /// Returns when to recheck a timer that is set to forget request ids at `due`.
    pub(crate) fn postpone(self, due: UnixMillis) -> UnixMillis {
        due.max((due + self.by).min(self.until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    fn lead(steps: &mut Steps, wall: u64, now: u64) -> Lead {
        let wall = UnixMillis(wall * 1_000);
        let now = Instant::from_millis(now * 1_000);
        steps.lead(wall, now, Duration::from_secs(60))
    }

    #[test]
    fn each_step_of_all_clocks_counts_for_a_whole_window() {
        let mut steps = Steps::default();
        let mut days =
            |days: u64, now: u64| lead(&mut steps, days * DAY + now, now).by.as_secs() / DAY;
        assert_eq!([days(0, 0), days(1, 1), days(3, 50)], [0, 1, 3]);
        assert_eq!([days(3, 60), days(3, 61), days(3, 110)], [3, 2, 0]);
        assert_eq!(days(0, 111), 0);
    }

    #[test]
    fn a_timer_waits_for_its_real_time_but_at_most_a_window() {
        let mut steps = Steps::default();
        assert_eq!(lead(&mut steps, 0, 0).postpone(UnixMillis(7)).0, 7);
        let lead = lead(&mut steps, DAY + 10, 10);
        let postponed = |due: u64| lead.postpone(UnixMillis(due * 1_000)).0 / 1_000 - DAY;
        assert_eq!([30, DAY + 20, DAY + 90].map(postponed), [30, 70, 90]);
    }
}
