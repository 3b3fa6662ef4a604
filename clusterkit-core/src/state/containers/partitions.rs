//! [`Partitions`]: the records of all partitions, stored in shared chunks.
//!
//! The state is cloned for every command, and a command changes few partitions. Clones share the
//! chunks; a command copies only the chunks that it changes. Each chunk caches a summary of its
//! records, so that a search skips the chunks that cannot match.

use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::fmt;
use core::ops::{Index, IndexMut};
use core::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::{Epoch, PartitionId};
use crate::partition::{Partition, Stage};

/// Number of records in a chunk, and of chunks in a group. A change copies one chunk, one group and
/// one pointer for each group, so its cost hardly depends on the number of partitions.
const WIDTH: usize = 64;

/// The records of all partitions in order. Cloning shares them.
#[derive(Clone, Default)]
pub struct Partitions {
    groups: Arc<Vec<Arc<Group>>>,
    len: usize,
}

type Group = Shared<Arc<Chunk>>;
type Chunk = Shared<Partition>;

/// Successive chunks or records that states share. Invariant: it has [`WIDTH`] items, except that
/// the last chunk or group has 1 to [`WIDTH`].
#[derive(Debug)]
struct Shared<T> {
    items: Vec<T>,
    /// The cached [`Summary`] of `items`, if `flags` has [`CACHED`].
    flags: AtomicU8,
    newest: AtomicU64,
}

/// A summary of several records. A flag is set if it is true of at least one record.
#[derive(Clone, Copy, Default)]
struct Summary {
    flags: u8,
    /// The highest epoch.
    newest: Epoch,
}

const CACHED: u8 = 1;
/// The partition has no primary, has a member that is behind, or has a stage other than stable.
const UNSETTLED: u8 = 2;
/// The partition's stage is not stable.
const MOVING: u8 = 4;
/// The partition has members.
const PLACED: u8 = 8;
/// The partition has members, but no primary.
const UNAVAILABLE: u8 = 16;

impl Summary {
    const fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

impl<T> Shared<T> {
    const fn new(items: Vec<T>) -> Self {
        Self {
            items,
            flags: AtomicU8::new(0),
            newest: AtomicU64::new(0),
        }
    }

    /// Returns the item at `at`, and invalidates the summary.
    fn change(&mut self, at: usize) -> &mut T {
        *self.flags.get_mut() = 0;
        &mut self.items[at]
    }
}

impl<T: Clone> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self::new(self.items.clone())
    }
}

trait Summarize {
    fn summary(&self) -> Summary;
}

impl<T: Summarize> Summarize for Arc<Shared<T>> {
    fn summary(&self) -> Summary {
        let flags = self.flags.load(Ordering::Acquire);
        if flags & CACHED != 0 {
            let newest = Epoch(self.newest.load(Ordering::Relaxed));
            return Summary { flags, newest };
        }
        // Concurrent callers compute the same value.
        let mut all = Summary::default();
        for one in self.items.iter().map(T::summary) {
            all.flags |= one.flags;
            all.newest = all.newest.max(one.newest);
        }
        self.newest.store(all.newest.0, Ordering::Relaxed);
        self.flags.store(all.flags | CACHED, Ordering::Release);
        all
    }
}

impl Summarize for Partition {
    fn summary(&self) -> Summary {
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        let moves = !matches!(self.stage, Stage::Stable);
        let has_primary = self.primary.is_some();
        Summary {
            flags: flag(UNSETTLED, moves || !has_primary || !self.behind.is_empty())
                | flag(MOVING, moves)
                | flag(PLACED, !self.is_unplaced())
                | flag(UNAVAILABLE, !self.is_unplaced() && !has_primary),
            newest: self.epoch,
        }
    }
}

impl Partitions {
    /// Returns `len` unplaced partitions. Their chunks are one allocation until they change.
    pub(in crate::state) fn unplaced(len: usize) -> Self {
        let chunk = |len| Arc::new(Shared::new(vec![Partition::UNPLACED; len]));
        let mut chunks = vec![chunk(WIDTH); len / WIDTH];
        chunks.extend((!len.is_multiple_of(WIDTH)).then(|| chunk(len % WIDTH)));
        let groups = Arc::new(share(chunks));
        Self { groups, len }
    }

