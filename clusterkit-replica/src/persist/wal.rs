//! [`Wal`]: the write-ahead log, an append-only file of checksummed records. A record is durable when [`Wal::append`]
//! returns. `record` defines what the records contain.
//!
//! For a compaction, the caller writes what is still needed to a second file, which then replaces the first. Until
//! then, new records go to both.
//!
//! The file is preallocated with zeros after the last record, because an fsync is faster if the length does not change.
//! The zeros also identify a torn write: the sectors of the last record that a crash left unwritten are zeros. Any
//! other damage is corruption, and an error.
//!
//! A ballast file takes up some space while there is plenty. It is deleted when the disk is full, so that the node can
//! still start and delete data.

use std::fmt::Display;
use std::io;
use std::iter;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clusterkit::disk::{Directory, DiskFile};
use clusterkit::storage::StorageError;
use clusterkit_raft::disk::DirectoryLock;
use clusterkit_raft::storage::{RedbStorage, lock};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The name of the file.
pub(crate) const FILE: &str = "replica.log";

/// The name of the compacted file while it is being written.
const COMPACTED: &str = "replica.log.new";

/// The file in which older builds kept the partitions. This build cannot read it.
const LEGACY_FILE: &str = "replica.redb";

/// The name of the ballast file.
const BALLAST: &str = "replica.ballast";

/// Its size, in bytes.
const BALLAST_BYTES: u32 = 4 << 20;

/// With fewer available bytes, the ballast is deleted and nothing is preallocated.
const SCARCE_BYTES: u64 = 1 << 20;

/// The name of the lock that the process holds.
const LOCK: &str = "replica.lock";

/// The first bytes of the file, before the format version.
const MAGIC: &[u8; 31] = b"records of clusterkit-replica\n\0";

/// The newest format that this build reads and writes.
const FORMAT: u8 = 1;

/// The size of a [`Header`]. Records are aligned to it, so a header never spans two sectors.
const HEADER_BYTES: usize = 32;

/// The size of the smallest piece that a disk writes.
const SECTOR_BYTES: usize = 512;

/// How much is preallocated at once, in bytes.
const PREALLOCATE_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct Wal {
    directory: Arc<dyn Directory>,
    files: Mutex<Option<Files>>,
}

#[derive(Debug)]
struct Files {
    current: Tail,
    /// The compacted file that is to replace the current one.
    next: Option<Tail>,
    /// Whether the ballast exists, or could not be written.
    has_ballast: bool,
    is_scarce: bool,
    /// Dropping it releases the lock.
    _lock: Box<dyn DirectoryLock>,
}

/// The end of a file, where the next record goes.
#[derive(Debug)]
struct Tail {
    file: Box<dyn DiskFile>,
    number: u64,
    end: u64,
    /// Where the preallocated zeros end.
    length: u64,
}

/// The header of a record.
#[derive(Clone, Copy, Debug)]
struct Header {
    /// The number of the record in its file, from 1 on.
    number: u64,
    length: u64,
    /// The checksum of the payload.
    checksum: u64,
}

impl Header {
    fn of(number: u64, record: &[u8]) -> Self {
        Self {
            number,
            length: record.len() as u64,
            checksum: xxh3_64_with_seed(record, number),
        }
    }

    fn bytes(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        for (field, value) in
            bytes
                .chunks_exact_mut(8)
                .zip([self.number, self.length, self.checksum])
        {
            field.copy_from_slice(&value.to_le_bytes());
        }
        let check = xxh3_64_with_seed(&bytes[..24], 0);
        bytes[24..].copy_from_slice(&check.to_le_bytes());
        bytes
    }

    /// Parses the header in `bytes`. Returns `None` if it is not valid.
    fn read(bytes: &[u8]) -> Option<Self> {
        let value = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let (number, length, checksum) = (value(0)?, value(8)?, value(16)?);
        let header = Self {
            number,
            length,
            checksum,
        };
        (number > 0 && header.bytes() == bytes.get(..HEADER_BYTES)?).then_some(header)
    }
}

