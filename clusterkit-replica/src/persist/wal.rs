//! [`Journal`]: one file of records, each of which is durable when [`Journal::add`] returns.
//!
//! The file only grows. To make it smaller, its user writes what is still needed into a second file, which then takes its
//! place. Until then, all new records go into both.
//!
//! After the last record the file has zeros, because a file whose length stays the same is synced sooner. They also show
//! which damage comes from a crash: the sectors of the last record that were not written are zeros. Other damage is an
//! error.
//!
//! A ballast file takes up some space while there is plenty. It is deleted when the disk is full, so that the node can still
//! start and delete data.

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

/// The name of the second file.
const NEXT: &str = "replica.log.new";

/// The name of the file of earlier builds, which this one cannot read.
const FORMER: &str = "replica.redb";

/// The name of the ballast file.
const BALLAST: &str = "replica.ballast";

/// Its size, in bytes.
const BALLAST_BYTES: u32 = 4 << 20;

/// With fewer available bytes, the ballast is deleted and no zeros are written.
const SCARCE_BYTES: u64 = 1 << 20;

/// The name of the lock that the process holds.
const LOCK: &str = "replica.lock";

/// The first bytes of the file, before the number of its format.
const MARK: &[u8; 31] = b"records of clusterkit-replica\n\0";

/// The newest format that this build reads and writes.
const FORMAT: u8 = 1;

/// The size of a [`Head`]. Records begin at multiples of it, so a head never lies in two sectors.
const HEAD: usize = 32;

/// The size of the smallest piece that a disk writes.
const SECTOR: usize = 512;

/// How many zeros are written at once, in bytes.
const ZEROS: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct Journal {
    directory: Arc<dyn Directory>,
    files: Mutex<Option<Files>>,
}

#[derive(Debug)]
struct Files {
    present: Tail,
    /// The file that is to take the place of the present one.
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
    /// Where the zeros end.
    length: u64,
}

/// What stands before the bytes of a record.
#[derive(Clone, Copy, Debug)]
struct Head {
    /// The number of the record in its file, from 1 on.
    number: u64,
    length: u64,
    /// The checksum of the bytes.
    sum: u64,
}

impl Head {
    fn of(number: u64, record: &[u8]) -> Self {
        Self {
            number,
            length: record.len() as u64,
            sum: xxh3_64_with_seed(record, number),
        }
    }

    fn bytes(self) -> [u8; HEAD] {
        let mut bytes = [0; HEAD];
        for (place, value) in bytes
            .chunks_exact_mut(8)
            .zip([self.number, self.length, self.sum])
        {
            place.copy_from_slice(&value.to_le_bytes());
        }
        let check = xxh3_64_with_seed(&bytes[..24], 0);
        bytes[24..].copy_from_slice(&check.to_le_bytes());
        bytes
    }

    /// Returns the head in `bytes`, or `None` if there is none.
    fn read(bytes: &[u8]) -> Option<Self> {
        let value = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let (number, length, sum) = (value(0)?, value(8)?, value(16)?);
        let head = Self {
            number,
            length,
            sum,
        };
        (number > 0 && head.bytes() == bytes.get(..HEAD)?).then_some(head)
    }
}

impl Tail {
    /// Creates the second file.
    fn create(directory: &dyn Directory) -> io::Result<Self> {
        let file = directory.create(NEXT)?;
        let mut mark = MARK.to_vec();
        mark.push(FORMAT);
        file.write(0, &mark)?;
        let end = mark.len() as u64;
        Ok(Self {
            file,
            number: 1,
            end,
            length: end,
        })
    }

    /// Lets the second file take the place of the present one.
    fn publish(&self, directory: &dyn Directory) -> io::Result<()> {
        self.file.sync()?;
        directory.rename(NEXT, FILE)?;
        directory.sync()
    }

