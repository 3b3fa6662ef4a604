//! Reads the clocks. No other module of this crate may do this.
//!
//! Wall-clock time is only for human-readable timestamps. Deadlines use the monotonic clock of the runtime.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clusterkit_core::time::UnixMillis;

use crate::options::WallClock;

/// The wall clock of the operating system.
#[derive(Debug)]
pub(crate) struct SystemWallClock;

impl WallClock for SystemWallClock {
    #[allow(clippy::disallowed_methods, reason = "this is the clock")]
    fn wall(&self) -> UnixMillis {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        UnixMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Returns the monotonic time of the runtime, for deadlines.
#[allow(clippy::disallowed_methods, reason = "this is the clock")]
pub(crate) fn now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

/// Returns the time since `moment`, which openraft measured.
pub(crate) fn since(moment: impl openraft::Instant) -> Duration {
    moment.elapsed()
}
