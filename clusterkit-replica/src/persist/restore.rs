//! Gives a store its data back at the start of a node, or checks the data that the store has kept itself.

use std::collections::BTreeMap;

use bytes::Bytes;
use clusterkit::PartitionId;
use clusterkit_raft::codec;

use crate::persist::wal::FILE;
use crate::persist::writer::Stored;
use crate::position::Position;
use crate::store::{Store, StoreError};

/// What an operator can do about a store that does not fit the file.
const ADVICE: &str = "start the node with the store and the data directory that belong together";

/// Lets `store` have the data of `copies`. It is not changed if it does not fit them, or cannot read their operations.
pub(crate) fn restore<S: Store>(
    store: &S,
    copies: &mut BTreeMap<PartitionId, Stored>,
) -> Result<(), StoreError> {
    let unreadable = |partition, error: StoreError| {
        format!("the program cannot read its data of partition {partition}: {error}")
    };
    for (&partition, copy) in &mut *copies {
        for op in copy.entries.iter().filter_map(|entry| entry.2.as_deref()) {
            let read = codec::decode::<S::Op>("operation", op);
            read.map_err(|error| unreadable(partition, error.into()))?;
        }
        let kept = store.kept(partition);
        copy.applied = kept.filter(|kept| continues(copy, *kept));
        let last = Position {
            epoch: copy.entries.last().map_or(copy.position.epoch, |it| it.0),
            seq: copy.position.seq + copy.entries.len() as u64,
        };
        let is_newer = kept > Some(last) && !copy.was_emptied;
        if is_newer || (copy.is_in_store && copy.applied.is_none()) {
            let has = kept.map_or_else(|| String::from("nothing"), |it| format!("operation {it}"));
            let (after, count) = (copy.position, copy.entries.len());
            return Err(format!(
                "the store has kept {has} of partition {partition}, but {FILE} has only the {count} entries after \
                 operation {after}: {ADVICE}; if other nodes have all copies, you can also move the store and {FILE} aside"
            )
            .into());
        }
    }
    for (&partition, copy) in copies {
        let pages = std::mem::take(&mut copy.pages);
        if copy.applied.is_none() {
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

/// Returns whether the log of `copy` continues data that ends with the operation `kept`.
fn continues(copy: &Stored, kept: Position) -> bool {
    let mut log = copy.entries.iter().zip(copy.position.seq + 1..);
    // Pages may bring the position with them, before the last page has arrived.
    (copy.is_in_store && kept == copy.position)
        || log.any(|(entry, seq)| (entry.0, seq) == (kept.epoch, kept.seq))
}

/// Checks that `store` has kept nothing of `partitions`, of which the file knows nothing.
pub(crate) fn expect_empty(
    store: &impl Store,
    mut partitions: impl Iterator<Item = PartitionId>,
) -> Result<(), StoreError> {
    match partitions.find_map(|it| Some((it, store.kept(it)?))) {
        Some((partition, kept)) => Err(format!(
            "the store has kept operation {kept} of partition {partition}, but {FILE} is missing, damaged or from \
             another cluster: {ADVICE}; if other nodes have all copies, you can also move the store aside"
        )
        .into()),
        None => Ok(()),
    }
}
