//! Conflict resolution for applications that accept writes on several replicas (multi-primary
//! replication).
//!
//! [`Merged`] is a state-based CRDT: a map of which every node has a replica. Replicas that have
//! seen the same writes converge, regardless of reordering and duplicates. A merge function
//! resolves two versions of a key:
//!
//! - [`last_write`]: last write wins (LWW), by a hybrid logical clock ([`HybridClock`]);
//! - [`highest_version`]: the higher version number wins. The writer chooses it, for example one
//!   more than it has read;
//! - a function of the application, which may also combine both values.
//!
//! Replication with a total order of writes needs none of this: see the crate `clusterkit-replica`.
//!
//! # Examples
//! Two replicas accept concurrent writes, and exchange them later:
//! ```
//! use clusterkit_core::merge::{HybridClock, Merged, last_write};
//! use clusterkit_core::time::UnixMillis;
//!
//! let (mut here, mut there) = (Merged::new(last_write), Merged::new(last_write));
//! let (mut my_clock, mut your_clock) = (HybridClock::new(1), HybridClock::new(2));
//!
//! here.merge("colour", my_clock.write(UnixMillis(1_000), "blue"));
//! there.merge("colour", your_clock.write(UnixMillis(1_001), "green"));
//! for (key, version) in there.versions() {
//!     here.merge(*key, version.clone());
//! }
//! assert_eq!(here.get("colour"), Some(&"green"));
//! ```

use alloc::collections::BTreeMap;
use core::borrow::Borrow;
use core::fmt;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::time::UnixMillis;

/// The maximum clock skew: how far a timestamp may be ahead of this node's wall clock.
const AHEAD_MAX: Duration = Duration::from_secs(60);

/// The hybrid logical timestamp of a write. Timestamps are totally ordered and unique.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[allow(
    clippy::exhaustive_structs,
    reason = "applications store it in formats of their own"
)]
pub struct Timestamp {
    /// The wall-clock time of the writer, or the latest time that it has seen.
    pub at: UnixMillis,
    /// The logical counter, which orders writes with the same time.
    pub count: u32,
    /// The id of the writer.
    pub writer: u64,
}

/// A hybrid logical clock: it gives every write a later [`Timestamp`] than all writes that the
/// writer has seen, even if the writers' wall clocks are skewed.
#[doc(alias = "HLC")]
#[derive(Clone, Debug)]
pub struct HybridClock {
    last: Timestamp,
}

impl HybridClock {
    /// Returns the clock of the writer with this id, which no other writer may use at the same
    /// time. A member can use its Raft id.
    #[must_use]
    pub const fn new(writer: u64) -> Self {
        let last = Timestamp {
            at: UnixMillis(0),
            count: 0,
            writer,
        };
        Self { last }
    }

    /// Returns the timestamp of a new write. `wall` is the current wall-clock time.
    pub fn stamp(&mut self, wall: UnixMillis) -> Timestamp {
        let last = &mut self.last;
        (last.at, last.count) = match last.count.checked_add(1) {
            _ if wall > last.at => (wall, 0),
            Some(count) => (last.at, count),
            None => (UnixMillis(last.at.0 + 1), 0),
        };
        self.last
    }

    /// Returns a new version with `value`.
    pub fn write<V>(&mut self, wall: UnixMillis, value: V) -> Version<V> {
        Version {
            number: 0,
            stamp: self.stamp(wall),
            value: Some(value),
        }
    }

    /// Returns a tombstone: a new version that deletes a key.
    pub fn delete<V>(&mut self, wall: UnixMillis) -> Version<V> {
        Version {
            number: 0,
            stamp: self.stamp(wall),
            value: None,
        }
    }

    /// Advances the clock to the timestamp of another writer. Returns false, and ignores it, if it
    /// is more than a minute ahead of `wall`: that writer's clock is wrong, and its write would win
    /// against all others for that long.
    #[must_use]
    pub fn observe(&mut self, stamp: Timestamp, wall: UnixMillis) -> bool {
        let ahead_max = u64::try_from(AHEAD_MAX.as_millis()).unwrap_or(u64::MAX);
        let is_plausible = stamp.at.0 <= wall.0.saturating_add(ahead_max);
        if is_plausible && (stamp.at, stamp.count) > (self.last.at, self.last.count) {
            self.last.at = stamp.at;
            self.last.count = stamp.count;
        }
        is_plausible
    }
}

/// One version of a key: the result of one write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "applications store it in formats of their own"
)]
pub struct Version<V> {
    /// A version number that the application chooses, for [`highest_version`].
    pub number: u64,
    /// When the value was written.
    pub stamp: Timestamp,
    /// The value, or `None` if the key was deleted.
    pub value: Option<V>,
}

impl<V> Version<V> {
    /// Sets the number.
    #[must_use]
    pub fn numbered(mut self, number: u64) -> Self {
        self.number = number;
        self
    }
}

/// Last write wins: returns the version with the later timestamp.
#[doc(alias = "LWW")]
#[must_use]
pub fn last_write<V>(one: Version<V>, other: Version<V>) -> Version<V> {
    if other.stamp > one.stamp { other } else { one }
}

/// Returns the version with the higher number. The later timestamp breaks a tie.
#[must_use]
pub fn highest_version<V>(one: Version<V>, other: Version<V>) -> Version<V> {
    if (other.number, other.stamp) > (one.number, one.stamp) {
        other
    } else {
        one
    }
}

