//! [`Results`]: a checksum of the answers of a range of entries. The WAL stores these checksums, so
//! that a replay through a changed `apply` is noticed.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::position::Position;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Results {
    pub(crate) first: u64,
    pub(crate) last: Position,
    pub(crate) checksum: u64,
    /// One more than the sum of the shapes of the answers. Release 0.1.6 wrote none, which reads
    /// as 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) shape: u64,
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The results of one replica.
#[derive(Default)]
pub(super) struct ResultLog {
    /// The results of the entries that an earlier process has applied, and that this process has
    /// not applied yet.
    pub(super) expected: VecDeque<Results>,
    current: Option<Results>,
}

/// Hashes an encoded answer. The hash ignores the order of the bytes, because a `HashMap` may
/// change that order.
pub(super) fn hash_answer(record: &[u8]) -> u64 {
    record.iter().fold(1, |sum, byte| {
        sum.wrapping_add((u64::from(*byte) + 1).pow(3))
    })
}

impl ResultLog {
    /// Adds the `result` of the entry at `position`, and the `shape` of its answer. Returns false
    /// if an earlier process had different results up to that entry. A difference is tolerated if
    /// its answers had different fields, because a new build may add a field.
    pub(super) fn add(&mut self, position: Position, result: u64, shape: u64) -> bool {
        while self
            .expected
            .pop_front_if(|expected| expected.last.seq < position.seq)
            .is_some()
        {}
        let begins = self
            .expected
            .front()
            .is_some_and(|expected| expected.first == position.seq);
        let before = self
            .current
            .filter(|current| !begins && current.last.seq + 1 == position.seq);
        let results = Results {
            first: before.map_or(position.seq, |before| before.first),
            last: position,
            checksum: xxh3_64_with_seed(
                &result.to_le_bytes(),
                before.map_or(0, |before| before.checksum),
            ),
            shape: shape.wrapping_add(before.map_or(1, |before| before.shape)),
        };
        debug_assert!(
            results.first <= results.last.seq,
            "the range of entries is empty"
        );
        let expected = self
            .expected
            .pop_front_if(|expected| expected.last == position);
        self.current = expected.is_none().then_some(results);
        expected.is_none_or(|expected| {
            expected.first != results.first
                || expected.checksum == results.checksum
                || ![0, results.shape].contains(&expected.shape)
        })
    }

    /// Returns the results that the WAL lacks.
    pub(super) fn take_new(&mut self) -> Option<Results> {
        self.current.take_if(|_| self.expected.is_empty())
    }
}
