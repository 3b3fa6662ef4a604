//! [`Wal`]: the write-ahead log, an append-only file of checksummed records. A record is durable
//! when [`Wal::append`] returns. [`Tail`] defines the layout of a record, and the module `record`
//! defines its content.
//!
//! For a compaction, the caller writes what is still needed to a second file, which then replaces
//! the first. Until then, new records go to both.
//!
//! The file is preallocated with zeros after the last record, because an fsync is faster if the
//! length does not change. The zeros also identify a torn write: the sectors of the last record
//! that a crash left unwritten are zeros. Any other damage is corruption, and an error.
//!
//! A ballast file takes up some space while there is plenty. It is deleted when the disk is full,
//! so that the node can still start and delete data.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::disk::Directory;
use clusterkit::storage::RedbStorage;
use clusterkit::storage::StorageError;
use clusterkit_base::disk::DirectoryLock;
use clusterkit_base::disk::wal::{FORMAT, MAGIC, RecordWriter, Tail};
use clusterkit_base::storage::lock;
use clusterkit_core::planted;

use crate::persist::wal_end::{End, EndFile};

/// The name of the file.
pub(crate) const FILE: &str = "replica.log";

/// The name of the compacted file while it is being written.
const COMPACTED: &str = "replica.log.new";

/// The name of the ballast file.
const BALLAST: &str = "replica.ballast";

/// The size of the ballast file, in bytes.
const BALLAST_BYTES: u32 = 4 << 20;

/// With fewer available bytes, the ballast is deleted and nothing is preallocated.
const SCARCE_BYTES: u64 = 1 << 20;

/// The name of the lock that the process holds.
const LOCK: &str = "replica.lock";

#[derive(Debug)]
pub(crate) struct Wal {
    directory: Arc<dyn Directory>,
    files: Mutex<Option<Files>>,
    /// The end that the end file has recorded, if the WAL did not reach that end when it was
    /// opened.
    missed_end: Option<End>,
}

#[derive(Debug)]
struct Files {
    current: Tail,
    /// The compacted file that is to replace the current one.
    next: Option<Tail>,
    end: EndFile,
    /// Whether the ballast exists. It is also set if the ballast could not be written.
    has_ballast: bool,
    is_scarce: bool,
    /// Whether it is unknown which file has the name [`FILE`]. Nothing can be appended then.
    is_broken: bool,
    /// Dropping it releases the lock.
    _lock: Box<dyn DirectoryLock>,
}

