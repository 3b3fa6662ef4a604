//! The only clock reads of this crate: wall time for the certificates of clients, monotonic time for the rate limit.

use std::time::{SystemTime, UNIX_EPOCH};

use clusterkit_core::time::UnixMillis;
use tokio::time::Instant;

#[allow(
    clippy::disallowed_methods,
    reason = "this is the file that reads the clock"
)]
pub(crate) fn wall() -> UnixMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let millis = since.map_or(0, |since| since.as_millis());
    UnixMillis(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// Returns the monotonic time.
#[allow(
    clippy::disallowed_methods,
    reason = "this is the file that reads the clock"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}
