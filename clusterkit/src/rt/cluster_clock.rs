//! [`ClusterClock`]: the wall clock of this machine while the other nodes agree with it, and
//! otherwise the time of those nodes. `peers/clocks.rs` queries their clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use clusterkit_base::clock::Clock;
use clusterkit_core::planted;
use clusterkit_core::time::{Instant, UnixMillis};
use tokio::sync::Notify;

/// By how many milliseconds two clocks may differ and still agree. A comparison is uncertain by up
/// to a quarter of that.
const TOLERANCE_MS: u64 = 2_000;

/// The anchor of a node that has nothing to compare with.
const NO_ANCHOR: i64 = i64::MIN;

/// A wall clock, expressed as its offset in milliseconds from the monotonic clock of this process.
/// Only a clock step or drift changes the offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Offset(pub(crate) i64);

/// The clocks of one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) system: Offset,
    /// The time that the node uses, once it has checked its clock.
    pub(crate) cluster: Option<Offset>,
}

#[derive(Debug)]
pub(crate) struct ClusterClock {
    pub(crate) system: Arc<dyn Clock>,
    /// The [`Offset`] of the cluster's time. If the machine's clock jumps away from it, the jump
    /// takes effect only after a comparison with other nodes.
    anchor: AtomicI64,
    is_checked: AtomicBool,
    /// Notifies that a test has advanced the time.
    pub(crate) stepped: Notify,
}

impl Offset {
    pub(crate) fn of(wall: UnixMillis, now: Instant) -> Self {
        Self(wall.0.wrapping_sub(millis(now)).cast_signed())
    }

    pub(crate) const fn agrees(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= TOLERANCE_MS
    }
}

const fn millis(now: Instant) -> u64 {
    now.as_nanos() / 1_000_000
}

impl ClusterClock {
    pub(crate) fn new(system: Arc<dyn Clock>) -> Self {
        Self {
            system,
            anchor: AtomicI64::new(NO_ANCHOR),
            is_checked: AtomicBool::new(false),
            stepped: Notify::new(),
        }
    }

    /// Returns whether the clock was compared with another node's clock, or there is no other node
    /// to compare with.
    pub(crate) fn is_checked(&self) -> bool {
        self.is_checked.load(Ordering::Acquire)
    }

    pub(crate) fn anchor(&self) -> Option<Offset> {
        Some(Offset(self.anchor.load(Ordering::Relaxed))).filter(|anchor| anchor.0 != NO_ANCHOR)
    }

    /// Sets the time of the cluster. With `None`, it follows every step of the machine's clock.
    pub(crate) fn set_anchor(&self, anchor: Option<Offset>) {
        self.anchor.store(
            anchor.map_or(NO_ANCHOR, |anchor| anchor.0),
            Ordering::Relaxed,
        );
        self.is_checked.store(true, Ordering::Release);
    }

    /// Follows a step of the machine's clock at once.
    #[cfg(feature = "testing")]
    pub(crate) fn follow_system(&self) {
        let system = Offset::of(self.system.wall(), self.now());
        self.set_anchor(self.anchor().map(|_| system));
        self.stepped.notify_one();
    }

    pub(crate) fn reading(&self) -> Reading {
        let system = Offset::of(self.system.wall(), self.now());
        let cluster = if self.is_checked() {
            Some(self.anchor().unwrap_or(system))
        } else {
            None
        };
        Reading { system, cluster }
    }

    /// Returns by how many milliseconds the clock of the machine is ahead, or `None` if the cluster
    /// agrees with it.
    pub(crate) fn error_ms(&self) -> Option<i64> {
        let Reading { system, cluster } = self.reading();
        let cluster = cluster.filter(|cluster| !cluster.agrees(system))?;
        Some(system.0.saturating_sub(cluster.0))
    }
}

impl Clock for ClusterClock {
    fn now(&self) -> Instant {
        self.system.now()
    }

    fn wall(&self) -> UnixMillis {
        let wall = self.system.wall();
        planted!(TrustOwnClock => return wall);
        let Some(anchor) = self.anchor() else {
            return wall;
        };
        let now = self.now();
        if Offset::of(wall, now).agrees(anchor) {
            wall
        } else {
            UnixMillis(millis(now).saturating_add_signed(anchor.0))
        }
    }
}

/// Returns whether nothing supports any of the `readings`: no node uses a time yet, and no two
/// machines agree.
pub(crate) fn is_guess(readings: &[Reading]) -> bool {
    readings.iter().all(|reading| {
        let agrees = |other: &&Reading| other.system.agrees(reading.system);
        reading.cluster.is_none() && readings.iter().filter(agrees).count() == 1
    })
}

/// Returns the time of the cluster, which is the system time of the first of `readings` that a
/// majority of the machines agree with.
///
/// Without such a majority, the time that is in use stays in use. If several times are in use, the
/// earliest wins, because an expiry cannot be undone. But a time before `floor`, which the cluster
/// has already reached, loses to any other.
pub(crate) fn vote(readings: &[Reading], floor: Offset) -> Option<Offset> {
    let systems = || readings.iter().map(|reading| reading.system);
    let has_quorum = |offset: &Offset| {
        systems().filter(|other| offset.agrees(*other)).count() * 2 > readings.len()
    };
    let rank = |offset: &Offset| (*offset < floor && !offset.agrees(floor), *offset);
    let in_use = readings.iter().filter_map(|reading| reading.cluster);
    systems()
        .find(has_quorum)
        .or_else(|| in_use.min_by_key(rank))
        .or_else(|| systems().min_by_key(rank))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;

    fn winner(clocks: &[(i64, Option<i64>)]) -> i64 {
        let reading = |&(system, cluster): &(i64, Option<i64>)| Reading {
            system: Offset(system),
            cluster: cluster.map(Offset),
        };
        vote(&Vec::from_iter(clocks.iter().map(reading)), Offset(-60_000))
            .unwrap()
            .0
    }

    #[test]
    fn the_majority_decides_even_against_the_time_in_use() {
        assert_eq!(winner(&[(DAY, None), (5, None), (0, None)]), 5);
        assert_eq!(winner(&[(0, Some(0)), (DAY, Some(0)), (DAY, Some(0))]), DAY);
    }

    #[test]
    fn a_time_is_a_guess_until_a_node_uses_it_or_two_machines_agree() {
        let reading = |system, cluster| Reading {
            system: Offset(system),
            cluster,
        };
        let wrong = reading(DAY, None);
        let right = reading(0, None);
        assert!(is_guess(&[wrong]) && is_guess(&[wrong, right]));
        assert!(!is_guess(&[wrong, right, right]));
        assert!(!is_guess(&[wrong, reading(0, Some(Offset(0)))]));
    }

    #[test]
    fn one_of_two_clocks_cannot_move_the_time() {
        for wrong in [DAY, -DAY] {
            assert_eq!(winner(&[(wrong, Some(0)), (0, Some(0))]), 0);
            assert_eq!(winner(&[(wrong, None), (0, Some(0))]), 0);
            assert_eq!(winner(&[(wrong, None), (0, None)]), 0);
        }
    }
}
