//! [`Meter`]: counts the work of this node by partition. `node/work.rs` and `node/load.rs` feed it,
//! and the leader takes its reports through `planning/balancer.rs`.
//!
//! A request costs three atomic additions. More expensive measurements are taken for the first
//! requests of an interval, and after that only for a sample.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::config::PARTITIONS_MAX;
use clusterkit_core::id::PartitionId;
use clusterkit_core::load::rules::{Counts, LATENCY_BUCKETS, Latencies, LoadReport, Sketch};
use clusterkit_core::time::Instant;

/// Counters are allocated for this many partitions at once, when the first of them has work.
const CHUNK: usize = 256;

/// In each interval, the first `TIMED_FIRST` requests of a partition are timed, and the first
/// `KEYS_FIRST` keys of the node are counted. After that, one in [`SAMPLED`] is.
const TIMED_FIRST: u64 = 64;
const KEYS_FIRST: u64 = 1_024;
const SAMPLED: u64 = 16;

/// The counters of one partition in the current interval.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) requests: AtomicU64,
    pub(crate) reads: AtomicU64,
    pub(crate) errors: AtomicU64,
    pub(crate) units: AtomicU64,
    pub(crate) busy_nanos: AtomicU64,
}

impl Counters {
    /// Counts a request. Returns the number of requests that its time represents, or 0 if it is not
    /// to be timed.
    pub(crate) fn begin(&self) -> u64 {
        weight(self.requests.fetch_add(1, Relaxed), TIMED_FIRST)
    }

    fn read(&self, read: fn(&AtomicU64) -> u64) -> Counts {
        Counts {
            requests: read(&self.requests),
            reads: read(&self.reads),
            errors: read(&self.errors),
            units: read(&self.units),
            busy_micros: read(&self.busy_nanos) / 1_000,
        }
    }
}

/// Returns the number of calls that the call with this `number` represents. Hashing with the golden
/// ratio keeps periodic calls from escaping the sample.
const fn weight(number: u64, first: u64) -> u64 {
    match number.wrapping_mul(0x9e37_79b9_7f4a_7c15) {
        _ if number < first => 1,
        spread if spread <= u64::MAX / SAMPLED => SAMPLED,
        _ => 0,
    }
}

/// The measurements of one node.
#[derive(Debug)]
pub(crate) struct Meter {
    chunks: Box<[OnceLock<Box<[Counters]>>]>,
    latencies: Box<[AtomicU64]>,
    keyed: AtomicU64,
    sketch: Mutex<Sketch>,
    disk: Mutex<Stored>,
    reported: Mutex<Reported>,
}

/// The sizes that the application has reported.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    pub(crate) sizes: BTreeMap<PartitionId, u64>,
    pub(crate) capacity: Option<u64>,
}

/// The data that is kept from earlier intervals.
#[derive(Debug)]
struct Reported {
    at: Instant,
    totals: Counts,
    latencies: Latencies,
}

impl Meter {
    pub(crate) fn new(sketch: Sketch, now: Instant) -> Self {
        let chunks = (0..PARTITIONS_MAX as usize / CHUNK).map(|_| OnceLock::new());
        Self {
            chunks: chunks.collect(),
            latencies: (0..LATENCY_BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            keyed: AtomicU64::new(0),
            sketch: Mutex::new(sketch),
            disk: Mutex::default(),
            reported: Mutex::new(Reported {
                at: now,
                totals: Counts::default(),
                latencies: Latencies::default(),
            }),
        }
    }

    /// Returns the counters of `partition`, or `None` if its id is beyond the maximum number of
    /// partitions.
    pub(crate) fn of(&self, partition: PartitionId) -> Option<&Counters> {
        let chunk = self.chunks.get(partition.index() / CHUNK)?;
        let chunk = chunk.get_or_init(|| (0..CHUNK).map(|_| Counters::default()).collect());
        chunk.get(partition.index() % CHUNK)
    }

    pub(crate) fn add_latency(&self, latency: Duration) {
        self.latencies[Latencies::bucket(latency)].fetch_add(1, Relaxed);
    }

    pub(crate) fn add_key(&self, partition: PartitionId, key: &[u8]) {
        match weight(self.keyed.fetch_add(1, Relaxed), KEYS_FIRST) {
            0 => {}
            count => self.sketch().add(partition, key, count),
        }
    }

    pub(crate) fn sketch(&self) -> MutexGuard<'_, Sketch> {
        lock(&self.sketch)
    }

    pub(crate) fn stored(&self) -> MutexGuard<'_, Stored> {
        lock(&self.disk)
    }

    fn partitions(&self) -> impl Iterator<Item = (PartitionId, &Counters)> {
        let chunks = self.chunks.iter().enumerate();
        let chunks = chunks.filter_map(|(at, chunk)| Some((at * CHUNK.., chunk.get()?)));
        let counters = chunks.flat_map(|(numbers, chunk)| numbers.zip(chunk));
        counters.map(|(index, counters)| (PartitionId::from_index(index), counters))
    }

    /// Ends the interval, and returns its report. Only the replicas that this node `holds` have a
    /// size.
    pub(crate) fn report(&self, now: Instant, holds: impl Fn(PartitionId) -> bool) -> LoadReport {
        let mut reported = lock(&self.reported);
        let partitions = self
            .partitions()
            .map(|(id, counters)| (id, counters.read(|counter| counter.swap(0, Relaxed))));
        let partitions: Vec<_> = partitions
            .filter(|entry| entry.1 != Counts::default())
            .collect();
        partitions
            .iter()
            .for_each(|entry| reported.totals.add(&entry.1));
        let buckets = (0..=u8::MAX).zip(&self.latencies);
        let buckets = buckets.map(|(bucket, count)| (bucket, count.swap(0, Relaxed)));
        reported.latencies = Latencies(buckets.filter(|entry| entry.1 > 0).collect_tree());
        let interval = now.saturating_since(std::mem::replace(&mut reported.at, now));
        self.keyed.store(0, Relaxed);
        let mut stored = self.stored();
        stored.sizes.retain(|id, _| holds(*id));
        LoadReport {
            interval_ms: u64::try_from(interval.as_millis()).unwrap_or(u64::MAX),
            partitions,
            sizes: stored.sizes.iter().map(|(id, size)| (*id, *size)).collect(),
            capacity: stored.capacity,
            latencies: reported.latencies.clone(),
            keys: self.sketch().report(),
        }
    }

    /// Returns the totals since the start, and the latencies of the last interval.
    pub(crate) fn totals(&self) -> (Counts, Latencies) {
        let reported = lock(&self.reported);
        let mut totals = reported.totals;
        for (_, counters) in self.partitions() {
            totals.add(&counters.read(|counter| counter.load(Relaxed)));
        }
        (totals, reported.latencies.clone())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampled_calls_stand_for_all_calls_of_any_period() {
        for period in [1, 2, 16, 17, 100] {
            let calls = (0..320_000).filter(|number| number % period == 0);
            let expected: u64 = 320_000 / period;
            let estimate: u64 = calls.map(|number| weight(number, 64)).sum();
            assert!(
                estimate.abs_diff(expected) * 20 < expected,
                "{period}: {estimate}"
            );
        }
    }
}
