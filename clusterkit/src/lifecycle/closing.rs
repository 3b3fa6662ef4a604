//! [`Closing`]: the timeouts for the last steps of a graceful shutdown. `shutdown.rs` runs those
//! steps.

use std::time::Duration;

use clusterkit_core::time::Instant;

use crate::config::profile::CLOSING;

/// Divides the last part of `stop_limit` among the final steps of a shutdown. Each step leaves
/// enough time for the shares of the later steps, and gets its own share even if an earlier step
/// has overrun.
pub(super) struct Closing {
    deadline: Instant,
    hooks: Duration,
    requests: Duration,
    resignation: Duration,
}

impl Closing {
    pub(super) fn new(begun: Instant, limit: Duration) -> Self {
        let reserve = limit / CLOSING;
        Self {
            deadline: begun + limit,
            hooks: reserve / 2,
            requests: reserve * 3 / 8,
            resignation: reserve / 8,
        }
    }

    pub(super) fn for_hooks(&self, now: Instant) -> Duration {
        self.left(now + self.requests + self.resignation)
            .max(self.hooks)
    }

    pub(super) fn for_requests(&self, now: Instant) -> Duration {
        self.left(now + self.resignation).max(self.requests)
    }

    pub(super) fn for_resignation(&self, now: Instant) -> Duration {
        self.left(now).max(self.resignation)
    }

    fn left(&self, at: Instant) -> Duration {
        self.deadline.saturating_since(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::profile::{STOP_LIMIT, grace};

    #[test]
    fn a_shutdown_whose_steps_all_time_out_ends_at_its_limit() {
        let closing = Closing::new(Instant::ZERO, STOP_LIMIT);
        for handover in [Duration::ZERO, grace(STOP_LIMIT)] {
            let mut now = Instant::ZERO + handover;
            for timeout in [
                Closing::for_hooks,
                Closing::for_requests,
                Closing::for_resignation,
            ] {
                assert!(!timeout(&closing, now).is_zero());
                now = now + timeout(&closing, now);
            }
            assert_eq!(now, Instant::ZERO + STOP_LIMIT);
        }
    }
}
