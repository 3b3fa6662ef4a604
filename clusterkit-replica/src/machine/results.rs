//! [`Results`]: a checksum of the answers of some entries. The WAL has them, so that a replay through a changed `apply` is
//! noticed.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::position::Position;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Results {
    pub(crate) first: u64,
    pub(crate) last: Position,
    pub(crate) checksum: u64,
}

/// The results of one replica.
#[derive(Default)]
pub(super) struct ResultLog {
    /// Those of the entries that an earlier process has applied, and this one has not yet.
    pub(super) expected: VecDeque<Results>,
    current: Option<Results>,
}

/// Ignores the order of the bytes, which a `HashMap` changes.
pub(super) fn hash_answer(record: &[u8]) -> u64 {
    record.iter().fold(1, |sum, byte| {
        sum.wrapping_add((u64::from(*byte) + 1).pow(3))
    })
}

impl ResultLog {
    /// Adds the `result` of the entry at `position`. Returns false if an earlier process had other results up to there.
    pub(super) fn add(&mut self, position: Position, result: u64) -> bool {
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
        let (first, seed) =
            before.map_or((position.seq, 0), |before| (before.first, before.checksum));
        let checksum = xxh3_64_with_seed(&result.to_le_bytes(), seed);
        let expected = self
            .expected
            .pop_front_if(|expected| expected.last == position);
        self.current = expected.is_none().then_some(Results {
            first,
            last: position,
            checksum,
        });
        expected.is_none_or(|expected| expected.first != first || expected.checksum == checksum)
    }

    /// Returns the results that the WAL lacks.
    pub(super) fn take_new(&mut self) -> Option<Results> {
        self.current.take_if(|_| self.expected.is_empty())
    }
}
