//! [`Delays`]: what this node knows about the speed of its peers and of its own disk.
//! `peers/slow_nodes.rs` reports it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_core::id::RaftId;
use clusterkit_core::node::Node;
use clusterkit_core::slowness::{DELAY_MIN, ROUND};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::Instant;
use tokio::sync::Notify;

/// The maximum number of fsyncs in a sample. Only the first fsyncs of a round are recorded.
const FSYNCS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Delays {
    distances: Mutex<BTreeMap<RaftId, Distance>>,
    /// The sum and the number of the delays that each node has caused since the last report.
    unreported: Mutex<BTreeMap<RaftId, (Duration, u32)>>,
    pub(crate) noticed: Notify,
    fsyncs: Mutex<Fsyncs>,
    /// The total size of the application's messages so far, in bytes.
    bytes: AtomicU64,
}

/// The shortest round trip to a peer since its address or zone last changed.
struct Distance {
    address: Arc<str>,
    zone: Arc<str>,
    round_trip: Duration,
}

impl Distance {
    fn is_about(&self, node: &Node) -> bool {
        self.address == node.address && self.zone == node.zone
    }
}

#[derive(Default)]
struct Fsyncs {
    round_ends_at: Instant,
    times: Vec<Duration>,
    last: Duration,
    running_since: Option<Instant>,
}

impl Delays {
    /// Records a round trip to `peer`. Returns the shortest one so far.
    pub(crate) fn record_round_trip(&self, peer: &Node, took: Duration) -> Duration {
        let mut distances = lock(&self.distances);
        if let Some(known) = distances
            .get_mut(&peer.raft_id)
            .filter(|known| known.is_about(peer))
        {
            known.round_trip = known.round_trip.min(took);
            return known.round_trip;
        }
        let distance = Distance {
            address: Arc::clone(&peer.address),
            zone: Arc::clone(&peer.zone),
            round_trip: took,
        };
        distances.insert(peer.raft_id, distance);
        took
    }

    /// Returns the live members whose distance is unknown, and forgets the nodes that are no longer
    /// members.
    pub(crate) fn unmeasured(&self, state: &ClusterState) -> Vec<Arc<Node>> {
        let mut distances = lock(&self.distances);
        distances.retain(|node, known| state.node(*node).is_some_and(|node| known.is_about(node)));
        let unknown = state
            .nodes()
            .filter(|node| node.status.is_live() && !distances.contains_key(&node.raft_id));
        unknown.cloned().collect()
    }

    /// Records that `node`, which may be this one, has delayed writes.
    pub(crate) fn record_delay(&self, node: RaftId, delay: Duration) {
        if delay >= DELAY_MIN {
            let mut unreported = lock(&self.unreported);
            let (sum, count) = unreported.entry(node).or_default();
            *sum += delay;
            *count += 1;
            self.noticed.notify_one();
        }
    }

    /// Returns the mean delay that each node has caused since the last call.
    pub(crate) fn take_delays(&self) -> Vec<(RaftId, Duration)> {
        let unreported = std::mem::take(&mut *lock(&self.unreported));
        unreported
            .into_iter()
            .map(|(node, (sum, count))| (node, sum / count))
            .collect()
    }

    pub(crate) fn count_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_round(&self, now: Instant) {
        let mut fsyncs = lock(&self.fsyncs);
        fsyncs.round_ends_at = now + ROUND;
        fsyncs.times.clear();
    }

    /// Returns whether a round is running that has no fsync yet.
    pub(crate) fn needs_fsync(&self, now: Instant) -> bool {
        let fsyncs = lock(&self.fsyncs);
        now < fsyncs.round_ends_at && fsyncs.times.is_empty()
    }

    pub(crate) fn begin_fsync(&self, now: Instant) {
        lock(&self.fsyncs).running_since = Some(now);
    }

    /// Returns how long the fsync took.
    pub(crate) fn end_fsync(&self, now: Instant) -> Duration {
        let mut fsyncs = lock(&self.fsyncs);
        let took = now.saturating_since(fsyncs.running_since.take().unwrap_or(now));
        fsyncs.last = took;
        if fsyncs.times.len() < FSYNCS_MAX {
            fsyncs.times.push(took);
        }
        took
    }

    /// Returns how long the fsyncs of this round took.
    pub(crate) fn fsync_times(&self, now: Instant) -> Vec<Duration> {
        let fsyncs = lock(&self.fsyncs);
        match fsyncs.running_since {
            // An fsync may take longer than a round. If the previous fsync was fast, this is only a
            // single pause, so report the shorter of the two times.
            Some(since) if fsyncs.times.is_empty() => {
                vec![fsyncs.last.min(now.saturating_since(since))]
            }
            _ => fsyncs.times.clone(),
        }
    }
}

/// Returns the part of a round trip between two zones that is due to distance, and not to a slow
/// node. `shortest` is the shortest round trip so far, and `tolerated` is the longest round trip
/// that the profile is designed for.
pub(crate) fn distance(zones: [&str; 2], shortest: Duration, tolerated: Duration) -> Duration {
    match zones {
        ["", _] | [_, ""] => shortest,
        [own, other] if own == other => Duration::ZERO,
        _ => shortest.max(tolerated),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_was_always_far_is_slow_only_within_a_zone() {
        let distance = |zones, shortest| {
            distance(
                zones,
                Duration::from_millis(shortest),
                Duration::from_millis(50),
            )
            .as_millis()
        };
        assert_eq!([distance(["", ""], 1), distance(["", ""], 80)], [1, 80]);
        assert_eq!(
            [distance(["a", "b"], 1), distance(["a", "b"], 80)],
            [50, 80]
        );
        assert_eq!(distance(["a", "a"], 80), 0);
    }

    #[test]
    fn an_fsync_that_outlasts_a_round_counts_only_after_a_slow_one() {
        let delays = Delays::default();
        let at = Instant::from_millis;
        let round = |begin| {
            delays.begin_fsync(at(begin));
            delays.begin_round(at(begin));
            let times = delays.fsync_times(at(begin) + ROUND);
            delays.end_fsync(at(begin + 2_000));
            times
        };
        assert_eq!([round(0), round(2_000)], [[Duration::ZERO], [ROUND]]);
    }
}