/// Merges two versions of a key. It must be commutative, associative and idempotent, so that
/// neither the order of merges nor a repeated merge changes the result.
pub type Resolve<V> = fn(Version<V>, Version<V>) -> Version<V>;

/// A map whose replicas converge when they are merged.
#[doc(alias = "CRDT")]
#[derive(Clone)]
pub struct Merged<K, V> {
    versions: BTreeMap<K, Version<V>>,
    resolve: Resolve<V>,
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for Merged<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.versions.fmt(f)
    }
}

impl<K: Ord, V> Merged<K, V> {
    /// Returns an empty map.
    #[must_use]
    pub const fn new(resolve: Resolve<V>) -> Self {
        Self {
            versions: BTreeMap::new(),
            resolve,
        }
    }

    /// Merges a version of `key`, from a client or from another replica.
    pub fn merge(&mut self, key: K, version: Version<V>) {
        let version = match self.versions.remove(&key) {
            Some(known) => (self.resolve)(known, version),
            None => version,
        };
        self.versions.insert(key, version);
    }

    /// Returns the value of `key`.
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.version(key)?.value.as_ref()
    }

    /// Returns the version of `key`, even if it is a tombstone.
    #[must_use]
    pub fn version<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&Version<V>>
    where
        K: Borrow<Q>,
    {
        self.versions.get(key)
    }

    /// Returns all versions, including tombstones, to send to another replica.
    pub fn versions(&self) -> impl Iterator<Item = (&K, &Version<V>)> {
        self.versions.iter()
    }

    /// Purges the tombstones older than `at`. Call it only when every replica has merged these
    /// deletions: otherwise an older write would resurrect the key.
    pub fn forget_deleted(&mut self, at: UnixMillis) {
        self.versions
            .retain(|_, version| version.value.is_some() || version.stamp.at >= at);
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    const WALL: UnixMillis = UnixMillis(1_000);

    #[test]
    fn a_stamp_is_later_than_all_that_were_seen() {
        let mut clock = HybridClock::new(1);
        let first = clock.stamp(WALL);
        let second = clock.stamp(UnixMillis(5));
        assert!(second > first, "also if the wall clock goes back");
        let mut ahead = HybridClock::new(2);
        let other = ahead.stamp(UnixMillis(2_000));
        assert!(clock.observe(other, WALL));
        assert!(clock.stamp(WALL) > other);
        let wrong = ahead.stamp(UnixMillis(61_001));
        assert!(!clock.observe(wrong, WALL), "a clock that is wrong");
        assert!(clock.stamp(WALL) < wrong);
        clock.last.count = u32::MAX;
        let last = clock.last;
        assert!(clock.stamp(WALL) > last);
    }

    #[test]
    fn deleted_keys_are_forgotten_after_their_time() {
        let mut clock = HybridClock::new(1);
        let mut map = Merged::new(last_write);
        map.merge("a", clock.write(WALL, 1));
        map.merge("a", clock.delete(WALL));
        assert_eq!(map.get("a"), None);
        map.forget_deleted(WALL);
        assert!(map.version("a").is_some());
        map.forget_deleted(UnixMillis(1_001));
        assert_eq!(map.versions().count(), 0);
    }

    /// Keeps all bits of both values.
    fn union(one: Version<u8>, other: Version<u8>) -> Version<u8> {
        let value = match (one.value, other.value) {
            (Some(one), Some(other)) => Some(one | other),
            (one, other) => one.or(other),
        };
        let version = last_write(one, other);
        Version { value, ..version }
    }

    #[test]
    fn the_later_write_stays_or_the_higher_number() {
        let mut clock = HybridClock::new(1);
        let [earlier, later] = [7, 3].map(|number| Version {
            number,
            stamp: clock.stamp(UnixMillis(1)),
            value: Some(number),
        });
        assert_eq!(last_write(earlier.clone(), later.clone()), later);
        assert_eq!(highest_version(earlier.clone(), later), earlier);
    }

    proptest! {
        #[test]
        fn copies_with_the_same_writes_are_the_same(
            writes in prop::collection::vec((0..4_u8, 0..3_u64, 0..5_u64, any::<Option<u8>>()),
                1..30),
            order in any::<prop::sample::Index>(),
            twice in any::<prop::sample::Index>(),
        ) {
            let mut clocks: Vec<HybridClock> = (0..3).map(HybridClock::new).collect();
            let versions = writes.iter().map(|&(key, writer, number, value)| {
                let stamp = clocks[usize::try_from(writer).unwrap()].stamp(UnixMillis(number));
                (key, Version { number, stamp, value })
            });
            let versions: Vec<(u8, Version<u8>)> = versions.collect();
            let resolvers: [Resolve<u8>; 3] = [last_write, highest_version, union];
            for resolve in resolvers {
                let copy = |versions: &[(u8, Version<u8>)]| {
                    let mut copy = Merged::new(resolve);
                    for (key, version) in versions {
                        copy.merge(*key, version.clone());
                    }
                    copy.versions
                };
                let mut other = versions.clone();
                other.push(versions[twice.index(versions.len())].clone());
                let middle = order.index(other.len());
                other.rotate_left(middle);
                other[middle..].reverse();
                prop_assert_eq!(copy(&versions), copy(&other));
            }
        }
    }
}
