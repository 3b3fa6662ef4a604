//! [`Setup`]: a connection or a login, which is expensive to make and shared by all requests.
//!
//! The value is made in its own task. A request that stops waiting does not cancel that task, so a
//! set-up that takes longer than any request's timeout still finishes, and is not repeated
//! meanwhile.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::tasks::{Ended, Task};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio::time::Instant;

use super::{ErrorKind, EtcdError};

/// The backoff after a failed attempt, unless the attempt itself took longer: its duration is then
/// the backoff. Further failures double the backoff, at most twice.
const FAILURE_BACKOFF: Duration = Duration::from_millis(50);

/// The backoff after a rejected password. Each attempt costs etcd a bcrypt hash.
const REJECTION_BACKOFF: Duration = Duration::from_secs(1);

/// How many values in a row may be discarded without delay. After that, each value is kept twice as
/// long as the one before.
const DISCARD_BURST: u32 = 4;

/// A value that has lasted this much longer than its minimum time counts as useful, and allows
/// another burst of discards.
const USEFUL_AFTER: Duration = Duration::from_secs(2);

/// A value that is made on demand, with a backoff when that fails or the value does not work.
pub(super) struct Setup<T> {
    backoff_max: Duration,
    state: Mutex<State<T>>,
}

type Attempt<T> = BoxFuture<'static, Result<Arc<T>, Failure>>;

struct State<T> {
    attempt: Option<Shared<Attempt<T>>>,
    /// How many values were discarded in a row, and when the last one was.
    discarded: Option<(u32, Instant)>,
}

#[derive(Clone)]
struct Failure {
    error: EtcdError,
    /// How many attempts have failed in a row.
    count: u32,
    retry_at: Instant,
}

impl<T: Send + Sync + 'static> Setup<T> {
    pub(super) fn new(backoff_max: Duration) -> Self {
        let state = State {
            attempt: None,
            discarded: None,
        };
        Self {
            backoff_max,
            state: Mutex::new(state),
        }
    }

    /// Returns the value for the endpoint `url`. Runs `make` if there is no value, or if
    /// `is_broken` holds for it. During a backoff, returns the last error.
    ///
    /// # Cancel safety
    /// The attempt continues when the future is dropped.
    pub(super) async fn get<F>(
        &self,
        url: &str,
        is_broken: impl FnOnce(&T) -> bool,
        make: impl FnOnce() -> F,
    ) -> Result<Arc<T>, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>> + Send + 'static,
    {
        let attempt = {
            let attempt = &mut self.lock().attempt;
            let (is_over, failures) = match attempt.clone().and_then(FutureExt::now_or_never) {
                Some(Ok(value)) => (is_broken(&value), 0),
                Some(Err(failure)) => (clock::now() >= failure.retry_at, failure.count),
                None => (false, 0),
            };
            attempt.take_if(|_| is_over);
            let start = || self.start(url, failures, make()).shared();
            attempt.get_or_insert_with(start).clone()
        };
        attempt.await.map_err(|failure| failure.error)
    }

    fn start(
        &self,
        url: &str,
        failures: u32,
        making: impl Future<Output = Result<T, EtcdError>> + Send + 'static,
    ) -> Attempt<T> {
        let begun = clock::now();
        let backoff_max = self.backoff_max;
        let mut task = Task::spawn(async move {
            making.await.map(Arc::new).map_err(|error| {
                let (now, least) = match error.kind {
                    ErrorKind::Authentication => (clock::now(), REJECTION_BACKOFF),
                    _ => (clock::now(), FAILURE_BACKOFF),
                };
                let backoff = least.max(now - begun) * (1 << failures.min(2));
                Failure {
                    error,
                    count: failures.saturating_add(1),
                    retry_at: now + backoff.min(backoff_max),
                }
            })
        });
        let cancelled = Failure {
            error: EtcdError::new(ErrorKind::Unreachable, url, "its runtime has shut down"),
            count: 0,
            retry_at: begun,
        };
        Box::pin(async move {
            match task.join().await {
                Ended::Done(made) => made,
                Ended::Panicked(_) | Ended::Aborted => Err(cancelled),
            }
        })
    }

    /// Discards `value`, which does not work, unless too many values have been discarded lately.
    /// Returns whether [`get`](Self::get) will now return a different value.
    pub(super) fn discard(&self, value: &Arc<T>) -> bool {
        let mut state = self.lock();
        let now = clock::now();
        let current = state.attempt.as_ref().and_then(Shared::peek);
        if !matches!(current, Some(Ok(current)) if Arc::ptr_eq(current, value)) {
            return true;
        }
        let mut count = 0;
        if let Some((before, last)) = state.discarded {
            let excess = before.checked_sub(DISCARD_BURST);
            let backoff = excess.map_or(Duration::ZERO, |doublings| {
                FAILURE_BACKOFF * (1 << doublings.min(16))
            });
            let allowed_at = last + backoff.min(self.backoff_max);
            if now < allowed_at {
                return false;
            }
            if now < allowed_at + USEFUL_AFTER {
                count = before;
            }
        }
        state.attempt = None;
        state.discarded = Some((count.saturating_add(1), now));
        true
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::{sleep_until, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Requests the value every 100 ms for a virtual minute, and discards it each time. `takes` is
    /// the duration of one attempt. Returns the number of attempts and the number of values.
    async fn demand(takes: Duration, failure: Option<ErrorKind>) -> (u32, u32) {
        let setup = Setup::new(SECOND * 8);
        let attempts = Cell::new(0);
        let make = || {
            attempts.set(attempts.get() + 1);
            let result = failure.map(|kind| EtcdError::new(kind, "url", "failed"));
            sleep_until(clock::now() + takes).map(|()| result.map_or(Ok(()), Err))
        };
        let end = clock::now() + SECOND * 60;
        let mut values = 0;
        while clock::now() < end {
            if let Ok(Ok(value)) = timeout(SECOND / 20, setup.get("url", |()| false, make)).await {
                values += u32::from(setup.discard(&value));
            }
            sleep_until(clock::now() + SECOND / 10).await;
        }
        (attempts.get(), values)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_setup_outlives_its_requests() {
        assert_eq!(demand(SECOND * 40, None).await, (2, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn failures_and_useless_values_are_repeated_with_a_backoff() {
        for (takes, failure) in [
            (Duration::ZERO, Some(ErrorKind::Authentication)),
            (SECOND, Some(ErrorKind::Unreachable)),
            (Duration::ZERO, None),
        ] {
            let (attempts, _) = demand(takes, failure).await;
            assert!((10..=20).contains(&attempts), "{attempts} with {failure:?}");
        }
    }
}
