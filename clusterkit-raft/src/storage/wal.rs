//! The WAL in front of the database of `redb.rs`. An append to the WAL costs only a fraction of a
//! database transaction.
//!
//! The WAL has the entries and metadata that were written since the last transaction, which
//! [`Recent`] keeps in memory too. Each transaction is a numbered checkpoint that includes all of
//! these writes. A record names the checkpoint that it follows, so the next checkpoint makes the
//! record obsolete.
//!
//! The file has a fixed length. So an append needs no additional disk space, and a truncated file
//! is not mistaken for a torn write.
//!
//! Records that were zeroed by damage look as if they were never written. So a second file names
//! the last durable record. That file is written after each fsync of the WAL, and needs no fsync
//! itself: it may lag after a power failure, but is never ahead.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use clusterkit_base::disk::wal::{HEADER_BYTES, Tail};
use clusterkit_base::disk::{Directory, DiskFile};
use clusterkit_base::storage::{StorageError, WriteOp};
use clusterkit_core::planted;
use redb::StorageBackend;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::file::{Backend, is_full};
use crate::frames::codec;

pub(super) const FILE: &str = "clusterkit.wal";
const NEW_FILE: &str = "clusterkit.wal.new";
/// Names the last durable record.
pub(super) const END_FILE: &str = "clusterkit.wal.end";
/// Exists from the discovery of lost records until the member has rejoined its cluster.
pub(super) const LOST_FILE: &str = "clusterkit.wal.lost";

/// The length of the WAL file. A checkpoint of its whole content must fit into the space that the
/// ballast file reserves.
const FILE_BYTES: usize = 256 << 10;

/// A batch larger than this bypasses the WAL, and is written directly to the database.
const BATCH_MAX_BYTES: usize = FILE_BYTES / 4;

/// The last bytes of every record. They distinguish a write that failed halfway from a record that
/// was damaged.
const END: &[u8] = b"\xfe\xfd\xfb\xf7";

/// This many low bits of a checkpoint's number are a counter. The other bits identify the process
/// that began to use the WAL.
const COUNT_BITS: u32 = 36;

/// The writes that follow a checkpoint: either the writes of one WAL record, or the writes of all
/// records together.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Recent {
    pub(super) checkpoint: u64,
    pub(super) log: BTreeMap<u64, Bytes>,
    pub(super) meta: BTreeMap<String, Bytes>,
}

impl Recent {
    pub(super) const fn after(checkpoint: u64) -> Self {
        Self {
            checkpoint,
            log: BTreeMap::new(),
            meta: BTreeMap::new(),
        }
    }

    /// Returns the start of a new WAL, for the process with this stored identity.
    pub(super) fn first(identity: &[u8]) -> Self {
        Self::after(xxh3_64(identity) << COUNT_BITS)
    }

    /// Returns the WAL record for `batch`, or `None` if the batch needs a database transaction.
    pub(super) fn of(checkpoint: u64, batch: &[WriteOp]) -> Option<Self> {
        let mut record = Self::after(checkpoint);
        for op in batch {
            match op {
                WriteOp::Append(entry) => record.log.insert(entry.index, entry.bytes.clone()),
                WriteOp::SetMeta { key, value } => record.meta.insert((*key).into(), value.clone()),
                _ => return None,
            };
        }
        if batch.iter().map(WriteOp::size).sum::<usize>() <= BATCH_MAX_BYTES {
            Some(record)
        } else {
            None
        }
    }

    pub(super) fn add(&mut self, record: Self) {
        self.log.extend(record.log);
        self.meta.extend(record.meta);
    }
}

#[derive(Debug)]
pub(super) struct Wal {
    tail: Tail,
    backend: Backend,
    /// [`END_FILE`], unless the disk had no room for it.
    end: Option<Box<dyn DiskFile>>,
}

impl Wal {
    fn new(tail: Tail, directory: &Arc<dyn Directory>, progress: &Arc<AtomicU64>) -> Self {
        let backend = Backend {
            file: Arc::clone(&tail.file),
            directory: Arc::clone(directory),
            progress: Arc::clone(progress),
        };
        Self {
            tail,
            backend,
            end: None,
        }
    }

    /// Replaces the file by an empty one, durably. Returns `None`, and changes nothing, if the disk
    /// is full.
    pub(super) fn create(
        directory: &Arc<dyn Directory>,
        progress: &Arc<AtomicU64>,
        checkpoint: u64,
    ) -> io::Result<Option<Self>> {
        let created = directory.create(NEW_FILE).and_then(|file| {
            let tail = Tail::at_start(file.into(), FILE_BYTES as u64);
            let wal = Self::new(tail, directory, progress);
            let mut content = header(checkpoint);
            content.resize(FILE_BYTES, 0);
            wal.tail.file.write(0, &content)?;
            wal.backend.sync_data()?;
            Ok(wal)
        });
        let mut wal = match created {
            Err(error) if is_full(&error) => return directory.remove(NEW_FILE).map(|_| None),
            created => created?,
        };
        directory.remove(END_FILE)?;
        wal.end = unless_full(directory.create(END_FILE))?;
        directory.rename(NEW_FILE, FILE)?;
        directory.sync().map(|()| Some(wal))
    }

