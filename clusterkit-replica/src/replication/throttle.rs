//! [`Throttle`]: paces the snapshots that `catch_up` fetches. They keep to the cluster's
//! `move_bytes_per_second`. Without that limit, a move that repairs nothing yields to the users'
//! writes. Data on a node that is about to be terminated is never paced.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clusterkit::cluster::Instant;
use clusterkit::hooks::Copying;
use clusterkit::id::PartitionId;
use tokio::time::sleep;

use crate::replication::Replication;

/// How much unused time a transfer may make up for, such as the time that it spent storing the last
/// chunk.
const BURST: Duration = Duration::from_millis(250);

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Moves yield on a node that applies more than this many operations per second. The node counts
/// them over at least [`BURST`].
const BUSY_OPERATIONS: u32 = 20;

/// While moves yield, a chunk costs this many times the duration of its request. The busier the
/// nodes are, the longer a request takes.
const YIELD_FACTOR: u32 = 8;

/// A move that yields still gets at least this many bytes per second, because a request also takes
/// long if its peer is far away.
const YIELDING_RATE_MIN: u64 = 4_000_000;

/// A token bucket for all transfers to this node.
#[derive(Default)]
pub(super) struct Throttle {
    bucket: Mutex<Bucket>,
    /// How many bytes have had to wait.
    delayed_bytes: AtomicU64,
}

#[derive(Default)]
struct Bucket {
    /// When the chunks so far are paid for.
    free_at: Instant,
    /// When the operations of the node were last counted, and their number.
    counted: (Instant, u64),
    is_busy: bool,
}

impl Bucket {
    /// Returns whether users are writing. `operations` is the number of operations that the node
    /// has applied so far.
    fn is_busy(&mut self, operations: u64, now: Instant) -> bool {
        let (since, before) = self.counted;
        let elapsed = now.saturating_since(since);
        if elapsed >= BURST {
            self.is_busy = operations - before > (elapsed * BUSY_OPERATIONS).as_secs();
            self.counted = (now, operations);
        }
        self.is_busy
    }

    /// Pays the `cost` of a chunk that has arrived, and returns how long its transfer must pause.
    fn take(&mut self, cost: Duration, now: Instant) -> Duration {
        self.free_at = now.max(self.free_at) + cost;
        self.free_at.saturating_since(now + BURST)
    }
}

impl Replication {
    /// Pauses a transfer after a chunk of `bytes`. `requested_at` is the time at which the chunk
    /// was requested.
    pub(super) async fn throttle(&self, partition: PartitionId, bytes: u64, requested_at: Instant) {
        if let Some(pause) = self
            .pause_after(partition, bytes, requested_at)
            .filter(|pause| !pause.is_zero())
        {
            self.throttle
                .delayed_bytes
                .fetch_add(bytes, Ordering::Relaxed);
            sleep(pause).await;
        }
    }

    fn pause_after(
        &self,
        partition: PartitionId,
        bytes: u64,
        requested_at: Instant,
    ) -> Option<Duration> {
        let view = self.host.view();
        let now = self.host.now();
        // There is no pause below `min_in_sync`, where the partition takes no write without this
        // replica, or with a deadline, where it may lose its other replicas first.
        let record = view
            .partition(partition)
            .filter(|record| !record.is_below_min_in_sync() && !record.has_deadline())?;
        let at_rate = |per_second: u64| {
            Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / per_second)
        };
        let mut bucket = self
            .throttle
            .bucket
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_busy = bucket.is_busy(self.machine.operations.load(Ordering::Relaxed), now);
        let cost = match view.move_bytes_per_second() {
            0 if is_busy && record.is_fully_replicated() => {
                at_rate(YIELDING_RATE_MIN).min(now.saturating_since(requested_at) * YIELD_FACTOR)
            }
            0 => return None,
            limit => at_rate(limit),
        };
        Some(bucket.take(cost, now))
    }

    /// Reports as the progress of `copying` that it is being held back, which also restarts its
    /// deadline. Never returns.
    pub(super) async fn report_throttling<T>(&self, copying: &Copying) -> T {
        let delayed = || self.throttle.delayed_bytes.load(Ordering::Relaxed);
        loop {
            let before = delayed();
            sleep(REPORT_INTERVAL).await;
            if delayed() > before {
                drop(copying.progress(
                    delayed(),
                    None,
                    "bytes to this node, held back by user writes or move_bytes_per_second",
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_share_the_rate_and_an_idle_node_saves_up_one_burst() {
        let mut bucket = Bucket::default();
        let take = |at| {
            bucket
                .take(Duration::from_millis(500), Instant::from_millis(at))
                .as_millis()
        };
        assert_eq!([0, 0, 750, 60_000].map(take), [250, 750, 500, 250]);
    }

    #[test]
    fn a_trickle_of_writes_holds_no_move_back() {
        let mut bucket = Bucket::default();
        let counts = [(10, 1_000), (100, 2_000), (100, 2_010), (101, 3_000)];
        assert_eq!(
            counts.map(|(operations, at)| bucket.is_busy(operations, Instant::from_millis(at))),
            [false, true, true, false]
        );
    }
}
