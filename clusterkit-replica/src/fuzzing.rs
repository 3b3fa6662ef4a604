//! Opens the WAL for the target `wal` in `fuzz/`. Not part of the public interface.

use std::sync::Arc;

use clusterkit::Execution;
use clusterkit::disk::Directory;
use clusterkit::storage::StorageError;

use crate::persist::wal::{self, Wal};
use crate::persist::writer::Disk;

/// The name of the WAL.
pub const FILE: &str = wal::FILE;

/// Appends `records` with valid checksums, whatever they contain.
pub fn append(directory: &Arc<dyn Directory>, records: &[&[u8]]) -> Result<(), StorageError> {
    let wal = Wal::open(directory, |_| Ok(()))?;
    records.iter().try_for_each(|it| wal.append(it))?;
    // A replay reads all zeros after the last record, which would take most of the time.
    let file = directory.open(FILE);
    let cut = file.and_then(|it| it.map_or(Ok(()), |it| it.set_len(wal.size() + 1_024)));
    cut.map_err(|source| StorageError::of_file(&wal.path(), source))
}

/// Returns the records without decoding them.
pub fn records(directory: &Arc<dyn Directory>) -> Result<Vec<Vec<u8>>, StorageError> {
    let mut records = Vec::new();
    Wal::open(directory, |record| {
        records.push(record.to_vec());
        Ok(())
    })?;
    Ok(records)
}

/// Opens the WAL as a node does at startup.
pub fn replay(directory: &Arc<dyn Directory>) -> Result<(), StorageError> {
    Disk::open(directory, Execution::Inline, &|_| Ok(())).map(drop)
}
