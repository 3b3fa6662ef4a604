//! Restores the store from the WAL at startup, or checks that a durable store matches the WAL.
//!
//! This is the second pass over the WAL, after `index`. It has one record in memory at a time, and applies committed
//! entries as it meets them. Of each log, only the tail stays in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use clusterkit::PartitionId;

use crate::persist::index::Indexed;
use crate::persist::record::{self, Change};
use crate::persist::spool::Spool;
use crate::persist::wal::FILE;
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::protocol::log::{Entry, Log};
use crate::store::{Store, StoreError, decode_write};

/// What an operator can do about a store that does not match the WAL.
const ADVICE: &str = "start the node with the store and the data directory that belong together";

/// A replica during the second pass.
struct Replay {
    index: Indexed,
    log: Log,
    /// The last entry that the store has.
    applied: Position,
    /// Whether the store takes the snapshot from the WAL.
    needs_snapshot: bool,
}

/// Restores the replicas of the WAL into `store`, and returns them. Changes nothing if the store does not match them,
/// or cannot decode their operations.
pub(crate) fn restore(
    store: &impl Store,
    disk: &Disk,
    indexed: BTreeMap<PartitionId, Indexed>,
) -> Result<BTreeMap<PartitionId, ReplicaState>, StoreError> {
    let mut spools = match store.keeps_snapshots() {
        true => disk.spools.recover()?,
        false => Vec::new(),
    };
    let mut replicas = BTreeMap::new();
    for (partition, index) in indexed {
        let is_spooled = spools.iter().any(|it| it.has(partition, index.position));
        replicas.insert(partition, Replay::new(store, partition, index, is_spooled)?);
    }
    for (&partition, replica) in replicas.iter().filter(|(_, it)| it.needs_snapshot) {
        let Indexed {
            position,
            is_in_store,
            ..
        } = replica.index;
        let spool = spools
            .iter_mut()
            .find(|it| is_in_store && it.has(partition, position));
        refill(store, partition, position, spool).map_err(|error| unreadable(partition, &error))?;
    }
    spools.into_iter().for_each(Spool::delete);

    let (mut reader, mut number, count) = (disk.wal().reader()?, 0, replicas.len());
    while let Some(bytes) = reader.read()? {
        let changes = record::decode(&bytes)?;
        drop(bytes);
        for change in changes {
            number += 1;
            let (Change::Log(partition, ..)
            | Change::Data(partition, ..)
            | Change::Again(partition, ..)) = change
            else {
                continue;
            };
            let replica = replicas.get_mut(&partition);
            let Some(replica) = replica.filter(|it| it.index.since <= number) else {
                continue;
            };
            match change {
                Change::Log(_, after, entries) => {
                    replica.append(store, partition, (number, after), entries)?;
                    replica
                        .log
                        .trim(replica.committed().min(replica.applied.seq), count);
                }
                Change::Data(_, position, _, pages) | Change::Again(_, position, _, pages)
                    if replica.needs_snapshot =>
                {
                    let filled = fill(store, partition, position, pages);
                    filled.map_err(|error| unreadable(partition, &error))?;
                }
                _ => {}
            }
        }
    }
    let finish = |(partition, replica): (_, Replay)| Ok((partition, replica.finish(partition)?));
    replicas.into_iter().map(finish).collect()
}

impl Replay {
    /// Checks that `store` matches `index`. If `is_spooled`, a spool file has the snapshot.
    fn new(
        store: &impl Store,
        partition: PartitionId,
        index: Indexed,
        is_spooled: bool,
    ) -> Result<Self, StoreError> {
        if let Some((_, error)) = &index.unreadable {
            return Err(unreadable(partition, error));
        }
        let kept = store.kept(partition);
        // Pages may bring the position with them, before the last page has arrived.
        let applied = kept.filter(|kept| {
            (index.is_in_store && !is_spooled && *kept == index.position) || index.has_entry(*kept)
        });
        let is_newer = kept > Some(index.last()) && !index.was_emptied;
        let is_mismatch = is_newer || (index.is_in_store && applied.is_none());
        if is_mismatch && !(index.is_in_store && is_spooled) {
            let has = kept.map_or_else(|| String::from("nothing"), |it| format!("operation {it}"));
            let (after, count) = (index.position, index.count);
            return Err(format!(
                "the store has kept {has} of partition {partition}, but {FILE} has only the {count} entries after \
                 operation {after}: {ADVICE}; if other nodes have all partitions, you can also move the store and {FILE} aside"
            )
            .into());
        }
        let mut log = Log::after(index.position);
        log.advance_time(index.time);
        Ok(Self {
            log,
            applied: applied.unwrap_or(index.position),
            needs_snapshot: applied.is_none(),
            index,
        })
    }

