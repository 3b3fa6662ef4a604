//! The request ids by which nodes deduplicate calls, and how long a call may rely on that
//! deduplication.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// The longest deadline of a deduplicated call. Nodes remember a request id for at least twice as
/// long.
pub(crate) const DEDUPLICATED_MAX: Duration = Duration::from_secs(30);

/// Returns a new id. It does not come from `fastrand`, because two processes with the same seed
/// would generate the same ids and lose writes.
pub(crate) fn request_id() -> u128 {
    let random = RandomState::new();
    u128::from(random.hash_one(0)) << 64 | u128::from(random.hash_one(1))
}