    /// Returns the number of partitions.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Tells whether there are no partitions, because the cluster is not bootstrapped.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Tells whether both are clones of each other that have not changed since.
    pub(in crate::state) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.groups, &other.groups)
    }

    /// Returns the record at `index`.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&Partition> {
        let chunk = self
            .groups
            .get(index / WIDTH / WIDTH)?
            .items
            .get(index / WIDTH % WIDTH)?;
        chunk.items.get(index % WIDTH)
    }

    /// Returns every record in order.
    #[must_use]
    pub fn iter(&self) -> Iter<'_> {
        Iter {
            groups: self.groups.iter(),
            chunks: [].iter(),
            records: [].iter(),
            left: self.len,
        }
    }

    /// Returns the unsettled partitions in order: those without a primary, with a member that is
    /// behind, or with a stage other than stable.
    pub fn unsettled(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.select(|summary| summary.has(UNSETTLED))
    }

    /// Returns in order the partitions whose stage is not stable.
    pub(crate) fn moving(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.select(|summary| summary.has(MOVING))
    }

    /// Returns in order the partitions whose ownership changed after `epoch`.
    pub(crate) fn newer_than(&self, epoch: Epoch) -> impl Iterator<Item = &Partition> {
        let newer = self.select(move |summary| summary.newest > epoch);
        newer.map(|(_, partition)| partition)
    }

    pub(in crate::state) fn is_any_placed(&self) -> bool {
        self.groups.iter().any(|group| group.summary().has(PLACED))
    }

    /// Tells whether a partition has members, but no primary.
    pub(in crate::state) fn is_any_unavailable(&self) -> bool {
        self.groups
            .iter()
            .any(|group| group.summary().has(UNAVAILABLE))
    }

    /// Returns the records whose summary passes `test`. `test` must also pass for every chunk and
    /// group that contains such a record.
    fn select<F: Fn(Summary) -> bool + Copy>(
        &self,
        test: F,
    ) -> impl Iterator<Item = (PartitionId, &Partition)> {
        let groups = number(0, &self.groups).filter(move |(_, group)| test(group.summary()));
        let chunks = groups.flat_map(|(at, group)| number(at, &group.items));
        let chunks = chunks.filter(move |(_, chunk)| test(chunk.summary()));
        let records = chunks.flat_map(|(at, chunk)| number(at, &chunk.items));
        let records = records.filter(move |(_, partition)| test(partition.summary()));
        records.map(|(at, partition)| (PartitionId::from_index(at), partition))
    }

    /// Replaces each chunk with the corresponding chunk of `other` if `is_same` holds for all of
    /// their records.
    pub(in crate::state) fn share_with(
        &mut self,
        other: &Self,
        is_same: impl Fn(&Partition, &Partition) -> bool,
    ) {
        let known = self.clone();
        for (group, ours, theirs) in unshared(0, &known.groups, &other.groups) {
            for (at, is, was) in unshared(0, &ours.items, &theirs.items) {
                let mut records = is.items.iter().zip(&was.items);
                if is.items.len() == was.items.len() && records.all(|(a, b)| is_same(a, b)) {
                    let group = Arc::make_mut(&mut Arc::make_mut(&mut self.groups)[group]);
                    *group.change(at) = Arc::clone(&theirs.items[at]);
                }
            }
        }
    }

    /// Returns in order the records that may differ from those in `before`, each with its record in
    /// `before`.
    pub fn unshared<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (PartitionId, &'a Partition, &'a Partition)> {
        let groups = unshared(0, &self.groups, &before.groups);
        let chunks = groups.flat_map(|(at, is, was)| unshared(at, &is.items, &was.items));
        let records = chunks.flat_map(|(at, is, was)| number(at, &is.items).zip(&was.items));
        records.map(|((at, is), was)| (PartitionId::from_index(at), is, was))
    }
}

/// Returns the items of the chunk or group at index `part`, each with its index among all items of
/// its level.
fn number<T>(part: usize, items: &[T]) -> impl Iterator<Item = (usize, &T)> {
    (part * WIDTH..).zip(items)
}

/// Returns the items of the part at index `part` that are not the same allocation in `before`, each
/// with its index among all items of its level.
fn unshared<'a, T>(
    part: usize,
    items: &'a [Arc<T>],
    before: &'a [Arc<T>],
) -> impl Iterator<Item = (usize, &'a T, &'a T)> {
    let pairs = number(part, items).zip(before);
    let unshared = pairs.filter(|((_, is), was)| !Arc::ptr_eq(is, was));
    unshared.map(|((at, is), was)| (at, &**is, &**was))
}

