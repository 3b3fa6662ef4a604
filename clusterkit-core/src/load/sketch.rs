//! [`Sketch`]: finds the most frequent keys of a node in constant memory, by the Space-Saving
//! algorithm.

use alloc::vec::Vec;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::permille;
use super::report::HotKey;
use crate::collections::SharedSort as _;
use crate::id::PartitionId;

/// The number of counters. Every key with a share of more than `1 / COUNTERS` of the requests has a
/// counter.
const COUNTERS: usize = 64;

/// The number of keys in a report.
const REPORTED: usize = 8;

/// A key with less than this share is not hot, in permille.
const SHARE_MIN: u32 = 10;

/// How much of a key's name is kept, in bytes.
const NAME_MAX_BYTES: usize = 64;

/// The frequent keys of one node.
#[derive(Debug)]
pub struct Sketch {
    seed: u64,
    keeps_names: bool,
    counters: Vec<Counter>,
}

#[derive(Debug)]
struct Counter {
    id: u64,
    partition: PartitionId,
    name: Vec<u8>,
    count: u64,
    /// The part of `count` that was inherited from the keys that had this counter before.
    inherited: u64,
}

impl Sketch {
    /// Creates an empty sketch. Unless it `keeps_names`, it knows a key only by its hash under
    /// `seed`.
    #[must_use]
    pub const fn new(seed: u64, keeps_names: bool) -> Self {
        Self {
            seed,
            keeps_names,
            counters: Vec::new(),
        }
    }

    /// Adds `count` occurrences of `key`.
    pub fn add(&mut self, partition: PartitionId, key: &[u8], count: u64) {
        let id = xxh3_64_with_seed(key, self.seed);
        if let Some(known) = self.counters.iter_mut().find(|counter| counter.id == id) {
            known.count += count;
            return;
        }
        let length = if self.keeps_names { NAME_MAX_BYTES } else { 0 };
        let counter = |inherited| Counter {
            id,
            partition,
            name: key[..key.len().min(length)].to_vec(),
            count: inherited + count,
            inherited,
        };
        if self.counters.len() < COUNTERS {
            self.counters.push(counter(0));
        } else if let Some(least) = self.counters.iter_mut().min_by_key(|counter| counter.count) {
            *least = counter(least.count);
        }
    }

    /// Returns the hottest keys, and halves all counts so that old requests fade.
    pub fn report(&mut self) -> Vec<HotKey> {
        let all = self.counters.iter().map(|counter| counter.count).sum();
        let hot = self.counters.iter().map(|counter| HotKey {
            id: counter.id,
            partition: counter.partition,
            share: permille(counter.count - counter.inherited, all),
        });
        let mut hot: Vec<HotKey> = hot.filter(|key| key.share >= SHARE_MIN).collect();
        hot.order_by_key(|key| core::cmp::Reverse(key.share));
        hot.truncate(REPORTED);
        self.counters.retain_mut(|counter| {
            (counter.count, counter.inherited) = (counter.count / 2, counter.inherited / 2);
            counter.count > 0
        });
        hot
    }

    /// Returns the start of the key with this `id`, if it is kept.
    #[must_use]
    pub fn name(&self, id: u64) -> Option<&[u8]> {
        let found = self.counters.iter().find(|counter| counter.id == id)?;
        self.keeps_names.then_some(&found.name)
    }
}
