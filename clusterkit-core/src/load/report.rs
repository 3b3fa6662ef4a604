//! [`LoadReport`]: what a node has counted since the leader last asked. `book.rs` collects the
//! reports.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::{LoadMeasure, scaled};
use crate::id::PartitionId;

/// The work of one node in one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadReport {
    /// The length of the interval.
    pub interval_ms: u64,
    /// The partitions that had any work.
    pub partitions: Vec<(PartitionId, Counts)>,
    /// The bytes of each replica whose size is known.
    pub sizes: Vec<(PartitionId, u64)>,
    /// How many bytes of replicas the node can hold.
    pub capacity: Option<u64>,
    /// The latencies of the requests that have ended.
    pub latencies: Latencies,
    /// The most frequent keys.
    pub keys: Vec<HotKey>,
}

/// Amounts of work. In a report they are totals. The leader turns them into rates: amounts per
/// 1,000 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Requests that only the primary can serve.
    pub requests: u64,
    /// Reads that any replica can serve. A handover does not move them.
    pub reads: u64,
    /// Requests that have failed, or were abandoned.
    pub errors: u64,
    /// Units that the application has reported.
    pub units: u64,
    /// Time for which the work has occupied a thread.
    pub busy_micros: u64,
}

impl Counts {
    /// Returns the requests of both kinds.
    #[must_use]
    pub const fn served(&self) -> u64 {
        self.requests.saturating_add(self.reads)
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        *self = self.zip(other, u64::saturating_add);
    }

    pub(super) fn scaled(&self, numerator: u64, denominator: u64) -> Self {
        self.zip(self, |value, _| scaled(value, numerator, denominator))
    }

    fn zip(&self, other: &Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            requests: combine(self.requests, other.requests),
            reads: combine(self.reads, other.reads),
            errors: combine(self.errors, other.errors),
            units: combine(self.units, other.units),
            busy_micros: combine(self.busy_micros, other.busy_micros),
        }
    }

    /// Returns the load that follows the primary, and the load that stays with a replica.
    pub(super) fn load(&self, measure: LoadMeasure) -> (u64, u64) {
        let (moves, stays) = match measure {
            LoadMeasure::Requests => (self.requests, self.reads),
            LoadMeasure::Units => (self.units, 0),
            // A millisecond counts as one request.
            LoadMeasure::Time => (self.busy_micros / 1_000, 0),
        };
        // The sum over all partitions and samples must not overflow.
        (moves.min(1 << 43), stays.min(1 << 43))
    }
}

/// A frequent key of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// The hash of the key, with a seed that never leaves the process.
    pub id: u64,
    /// Its partition.
    pub partition: PartitionId,
    /// The key's share of the node's requests that have a key, in permille.
    pub share: u32,
}

/// The number of buckets of [`Latencies`]: eight for each doubling, up to 71 minutes.
pub const LATENCY_BUCKETS: usize = 240;

/// A histogram of latencies: the count of each bucket that is not empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latencies(pub BTreeMap<u8, u64>);

impl Latencies {
    /// Returns the bucket of `latency`.
    #[must_use]
    pub fn bucket(latency: Duration) -> usize {
        let micros = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX);
        let shift = (micros | 8).ilog2() - 3;
        (shift * 8 + (micros >> shift)) as usize
    }

    /// Returns the latency quantile for `permille`, accurate to 7 %. Returns `None` if there were
    /// no requests.
    #[must_use]
    pub fn quantile(&self, permille: u64) -> Option<Duration> {
        let all = self
            .0
            .values()
            .fold(0, |sum: u64, count| sum.saturating_add(*count));
        let mut left = all.saturating_mul(permille).div_ceil(1_000);
        let (&bucket, _) = self.0.iter().find(|&(_, &count)| {
            left = left.saturating_sub(count);
            left == 0
        })?;
        let shift = (bucket / 8).saturating_sub(1);
        let lowest = u64::from(bucket - shift * 8) << shift;
        Some(Duration::from_micros(lowest + ((1 << shift) >> 1)))
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (&bucket, &count) in &other.0 {
            let sum = self.0.entry(bucket).or_default();
            *sum = sum.saturating_add(count);
        }
    }
}
