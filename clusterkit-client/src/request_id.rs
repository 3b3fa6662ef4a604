//! The ids by which nodes recognise a repeated call, and how long a call may rely on that.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// The longest deadline of a deduplicated call. Nodes remember a request id for at least twice as long.
pub(crate) const DEDUPLICATED_MAX: Duration = Duration::from_secs(30);

/// Returns a new id. It does not come from `fastrand`: two processes that seed it alike would lose writes.
pub(crate) fn request_id() -> u128 {
    let random = RandomState::new();
    u128::from(random.hash_one(0)) << 64 | u128::from(random.hash_one(1))
}
