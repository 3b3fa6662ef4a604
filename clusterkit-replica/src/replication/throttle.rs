//! [`Throttle`]: holds the snapshots that `catch_up` fetches to the cluster's `move_bytes_per_second`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clusterkit::{Copying, Instant, PartitionId};
use tokio::time::sleep;

use crate::host::view::PartitionView;
use crate::replication::Replication;

/// How much unused time a transfer may make up for, such as that for storing the last chunk.
const BURST: Duration = Duration::from_millis(250);

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// A token bucket for all transfers to this node.
#[derive(Default)]
pub(super) struct Throttle {
    /// When the bytes so far are paid for.
    free_at: Mutex<Instant>,
    /// How many bytes have had to wait.
    delayed_bytes: AtomicU64,
}

impl Throttle {
    /// Counts `bytes` that have arrived, and returns how long their transfer must pause.
    fn take(&self, bytes: u64, per_second: u64, now: Instant) -> Duration {
        let Some(nanos) = bytes.saturating_mul(1_000_000_000).checked_div(per_second) else {
            return Duration::ZERO;
        };
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        *free_at = now.max(*free_at) + Duration::from_nanos(nanos);
        free_at.saturating_since(now + BURST)
    }
}

impl Replication {
    /// Pauses a transfer after a chunk of `bytes`, unless `partition` takes no write without this replica.
    pub(super) async fn throttle(&self, partition: PartitionId, bytes: usize) {
        let view = self.host.view();
        if view
            .partition(partition)
            .is_some_and(PartitionView::is_below_min_in_sync)
        {
            return;
        }
        let pause = self
            .throttle
            .take(bytes as u64, view.move_bytes_per_second(), self.host.now());
        drop(view);
        if !pause.is_zero() {
            self.throttle
                .delayed_bytes
                .fetch_add(bytes as u64, Ordering::Relaxed);
            sleep(pause).await;
        }
    }

    /// Shows in the operations that `copying` waits for the limit, which also restarts its deadline. Never returns.
    pub(super) async fn report_throttling<T>(&self, copying: &Copying) -> T {
        let delayed = || self.throttle.delayed_bytes.load(Ordering::Relaxed);
        loop {
            let before = delayed();
            sleep(REPORT_INTERVAL).await;
            if delayed() > before {
                drop(copying.progress(
                    delayed(),
                    None,
                    "bytes to this node, limited by move_bytes_per_second",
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
        let throttle = Throttle::default();
        let take = |rate, millis| {
            throttle
                .take(1_000_000, rate, Instant::from_millis(millis))
                .as_millis()
        };
        assert_eq!(
            [0, 0, 750, 60_000].map(|at| take(2_000_000, at)),
            [250, 750, 500, 250]
        );
        assert_eq!(take(0, 60_000), 0);
    }
}
