//! [`Buffer`]: the write buffer (memtable) of an [`OnDisk`](crate::OnDisk) store. Sans-IO;
//! `database` flushes it.
//!
//! A flush *freezes* the changes of a few partitions, and writes them in key order. Later changes
//! go to a new layer above the frozen one, so they do not wait. A read looks at both layers, and
//! then at the file.

use std::collections::BTreeMap;
use std::iter::from_fn;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use clusterkit::id::PartitionId;
use clusterkit_core::planted;

use crate::on_disk::records::{Fault, Scan};
use crate::position::Position;

/// What a change takes in memory besides its key and its value.
const CHANGE_BYTES: usize = 112;

/// The minimum that a partition adds to a flush: one page.
const PARTITION_MIN_BYTES: usize = 4 << 10;

/// A partition is flushed in one transaction, so its flush is due at this size, however much room
/// the buffer has.
const PARTITION_MAX_BYTES: usize = 2 << 20;

/// A partition's flush is also due when scans have skipped this many bytes of deleted records,
/// which takes about as long as a flush. Otherwise an application that keeps a queue would scan all
/// its tombstones to find each next item.
const SKIPPED_MAX_BYTES: usize = 8 << 20;

/// The number of bytes that a skipped tombstone counts as, in addition to the record that it hides.
const TOMBSTONE_BYTES: usize = 1 << 10;

#[derive(Default)]
pub(super) struct Buffer {
    partitions: BTreeMap<PartitionId, Layers>,
    /// The size of all layers.
    bytes: usize,
    /// Flushes take the partitions in turn, from this number on.
    next: u32,
}

#[derive(Default)]
struct Layers {
    active: Arc<Changes>,
    frozen: Option<Frozen>,
    /// The last operation in `active`, if it has any.
    position: Option<Position>,
    /// Why `frozen` could not be written. The partition stays readable, and takes no further
    /// operation.
    fault: Option<Fault>,
}

/// The changes of a partition up to `position`, on their way to the file.
#[derive(Clone)]
pub(super) struct Frozen {
    pub(super) partition: PartitionId,
    pub(super) position: Position,
    pub(super) changes: Arc<Changes>,
}

impl Buffer {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the layers of `partition`, the newest first.
    pub(super) fn layers(&self, partition: PartitionId) -> Vec<Arc<Changes>> {
        let layers = self.partitions.get(&partition).into_iter();
        layers
            .flat_map(|layers| {
                [&layers.active]
                    .into_iter()
                    .chain(layers.frozen.as_ref().map(|frozen| &frozen.changes))
            })
            .cloned()
            .collect()
    }

    /// Returns whether `partition` has operations that the file lacks, or why they cannot be
    /// flushed.
    pub(super) fn is_dirty(&self, partition: PartitionId) -> Result<bool, Fault> {
        let layers = self.partitions.get(&partition);
        layers.map_or(Ok(false), |layers| {
            layers.fault.clone().map_or(Ok(true), Err)
        })
    }

    /// Adds the `changes` of the operations up to `position`.
    pub(super) fn add(
        &mut self,
        partition: PartitionId,
        position: Position,
        changes: Changes,
    ) -> Result<(), Fault> {
        self.is_dirty(partition)?;
        let layers = self.partitions.entry(partition).or_default();
        // This copies the layer only if a snapshot shares it.
        let active = Arc::make_mut(&mut layers.active);
        self.bytes -= active.bytes;
        for (key, value) in changes.records {
            active.set(key, value);
        }
        self.bytes += active.bytes;
        layers.position = Some(position);
        Ok(())
    }

    /// Returns the partitions that can be flushed, starting at `first` and wrapping around.
    fn in_turn(&self, first: PartitionId) -> impl Iterator<Item = (PartitionId, &Changes)> {
        let all = self
            .partitions
            .range(first..)
            .chain(self.partitions.range(..first));
        all.filter(|(_, layers)| layers.fault.is_none())
            .map(|(partition, layers)| (*partition, &*layers.active))
    }

    /// Returns the partition with which a flush should begin, if one is due or the buffer has more
    /// than `max_bytes`.
    pub(super) fn due(&self, max_bytes: usize) -> Option<PartitionId> {
        let candidates = || self.in_turn(PartitionId(self.next));
        let urgent = candidates().find(|(_, changes)| {
            changes.bytes > PARTITION_MAX_BYTES
                || changes.skipped_bytes.load(Ordering::Relaxed) > SKIPPED_MAX_BYTES
        });
        Some(
            urgent
                .or_else(|| candidates().next().filter(|_| self.bytes > max_bytes))?
                .0,
        )
    }

