//! How often a slow test repeats. The tests of several crates include this file by path.

use std::ops::RangeInclusive;

/// Returns `all` if `ALL_SEEDS` is set, as in the step `all-seeds`, and otherwise `few`.
pub(crate) fn repetitions<T>(few: T, all: T) -> T {
    std::env::var_os("ALL_SEEDS").map_or(few, |_| all)
}

/// Returns all seeds up to `last` if `ALL_SEEDS` is set, and otherwise only the first seed.
pub(crate) fn seeds(last: u64) -> RangeInclusive<u64> {
    1..=repetitions(1, last)
}
