//! [`SteppedClock`]: the clocks of the system, which a test can step.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use clusterkit::cluster::{Instant, UnixMillis};
use clusterkit::options::{Clock, Environment, SystemClock};

#[derive(Debug, Default)]
pub(crate) struct SteppedClock {
    system: SystemClock,
    offset_ms: AtomicI64,
    stalled_ms: AtomicU64,
}

impl SteppedClock {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    pub(crate) fn step(&self, ms: i64) {
        self.offset_ms.fetch_add(ms, Ordering::SeqCst);
    }

    /// Advances the monotonic clock. To a node, it looks as if its threads had not run for that
    /// time.
    pub(crate) fn stall(&self, time: Duration) {
        self.stalled_ms
            .fetch_add(time.as_millis().try_into().unwrap(), Ordering::SeqCst);
    }

    pub(crate) fn environment(self: &Arc<Self>) -> Environment {
        let mut environment = Environment::default();
        environment.clock = Arc::<Self>::clone(self);
        environment
    }
}

impl Clock for SteppedClock {
    fn now(&self) -> Instant {
        self.system.now() + Duration::from_millis(self.stalled_ms.load(Ordering::SeqCst))
    }

    fn wall(&self) -> UnixMillis {
        let offset = self.offset_ms.load(Ordering::SeqCst);
        UnixMillis(self.system.wall().0.saturating_add_signed(offset))
    }
}