impl Wal {
    /// Opens the WAL in `directory`, and calls `replay` with each record. Creates the directory and
    /// the file if needed.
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
        refuse_older_format(directory, FILE)?;
        let lock = lock(&**directory, LOCK)?;
        // An interrupted compaction may have left the disk full.
        directory.remove(COMPACTED).map_err(failed)?;
        let is_scarce = matches!(directory.available_space(), Ok(Some(..SCARCE_BYTES)));
        let ballast = directory.open(BALLAST).ok().flatten();
        let has_ballast =
            !is_scarce && ballast.is_some_and(|file| file.len().ok() == Some(BALLAST_BYTES.into()));
        if !has_ballast {
            directory.remove(BALLAST).map_err(failed)?;
        }
        let mut missed_end = End::read(&**directory).map_err(failed)?;
        let current = match directory.open(FILE).map_err(failed)? {
            None => {
                let new = Tail::create(&**directory, COMPACTED).map_err(failed)?;
                publish(&new, &**directory).map_err(failed)?;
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
                        let found = *found;
                        let known = FORMAT;
                        let path = path.clone();
                        return Err(StorageError::NewerFormat { path, found, known });
                    }
                    _ => {
                        return Err(damaged(String::from(
                            "the WAL header is missing or invalid",
                        )));
                    }
                }
                let mut tail = Tail::at_start(file.into(), length);
                while let Some(record) = tail.read().map_err(failed)? {
                    // The checksum is valid, so this is no corruption: another build wrote the
                    // record, and can read it.
                    replay(&record).map_err(|error| failed(io::Error::other(error)))?;
                    missed_end.take_if(|end| end.is_at(&tail));
                }
                if !tail.has_torn_tail().map_err(failed)? {
                    return Err(damaged(format!(
                        "checksum of record {} does not match",
                        tail.number
                    )));
                }
                // Truncate and sync: the next record needs zeros after it, and a process that was
                // killed may have left records that it did not sync.
                tail.truncate().map_err(failed)?;
                // The process that renamed the file may have stopped before this sync.
                directory.sync().map_err(failed)?;
                tail
            }
        };
        let files = Files {
            current,
            next: None,
            end: EndFile::default(),
            has_ballast,
            is_scarce,
            is_broken: false,
            _lock: lock,
        };
        Ok(Self {
            directory: Arc::clone(directory),
            files: Mutex::new(Some(files)),
            missed_end,
        })
    }

    /// Returns whether records are missing that were durable in the process which wrote `label`.
    pub(super) fn has_lost_end(&self, label: &str) -> bool {
        planted!(TrustReplicaWalEnd => return false);
        self.missed_end.is_some_and(|end| end.has_label(label))
    }

    /// From now on, records the end after each append. `label` is the label of this process, and
    /// must already be durable.
    pub(super) fn track_end(&self, label: &str) -> Result<(), StorageError> {
        self.with(|files| {
            files.end.set_label(label);
            Ok(())
        })
    }

    fn record_end(&self, files: &mut Files) -> io::Result<()> {
        match files.end.write(&*self.directory, &files.current) {
            Err(error) if is_full(&error) => Ok(()),
            written => written,
        }
    }

    fn with<T>(&self, work: impl FnOnce(&mut Files) -> io::Result<T>) -> Result<T, StorageError> {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        match files.as_mut() {
            Some(files) if !files.is_broken => {
                work(files).map_err(|source| StorageError::of_file(&self.path(), source))
            }
            _ => Err(StorageError::Closed { path: self.path() }),
        }
    }

    /// Returns a reader of the current file, at its first record, and where the last record ends.
    pub(super) fn reader(&self) -> Result<(Tail, u64), StorageError> {
        self.with(|files| Ok((files.current.rewound(), files.current.end)))
    }

    /// As [`Self::try_append`], but a full disk is an error.
    pub(crate) fn append(&self, record: &[u8]) -> Result<(), StorageError> {
        let full = || StorageError::of_file(&self.path(), io::ErrorKind::StorageFull.into());
        self.try_append(&[Bytes::copy_from_slice(record)])?
            .ok_or_else(full)
    }

    /// Appends the pieces of `record` to the current file and fsyncs it. During a compaction, also
    /// appends them to the compacted file.
    ///
    /// Returns false if the disk is full. Nothing was appended then, and any compaction is
    /// cancelled.
    pub(crate) fn try_append(&self, record: &[Bytes]) -> Result<bool, StorageError> {
        self.with(|files| {
            if let Some(next) = &mut files.next
                && let Err(error) = next.append(record, !files.is_scarce)
            {
                self.abort_compaction(files, &error)?;
            }
            for preallocate in [!files.is_scarce, false] {
                match files.current.append(record, preallocate) {
                    Ok(()) => {
                        // A failed fsync is final, also on a full disk.
                        files.current.file.sync()?;
                        return self.record_end(files).map(|()| true);
                    }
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

    /// Returns the available space on the disk, if it is known. Before that, writes or deletes the
    /// ballast if that is due.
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
    pub(crate) fn begin_compaction(&self, record: &[Bytes]) -> Result<(), StorageError> {
        self.with(|files| {
            let next = Tail::create(&*self.directory, COMPACTED);
            let begun = next.and_then(|next| files.next.insert(next).append(record, false));
            begun.or_else(|error| self.abort_compaction(files, &error))
        })
    }

    /// Reserves the next place in the compacted file for `record`, which the current file does not
    /// get. The caller writes the record while appends continue after it, and must cancel the
    /// compaction if it does not write it. Returns `None` if the compaction was cancelled.
    pub(super) fn reserve(&self, record: &[Bytes]) -> Result<Option<RecordWriter>, StorageError> {
        let place = self.with(|files| {
            Ok(files.next.as_mut().map(|next| {
                let place = next.place();
                next.skip(record);
                place
            }))
        })?;
        Ok(place.map(|place| RecordWriter::new(place, record)))
    }

    /// Fsyncs the compacted file while appends continue. After an error, the caller must cancel the
    /// compaction.
    pub(crate) fn sync_compacted(&self) -> Result<(), StorageError> {
        let file = self.with(|files| Ok(files.next.as_ref().map(|next| Arc::clone(&next.file))))?;
        let synced = file.map_or(Ok(()), |file| file.sync());
        synced.map_err(|source| StorageError::of_file(&self.path(), source))
    }

    /// Deletes the compacted file, if there still is one: it cannot be completed because of
    /// `error`.
    pub(crate) fn cancel_compaction(&self, error: &dyn Display) -> Result<(), StorageError> {
        self.with(|files| match files.next {
            Some(_) => self.abort_compaction(files, error),
            None => Ok(()),
        })
    }

    fn abort_compaction(&self, files: &mut Files, error: &dyn Display) -> io::Result<()> {
        tracing::warn!(%error, "WAL compaction failed; retrying later");
        files.next = None;
        self.directory.remove(COMPACTED).map(drop)
    }

    /// Replaces the current file by the compacted one. Returns false if the compaction was
    /// cancelled.
    pub(crate) fn finish_compaction(&self) -> Result<bool, StorageError> {
        let replaced = self.with(|files| {
            let Some(next) = files.next.take() else {
                return Ok(None);
            };
            files.end.remove(&*self.directory)?;
            publish(&next, &*self.directory).inspect_err(|_| files.is_broken = true)?;
            let replaced = std::mem::replace(&mut files.current, next);
            self.record_end(files).map(|()| Some(replaced))
        })?;
        // Closing the old file frees its blocks, which takes long. It is closed outside the lock,
        // so that appends do not wait for that.
        Ok(replaced.is_some())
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

/// Fails if the directory lacks the file `name` and is in an older format that has to be migrated:
/// such a directory must not get new files. The node reports other defects.
pub(crate) fn refuse_older_format(
    directory: &Arc<dyn Directory>,
    name: &str,
) -> Result<(), StorageError> {
    if let Ok(None) = directory.open(name)
        && let Err(error @ StorageError::OlderFormat { .. }) =
            RedbStorage::peek(Arc::clone(directory))
    {
        return Err(error);
    }
    Ok(())
}

/// Atomically replaces the current file by the `compacted` one.
fn publish(compacted: &Tail, directory: &dyn Directory) -> io::Result<()> {
    compacted.file.sync()?;
    directory.rename(COMPACTED, FILE)?;
    directory.sync()
}

fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use clusterkit_base::disk::wal::{HEADER_BYTES, SECTOR_BYTES};
    use sim_disk::disk::SimDisk;
    use sim_disk::{Rng, Unsynced};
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

    /// Returns records without zeros, with lengths close to the sizes of a header and of a sector.
    fn records() -> Vec<Vec<u8>> {
        let lengths = [1, 31, 32, 33, 400, 512, 700, 5_000];
        lengths.map(|length| vec![7; length]).to_vec()
    }

    fn written() -> Fixture {
        let fixture = Fixture::new();
        let (wal, found) = fixture.open().unwrap();
        assert!(found.is_empty());
        for record in records() {
            wal.append(&record).unwrap();
        }
        fixture
    }

    #[test]
    fn records_are_found_again() {
        let fixture = written();
        let (wal, found) = fixture.open().unwrap();
        assert_eq!(found, records());
        assert_matches!(fixture.open(), Err(StorageError::Locked { .. }));
        wal.append(b"one more").unwrap();
        wal.close();
        assert_matches!(wal.append(b"late"), Err(StorageError::Closed { .. }));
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
            wal.append(b"after the crash").unwrap();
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
        assert_matches!(
            fixture.open(),
            Err(StorageError::NewerFormat { found: 2, .. })
        );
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
            wal.append(&[number; 600])?;
            found.push(number);
            Ok::<_, StorageError>(())
        };
        append(&wal, 1)?;
        append(&wal, 2)?;
        wal.begin_compaction(&[vec![1; 600].into()])?;
        let reserved = wal.reserve(&[vec![2; 400].into(), vec![2; 500].into()])?;
        append(&wal, 3)?;
        if let Some(Err(error)) = reserved.map(|mut writer| writer.write_chunk()) {
            wal.cancel_compaction(&error)?;
        }
        wal.finish_compaction()?;
        append(&wal, 4)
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
    fn a_crash_between_the_chunks_of_a_large_record_is_a_torn_write() {
        let large = [vec![7; (1 << 20) - 40].into(), vec![8; 30].into()];
        for crashes in 0..5 {
            let disk = SimDisk::new("disk", Rng::new(1));
            let wal = Wal::open(&disk.directory(), |_| Ok(())).unwrap();
            disk.crash_after(crashes);
            let is_acknowledged = wal.try_append(&large).is_ok();
            disk.crash(Unsynced::Kept);
            let mut found = Vec::new();
            let opened = Wal::open(&disk.directory(), |record| {
                found.push(record == large.concat());
                Ok(())
            });
            opened.unwrap();
            assert!(found == [true] || (found.is_empty() && !is_acknowledged));
            assert_eq!(is_acknowledged, crashes == 4);
        }
    }

    #[test]
    fn a_record_that_finds_no_space_leaves_no_trace() {
        let disk = SimDisk::new("disk", Rng::new(1));
        let wal = Wal::open(&disk.directory(), |_| Ok(())).unwrap();
        wal.append(&[1; 600]).unwrap();
        disk.full(Some(disk.used_bytes() + 10_000));
        assert!(!wal.try_append(&[vec![2; 400_000].into()]).unwrap());
        wal.append(&[3; 600]).unwrap();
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
        wal.begin_compaction(&["first".into()]).unwrap();
        wal.append(b"second").unwrap();
        wal.close();
        // The compaction was not complete.
        let (wal, found) = fixture.open().unwrap();
        assert_eq!(found[records().len()..], [b"second"]);
        wal.begin_compaction(&["first".into()]).unwrap();
        let mut frame = wal.reserve(&["second".into()]).unwrap().unwrap();
        frame.write_chunk().unwrap();
        assert!(wal.finish_compaction().unwrap());
        assert!(wal.size() < large);
        wal.append(b"third").unwrap();
        drop(wal);
        let (_journal, found) = fixture.open().unwrap();
        assert_eq!(found, [&b"first"[..], b"second", b"third"]);
    }
}
