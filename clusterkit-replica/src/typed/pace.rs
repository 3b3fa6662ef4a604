//! [`Pace`]: whether a query is quick enough to run on the thread that also replicates, or belongs
//! on the pool for blocking work. `queries` measures it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A run that takes longer is slow. Moving a run to the pool costs about a tenth of this.
const QUICK: Duration = Duration::from_micros(200);

/// The queries of a turn are timed together. If they take longer, one of them may be slow.
const QUICK_TURN: Duration = Duration::from_millis(10);

/// The number of quick runs after which a new or suspected query leaves the pool.
const TRIAL_RUNS: u32 = 16;

/// The same number after a slow run. It is high, because only some inputs may be slow.
const RUNS_AFTER_SLOW: u32 = 1_024;

/// The number of quick runs that a query still has to show on the pool.
pub(super) struct Pace(AtomicU32);

impl Default for Pace {
    fn default() -> Self {
        Self(AtomicU32::new(TRIAL_RUNS))
    }
}

impl Pace {
    pub(super) fn is_quick(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    /// Records a run that was timed by itself.
    pub(super) fn record_run(&self, took: Duration) {
        if took > QUICK {
            self.0.store(RUNS_AFTER_SLOW, Ordering::Relaxed);
        } else {
            let fewer = |runs: u32| runs.checked_sub(1);
            let _ = self
                .0
                .try_update(Ordering::Relaxed, Ordering::Relaxed, fewer);
        }
    }

    /// Records a run in a turn whose queries together have taken `took`.
    pub(super) fn record_turn(&self, took: Duration) {
        if took > QUICK_TURN {
            self.0.fetch_max(TRIAL_RUNS, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_stays_on_the_pool_until_it_has_been_quick_for_long() {
        let pace = Pace::default();
        let runs_until_quick = || {
            let slow = (0..).take_while(|_| !pace.is_quick());
            slow.inspect(|_| pace.record_run(QUICK)).count()
        };
        assert_eq!(runs_until_quick(), 16);
        pace.record_turn(QUICK_TURN);
        assert!(pace.is_quick());
        pace.record_turn(QUICK_TURN * 2);
        assert_eq!(runs_until_quick(), 16);
        pace.record_run(QUICK * 2);
        pace.record_turn(QUICK_TURN * 2);
        assert_eq!(runs_until_quick(), 1_024);
    }
}
