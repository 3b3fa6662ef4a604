//! The clocks of one simulated machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use clusterkit::{Clock, Instant, UnixMillis};

/// Wall time at the start of every run: the first of January 2030.
pub(super) const BEGINNING: UnixMillis = UnixMillis(1_893_456_000_000);

/// The milliseconds that only the wall clock of a process counts: suspends, and its error.
pub(super) type WallShift = Arc<AtomicI64>;

/// The clocks of a process. Both follow the timers of its runtime. The world drives these at the
/// speed of the machine, so a clock that drifts changes the timers, too.
#[derive(Debug)]
pub(crate) struct SimClock {
    base: tokio::time::Instant,
    /// Wall clock of the machine when the process started.
    began: Duration,
    wall_shift: WallShift,
}

impl SimClock {
    /// Returns the clocks of a process that starts at `began`. Must be called within its runtime.
    pub(crate) fn new(began: Duration, wall_shift: WallShift) -> Self {
        let base = now();
        Self {
            base,
            began,
            wall_shift,
        }
    }
}

impl Clock for SimClock {
    fn now(&self) -> Instant {
        Instant::ZERO + self.base.elapsed()
    }

    fn wall(&self) -> UnixMillis {
        let since = self.began + self.base.elapsed();
        let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        UnixMillis(
            BEGINNING
                .0
                .saturating_add(millis)
                .saturating_add_signed(self.wall_shift.load(Ordering::Relaxed)),
        )
    }
}

/// Returns the current time of the current runtime.
#[allow(
    clippy::disallowed_methods,
    reason = "this is the file that reads the clock, a simulated one"
)]
pub(crate) fn now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}
