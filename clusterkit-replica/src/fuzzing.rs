//! Exposes the WAL and the text encoding of cursors to the targets in `fuzz/`. Not part of the
//! public interface.

use std::sync::Arc;

use clusterkit::disk::Directory;
use clusterkit::options::Execution;
use clusterkit::storage::StorageError;

use crate::error::Error;
use crate::feed::cursor::{Bookmark, checksum};
use crate::persist::wal::{self, Wal};
use crate::persist::writer::Disk;

/// The name of the WAL.
pub const FILE: &str = wal::FILE;

/// Appends `records` with valid checksums, whatever they contain.
pub fn append(directory: &Arc<dyn Directory>, records: &[&[u8]]) -> Result<(), StorageError> {
    let wal = Wal::open(directory, |_| Ok(()))?;
    records.iter().try_for_each(|record| wal.append(record))?;
    // Truncate the file, because a replay reads all the zeros after the last record, which would
    // take most of the fuzzer's time.
    let file = directory.open(FILE);
    let cut =
        file.and_then(|opened| opened.map_or(Ok(()), |file| file.set_len(wal.size() + 1_024)));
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

/// Returns `content` with a valid checksum, as the text of a cursor or of a bookmark's key.
#[must_use]
pub fn seal(content: &[u8]) -> String {
    data_encoding::BASE64URL_NOPAD.encode(&[content, &checksum(content)].concat())
}

/// Parses a bookmark, and returns its text again.
pub fn rewrite_bookmark(text: &str) -> Result<String, Error> {
    Ok(text.parse::<Bookmark>()?.to_string())
}