impl Tail {
    /// Creates the file for a compaction.
    fn create(directory: &dyn Directory) -> io::Result<Self> {
        let file = directory.create(COMPACTED)?;
        let mut magic = MAGIC.to_vec();
        magic.push(FORMAT);
        file.write(0, &magic)?;
        let end = magic.len() as u64;
        Ok(Self {
            file,
            number: 1,
            end,
            length: end,
        })
    }

    /// Atomically replaces the current file by this one.
    fn publish(&self, directory: &dyn Directory) -> io::Result<()> {
        self.file.sync()?;
        directory.rename(COMPACTED, FILE)?;
        directory.sync()
    }

    fn append(&mut self, record: &[u8], preallocate: bool) -> io::Result<()> {
        let mut bytes = Header::of(self.number, record).bytes().to_vec();
        bytes.extend(record);
        bytes.resize(bytes.len().next_multiple_of(HEADER_BYTES), 0);
        let end = self.end + bytes.len() as u64;
        if end > self.length && preallocate {
            self.file.write(end, &vec![0; PREALLOCATE_BYTES])?;
            self.length = end + PREALLOCATE_BYTES as u64;
        }
        self.file.write(self.end, &bytes)?;
        (self.number, self.end) = (self.number + 1, end);
        self.length = self.length.max(end);
        Ok(())
    }

    /// Removes everything after the last whole record, durably.
    fn truncate(&mut self) -> io::Result<()> {
        self.file.set_len(self.end)?;
        self.length = self.end;
        self.file.sync()
    }

    /// Returns the next record, or `None` if there is no whole one.
    fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut header = [0; HEADER_BYTES];
        let Some(left) = self.length.checked_sub(self.end + HEADER_BYTES as u64) else {
            return Ok(None);
        };
        self.file.read(self.end, &mut header)?;
        let header = Header::read(&header).filter(|header| header.number == self.number);
        let Some(header) = header.filter(|header| header.length <= left) else {
            return Ok(None);
        };
        let mut record = vec![0; usize::try_from(header.length).map_err(io::Error::other)?];
        self.file
            .read(self.end + HEADER_BYTES as u64, &mut record)?;
        if Header::of(self.number, &record).checksum != header.checksum {
            return Ok(None);
        }
        self.number += 1;
        self.end += (HEADER_BYTES as u64 + header.length).next_multiple_of(HEADER_BYTES as u64);
        Ok(Some(record))
    }

    /// Returns whether the bytes after the last whole record can be a torn write of the next one.
    fn has_torn_tail(&self) -> io::Result<bool> {
        let read = |at: u64, max: u64| {
            let length = max.min(self.length.saturating_sub(at));
            let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            if !bytes.is_empty() {
                self.file.read(at, &mut bytes)?;
            }
            io::Result::Ok(bytes)
        };
        for at in (self.end..self.length).step_by(PREALLOCATE_BYTES) {
            let bytes = read(at, PREALLOCATE_BYTES as u64)?;
            let mut headers = bytes.chunks_exact(HEADER_BYTES).filter_map(Header::read);
            if headers.any(|header| header.number > self.number) {
                return Ok(false);
            }
        }
        let header = Header::read(&read(self.end, HEADER_BYTES as u64)?);
        let length = header.map_or(0, |header| header.length) + HEADER_BYTES as u64;
        let record = read(self.end, length)?;
        let length = usize::try_from(length).map_err(io::Error::other)?;
        if record.len() < length {
            return Ok(true);
        }
        let first = SECTOR_BYTES
            - usize::try_from(self.end % SECTOR_BYTES as u64).map_err(io::Error::other)?;
        let (first, others) = record.split_at(first.min(length));
        let mut sectors = iter::once(first).chain(others.chunks(SECTOR_BYTES));
        Ok(sectors.any(|sector| sector.iter().all(|byte| *byte == 0)))
    }
}

