//! Adds checksums to the records that were written by a build without checksums.
//!
//! Such a build changes the position of a partition, but not the position up to which its checksums
//! are valid. The records themselves stay as they are, so a start that is interrupted here
//! continues with the partitions that are left.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use clusterkit::id::{Epoch, PartitionId};
use redb::{Durability, ReadableTable as _};

use crate::on_disk::database::{CHECKSUMMED, POSITIONS, Positions, commit_durably};
use crate::on_disk::records::{Fault, Tables, checksum};
use crate::position::Position;

/// How many checksums one transaction adds.
const BATCH_RECORDS: usize = 4_096;

/// An fsync follows after this many records.
const UNSYNCED_MAX: usize = 64 * BATCH_RECORDS;

/// Brings all checksums up to date, but leaves the final fsync to the caller. Returns the position
/// of each partition.
pub(super) fn add_checksums(
    database: &mut redb::Database,
) -> Result<BTreeMap<PartitionId, Position>, Fault> {
    let mut positions = read(database, POSITIONS)?;
    if positions == read(database, CHECKSUMMED)? {
        return Ok(positions);
    }
    tracing::info!("adding checksums to replica.store, which reads the whole file");
    // Damage must not get a valid checksum.
    database.check_integrity()?;
    positions = read(database, POSITIONS)?;
    let checksummed = read(database, CHECKSUMMED)?;
    let mut unsynced = 0;
    for &partition in BTreeSet::from_iter(positions.keys().chain(checksummed.keys())) {
        let position = positions.get(&partition).copied();
        if position != checksummed.get(&partition).copied() {
            add_to_partition(database, partition, position, &mut unsynced)?;
        }
    }
    Ok(positions)
}

fn read(
    database: &redb::Database,
    table: Positions,
) -> Result<BTreeMap<PartitionId, Position>, Fault> {
    let transaction = database.begin_write()?;
    let mut positions = BTreeMap::new();
    for row in transaction.open_table(table)?.iter()? {
        let (partition, position) = row?;
        let (epoch, seq) = position.value();
        let epoch = Epoch(epoch);
        positions.insert(PartitionId(partition.value()), Position { epoch, seq });
    }
    Ok(positions)
}

fn add_to_partition(
    database: &redb::Database,
    partition: PartitionId,
    position: Option<Position>,
    unsynced: &mut usize,
) -> Result<(), Fault> {
    let tables = Tables::of(partition);
    let mut transaction = database.begin_write()?;
    transaction.delete_table(tables.checksums())?;
    transaction
        .open_table(CHECKSUMMED)?
        .remove(partition.value())?;
    let mut next_key = Some(Vec::new());
    while let Some(start) = next_key.take() {
        let mut records = tables.open(&transaction)?;
        for (count, record) in records.data.range(&start[..]..)?.enumerate() {
            let (key, value) = record?;
            if count == BATCH_RECORDS {
                next_key = Some(key.value().to_vec());
                break;
            }
            let checksum = checksum(key.value(), value.value());
            records.checksums.insert(Cow::from(key.value()), checksum)?;
            *unsynced += 1;
        }
        drop(records);
        if let Some(Position { epoch, seq }) = position.filter(|_| next_key.is_none()) {
            let mut checksummed = transaction.open_table(CHECKSUMMED)?;
            checksummed.insert(partition.value(), (epoch.value(), seq))?;
        }
        if *unsynced >= UNSYNCED_MAX {
            *unsynced = 0;
            commit_durably(transaction)?;
        } else {
            transaction.set_durability(Durability::None)?;
            transaction.commit()?;
        }
        transaction = database.begin_write()?;
    }
    Ok(())
}