    /// Returns the last entry that is known to be committed.
    fn committed(&self) -> u64 {
        let committed = self.index.checkpoint.map(|it| it.committed);
        let committed = committed.filter(|it| self.index.has_entry(*it));
        committed.map_or(0, |it| it.seq)
    }

    /// Appends those `entries` of the change `number` that no later change replaces, and applies the committed ones.
    fn append(
        &mut self,
        store: &impl Store,
        partition: PartitionId,
        (number, after): (u64, u64),
        entries: Vec<Entry>,
    ) -> Result<(), StoreError> {
        let last_valid = self.index.position.seq + self.index.surviving(number);
        let (committed, mut writes) = (self.committed(), Vec::new());
        for entry in entries.into_iter().skip(self.index.covered(after)) {
            let (epoch, seq) = (entry.epoch(), self.log.last().seq + 1);
            if seq > last_valid {
                break;
            }
            if self.applied.seq < seq && seq <= committed {
                self.applied = Position { epoch, seq };
                let op = entry.op();
                writes.extend(op.and_then(|op| decode_write(partition, self.applied, entry.1, op)));
            }
            self.log.push(entry);
        }
        // The node starts without a damaged replica, and fetches it again.
        let is_damaged = || store.damaged().contains(&partition);
        if writes.is_empty() || is_damaged() {
            return Ok(());
        }
        match store.apply_batch(partition, writes) {
            Err(error) if !is_damaged() => Err(error),
            _ => Ok(()),
        }
    }

    fn finish(self, partition: PartitionId) -> Result<ReplicaState, StoreError> {
        let (found, expected) = (self.log.last(), self.index.last());
        if found != expected {
            return Err(format!(
                "{FILE} has changed while it was read: partition {partition} ends at {found}, not at {expected}"
            )
            .into());
        }
        let base = self.log.base();
        let mut replica = ReplicaState::from_wal(base, self.log.slice(base.seq, usize::MAX));
        replica.advance_time(self.log.time());
        replica.set_applied(self.applied);
        replica.set_quorum(self.index.quorum);
        replica.restore_checkpoint(self.index.checkpoint);
        Ok(replica)
    }
}

/// Empties `partition`, and restores the snapshot at `position` if it is in a `spool`.
fn refill(
    store: &impl Store,
    partition: PartitionId,
    position: Position,
    spool: Option<&mut Spool>,
) -> Result<(), StoreError> {
    store.clear(partition)?;
    let Some(spool) = spool else { return Ok(()) };
    while let Some(page) = spool.next_page()? {
        store.restore(partition, page)?;
    }
    store.keep_snapshot(partition, position)
}

/// Restores the `pages` of the snapshot at `position` into the empty `partition`.
fn fill(
    store: &impl Store,
    partition: PartitionId,
    position: Position,
    pages: Vec<Bytes>,
) -> Result<(), StoreError> {
    let is_kept = store.keeps_snapshots() && !pages.is_empty();
    for page in pages {
        store.restore(partition, page)?;
    }
    match is_kept {
        true => store.keep_snapshot(partition, position),
        false => Ok(()),
    }
}

fn unreadable(partition: PartitionId, error: &dyn std::fmt::Display) -> StoreError {
    format!("the application cannot read its data of partition {partition}: {error}").into()
}

/// Checks that `store` has no durable data of `partitions`, of which the WAL knows nothing.
pub(crate) fn expect_empty(
    store: &impl Store,
    mut partitions: impl Iterator<Item = PartitionId>,
) -> Result<(), StoreError> {
    match partitions.find_map(|it| Some((it, store.kept(it)?))) {
        Some((partition, kept)) => Err(format!(
            "the store has kept operation {kept} of partition {partition}, but {FILE} is missing, damaged or from \
             another cluster: {ADVICE}; if other nodes have all partitions, you can also move the store aside"
        )
        .into()),
        None => Ok(()),
    }
}
