//! [`RoundTrips`]: notices a network that is too slow for the profile of this node.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_core::id::RaftId;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::Instant;

/// How long all round trips to a member must be slow before the node warns. A busy machine delays
/// some responses, but not all.
const SLOW_FOR: Duration = Duration::from_secs(3);

/// A measurement older than this says nothing about the current network, and is discarded.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

/// The members to which all recent round trips were slow.
pub(crate) struct RoundTrips {
    /// The longest round trip that the profile tolerates.
    limit: Duration,
    slow: Mutex<BTreeMap<RaftId, Slow>>,
}

struct Slow {
    since: Instant,
    until: Instant,
    latest: Duration,
}

impl RoundTrips {
    pub(crate) fn new(limit: Duration) -> Self {
        let slow = Mutex::default();
        Self { limit, slow }
    }

    fn slow(&self) -> MutexGuard<'_, BTreeMap<RaftId, Slow>> {
        self.slow.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a round trip to `node` that has ended at `now`.
    pub(crate) fn record(&self, node: RaftId, took: Duration, now: Instant) {
        let mut slow = self.slow();
        slow.retain(|_, slow| now < slow.until + FORGOTTEN_AFTER);
        // Because of jitter and an fsync, elections already begin when round trips are well below
        // the limit.
        if took < self.limit * 3 / 4 {
            slow.remove(&node);
            return;
        }
        let since = slow.get(&node).map_or(now, |slow| slow.since);
        slow.insert(
            node,
            Slow {
                since,
                until: now,
                latest: took,
            },
        );
    }

    /// Returns the warning about a member that is too far away.
    pub(crate) fn warning(&self, state: &ClusterState, now: Instant) -> Option<String> {
        let slow = self.slow();
        let (node, slow) = slow.iter().find(|(node, slow)| {
            state.node(**node).is_some()
                && slow.since + SLOW_FOR <= slow.until
                && now < slow.until + FORGOTTEN_AFTER
        })?;
        Some(format!(
            "a round trip to {} takes {} ms, and the profile needs well below {} ms, or the \
             leader keeps changing: CLUSTERKIT_PROFILE=lan tolerates 50 ms, and wan 250 ms",
            state.name_of(*node),
            slow.latest.as_millis(),
            self.limit.as_millis()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_fast_round_trip_shows_that_the_network_is_not_the_cause() {
        let round_trips = RoundTrips::new(Duration::from_millis(50));
        let node = RaftId(2);
        let record = |took, at| {
            round_trips.record(node, Duration::from_millis(took), Instant::from_millis(at))
        };
        record(60, 1_000);
        record(70, 5_000);
        assert_eq!(round_trips.slow()[&node].since, Instant::from_millis(1_000));
        record(10, 5_100);
        assert!(round_trips.slow().is_empty());
    }
}