    /// Opens the file without changing it, and adds the records after its checkpoint to `recent`.
    pub(super) fn read(
        directory: &Arc<dyn Directory>,
        progress: &Arc<AtomicU64>,
        recent: &mut Recent,
    ) -> Result<Self, StorageError> {
        let path = directory.path().join(FILE);
        let failed = |source| StorageError::of_file(&path, source);
        let damaged = |detail: &str| StorageError::Corrupted {
            path: path.clone(),
            detail: detail.into(),
        };
        let file = directory.open(FILE).map_err(failed)?;
        let file = file.ok_or_else(|| damaged("the file is missing"))?;
        let length = file.len().map_err(failed)?;
        if length != FILE_BYTES as u64 {
            return Err(damaged(&format!(
                "it has {length} bytes, must have {FILE_BYTES}"
            )));
        }
        let mut found = [0; HEADER_BYTES];
        file.read(0, &mut found).map_err(failed)?;
        if header(recent.checkpoint) != found {
            return Err(damaged("its header does not match the database beside it"));
        }
        let mut tail = Tail::at_start(file.into(), length);
        while let Some(bytes) = tail.read().map_err(failed)? {
            let record =
                codec::decode_frame("WAL record", bytes.strip_suffix(END).unwrap_or_default());
            let record: Recent = record.map_err(|error| damaged(&error.to_string()))?;
            if record.checkpoint > recent.checkpoint {
                return Err(damaged("it is newer than the database beside it"));
            }
            if record.checkpoint == recent.checkpoint {
                recent.add(record);
            }
        }
        if !tail.has_torn_tail().map_err(failed)? && !is_partial_write(&tail).map_err(failed)? {
            return Err(damaged(&format!(
                "checksum of record {} does not match",
                tail.number
            )));
        }
        Ok(Self::new(tail, directory, progress))
    }

    /// Erases a torn write, and fsyncs the records that a killed process had not synced. Creates
    /// [`LOST_FILE`] if durable writes after `checkpoint` are missing.
    pub(super) fn recover(&mut self, checkpoint: u64) -> io::Result<()> {
        let directory = &self.backend.directory;
        let durable = directory
            .read(END_FILE)?
            .and_then(|bytes| decode_end(&bytes));
        planted!(TrustRaftWalEnd => let durable = None);
        let is_own = |(named, _): &(u64, u64)| named >> COUNT_BITS == checkpoint >> COUNT_BITS;
        if durable.filter(is_own) > Some((checkpoint, self.tail.number)) {
            tracing::error!(path = %directory.path().join(FILE).display(), "the WAL has lost \
                records that were durable");
            directory.rename(END_FILE, LOST_FILE)?;
            directory.sync()?;
        }
        self.end = match directory.open(END_FILE)? {
            None => unless_full(directory.create(END_FILE))?,
            found => found,
        };
        self.backend
            .write(self.tail.end, &vec![0; room(&self.tail)])?;
        Ok(self.backend.sync_data()?)
    }

    /// Appends `record` durably. Returns `false` if the file has no room for it.
    pub(super) fn append(&mut self, record: &Recent) -> io::Result<bool> {
        let mut bytes = codec::encode_frame("WAL record", record).map_err(io::Error::other)?;
        bytes.extend(END);
        if HEADER_BYTES + bytes.len() > room(&self.tail) {
            return Ok(false);
        }
        let pieces = [bytes.into()];
        // A copy-on-write file system needs free space even to overwrite existing bytes.
        self.backend
            .with_space(|| self.tail.append(&pieces, false))?;
        self.backend.sync_data()?;
        if let Some(end) = &self.end {
            unless_full(end.write(0, &encode_end(record.checkpoint, self.tail.number)))?;
        }
        Ok(true)
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        room(&self.tail) < BATCH_MAX_BYTES
    }
}

fn unless_full<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_full(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the content of [`END_FILE`], which says that the records before `next` are durable, and
/// that the last of them follows `checkpoint`.
fn encode_end(checkpoint: u64, next: u64) -> Vec<u8> {
    let mut bytes = [checkpoint, next].map(u64::to_le_bytes).concat();
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

fn decode_end(bytes: &[u8]) -> Option<(u64, u64)> {
    let [checkpoint, next] = bytes.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
    if encode_end(checkpoint, next) == bytes {
        Some((checkpoint, next))
    } else {
        None
    }
}

/// Returns the first bytes of the file, which tie it to its database.
fn header(checkpoint: u64) -> Vec<u8> {
    [
        &b"WAL of clusterkit.redb\n\0"[..],
        &(checkpoint >> COUNT_BITS).to_le_bytes(),
    ]
    .concat()
}

fn room(tail: &Tail) -> usize {
    usize::try_from(tail.end).map_or(0, |end| FILE_BYTES - end)
}

/// Returns whether only the beginning of a record follows `tail`. Unlike a crash, an IO error can
/// cut a record off at any byte.
fn is_partial_write(tail: &Tail) -> io::Result<bool> {
    let mut rest = vec![0; room(tail)];
    tail.file.read(tail.end, &mut rest)?;
    let length = rest
        .as_chunks()
        .0
        .get(1)
        .copied()
        .map_or(0, u64::from_le_bytes);
    let written = rest
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |at| at + 1);
    Ok(!rest[..written].ends_with(END)
        && (written as u64) < length.saturating_add(HEADER_BYTES as u64))
}