impl Wal {
    /// Opens the WAL in `directory`, and calls `replay` with each record. Creates the directory and the file if needed.
    pub(crate) fn open(
        directory: &Arc<dyn Directory>,
        mut replay: impl FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<Self, StorageError> {
        let path = directory.path().join(FILE);
        let failed = |source| StorageError::of_file(&path, source);
        let damaged = |detail| StorageError::Corrupted {
            path: path.clone(),
            detail,
        };
        // A directory that has to be migrated must not get new files. The node reports other defects.
        if let Ok(None) = directory.open(FILE)
            && let Err(error @ StorageError::OlderFormat { .. }) =
                RedbStorage::peek(Arc::clone(directory))
        {
            return Err(error);
        }
        let lock = lock(&**directory, LOCK)?;
        // An interrupted compaction may have left the disk full.
        directory.remove(COMPACTED).map_err(failed)?;
        let is_scarce = matches!(directory.available_space(), Ok(Some(..SCARCE_BYTES)));
        let ballast = directory.open(BALLAST).ok().flatten();
        let has_ballast =
            !is_scarce && ballast.is_some_and(|it| it.len().ok() == Some(BALLAST_BYTES.into()));
        if !has_ballast {
            directory.remove(BALLAST).map_err(failed)?;
        }
        let current = match directory.open(FILE).map_err(failed)? {
            None if directory.open(LEGACY_FILE).map_err(failed)?.is_some() => {
                return Err(failed(io::Error::other(format!(
                    "an earlier build kept the partitions in {LEGACY_FILE}, which this build cannot read: if other nodes \
                     that run have all partitions, move {LEGACY_FILE} aside, and this node catches up from them"
                ))));
            }
            None => {
                let new = Tail::create(&**directory).map_err(failed)?;
                new.publish(&**directory).map_err(failed)?;
                new
            }
            Some(file) => {
                let length = file.len().map_err(failed)?;
                let mut magic = [0; MAGIC.len() + 1];
                let whole = length >= magic.len() as u64;
                if whole {
                    file.read(0, &mut magic).map_err(failed)?;
                }
                match magic.strip_prefix(MAGIC) {
                    Some([FORMAT]) => {}
                    Some([found]) if *found > FORMAT => {
                        let (found, known) = (*found, FORMAT);
                        let path = path.clone();
                        return Err(StorageError::NewerFormat { path, found, known });
                    }
                    _ => {
                        return Err(damaged(String::from(
                            "the WAL header is missing or invalid",
                        )));
                    }
                }
                let mut tail = Tail {
                    file,
                    number: 1,
                    end: magic.len() as u64,
                    length,
                };
                while let Some(record) = tail.read().map_err(failed)? {
                    // The checksum is valid, so this is no corruption: another build wrote the record, and can read it.
                    replay(&record).map_err(|error| failed(io::Error::other(error)))?;
                }
                if !tail.has_torn_tail().map_err(failed)? {
                    return Err(damaged(format!(
                        "checksum of record {} does not match",
                        tail.number
                    )));
                }
                // The next record needs zeros after it. A process that was killed may have left records that it did not
                // sync.
                tail.truncate().map_err(failed)?;
                // The process that renamed the file may have stopped before this sync.
                directory.sync().map_err(failed)?;
                tail
            }
        };
        let files = Files {
            current,
            next: None,
            has_ballast,
            is_scarce,
            _lock: lock,
        };
        Ok(Self {
            directory: Arc::clone(directory),
            files: Mutex::new(Some(files)),
        })
    }

    fn with<T>(&self, work: impl FnOnce(&mut Files) -> io::Result<T>) -> Result<T, StorageError> {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let path = self.path();
        match files.as_mut() {
            Some(files) => work(files).map_err(|source| StorageError::of_file(&path, source)),
            None => Err(StorageError::Closed { path }),
        }
    }

    /// As [`Self::try_append`], but a full disk is an error.
    pub(crate) fn append(&self, record: &[u8], for_next: &[u8]) -> Result<(), StorageError> {
        let full = || StorageError::of_file(&self.path(), io::ErrorKind::StorageFull.into());
        self.try_append(record, for_next)?
            .then_some(())
            .ok_or_else(full)
    }

    /// Appends `record` to the current file and fsyncs it. During a compaction, also appends `for_next` to the
    /// compacted file. An empty `record` is not written.
    ///
    /// Returns false if the disk is full. Nothing was appended then, and any compaction is cancelled.
    pub(crate) fn try_append(&self, record: &[u8], for_next: &[u8]) -> Result<bool, StorageError> {
        self.with(|files| {
            if let Some(next) = &mut files.next {
                let mut added = next.append(for_next, !files.is_scarce);
                if for_next.len() > record.len() {
                    // Spread the fsync work: at the end of the compaction, all writes would wait for it.
                    added = added.and_then(|()| next.file.sync());
                }
                if let Err(error) = added {
                    self.abort_compaction(files, &error)?;
                }
            }
            if record.is_empty() {
                return Ok(true);
            }
            for preallocate in [!files.is_scarce, false] {
                match files.current.append(record, preallocate) {
                    // A failed fsync is final, also on a full disk.
                    Ok(()) => return files.current.file.sync().map(|()| true),
                    Err(error) if is_full(&error) => {
                        if files.next.is_some() {
                            self.abort_compaction(files, &error)?;
                        }
                        self.directory.remove(BALLAST)?;
                        files.has_ballast = false;
                        files.current.truncate()?;
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(false)
        })
    }

    /// Returns the available space on the disk, if it is known. Before that, writes or deletes the ballast if that is
    /// due.
    pub(crate) fn available_space(&self) -> Result<Option<u64>, StorageError> {
        let available = || self.directory.available_space().ok().flatten();
        self.with(|files| {
            let Some(bytes) = available() else {
                return Ok(None);
            };
            files.is_scarce = bytes < SCARCE_BYTES;
            if files.has_ballast && files.is_scarce {
                self.directory.remove(BALLAST)?;
            } else if !files.has_ballast && bytes > 3 * u64::from(BALLAST_BYTES) + files.current.end
            {
                if let Err(error) = self.directory.reserve(BALLAST, BALLAST_BYTES as usize) {
                    tracing::warn!(%error, "could not write {BALLAST}");
                }
            } else {
                return Ok(Some(bytes));
            }
            files.has_ballast = !files.has_ballast;
            Ok(available())
        })
    }

    /// Returns whether a compaction is in progress.
    pub(crate) fn is_compacting(&self) -> bool {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        files.as_ref().is_some_and(|files| files.next.is_some())
    }

    /// Starts a compacted file with `record`.
    pub(crate) fn begin_compaction(&self, record: &[u8]) -> Result<(), StorageError> {
        self.with(|files| {
            let next = Tail::create(&*self.directory);
            let begun = next.and_then(|next| files.next.insert(next).append(record, false));
            begun.or_else(|error| self.abort_compaction(files, &error))
        })
    }

    /// Deletes the compacted file, which cannot be completed because of `error`.
    pub(crate) fn cancel_compaction(&self, error: &dyn Display) -> Result<(), StorageError> {
        self.with(|files| self.abort_compaction(files, error))
    }

    fn abort_compaction(&self, files: &mut Files, error: &dyn Display) -> io::Result<()> {
        tracing::warn!(%error, "WAL compaction failed; retrying later");
        files.next = None;
        self.directory.remove(COMPACTED).map(drop)
    }

    /// Replaces the current file by the compacted one.
    pub(crate) fn finish_compaction(&self) -> Result<(), StorageError> {
        self.with(|files| {
            if let Some(next) = files.next.take() {
                next.publish(&*self.directory)?;
                files.current = next;
            }
            Ok(())
        })
    }

    /// Returns the size of the records in the current file, in bytes.
    pub(crate) fn size(&self) -> u64 {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        files.as_ref().map_or(0, |files| files.current.end)
    }

    /// Returns the time that the caller must still wait for the last operations: see
    /// [`Directory::pending_latency`].
    pub(crate) fn pending_latency(&self) -> Duration {
        self.directory.pending_latency()
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.directory.path().join(FILE)
    }

    /// Closes the file, so that it can be opened again.
    pub(crate) fn close(&self) {
        let files = self
            .files
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        drop(files);
    }
}

fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use clusterkit_sim::disk::SimDisk;
    use clusterkit_sim::{Rng, Unsynced};
    use std::fs;

    use clusterkit::disk::OsDirectory;

    use super::*;

    struct Fixture(tempfile::TempDir, Arc<dyn Directory>);

    impl Fixture {
        fn new() -> Self {
            let temporary = tempfile::tempdir().unwrap();
            let directory = Arc::new(OsDirectory::new(temporary.path()));
            Self(temporary, directory)
        }

        fn open(&self) -> Result<(Wal, Vec<Vec<u8>>), StorageError> {
            let mut records = Vec::new();
            let wal = Wal::open(&self.1, |record| {
                records.push(record.to_vec());
                Ok(())
            })?;
            Ok((wal, records))
        }

        /// Returns the content of the file without the zeros at its end.
        fn content(&self) -> Vec<u8> {
            let mut content = fs::read(self.0.path().join(FILE)).unwrap();
            let end = content.iter().rposition(|byte| *byte != 0).unwrap() + 1;
            content.truncate(end);
            content
        }

        fn put(&self, content: &[u8]) {
            fs::write(self.0.path().join(FILE), content).unwrap();
        }
    }

    /// Records without zeros, with lengths around those of headers and sectors.
    fn records() -> Vec<Vec<u8>> {
        let lengths = [1, 31, 32, 33, 400, 512, 700, 5_000];
        lengths.map(|length| vec![7; length]).to_vec()
    }

    fn written() -> Fixture {
        let fixture = Fixture::new();
        let (wal, found) = fixture.open().unwrap();
        assert!(found.is_empty());
        for record in records() {
            wal.append(&record, &[]).unwrap();
        }
        fixture
    }

    #[test]
    fn records_are_found_again() {
        let fixture = written();
        let (wal, found) = fixture.open().unwrap();
        assert_eq!(found, records());
        assert!(matches!(fixture.open(), Err(StorageError::Locked { .. })));
        wal.append(b"one more", &[]).unwrap();
        wal.close();
        assert!(matches!(
            wal.append(b"late", &[]),
            Err(StorageError::Closed { .. })
        ));
        let (_journal, found) = fixture.open().unwrap();
        assert_eq!(found.last().unwrap(), b"one more");
        assert_eq!(found.len(), records().len() + 1);
    }

    #[test]
    fn a_crash_loses_only_the_record_that_was_being_written() {
        let content = written().content();
        let before = records().len() - 1;
        let start = content.len() - 5_000 - HEADER_BYTES;
        // Any sector may be missing, and the file may be shorter.
        let sectors = (start / SECTOR_BYTES * SECTOR_BYTES..content.len()).step_by(SECTOR_BYTES);
        let cuts = sectors.clone().map(|at| content[..at.max(start)].to_vec());
        let holes = sectors.map(|at| {
            let mut content = content.clone();
            let end = (at + SECTOR_BYTES).min(content.len());
            content[at.max(start)..end].fill(0);
            content
        });
        for left in cuts.chain(holes) {
            let fixture = Fixture::new();
            fixture.put(&left);
            let (wal, found) = fixture.open().unwrap();
            assert_eq!(found, records()[..before]);
            wal.append(b"after the crash", &[]).unwrap();
            drop(wal);
            let (_journal, found) = fixture.open().unwrap();
            assert_eq!(
                (found.len(), &*found[before]),
                (before + 1, &b"after the crash"[..])
            );
        }
    }

    #[test]
    fn other_damage_is_an_error() {
        let whole = written().content();
        let fixture = Fixture::new();
        let is_damaged = |content: &[u8]| {
            fixture.put(content);
            match fixture.open() {
                Err(StorageError::Corrupted { .. }) => true,
                // The bytes between two records mean nothing.
                found => {
                    assert_eq!(found.unwrap().1, records());
                    false
                }
            }
        };
        assert!(!is_damaged(&whole));
        let offsets: Vec<usize> = (0..whole.len()).step_by(13).collect();
        let damaged = offsets.iter().filter(|at| {
            let mut content = whole.clone();
            content[**at] ^= 4;
            is_damaged(&content)
        });
        assert!(damaged.count() > offsets.len() * 9 / 10);
        // A sector in the middle is lost.
        let mut content = whole.clone();
        content[SECTOR_BYTES..2 * SECTOR_BYTES].fill(0);
        assert!(is_damaged(&content));
        assert!(is_damaged(b"short"));
        let mut newer = whole;
        newer[MAGIC.len()] = FORMAT + 1;
        fixture.put(&newer);
        assert!(matches!(
            fixture.open(),
            Err(StorageError::NewerFormat { found: 2, .. })
        ));
    }

    /// Appends records during a compaction. `found` gets what was acknowledged.
    fn append_and_compact(
        directory: &Arc<dyn Directory>,
        found: &mut Vec<u8>,
    ) -> Result<(), StorageError> {
        let wal = Wal::open(directory, |record| {
            found.push(record[0]);
            Ok(())
        })?;
        let mut append = |wal: &Wal, number: u8| {
            wal.append(&[number; 600], &[number; 600])?;
            found.push(number);
            Ok::<_, StorageError>(())
        };
        append(&wal, 1)?;
        append(&wal, 2)?;
        wal.begin_compaction(&[1; 600])?;
        wal.append(&[], &[2; 900])?;
        append(&wal, 3)?;
        wal.finish_compaction()?;
        append(&wal, 4)
    }

    #[test]
    fn the_data_of_an_earlier_build_is_not_taken_for_an_empty_disk() {
        let directory = SimDisk::new("disk", Rng::new(1)).directory();
        drop(directory.create(LEGACY_FILE).unwrap());
        let refused = Wal::open(&directory, |_| Ok(())).unwrap_err();
        let refused = clusterkit::describe(&refused);
        assert!(refused.contains("move replica.redb aside"), "{refused}");
        directory.remove(LEGACY_FILE).unwrap();
        Wal::open(&directory, |_| Ok(())).unwrap();
    }

    #[test]
    fn a_crash_at_any_operation_loses_nothing_that_was_acknowledged() {
        for unsynced in [Unsynced::Kept, Unsynced::Lost, Unsynced::Torn] {
            let mut crashes = 0;
            loop {
                let disk = SimDisk::new("disk", Rng::new(crashes));
                let directory = disk.directory();
                let mut sure = Vec::new();
                disk.crash_after(crashes);
                let ended = append_and_compact(&directory, &mut sure);
                let died = disk.is_dead();
                assert!(ended.is_ok() || died, "{ended:?}");
                disk.crash(unsynced);
                let mut found = Vec::new();
                let opened = Wal::open(&disk.directory(), |record| {
                    found.push(record[0]);
                    Ok(())
                });
                opened.unwrap();
                assert!(
                    found.starts_with(&sure),
                    "{unsynced:?} after {crashes}: {found:?}, not {sure:?}"
                );
                crashes += 1;
                if !died {
                    break;
                }
            }
            assert!(crashes > 20, "{crashes}");
        }
    }

    #[test]
    fn a_record_that_finds_no_space_leaves_no_trace() {
        let disk = SimDisk::new("disk", Rng::new(1));
        let wal = Wal::open(&disk.directory(), |_| Ok(())).unwrap();
        wal.append(&[1; 600], &[]).unwrap();
        disk.full(Some(disk.used_bytes() + 10_000));
        assert!(!wal.try_append(&[2; 400_000], &[]).unwrap());
        wal.append(&[3; 600], &[]).unwrap();
        disk.crash(Unsynced::Torn);
        let mut found = Vec::new();
        let opened = Wal::open(&disk.directory(), |record| {
            found.push(record[0]);
            Ok(())
        });
        opened.unwrap();
        assert_eq!(found, [1, 3]);
    }

    #[test]
    fn the_compacted_file_replaces_the_wal_only_when_it_is_complete() {
        let fixture = written();
        let (wal, _) = fixture.open().unwrap();
        let large = wal.size();
        wal.begin_compaction(b"first").unwrap();
        wal.append(b"second", b"second, anew").unwrap();
        wal.append(&[], b"third").unwrap();
        wal.close();
        // The compaction was not complete.
        let (wal, found) = fixture.open().unwrap();
        assert_eq!(found[records().len()..], [b"second"]);
        wal.begin_compaction(b"first").unwrap();
        wal.append(&[], b"second").unwrap();
        wal.finish_compaction().unwrap();
        assert!(wal.size() < large);
        wal.append(b"third", &[]).unwrap();
        drop(wal);
        let (_journal, found) = fixture.open().unwrap();
        assert_eq!(found, [&b"first"[..], b"second", b"third"]);
    }
}
