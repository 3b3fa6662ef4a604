//! [`Bases`]: the cursors that bookmarks refer to, in bounded memory. `feed::bookmarks` creates and
//! replicates them, and `persist::bases` has their file.
//!
//! A base is stored as a chain of segments: a whole cursor, and then the positions that have
//! changed since.

use clusterkit_core::collections::CollectTree as _;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clusterkit::id::PartitionId;
use serde::{Deserialize, Serialize};

/// The most segments in a chain, all of which a resuming subscriber must decode.
pub(crate) const CHAIN_MAX: usize = 64;

/// What a segment takes in memory besides its text, in bytes.
const SEGMENT_BYTES: usize = 150;

/// The smallest memory limit, in bytes. It has room for several cursors with 65,536 partitions.
const LIMIT_MIN_BYTES: usize = 4 << 20;

/// Identifies a segment. The keys of a chain differ only in their hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BaseKey {
    /// When the chain began, by a hybrid logical clock. The oldest chain is evicted first.
    pub(crate) stamp: u64,
    /// The partition whose replicas keep the chain.
    pub(crate) home: PartitionId,
    /// The hash of the text and of the parent's hash.
    pub(crate) hash: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) key: BaseKey,
    pub(crate) parent: Option<BaseKey>,
    /// A cursor with the positions that differ from the parent's.
    pub(crate) text: String,
}

impl Segment {
    pub(crate) const fn size(&self) -> usize {
        SEGMENT_BYTES + self.text.len()
    }
}

pub(crate) struct Bases {
    max_bytes: usize,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    segments: BTreeMap<BaseKey, Arc<Segment>>,
    bytes: usize,
}

impl Bases {
    /// Creates the bases of a node whose largest history may take `history_bytes`.
    pub(crate) fn new(history_bytes: usize) -> Self {
        Self {
            max_bytes: LIMIT_MIN_BYTES.max(history_bytes / 2),
            inner: Mutex::default(),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) const fn max_bytes(&self) -> usize {
        self.max_bytes
    }

    /// Adds `segment`, and evicts the oldest segments above the memory limit. Returns whether
    /// `segment` is new.
    pub(crate) fn insert(&self, segment: &Arc<Segment>) -> bool {
        let mut inner = self.inner();
        if inner.segments.contains_key(&segment.key) {
            return false;
        }
        inner.segments.insert(segment.key, Arc::clone(segment));
        inner.bytes += segment.size();
        while inner.bytes > self.max_bytes
            && let Some((_, evicted)) = inner.segments.pop_first()
        {
            inner.bytes -= evicted.size();
        }
        true
    }

    /// Returns the chain of segments from the one with the whole cursor to the one with `key`, or
    /// `None` if a segment is missing.
    pub(crate) fn chain(&self, key: BaseKey) -> Option<Vec<Arc<Segment>>> {
        let segments = &self.inner().segments;
        let ancestors = successors(segments.get(&key), |child| segments.get(&child.parent?));
        let mut chain: Vec<_> = ancestors.take(CHAIN_MAX).cloned().collect();
        chain.reverse();
        if chain.first()?.parent.is_none() {
            Some(chain)
        } else {
            None
        }
    }

    /// Returns the stamp for a new chain. It is the highest one even if another node's clock is
    /// ahead of `wall_ms`.
    pub(crate) fn next_stamp(&self, wall_ms: u64) -> u64 {
        let newest = self.inner().segments.keys().next_back().copied();
        wall_ms.max(newest.map_or(0, |key| key.stamp.saturating_add(1)))
    }

    pub(crate) fn homes(&self) -> BTreeSet<PartitionId> {
        self.inner()
            .segments
            .keys()
            .map(|key| key.home)
            .collect_tree()
    }

    pub(crate) fn segments(&self) -> Vec<Arc<Segment>> {
        self.inner().segments.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_chain_is_evicted_and_no_part_of_it_is_returned() {
        let bases = Bases::new(0);
        let add = |stamp, hash, parent| {
            let home = PartitionId(0);
            let text = "x".repeat(LIMIT_MIN_BYTES / 4);
            let key = BaseKey { stamp, home, hash };
            assert!(bases.insert(&Arc::new(Segment { key, parent, text })));
            key
        };
        let newer = add(9, 1, None);
        let older = add(5, 2, Some(add(5, 1, None)));
        assert_eq!(bases.chain(older).unwrap().len(), 2);
        let newest = add(bases.next_stamp(0), 1, None);
        assert!(bases.chain(older).is_none());
        assert!(bases.chain(newer).is_some() && bases.chain(newest).is_some());
    }
}
