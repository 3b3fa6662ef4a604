//! The monotonic clock, which applications have too. A node's own clock also runs while the machine is suspended.

use std::time::Instant;

#[allow(
    clippy::disallowed_methods,
    reason = "this is where the agent reads it"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}