    /// Freezes partitions from `first` on, until they have `enough_bytes`. A partition that is
    /// already frozen stays as it is.
    pub(super) fn freeze(&mut self, first: PartitionId, enough_bytes: usize) {
        let mut chosen = Vec::new();
        let mut bytes = 0;
        for (partition, changes) in self.in_turn(first) {
            chosen.push(partition);
            bytes += changes.bytes.max(PARTITION_MIN_BYTES);
            if bytes >= enough_bytes {
                break;
            }
        }
        for partition in chosen {
            self.next = partition.value().wrapping_add(1);
            if let Some(layers) = self.partitions.get_mut(&partition)
                && layers.frozen.is_none()
            {
                layers.frozen = layers.position.take().map(|position| Frozen {
                    partition,
                    position,
                    changes: std::mem::take(&mut layers.active),
                });
            }
        }
    }

    /// Returns the changes that wait for [`Self::end_flush`].
    pub(super) fn frozen(&self) -> Vec<Frozen> {
        let sound = self
            .partitions
            .values()
            .filter(|layers| layers.fault.is_none());
        sound.filter_map(|layers| layers.frozen.clone()).collect()
    }

    /// Records whether the file has the frozen changes of `partition`.
    pub(super) fn end_flush(&mut self, partition: PartitionId, result: Result<(), Fault>) {
        let Some(layers) = self.partitions.get_mut(&partition) else {
            return;
        };
        layers.fault = result.err();
        if layers.fault.is_none() {
            self.bytes -= layers
                .frozen
                .take()
                .map_or(0, |frozen| frozen.changes.bytes);
            if layers.position.is_none() {
                self.remove(partition);
            }
        }
    }

    pub(super) fn remove(&mut self, partition: PartitionId) {
        self.bytes -= self
            .layers(partition)
            .iter()
            .map(|layer| layer.bytes)
            .sum::<usize>();
        self.partitions.remove(&partition);
    }
}

/// The new value of a key. `None` is a tombstone: the key was deleted.
pub(super) type Change = Option<Arc<[u8]>>;

/// New values by key.
#[derive(Clone, Default)]
pub(super) struct Changes {
    records: BTreeMap<Arc<[u8]>, Change>,
    bytes: usize,
    skipped_bytes: Arc<AtomicUsize>,
}

impl Changes {
    /// Sets the change of `key`, and returns the change that it replaces.
    pub(super) fn set(&mut self, key: Arc<[u8]>, value: Change) -> Option<Change> {
        let key_bytes = key.len();
        self.bytes += Self::size(key_bytes, value.as_deref());
        let replaced = self.records.insert(key, value)?;
        self.bytes -= Self::size(key_bytes, replaced.as_deref());
        Some(replaced)
    }

    /// Removes the change of `key`.
    pub(super) fn forget(&mut self, key: &[u8]) {
        if let Some(change) = self.records.remove(key) {
            self.bytes -= Self::size(key.len(), change.as_deref());
        }
    }

    fn size(key_bytes: usize, value: Option<&[u8]>) -> usize {
        CHANGE_BYTES + key_bytes + value.map_or(0, <[u8]>::len)
    }

    /// Returns the change of `key`, if there is one.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Change> {
        self.records.get(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.records
            .iter()
            .map(|(key, value)| (&**key, value.as_deref()))
    }

    /// Returns the size of the keys and values.
    pub(super) fn data_bytes(&self) -> usize {
        self.bytes - CHANGE_BYTES * self.records.len()
    }

    /// Returns the records of `older`, which is a scan from `start` on, with these changes applied
    /// to them.
    pub(super) fn overlay<'a>(&'a self, start: &[u8], older: Scan<'a>) -> Scan<'a> {
        planted!(ScanSkipsBuffer => return older);
        let newer = self
            .records
            .range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let mut sources = Some((newer.peekable(), older.peekable()));
        Box::new(from_fn(move || {
            let (newer, older) = sources.as_mut()?;
            loop {
                let old_key = match older.peek() {
                    Some(Ok((key, _))) => Some(key.as_slice()),
                    Some(Err(_)) => return sources.take()?.1.next(),
                    None => None,
                };
                let Some((key, value)) =
                    newer.next_if(|(key, _)| old_key.is_none_or(|old| key[..] <= *old))
                else {
                    return older.next();
                };
                let hidden = if old_key == Some(key) {
                    older.next()
                } else {
                    None
                };
                if let Some(value) = value {
                    return Some(Ok((key.to_vec(), value.to_vec())));
                }
                let hidden_bytes = hidden
                    .and_then(Result::ok)
                    .map_or(0, |(_, value)| value.len());
                self.skipped_bytes
                    .fetch_add(TOMBSTONE_BYTES + hidden_bytes, Ordering::Relaxed);
            }
        }))
    }
}
