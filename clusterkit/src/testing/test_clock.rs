//! [`TestClock`]: the clocks of the system, with a wall clock that a test can advance.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clusterkit_base::clock::{Clock, SystemClock};
use clusterkit_core::time::{Instant, UnixMillis};

#[derive(Debug)]
pub(super) struct TestClock {
    pub(super) system: SystemClock,
    /// By how many milliseconds the wall clocks of all nodes are ahead.
    pub(super) ahead_ms: Arc<AtomicU64>,
}

impl Clock for TestClock {
    fn now(&self) -> Instant {
        self.system.now()
    }

    fn wall(&self) -> UnixMillis {
        let ahead_ms = self.ahead_ms.load(Ordering::Relaxed);
        UnixMillis(self.system.wall().0.saturating_add(ahead_ms))
    }
}
