//! The clock of this crate, for timeouts and intervals.

use tokio::time::Instant;

/// Returns the monotonic time.
#[allow(
    clippy::disallowed_methods,
    reason = "this is the file that reads the clock"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}
