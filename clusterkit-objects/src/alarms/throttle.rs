//! [`Throttle`]: limits the hooks that a node calls at once, so that a backlog leaves the
//! application room for requests.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::records::{ALARM, FAILED_ALARM};

/// The highest limit for the hooks that run at once.
pub const HOOKS_MAX: u32 = 1 << 10;

/// The fixed number of permits in each semaphore. The concurrency limit changes with the
/// application's process, so each hook takes `PERMITS / limit` permits. The number is so large that
/// rounding this share down never admits an extra hook.
const PERMITS: u32 = HOOKS_MAX * HOOKS_MAX;

pub(super) struct Throttle {
    all: Arc<Semaphore>,
    /// Retries get half of the slots, so that they cannot starve first attempts.
    retries: Arc<Semaphore>,
    /// Alarms that are suspected of crashing the application run one at a time, so that the next
    /// strike is recorded only for the alarm that is at fault.
    suspects: Arc<Semaphore>,
}

/// The right to run one hook.
pub(super) struct Slot {
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl Throttle {
    pub(super) fn new() -> Self {
        let semaphore = || Arc::new(Semaphore::new(PERMITS as usize));
        Self {
            all: semaphore(),
            retries: semaphore(),
            suspects: semaphore(),
        }
    }

    /// Waits for one of `limit` slots, for an alarm from `index`.
    pub(super) async fn acquire(&self, index: u8, limit: u32) -> Slot {
        let share = |semaphore: &Arc<Semaphore>, slots: u32| {
            Arc::clone(semaphore).acquire_many_owned(PERMITS / slots.clamp(1, HOOKS_MAX))
        };
        let of_kind = match index {
            ALARM => None,
            FAILED_ALARM => share(&self.retries, limit / 2).await.ok(),
            _ => share(&self.suspects, 1).await.ok(),
        };
        Slot {
            _permits: [of_kind, share(&self.all, limit).await.ok()],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures_util::FutureExt;

    use super::*;
    use crate::records::{PARKED_ALARM, SUSPECT_ALARM};

    #[test]
    fn suspects_and_retries_leave_slots_for_first_attempts() {
        for (limit, expected) in [
            (1, [1, 0, 0, 0]),
            (7, [1, 0, 3, 3]),
            (1_023, [1, 0, 511, 511]),
        ] {
            let throttle = Throttle::new();
            let take_all =
                |index| Vec::from_iter(from_fn(|| throttle.acquire(index, limit).now_or_never()));
            let taken = [SUSPECT_ALARM, PARKED_ALARM, FAILED_ALARM, ALARM].map(take_all);
            assert_eq!(taken.map(|slots| slots.len()), expected);
        }
    }
}