    fn add(&mut self, record: &[u8], with_zeros: bool) -> io::Result<()> {
        let mut bytes = Head::of(self.number, record).bytes().to_vec();
        bytes.extend(record);
        bytes.resize(bytes.len().next_multiple_of(HEAD), 0);
        let end = self.end + bytes.len() as u64;
        if end > self.length && with_zeros {
            self.file.write(end, &vec![0; ZEROS])?;
            self.length = end + ZEROS as u64;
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
        let mut head = [0; HEAD];
        let Some(left) = self.length.checked_sub(self.end + HEAD as u64) else {
            return Ok(None);
        };
        self.file.read(self.end, &mut head)?;
        let head = Head::read(&head).filter(|head| head.number == self.number);
        let Some(head) = head.filter(|head| head.length <= left) else {
            return Ok(None);
        };
        let mut record = vec![0; usize::try_from(head.length).map_err(io::Error::other)?];
        self.file.read(self.end + HEAD as u64, &mut record)?;
        if Head::of(self.number, &record).sum != head.sum {
            return Ok(None);
        }
        self.number += 1;
        self.end += (HEAD as u64 + head.length).next_multiple_of(HEAD as u64);
        Ok(Some(record))
    }

    /// Returns whether the bytes after the last whole record can be what a crash left of the next one.
    fn ends_with_crash(&self) -> io::Result<bool> {
        let read = |at: u64, max: u64| {
            let length = max.min(self.length.saturating_sub(at));
            let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            if !bytes.is_empty() {
                self.file.read(at, &mut bytes)?;
            }
            io::Result::Ok(bytes)
        };
        for at in (self.end..self.length).step_by(ZEROS) {
            let bytes = read(at, ZEROS as u64)?;
            let mut heads = bytes.chunks_exact(HEAD).filter_map(Head::read);
            if heads.any(|head| head.number > self.number) {
                return Ok(false);
            }
        }
        let head = Head::read(&read(self.end, HEAD as u64)?);
        let length = head.map_or(0, |head| head.length) + HEAD as u64;
        let record = read(self.end, length)?;
        let length = usize::try_from(length).map_err(io::Error::other)?;
        if record.len() < length {
            return Ok(true);
        }
        let first = SECTOR - usize::try_from(self.end % SECTOR as u64).map_err(io::Error::other)?;
        let (first, others) = record.split_at(first.min(length));
        let mut sectors = iter::once(first).chain(others.chunks(SECTOR));
        Ok(sectors.any(|sector| sector.iter().all(|byte| *byte == 0)))
    }
}

impl Journal {
    /// Opens the file in `directory`, and shows `take` its records. Creates both if they are missing.
    pub(crate) fn open(
        directory: &Arc<dyn Directory>,
        mut take: impl FnMut(&[u8]) -> Result<(), String>,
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
        // A process that did not complete it may have left the disk full.
        directory.remove(NEXT).map_err(failed)?;
        let is_scarce = matches!(directory.available_space(), Ok(Some(..SCARCE_BYTES)));
        let ballast = directory.open(BALLAST).ok().flatten();
        let has_ballast =
            !is_scarce && ballast.is_some_and(|it| it.len().ok() == Some(BALLAST_BYTES.into()));
        if !has_ballast {
            directory.remove(BALLAST).map_err(failed)?;
        }
        let present = match directory.open(FILE).map_err(failed)? {
            None if directory.open(FORMER).map_err(failed)?.is_some() => {
                return Err(failed(io::Error::other(format!(
                    "an earlier build kept the partitions in {FORMER}, which this build cannot read: if other nodes \
                     that run have all copies, move {FORMER} aside, and this node copies them"
                ))));
            }
            None => {
                let new = Tail::create(&**directory).map_err(failed)?;
                new.publish(&**directory).map_err(failed)?;
                new
            }
            Some(file) => {
                let length = file.len().map_err(failed)?;
                let mut mark = [0; MARK.len() + 1];
                let whole = length >= mark.len() as u64;
                if whole {
                    file.read(0, &mut mark).map_err(failed)?;
                }
                match mark.strip_prefix(MARK) {
                    Some([FORMAT]) => {}
                    Some([found]) if *found > FORMAT => {
                        let (found, known) = (*found, FORMAT);
                        let path = path.clone();
                        return Err(StorageError::NewerFormat { path, found, known });
                    }
                    _ => {
                        return Err(damaged(String::from(
                            "it does not begin as a file of records",
                        )));
                    }
                }
                let mut tail = Tail {
                    file,
                    number: 1,
                    end: mark.len() as u64,
                    length,
                };
                while let Some(record) = tail.read().map_err(failed)? {
                    // Its checksum is right: another build has written it, which can still read it.
                    take(&record).map_err(|error| failed(io::Error::other(error)))?;
                }
                if !tail.ends_with_crash().map_err(failed)? {
                    return Err(damaged(format!(
                        "checksum of record {} does not match",
                        tail.number
                    )));
                }
                // The next record needs zeros after it. A process that was killed may have left records that it did not sync.
                tail.truncate().map_err(failed)?;
                // The process that renamed the file may have stopped before this sync.
                directory.sync().map_err(failed)?;
                tail
            }
        };
        let files = Files {
            present,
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

    /// As [`Self::try_add`], but a full disk is an error.
    pub(crate) fn add(&self, record: &[u8], for_next: &[u8]) -> Result<(), StorageError> {
        let full = || StorageError::of_file(&self.path(), io::ErrorKind::StorageFull.into());
        self.try_add(record, for_next)?
            .then_some(())
            .ok_or_else(full)
    }

    /// Adds `record` to the present file, and `for_next` to the second one if there is one. An empty record is not written.
    ///
    /// Returns false if the disk is full. Nothing was added then, and there is no second file any more.
    pub(crate) fn try_add(&self, record: &[u8], for_next: &[u8]) -> Result<bool, StorageError> {
        self.with(|files| {
            if let Some(next) = &mut files.next {
                let mut added = next.add(for_next, !files.is_scarce);
                if for_next.len() > record.len() {
                    // Not all at once at the end, when everything waits for it.
                    added = added.and_then(|()| next.file.sync());
                }
                if let Err(error) = added {
                    self.drop_next(files, &error)?;
                }
            }
            if record.is_empty() {
                return Ok(true);
            }
            for with_zeros in [!files.is_scarce, false] {
                match files.present.add(record, with_zeros) {
                    // A failed fsync is final, also on a full disk.
                    Ok(()) => return files.present.file.sync().map(|()| true),
                    Err(error) if is_full(&error) => {
                        if files.next.is_some() {
                            self.drop_next(files, &error)?;
                        }
                        self.directory.remove(BALLAST)?;
                        files.has_ballast = false;
                        files.present.truncate()?;
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(false)
        })
    }

    /// Returns the available space on the disk, if it is known. Before that, writes or deletes the ballast if that is due.
    pub(crate) fn available_space(&self) -> Result<Option<u64>, StorageError> {
        let available = || self.directory.available_space().ok().flatten();
        self.with(|files| {
            let Some(bytes) = available() else {
                return Ok(None);
            };
            files.is_scarce = bytes < SCARCE_BYTES;
            if files.has_ballast && files.is_scarce {
                self.directory.remove(BALLAST)?;
            } else if !files.has_ballast && bytes > 3 * u64::from(BALLAST_BYTES) + files.present.end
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

    /// Returns whether there is a second file.
    pub(crate) fn has_next(&self) -> bool {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        files.as_ref().is_some_and(|files| files.next.is_some())
    }

    /// Begins a second file with `record`.
    pub(crate) fn begin_next(&self, record: &[u8]) -> Result<(), StorageError> {
        self.with(|files| {
            let next = Tail::create(&*self.directory);
            let begun = next.and_then(|next| files.next.insert(next).add(record, false));
            begun.or_else(|error| self.drop_next(files, &error))
        })
    }

    /// Deletes the second file, which cannot be completed because of `error`.
    pub(crate) fn cancel_next(&self, error: &dyn Display) -> Result<(), StorageError> {
        self.with(|files| self.drop_next(files, error))
    }

    fn drop_next(&self, files: &mut Files, error: &dyn Display) -> io::Result<()> {
        tracing::warn!(%error, "WAL compaction failed; it is retried later");
        files.next = None;
        self.directory.remove(NEXT).map(drop)
    }

    /// Lets the second file take the place of the present one.
    pub(crate) fn finish_next(&self) -> Result<(), StorageError> {
        self.with(|files| {
            if let Some(next) = files.next.take() {
                next.publish(&*self.directory)?;
                files.present = next;
            }
            Ok(())
        })
    }

    /// Returns the size of the records in the present file, in bytes.
    pub(crate) fn size(&self) -> u64 {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        files.as_ref().map_or(0, |files| files.present.end)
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

    struct Place(tempfile::TempDir, Arc<dyn Directory>);

    impl Place {
        fn new() -> Self {
            let temporary = tempfile::tempdir().unwrap();
            let directory = Arc::new(OsDirectory::new(temporary.path()));
            Self(temporary, directory)
        }

        fn open(&self) -> Result<(Journal, Vec<Vec<u8>>), StorageError> {
            let mut records = Vec::new();
            let journal = Journal::open(&self.1, |record| {
                records.push(record.to_vec());
                Ok(())
            })?;
            Ok((journal, records))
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

    /// Records without zeros, of lengths around those of heads and sectors.
    fn records() -> Vec<Vec<u8>> {
        let lengths = [1, 31, 32, 33, 400, 512, 700, 5_000];
        lengths.map(|length| vec![7; length]).to_vec()
    }

    fn written() -> Place {
        let place = Place::new();
        let (journal, found) = place.open().unwrap();
        assert!(found.is_empty());
        for record in records() {
            journal.add(&record, &[]).unwrap();
        }
        place
    }

    #[test]
    fn records_are_found_again() {
        let place = written();
        let (journal, found) = place.open().unwrap();
        assert_eq!(found, records());
        assert!(matches!(place.open(), Err(StorageError::Locked { .. })));
        journal.add(b"one more", &[]).unwrap();
        journal.close();
        assert!(matches!(
            journal.add(b"late", &[]),
            Err(StorageError::Closed { .. })
        ));
        let (_journal, found) = place.open().unwrap();
        assert_eq!(found.last().unwrap(), b"one more");
        assert_eq!(found.len(), records().len() + 1);
    }

    #[test]
    fn a_crash_loses_only_the_record_that_was_being_written() {
        let content = written().content();
        let before = records().len() - 1;
        let start = content.len() - 5_000 - HEAD;
        // Any sector may be missing, and the file may be shorter.
        let sectors = (start / SECTOR * SECTOR..content.len()).step_by(SECTOR);
        let cuts = sectors.clone().map(|at| content[..at.max(start)].to_vec());
        let holes = sectors.map(|at| {
            let mut content = content.clone();
            let end = (at + SECTOR).min(content.len());
            content[at.max(start)..end].fill(0);
            content
        });
        for left in cuts.chain(holes) {
            let place = Place::new();
            place.put(&left);
            let (journal, found) = place.open().unwrap();
            assert_eq!(found, records()[..before]);
            journal.add(b"after the crash", &[]).unwrap();
            drop(journal);
            let (_journal, found) = place.open().unwrap();
            assert_eq!(
                (found.len(), &*found[before]),
                (before + 1, &b"after the crash"[..])
            );
        }
    }

    #[test]
    fn other_damage_is_an_error() {
        let whole = written().content();
        let place = Place::new();
        let is_damaged = |content: &[u8]| {
            place.put(content);
            match place.open() {
                Err(StorageError::Corrupted { .. }) => true,
                // The bytes between two records mean nothing.
                found => {
                    assert_eq!(found.unwrap().1, records());
                    false
                }
            }
        };
        assert!(!is_damaged(&whole));
        let places: Vec<usize> = (0..whole.len()).step_by(13).collect();
        let damaged = places.iter().filter(|at| {
            let mut content = whole.clone();
            content[**at] ^= 4;
            is_damaged(&content)
        });
        assert!(damaged.count() > places.len() * 9 / 10);
        // A sector in the middle is lost.
        let mut content = whole.clone();
        content[SECTOR..2 * SECTOR].fill(0);
        assert!(is_damaged(&content));
        assert!(is_damaged(b"short"));
        let mut newer = whole;
        newer[MARK.len()] = FORMAT + 1;
        place.put(&newer);
        assert!(matches!(
            place.open(),
            Err(StorageError::NewerFormat { found: 2, .. })
        ));
    }

    /// Adds records, and replaces the file meanwhile. `found` gets what was acknowledged.
    fn write_anew(directory: &Arc<dyn Directory>, found: &mut Vec<u8>) -> Result<(), StorageError> {
        let journal = Journal::open(directory, |record| {
            found.push(record[0]);
            Ok(())
        })?;
        let mut add = |journal: &Journal, number: u8| {
            journal.add(&[number; 600], &[number; 600])?;
            found.push(number);
            Ok::<_, StorageError>(())
        };
        add(&journal, 1)?;
        add(&journal, 2)?;
        journal.begin_next(&[1; 600])?;
        journal.add(&[], &[2; 900])?;
        add(&journal, 3)?;
        journal.finish_next()?;
        add(&journal, 4)
    }

    #[test]
    fn the_data_of_an_earlier_build_is_not_taken_for_an_empty_disk() {
        let directory = SimDisk::new("disk", Rng::new(1)).directory();
        drop(directory.create(FORMER).unwrap());
        let refused = Journal::open(&directory, |_| Ok(())).unwrap_err();
        let refused = clusterkit::describe(&refused);
        assert!(refused.contains("move replica.redb aside"), "{refused}");
        directory.remove(FORMER).unwrap();
        Journal::open(&directory, |_| Ok(())).unwrap();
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
                let ended = write_anew(&directory, &mut sure);
                let died = disk.is_dead();
                assert!(ended.is_ok() || died, "{ended:?}");
                disk.crash(unsynced);
                let mut found = Vec::new();
                let opened = Journal::open(&disk.directory(), |record| {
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
        let journal = Journal::open(&disk.directory(), |_| Ok(())).unwrap();
        journal.add(&[1; 600], &[]).unwrap();
        disk.full(Some(disk.used_bytes() + 10_000));
        assert!(!journal.try_add(&[2; 400_000], &[]).unwrap());
        journal.add(&[3; 600], &[]).unwrap();
        disk.crash(Unsynced::Torn);
        let mut found = Vec::new();
        let opened = Journal::open(&disk.directory(), |record| {
            found.push(record[0]);
            Ok(())
        });
        opened.unwrap();
        assert_eq!(found, [1, 3]);
    }

    #[test]
    fn a_second_file_takes_the_place_of_the_first_when_it_is_complete() {
        let place = written();
        let (journal, _) = place.open().unwrap();
        let large = journal.size();
        journal.begin_next(b"first").unwrap();
        journal.add(b"second", b"second, anew").unwrap();
        journal.add(&[], b"third").unwrap();
        journal.close();
        // The second file was not complete.
        let (journal, found) = place.open().unwrap();
        assert_eq!(found[records().len()..], [b"second"]);
        journal.begin_next(b"first").unwrap();
        journal.add(&[], b"second").unwrap();
        journal.finish_next().unwrap();
        assert!(journal.size() < large);
        journal.add(b"third", &[]).unwrap();
        drop(journal);
        let (_journal, found) = place.open().unwrap();
        assert_eq!(found, [&b"first"[..], b"second", b"third"]);
    }
}
