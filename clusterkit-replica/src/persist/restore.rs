//! Restores the store from the WAL at startup, or checks that a durable store matches the WAL.

use std::collections::BTreeMap;

use bytes::Bytes;
use clusterkit::PartitionId;
use clusterkit_raft::codec;

use crate::persist::record::Recovered;
use crate::persist::wal::FILE;
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::store::{Store, StoreError};

/// What an operator can do about a store that does not match the WAL.
const ADVICE: &str = "start the node with the store and the data directory that belong together";

/// Restores `replicas` into `store`. Changes nothing if the store does not match them, or cannot decode their
/// operations.
pub(crate) fn restore<S: Store>(
    store: &S,
    replicas: &mut BTreeMap<PartitionId, Recovered>,
) -> Result<(), StoreError> {
    let unreadable = |partition, error: StoreError| {
        format!("the application cannot read its data of partition {partition}: {error}")
    };
    for (&partition, replica) in &mut *replicas {
        for op in replica.entries.iter().filter_map(Entry::op) {
            let read = codec::decode::<S::Op>("operation", op);
            read.map_err(|error| unreadable(partition, error.into()))?;
        }
        let kept = store.kept(partition);
        replica.applied = kept.filter(|kept| continues(replica, *kept));
        let last = Position {
            epoch: replica
                .entries
                .last()
                .map_or(replica.position.epoch, Entry::epoch),
            seq: replica.position.seq + replica.entries.len() as u64,
        };
        let is_newer = kept > Some(last) && !replica.was_emptied;
        if is_newer || (replica.is_in_store && replica.applied.is_none()) {
            let has = kept.map_or_else(|| String::from("nothing"), |it| format!("operation {it}"));
            let (after, count) = (replica.position, replica.entries.len());
            return Err(format!(
                "the store has kept {has} of partition {partition}, but {FILE} has only the {count} entries after \
                 operation {after}: {ADVICE}; if other nodes have all partitions, you can also move the store and {FILE} aside"
            )
            .into());
        }
    }
    for (&partition, replica) in replicas {
        let pages = std::mem::take(&mut replica.pages);
        if replica.applied.is_none() {
            fill(store, partition, pages).map_err(|error| unreadable(partition, error))?;
        }
    }
    Ok(())
}

/// Replaces the data of `partition` in `store` by the `pages` of a snapshot.
pub(crate) fn fill(
    store: &impl Store,
    partition: PartitionId,
    pages: Vec<Bytes>,
) -> Result<(), StoreError> {
    store.clear(partition)?;
    let mut pages = pages.into_iter();
    pages.try_for_each(|page| store.restore(partition, page))
}

/// Returns whether the log of `replica` continues data that ends with the operation `kept`.
fn continues(replica: &Recovered, kept: Position) -> bool {
    let mut log = replica.entries.iter().zip(replica.position.seq + 1..);
    // Pages may bring the position with them, before the last page has arrived.
    (replica.is_in_store && kept == replica.position)
        || log.any(|(entry, seq)| (entry.epoch(), seq) == (kept.epoch, kept.seq))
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