impl From<Vec<Partition>> for Partitions {
    fn from(records: Vec<Partition>) -> Self {
        let len = records.len();
        Self {
            groups: Arc::new(share(share(records))),
            len,
        }
    }
}

fn share<T>(items: Vec<T>) -> Vec<Arc<Shared<T>>> {
    let parts = items.len().div_ceil(WIDTH);
    let mut items = items.into_iter();
    let part = |_| Arc::new(Shared::new(items.by_ref().take(WIDTH).collect()));
    (0..parts).map(part).collect()
}

impl Index<usize> for Partitions {
    type Output = Partition;

    fn index(&self, index: usize) -> &Partition {
        let group = &self.groups[index / WIDTH / WIDTH];
        &group.items[index / WIDTH % WIDTH].items[index % WIDTH]
    }
}

/// Copies the chunk of the record first if another state shares it.
impl IndexMut<usize> for Partitions {
    fn index_mut(&mut self, index: usize) -> &mut Partition {
        let groups = Arc::make_mut(&mut self.groups);
        let group = Arc::make_mut(&mut groups[index / WIDTH / WIDTH]);
        let chunk = Arc::make_mut(group.change(index / WIDTH % WIDTH));
        chunk.change(index % WIDTH)
    }
}

impl PartialEq for Partitions {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.unshared(other).all(|(_, is, was)| is == was)
    }
}

impl Eq for Partitions {}

impl fmt::Debug for Partitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

/// Serializes the partitions as a list of records.
impl Serialize for Partitions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

impl<'de> Deserialize<'de> for Partitions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::from)
    }
}

impl<'a> IntoIterator for &'a Partitions {
    type Item = &'a Partition;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

/// The records of all partitions in order: see [`Partitions::iter`].
#[derive(Clone, Debug)]
pub struct Iter<'a> {
    groups: core::slice::Iter<'a, Arc<Group>>,
    chunks: core::slice::Iter<'a, Arc<Chunk>>,
    records: core::slice::Iter<'a, Partition>,
    left: usize,
}

impl<'a> Iterator for Iter<'a> {
    type Item = &'a Partition;

    fn next(&mut self) -> Option<&'a Partition> {
        loop {
            if let Some(partition) = self.records.next() {
                self.left -= 1;
                return Some(partition);
            }
            match self.chunks.next() {
                Some(chunk) => self.records = chunk.items.iter(),
                None => self.chunks = self.groups.next()?.items.iter(),
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl ExactSizeIterator for Iter<'_> {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RaftId;

    fn settled(count: usize) -> Partitions {
        let record = Partition {
            primary: Some(RaftId(1)),
            ..Partition::default()
        };
        vec![record; count].into()
    }

    #[test]
    fn a_change_copies_one_chunk_and_unshared_finds_it() {
        for count in [1, WIDTH, WIDTH + 1, 5 * WIDTH - 1, 2 * WIDTH * WIDTH + 1] {
            let before = settled(count);
            assert_eq!((before.iter().count(), before.iter().len()), (count, count));
            assert!(before.get(count).is_none());
            assert_eq!(before.unsettled().count(), 0);
            let mut after = before.clone();
            let last = count - 1;
            after[last].epoch = Epoch(7);
            after[last].primary = None;
            assert!(after != before && before[last].epoch == Epoch(0));
            let ids = |ids: Vec<PartitionId>| ids.iter().map(|id| id.index()).collect::<Vec<_>>();
            assert_eq!(ids(after.unsettled().map(|(id, _)| id).collect()), [last]);
            let unshared = after.unshared(&before).filter(|(_, is, was)| is != was);
            assert_eq!(ids(unshared.map(|(id, ..)| id).collect()), [last]);
            assert!(after.unshared(&before).count() <= WIDTH);
            let newer = |epoch| after.newer_than(Epoch(epoch)).count();
            assert_eq!((newer(6), newer(7)), (1, 0));
            assert_eq!(
                Partitions::unplaced(count),
                vec![Partition::UNPLACED; count].into()
            );
            after[last] = before[last].clone();
            assert_eq!((&after, after.unsettled().count()), (&before, 0));
        }
    }
}
