//! [`RetryBudget`]: limits the load that a client's retries add to a struggling cluster.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use tokio::time::Instant;

/// The window over which calls earn retries. Retries that are not used within it expire.
const WINDOW: Duration = Duration::from_secs(10);

/// Limits the unsuccessful retries of a client, across all its calls.
///
/// A call that finds the budget exhausted does not fail. It waits for the budget to refill, for a
/// new route, or for its deadline. An attempt is a retry only if the call has already tried that
/// node since the route last changed or a node responded that the key has moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built with struct update syntax from the default by applications that tune it"
)]
pub struct RetryBudget {
    /// Retries per 100 calls. Default 20.
    pub percent: u32,
    /// Retries per second that are allowed regardless of the number of calls. Default 10.
    pub per_second: u32,
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self {
            percent: 20,
            per_second: 10,
        }
    }
}

/// The state of a budget.
pub(crate) struct Budget {
    limits: RetryBudget,
    account: Mutex<Account>,
}

#[derive(Clone, Copy)]
struct Account {
    attempts: f64,
    /// The call count and the time at the last refill.
    calls: u64,
    at: Instant,
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.limits.fmt(f)
    }
}

impl Budget {
    /// Returns a full budget. `calls` is the current call count.
    pub(crate) fn new(limits: RetryBudget, calls: u64) -> Self {
        let account = Account {
            attempts: f64::from(limits.per_second) * WINDOW.as_secs_f64(),
            calls,
            at: clock::now(),
        };
        Self {
            limits,
            account: Mutex::new(account),
        }
    }

    /// Withdraws one retry, and returns whether one was available. `calls` is the client's call
    /// counter.
    pub(crate) fn take(&self, calls: &AtomicU64) -> bool {
        let mut account = self.account.lock().unwrap_or_else(PoisonError::into_inner);
        // The counter is read under the lock, so that no thread sees a lower count than the
        // previous thread did.
        let calls = calls.load(Ordering::Relaxed);
        let now = clock::now();
        let windows =
            now.saturating_duration_since(account.at).as_secs_f64() / WINDOW.as_secs_f64();
        let recent = calls.wrapping_sub(account.calls) as f64 / windows.max(1.0);
        let earned = recent * f64::from(self.limits.percent) / 100.0
            + f64::from(self.limits.per_second) * WINDOW.as_secs_f64() * windows.min(1.0);
        let left = account.attempts * (1.0 - windows).max(0.0) + earned;
        let is_enough = left >= 1.0;
        *account = Account {
            attempts: if is_enough { left - 1.0 } else { left },
            calls,
            at: now,
        };
        is_enough
    }

    /// Refunds a retry that was not made or that succeeded.
    pub(crate) fn refund(&self) {
        let mut account = self.account.lock().unwrap_or_else(PoisonError::into_inner);
        account.attempts += 1.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn takes(budget: &Budget, calls: u64) -> usize {
        let calls = AtomicU64::new(calls);
        (0..10_000).take_while(|_| budget.take(&calls)).count()
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_are_earned_by_calls_and_by_time() {
        let budget = Budget::new(RetryBudget::default(), 7);
        assert_eq!(takes(&budget, 7), 100, "the budget begins full");
        assert_eq!(takes(&budget, 7 + 1_000), 200, "20 for each 100 calls");
        budget.refund();
        assert_eq!(takes(&budget, 7 + 1_000), 1);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(takes(&budget, 7 + 1_000), 10, "10 per second");
        // Of many calls over a long time, only those of the last 10 s count.
        tokio::time::advance(Duration::from_secs(1_000)).await;
        assert_eq!(takes(&budget, 7 + 101_000), 100 + 200);
    }
}
