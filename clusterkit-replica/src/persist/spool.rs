//! [`Spool`]: a file that buffers a snapshot on its way into a store that [keeps
//! snapshots](crate::Store::keeps_snapshots), so that it passes through neither memory nor the WAL.
//!
//! The old replica stays until the file is complete and durable. Then one WAL record switches to
//! the snapshot, and the store is filled from the file. After a crash in between, `restore` fills
//! it again. The file is deleted once the store has kept the snapshot.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::disk::Directory;
use clusterkit::id::PartitionId;
use clusterkit_base::codec;
use clusterkit_base::disk::wal::Tail;

use crate::persist::record::encode_whole;
use crate::position::Position;

/// A spool gets an fsync after this many bytes. One long fsync at its end would delay the fsyncs of
/// the WAL.
const SYNC_BYTES: usize = 4 << 20;

/// The number of file names. A directory cannot be listed, so a start looks for each of them.
const FILES_MAX: u8 = 16;

/// The first byte of a record with a page. The last record consists of only the byte `END`, and the
/// first record names the snapshot.
const PAGE: u8 = 1;
const END: u8 = 0;

/// The spool files of a node.
#[derive(Debug)]
pub(crate) struct Spools {
    directory: Arc<dyn Directory>,
    /// The numbers of the names that are not in use.
    free: Mutex<Vec<u8>>,
}

/// One snapshot in a file: first written, then read. All methods block.
#[derive(Debug)]
pub(crate) struct Spool {
    tail: Tail,
    snapshot: (PartitionId, Position),
    unsynced: usize,
    name: Name,
}

/// The name of a spool file. Dropping it deletes the file and frees the name, unless the WAL may
/// refer to the file.
#[derive(Debug)]
struct Name {
    spools: Arc<Spools>,
    number: u8,
    is_needed: bool,
}

fn file_name(number: u8) -> String {
    format!("replica.snapshot.{number}")
}

impl Spools {
    pub(super) fn new(directory: Arc<dyn Directory>) -> Arc<Self> {
        let free = Mutex::new((0..FILES_MAX).rev().collect());
        Arc::new(Self { directory, free })
    }

    fn free(&self) -> MutexGuard<'_, Vec<u8>> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a file for the snapshot of `partition` at `position`.
    pub(crate) fn create(
        self: &Arc<Self>,
        partition: PartitionId,
        position: Position,
    ) -> io::Result<Spool> {
        let number = self.free().pop();
        let name = Name {
            spools: Arc::clone(self),
            number: number.ok_or_else(|| io::Error::other("all spool files are in use"))?,
            is_needed: false,
        };
        let mut tail = Tail::create(&*self.directory, &file_name(name.number))?;
        let snapshot = (partition, position);
        tail.append(&[encode_whole(&snapshot)?], false)?;
        Ok(Spool {
            tail,
            snapshot,
            unsynced: 0,
            name,
        })
    }

    /// Returns the complete files of the last run, ready to be read, and deletes the others.
    pub(super) fn recover(self: &Arc<Self>) -> io::Result<Vec<Spool>> {
        let mut found = Vec::new();
        for number in 0..FILES_MAX {
            let Some(file) = self.directory.open(&file_name(number))? else {
                continue;
            };
            let length = file.len()?;
            let mut tail = Tail::at_start(file.into(), length);
            let snapshot = tail
                .read()?
                .and_then(|record| codec::decode("spool", &record).ok());
            let mut is_complete = false;
            while let Some(record) = tail.read()? {
                is_complete = record == [END];
            }
            let Some(snapshot) = snapshot.filter(|_| is_complete) else {
                self.directory.remove(&file_name(number))?;
                continue;
            };
            self.free().retain(|free_number| *free_number != number);
            let spools = Arc::clone(self);
            let is_needed = true;
            let name = Name {
                spools,
                number,
                is_needed,
            };
            let mut spool = Spool {
                tail,
                snapshot,
                unsynced: 0,
                name,
            };
            spool.rewind()?;
            found.push(spool);
        }
        Ok(found)
    }
}

impl Spool {
    pub(super) fn has(&self, partition: PartitionId, position: Position) -> bool {
        self.snapshot == (partition, position)
    }

    pub(crate) fn add_page(&mut self, page: Bytes) -> io::Result<()> {
        self.unsynced += page.len();
        self.tail
            .append(&[Bytes::from_static(&[PAGE]), page], false)?;
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.tail.file.sync()?;
        }
        Ok(())
    }

    /// Makes the file complete and durable. It can then be read.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        self.tail.append(&[Bytes::from_static(&[END])], false)?;
        self.tail.file.sync()?;
        self.name.spools.directory.sync()?;
        self.rewind()
    }

    fn rewind(&mut self) -> io::Result<()> {
        self.tail = self.tail.rewound();
        self.tail.read().map(drop)
    }

    /// Returns the next page, or `None` after the last one.
    pub(crate) fn next_page(&mut self) -> io::Result<Option<Bytes>> {
        let record = Bytes::from(self.tail.read()?.unwrap_or_default());
        match record.first() {
            Some(&PAGE) => Ok(Some(record.slice(1..))),
            Some(&END) => Ok(None),
            _ => Err(io::Error::other(format!(
                "{} is corrupted",
                file_name(self.name.number)
            ))),
        }
    }

    /// Keeps the file until [`Self::delete`] is called. Call it before the WAL refers to the
    /// snapshot.
    pub(crate) const fn retain(&mut self) {
        self.name.is_needed = true;
    }

    pub(crate) fn delete(mut self) {
        self.name.is_needed = false;
    }
}

impl Drop for Name {
    fn drop(&mut self) {
        if self.is_needed {
            return;
        }
        let name = file_name(self.number);
        if let Err(error) = self.spools.directory.remove(&name) {
            tracing::warn!(%error, "could not delete {name}");
        }
        self.spools.free().push(self.number);
    }
}
