//! The durable [`Storage`]: a redb file in the data directory, behind the WAL of `wal.rs`.
//!
//! The file has three tables: log, meta and snapshot. Opening the file compares all checksums of
//! redb. As redb does not do this for later reads, every value also has its own checksum over its
//! key and content. A damaged file causes an error with its path, never a panic.
//!
//! A lock file in the same directory shows that the directory is in use. A new database is created
//! under another name and then renamed. So a process that is killed meanwhile does not leave an
//! incomplete database.

use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::disk::{Directory, DirectoryLock, DiskFile, LockId, OsDirectory};
use clusterkit_base::storage::{
    IDENTITY_KEY, LogRecord, Storage, StorageError, WriteOp, lock, refuse_format_1,
};
use clusterkit_base::tasks::panic_message;
use clusterkit_core::lease::ProcessRecord;
use clusterkit_core::level::FLOOR;
use redb::{
    Database, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition, TableHandle,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::file::{BALLAST_BYTES, BALLAST_FILE, Backend};
use super::verify::open_if_intact;
use super::wal::{self, Recent, Wal};

/// The name of the file within the data directory.
pub const DATABASE_FILE: &str = "clusterkit.redb";

/// The name of a new file until its database is complete.
const NEW_FILE: &str = "clusterkit.redb.new";

/// The format mark of a file that is complete by itself, as it is after [`Storage::close`].
const FORMAT: u8 = 1;

/// The format mark of a file whose latest writes are in the WAL. Builds without the WAL refuse such
/// a file.
const FORMAT_WITH_WAL: u8 = 2;

/// Size of the cache of redb, in bytes. The log store has its own cache for the last entries of the
/// log.
const CACHE_BYTES: usize = 16 << 20;

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const SNAPSHOT: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("snapshot");

const FORMAT_KEY: &str = "format";
const CHECKPOINT_KEY: &str = "wal.checkpoint";
const SNAPSHOT_KEY: &str = "current";

/// Length of the checksum in front of every value, in bytes.
const SUM_BYTES: usize = 8;

/// Keeps the Raft log, metadata and snapshot in a redb file. Once the cluster's feature level has
/// reached the floor, the latest writes are in a WAL beside that file, until the storage is closed.
#[derive(Debug)]
pub struct RedbStorage {
    directory: Arc<dyn Directory>,
    path: PathBuf,
    open: RwLock<Option<Open>>,
    /// Counts the completed writes and fsyncs of the file.
    progress: Arc<AtomicU64>,
    /// Locked during a write, before the other locks.
    writing: Mutex<Writing>,
    recent: RwLock<Recent>,
    may_use_wal: AtomicBool,
}

#[derive(Debug, Default)]
struct Writing {
    /// Present if the database has the mark [`FORMAT_WITH_WAL`].
    wal: Option<Wal>,
    has_failed: bool,
}

#[derive(Debug)]
struct Open {
    database: Database,
    /// Dropping it releases the lock, after `database` was dropped.
    lock: Option<Box<dyn DirectoryLock>>,
}

impl RedbStorage {
    /// Opens the file [`DATABASE_FILE`] in the directory at this path. Creates both if they are
    /// missing.
    ///
    /// # Errors
    /// The same as [`open_in`](Self::open_in).
    pub fn open(directory: impl AsRef<Path>) -> Result<Self, StorageError> {
        Self::open_in(Arc::new(OsDirectory::new(directory.as_ref())))
    }

    /// Opens the file [`DATABASE_FILE`] in `directory`. Creates both if they are missing.
    ///
    /// # Errors
    /// - [`StorageError::NotWritable`] if the directory or file cannot be created or written;
    /// - [`StorageError::Locked`] if the directory is already in use;
    /// - [`StorageError::Corrupted`] if the file is damaged or was not written by this library;
    /// - [`StorageError::NewerFormat`] if a newer version of this library wrote the file;
    /// - [`StorageError::OlderFormat`] if the file has to be migrated;
    /// - [`StorageError::Io`] for other errors of the system, such as a full disk.
    pub fn open_in(directory: Arc<dyn Directory>) -> Result<Self, StorageError> {
        let path = directory.path().join(DATABASE_FILE);
        let lock = lock(&*directory, ProcessRecord::LOCK_FILE)?;
        let unusable = |source| StorageError::of_file(&path, source);
        let found = directory.open(DATABASE_FILE).map_err(unusable)?;
        let made = found.is_some();
        let file: Arc<dyn DiskFile> = match found {
            Some(file) => file.into(),
            None => directory.create(NEW_FILE).map_err(unusable)?.into(),
        };
        // A process that was killed may leave writes that it did not sync. They must be durable
        // before the database reads them and adds further writes that depend on them.
        file.sync().map_err(unusable)?;
        let progress = Arc::<AtomicU64>::default();
        let database = guarded(&path, || {
            if made {
                inspect(&path, Arc::clone(&file))?;
            }
            let database = Database::builder()
                .set_cache_size(CACHE_BYTES)
                .create_with_backend(Backend {
                    file,
                    directory: Arc::clone(&directory),
                    progress: Arc::clone(&progress),
                })
                .map_err(|error| opening(&path, error))?;
            prepare(&path, &database)?;
            Ok(database)
        })?;
        // If a later step fails, dropping `storage` closes the database, even if its file is
        // damaged.
        let (storage, mut wal) = Self::load(directory, database, Some(lock), progress)?;
        if let Some(wal) = &mut wal {
            wal.recover(storage.recent().checkpoint).map_err(unusable)?;
        }
        storage.writing().wal = wal;
        if !made {
            let renamed = storage.directory.rename(NEW_FILE, DATABASE_FILE);
            renamed.map_err(unusable)?;
        }
        // Needed for an existing file too: the process that renamed it may have stopped before this
        // sync.
        storage.directory.sync().map_err(unusable)?;
        if let Err(error) = storage.directory.reserve(BALLAST_FILE, BALLAST_BYTES) {
            tracing::warn!(%error, "could not reserve disk space for the Raft log");
        }
        Ok(storage)
    }

    /// Opens the file [`DATABASE_FILE`] in `directory` to read it before a node starts.
    /// Returns `None` if there is none.
    ///
    /// Takes no lock and changes no file: writes stay in memory.
    ///
    /// # Errors
    /// The same as [`open_in`](Self::open_in), except for the lock.
    pub fn peek(directory: Arc<dyn Directory>) -> Result<Option<Self>, StorageError> {
        let path = directory.path().join(DATABASE_FILE);
        let found = directory.open(DATABASE_FILE);
        let Some(file) = found.map_err(|source| StorageError::of_file(&path, source))? else {
            return Ok(None);
        };
        let database = guarded(&path, || inspect(&path, file.into()))?;
        Ok(Some(
            Self::load(directory, database, None, Arc::default())?.0,
        ))
    }

    /// Returns the storage for `database`, with the content of its WAL.
    fn load(
        directory: Arc<dyn Directory>,
        database: Database,
        lock: Option<Box<dyn DirectoryLock>>,
        progress: Arc<AtomicU64>,
    ) -> Result<(Self, Option<Wal>), StorageError> {
        let mut storage = Self {
            path: directory.path().join(DATABASE_FILE),
            directory,
            open: RwLock::new(Some(Open { database, lock })),
            progress,
            writing: Mutex::default(),
            recent: RwLock::default(),
            may_use_wal: AtomicBool::new(false),
        };
        let mut recent =
            Recent::after(storage.with(|database| checkpoint_of(&database.begin_read()?))?);
        let has_wal = recent.checkpoint > 0
            && storage.meta(FORMAT_KEY)?.as_deref() == Some(&[FORMAT_WITH_WAL]);
        let wal = has_wal.then(|| Wal::read(&storage.directory, &storage.progress, &mut recent));
        storage.recent = RwLock::new(recent);
        Ok((storage, wal.transpose()?))
    }

    fn writing(&self) -> MutexGuard<'_, Writing> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn recent(&self) -> RwLockReadGuard<'_, Recent> {
        self.recent.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` on a checkpoint and the writes after it.
    fn read<T>(
        &self,
        work: impl FnOnce(&ReadTransaction, &Recent) -> Result<T, redb::Error>,
    ) -> Result<T, StorageError> {
        let recent = self.recent();
        self.with(|database| {
            let transaction = database.begin_read()?;
            // The writer may already have committed the next checkpoint, and still be waiting for
            // the lock on `recent`.
            let is_current = checkpoint_of(&transaction)? == recent.checkpoint;
            let none = Recent::default();
            work(&transaction, if is_current { &recent } else { &none })
        })
    }

    fn write_with(&self, wal: &mut Option<Wal>, batch: &[WriteOp]) -> Result<(), StorageError> {
        let failed = |source| StorageError::of_file(&self.directory.path().join(wal::FILE), source);
        let create =
            |checkpoint| Wal::create(&self.directory, &self.progress, checkpoint).map_err(failed);
        let Some(wal) = wal else {
            if self.may_use_wal.load(Ordering::Relaxed) && self.is_locked() {
                let first = Recent::first(&self.meta(IDENTITY_KEY)?.unwrap_or_default());
                *wal = create(first.checkpoint)?;
                *self.recent.write().unwrap_or_else(PoisonError::into_inner) = first;
            }
            return self.commit(batch, wal.is_some().then_some(FORMAT_WITH_WAL));
        };
        let checkpoint = self.recent().checkpoint;
        if let Some(record) = Recent::of(checkpoint, batch)
            && wal.append(&record).map_err(failed)?
        {
            self.recent
                .write()
                .unwrap_or_else(PoisonError::into_inner)
                .add(record);
            return Ok(());
        }
        self.commit(batch, Some(FORMAT_WITH_WAL))?;
        if wal.is_nearly_full()
            && let Some(empty) = create(checkpoint)?
        {
            *wal = empty;
        }
        Ok(())
    }

    fn is_locked(&self) -> bool {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        open.as_ref().is_some_and(|open| open.lock.is_some())
    }

    /// Writes the recent changes and `batch` in one transaction. If a `format` mark is given, the
    /// transaction is a new checkpoint.
    fn commit(&self, batch: &[WriteOp], format: Option<u8>) -> Result<(), StorageError> {
        let recent = self.recent();
        let checkpoint = recent.checkpoint + u64::from(format.is_some());
        self.with(|database| {
            let transaction = database.begin_write()?;
            {
                let mut log = transaction.open_table(LOG)?;
                let mut meta = transaction.open_table(META)?;
                let mut set = |key: &str, value: &[u8]| {
                    meta.insert(key, seal(text_seed(key), value).as_slice())
                        .map(drop)
                };
                if let Some(format) = format {
                    set(FORMAT_KEY, &[format])?;
                    set(CHECKPOINT_KEY, &checkpoint.to_le_bytes())?;
                }
                for (key, value) in &recent.meta {
                    set(key, value)?;
                }
                for (index, bytes) in &recent.log {
                    log.insert(index, seal(*index, bytes).as_slice())?;
                }
                for op in batch {
                    match op {
                        WriteOp::Append(record) => {
                            let sealed = seal(record.index, &record.bytes);
                            log.insert(record.index, sealed.as_slice())?;
                        }
                        WriteOp::TruncateFrom(index) => log.retain_in(*index.., |_, _| false)?,
                        WriteOp::PurgeThrough(index) => log.retain_in(..=*index, |_, _| false)?,
                        WriteOp::SetMeta { key, value } => set(key, value)?,
                        WriteOp::SaveSnapshot(bytes) => {
                            let sealed = seal(text_seed(SNAPSHOT_KEY), bytes);
                            let mut snapshot = transaction.open_table(SNAPSHOT)?;
                            snapshot.insert(SNAPSHOT_KEY, sealed.as_slice())?;
                        }
                    }
                }
            }
            transaction.commit()?;
            Ok(())
        })?;
        drop(recent);
        *self.recent.write().unwrap_or_else(PoisonError::into_inner) = Recent::after(checkpoint);
        Ok(())
    }

    /// Runs `work` on the open database. A panic within redb is returned as an error.
    fn with<T>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, redb::Error>,
    ) -> Result<T, StorageError> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let Some(open) = open.as_ref() else {
            return Err(StorageError::Closed {
                path: self.path.clone(),
            });
        };
        guarded(&self.path, || {
            work(&open.database).map_err(|error| failed(&self.path, error))
        })
    }

    fn damaged(&self, detail: String) -> StorageError {
        StorageError::Corrupted {
            path: self.path.clone(),
            detail,
        }
    }
}

impl Storage for RedbStorage {
    fn write(&self, batch: &[WriteOp]) -> Result<(), StorageError> {
        let mut writing = self.writing();
        if writing.has_failed {
            return self.with(|_| Err(redb::Error::PreviousIo));
        }
        let written = self.write_with(&mut writing.wal, batch);
        writing.has_failed = written.is_err();
        written
    }

    fn set_feature_level(&self, level: u32) {
        // Below the floor, the node may still be refused, and be rolled back to a release that
        // cannot read the WAL.
        self.may_use_wal.store(level >= FLOOR, Ordering::Relaxed);
    }

    fn has_lost_writes(&self) -> Result<bool, StorageError> {
        let found = self
            .directory
            .open(wal::LOST_FILE)
            .map(|file| file.is_some());
        found.map_err(|source| StorageError::of_file(&self.path, source))
    }

    fn forget_lost_writes(&self) -> Result<(), StorageError> {
        let failed = |source| StorageError::of_file(&self.path, source);
        if self.directory.remove(wal::LOST_FILE).map_err(failed)? {
            self.directory.sync().map_err(failed)?;
        }
        Ok(())
    }

    fn log_bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
        let (bounds, count) = self.read(|transaction, recent| {
            let log = transaction.open_table(LOG)?;
            let first = log.first()?.map(|(index, _)| index.value());
            let last = log.last()?.map(|(index, _)| index.value());
            let mut later = recent
                .log
                .keys()
                .copied()
                .filter(|index| Some(*index) > last);
            let count = log.len()? + later.clone().count() as u64;
            let first = first.or_else(|| later.clone().next());
            Ok((first.zip(later.next_back().or(last)), count))
        })?;
        if let Some((first, last)) = bounds
            && last.wrapping_sub(first).wrapping_add(1) != count
        {
            return Err(self.damaged(format!("log from {first} to {last} holds {count} records")));
        }
        Ok(bounds)
    }

    fn read_log(
        &self,
        from: u64,
        until: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, StorageError> {
        if from >= until {
            return Ok(Vec::new());
        }
        self.read(|transaction, recent| {
            let log = transaction.open_table(LOG)?;
            let last = log.last()?.map(|(index, _)| index.value());
            let stored = log.range(from..until)?.map(|item| {
                let (index, sealed) = item?;
                let index = index.value();
                let bytes = checked(format_args!("log record {index}"), index, sealed.value())?;
                Ok::<_, redb::Error>((index, recent.log.get(&index).cloned().unwrap_or(bytes)))
            });
            let later = recent
                .log
                .range(from..until)
                .filter(|(index, _)| Some(**index) > last);
            let mut records = Vec::new();
            let mut total = 0;
            for item in stored.chain(later.map(|(index, bytes)| Ok((*index, bytes.clone())))) {
                let (index, bytes) = item?;
                total += SUM_BYTES + bytes.len();
                records.push(LogRecord { index, bytes });
                if total > max_bytes {
                    break;
                }
            }
            Ok(records)
        })
    }

    fn meta(&self, key: &str) -> Result<Option<Bytes>, StorageError> {
        self.read(|transaction, recent| match recent.meta.get(key) {
            Some(value) => Ok(Some(value.clone())),
            None => value_of(transaction, META, key),
        })
    }

    fn snapshot(&self) -> Result<Option<Bytes>, StorageError> {
        self.with(|database| value_of(&database.begin_read()?, SNAPSHOT, SNAPSHOT_KEY))
    }

    fn close(&self) {
        let mut writing = self.writing();
        // After an error the WAL stays, as after a crash.
        if writing.wal.take().is_some()
            && !writing.has_failed
            && self.commit(&[], Some(FORMAT)).is_ok()
        {
            let _ = self.directory.remove(wal::FILE);
            let _ = self.directory.remove(wal::END_FILE);
        }
        let open = self
            .open
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        // Dropping the database writes to the file, which can panic. The panic must not reach the
        // caller.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(open)));
    }

    fn location(&self) -> PathBuf {
        self.path.clone()
    }

    fn pending_latency(&self) -> Duration {
        self.directory.pending_latency()
    }

    fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    fn lock_id(&self) -> Option<LockId> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        open.as_ref()?.lock.as_ref()?.id()
    }
}

impl Drop for RedbStorage {
    fn drop(&mut self) {
        self.close();
    }
}

fn checked(what: fmt::Arguments<'_>, seed: u64, sealed: &[u8]) -> Result<Bytes, redb::Error> {
    let bytes = unseal(seed, sealed).map(Bytes::copy_from_slice);
    bytes.ok_or_else(|| redb::Error::Corrupted(format!("checksum of {what} does not match")))
}

fn value_of(
    transaction: &ReadTransaction,
    table: TableDefinition<'_, &str, &[u8]>,
    key: &str,
) -> Result<Option<Bytes>, redb::Error> {
    let opened = match transaction.open_table(table) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        opened => opened?,
    };
    let value = opened.get(key)?.map(|sealed| {
        checked(
            format_args!("{} `{key}`", table.name()),
            text_seed(key),
            sealed.value(),
        )
    });
    value.transpose()
}

/// Returns the number of the last checkpoint, 0 if the database never had a WAL.
fn checkpoint_of(transaction: &ReadTransaction) -> Result<u64, redb::Error> {
    let number = value_of(transaction, META, CHECKPOINT_KEY)?;
    Ok(number
        .and_then(|bytes| bytes.first_chunk().copied())
        .map_or(0, u64::from_le_bytes))
}

/// Opens `file` without writing to it. Refuses a file that is damaged or needs a migration.
fn inspect(path: &Path, file: Arc<dyn DiskFile>) -> Result<Database, StorageError> {
    let database = open_if_intact(file, CACHE_BYTES).map_err(|error| opening(path, error))?;
    let database = database.ok_or_else(|| StorageError::Corrupted {
        path: path.to_path_buf(),
        detail: String::from("checksums do not match"),
    })?;
    let read = || value_of(&database.begin_read()?, META, IDENTITY_KEY);
    let identity = read().map_err(|error| failed(path, error))?;
    refuse_format_1(path, &identity.unwrap_or_default())?;
    Ok(database)
}

/// Creates the tables in a new file, or checks the format of an existing one.
fn prepare(path: &Path, database: &Database) -> Result<(), StorageError> {
    let work = || -> Result<Option<Vec<u8>>, redb::Error> {
        let transaction = database.begin_write()?;
        let found = {
            transaction.open_table(LOG)?;
            transaction.open_table(SNAPSHOT)?;
            let mut meta = transaction.open_table(META)?;
            let found = meta.get(FORMAT_KEY)?.map(|value| value.value().to_vec());
            if found.is_none() && meta.is_empty()? {
                meta.insert(
                    FORMAT_KEY,
                    seal(text_seed(FORMAT_KEY), &[FORMAT]).as_slice(),
                )?;
                None
            } else {
                Some(found.unwrap_or_default())
            }
        };
        match found {
            None => transaction.commit()?,
            Some(_) => transaction.abort()?,
        }
        Ok(found)
    };
    let Some(sealed) = work().map_err(|error| failed(path, error))? else {
        return Ok(());
    };
    match unseal(text_seed(FORMAT_KEY), &sealed) {
        Some([FORMAT | FORMAT_WITH_WAL]) => Ok(()),
        Some([found]) if *found > FORMAT => Err(StorageError::NewerFormat {
            path: path.to_path_buf(),
            found: *found,
            known: FORMAT_WITH_WAL,
        }),
        _ => Err(StorageError::Corrupted {
            path: path.to_path_buf(),
            detail: String::from("format mark is missing or damaged"),
        }),
    }
}

fn text_seed(key: &str) -> u64 {
    xxh3_64_with_seed(key.as_bytes(), 0)
}

fn seal(seed: u64, bytes: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(SUM_BYTES + bytes.len());
    sealed.extend(xxh3_64_with_seed(bytes, seed).to_le_bytes());
    sealed.extend(bytes);
    sealed
}

fn unseal(seed: u64, sealed: &[u8]) -> Option<&[u8]> {
    let (sum, bytes) = sealed.split_first_chunk::<SUM_BYTES>()?;
    if u64::from_le_bytes(*sum) == xxh3_64_with_seed(bytes, seed) {
        Some(bytes)
    } else {
        None
    }
}

/// Runs `work` and turns a panic into an error. Damaged files can make redb panic.
fn guarded<T>(
    path: &Path,
    work: impl FnOnce() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(StorageError::Corrupted {
            path: path.to_path_buf(),
            detail: panic_message(&*panic),
        })
    })
}

fn opening(path: &Path, error: redb::DatabaseError) -> StorageError {
    use io::ErrorKind as Kind;
    match error {
        redb::DatabaseError::Storage(redb::StorageError::Io(source)) => match source.kind() {
            Kind::InvalidData | Kind::UnexpectedEof | Kind::InvalidInput => {
                StorageError::Corrupted {
                    path: path.to_path_buf(),
                    detail: source.to_string(),
                }
            }
            _ => StorageError::of_file(path, source),
        },
        error => failed(path, error.into()),
    }
}

fn failed(path: &Path, error: redb::Error) -> StorageError {
    let path = path.to_path_buf();
    match error {
        redb::Error::DatabaseAlreadyOpen => StorageError::Locked { path },
        redb::Error::Corrupted(detail) => StorageError::Corrupted { path, detail },
        redb::Error::DatabaseClosed => StorageError::Closed { path },
        redb::Error::Io(source) => match source.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => StorageError::Corrupted {
                path,
                detail: source.to_string(),
            },
            _ => StorageError::Io { path, source },
        },
        redb::Error::PreviousIo => StorageError::Io {
            path,
            source: io::Error::other("an earlier operation failed"),
        },
        error => StorageError::Corrupted {
            path,
            detail: error.to_string(),
        },
    }
}
