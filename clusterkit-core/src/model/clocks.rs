//! [`Time`]: one reading of both clocks, which a driver passes with each input.

use crate::time::{Instant, UnixMillis};

/// The clocks of a process, read once for each input.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::exhaustive_structs, reason = "two clocks")]
pub struct Time {
    /// The monotonic clock.
    pub now: Instant,
    /// The wall clock.
    pub wall: UnixMillis,
}
