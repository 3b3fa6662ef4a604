//! The durable [`Storage`]: one redb file in the data directory.
//!
//! The file has three tables: log, meta and snapshot. Opening the file compares all checksums of redb. As redb
//! does not do this for later reads, every value also has its own checksum over its key and content. A
//! damaged file causes an error with its path, never a panic.
//!
//! A lock file in the same directory shows that the directory is in use. A new database is created under
//! another name and then renamed. So a process that is killed meanwhile does not leave an incomplete database.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::lease::ProcessRecord;
use clusterkit_core::planted;
use redb::{
    Database, ReadableDatabase, ReadableTable, ReadableTableMetadata, StorageBackend,
    TableDefinition,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::identity::{IDENTITY_KEY, refuse_format_1};
use super::verify::open_if_intact;
use super::{LogRecord, Storage, StorageError, WriteOp, lock};
use crate::disk::{Directory, DirectoryLock, DiskFile, LockId, OsDirectory};
use crate::rt::panics::panic_text;

/// The name of the file within the data directory.
pub const DATABASE_FILE: &str = "clusterkit.redb";

/// The name of a new file until its database is complete.
const NEW_FILE: &str = "clusterkit.redb.new";

/// The name and size of a file that only holds space. It is deleted when the disk is full, so that the node can still
/// start and commit. The next start with enough space creates it again.
const BALLAST_FILE: &str = "clusterkit.ballast";
const BALLAST_BYTES: usize = 1 << 20;

/// The newest layout of the file that this build reads and writes.
const FORMAT: u8 = 1;

/// Size of the cache of redb, in bytes. The log store has its own cache for the last entries of the log.
const CACHE_BYTES: usize = 16 << 20;

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const SNAPSHOT: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("snapshot");

const FORMAT_KEY: &str = "format";
const SNAPSHOT_KEY: &str = "current";

/// Length of the checksum in front of every value, in bytes.
const SUM_BYTES: usize = 8;

/// Keeps the Raft log, metadata and snapshot in one redb file, with one fsync per batch.
#[derive(Debug)]
pub struct RedbStorage {
    directory: Arc<dyn Directory>,
    path: PathBuf,
    open: RwLock<Option<Open>>,
    /// Counts the completed writes and fsyncs of the file.
    progress: Arc<AtomicU64>,
}

#[derive(Debug)]
struct Open {
    database: Database,
    /// Dropping it releases the lock, after `database` was dropped.
    lock: Option<Box<dyn DirectoryLock>>,
}

impl RedbStorage {
    /// Opens the file [`DATABASE_FILE`] in the directory at this path. Creates both if they are missing.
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
        // A process that was killed may leave writes that it did not sync. They must be durable before the
        // database reads them and adds further writes that depend on them.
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
        // If a later step fails, dropping `storage` closes the database, even if its file is damaged.
        let storage = Self {
            directory,
            path: path.clone(),
            open: RwLock::new(Some(Open {
                database,
                lock: Some(lock),
            })),
            progress,
        };
        if !made {
            let renamed = storage.directory.rename(NEW_FILE, DATABASE_FILE);
            renamed.map_err(unusable)?;
        }
        // Needed for an existing file too: the process that renamed it may have stopped before this sync.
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
        let open = RwLock::new(Some(Open {
            database,
            lock: None,
        }));
        Ok(Some(Self {
            directory,
            path,
            open,
            progress: Arc::default(),
        }))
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

    fn checked(&self, what: &str, seed: u64, sealed: &[u8]) -> Result<Bytes, StorageError> {
        unseal(seed, sealed)
            .map(Bytes::copy_from_slice)
            .ok_or_else(|| self.damaged(format!("checksum of {what} does not match")))
    }
}

impl Storage for RedbStorage {
    fn write(&self, batch: &[WriteOp]) -> Result<(), StorageError> {
        self.with(|database| {
            let transaction = database.begin_write()?;
            {
                let mut log = transaction.open_table(LOG)?;
                let mut meta = transaction.open_table(META)?;
                for op in batch {
                    match op {
                        WriteOp::Append(record) => {
                            let sealed = seal(record.index, &record.bytes);
                            log.insert(record.index, sealed.as_slice())?;
                        }
                        WriteOp::TruncateFrom(index) => log.retain_in(*index.., |_, _| false)?,
                        WriteOp::PurgeThrough(index) => log.retain_in(..=*index, |_, _| false)?,
                        WriteOp::SetMeta { key, value } => {
                            meta.insert(*key, seal(text_seed(key), value).as_slice())?;
                        }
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
        })
    }

    fn log_bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
        let (bounds, count) = self.with(|database| {
            let log = database.begin_read()?.open_table(LOG)?;
            let first = log.first()?.map(|(index, _)| index.value());
            let last = log.last()?.map(|(index, _)| index.value());
            Ok((first.zip(last), log.len()?))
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
        let sealed = self.with(|database| {
            let log = database.begin_read()?.open_table(LOG)?;
            let mut records = Vec::new();
            let mut total = 0;
            for item in log.range(from..until)? {
                let (index, bytes) = item?;
                let bytes = Bytes::copy_from_slice(bytes.value());
                total += bytes.len();
                records.push((index.value(), bytes));
                if total > max_bytes {
                    break;
                }
            }
            Ok(records)
        })?;
        let mut records = Vec::with_capacity(sealed.len());
        for (index, bytes) in sealed {
            if unseal(index, &bytes).is_none() {
                return Err(self.damaged(format!("checksum of log record {index} does not match")));
            }
            records.push(LogRecord {
                index,
                bytes: bytes.slice(SUM_BYTES..),
            });
        }
        Ok(records)
    }

    fn meta(&self, key: &str) -> Result<Option<Bytes>, StorageError> {
        let sealed = self.with(|database| {
            let meta = database.begin_read()?.open_table(META)?;
            Ok(meta.get(key)?.map(|value| value.value().to_vec()))
        })?;
        sealed
            .map(|sealed| self.checked(key, text_seed(key), &sealed))
            .transpose()
    }

    fn snapshot(&self) -> Result<Option<Bytes>, StorageError> {
        let sealed = self.with(|database| {
            let table = database.begin_read()?.open_table(SNAPSHOT)?;
            Ok(table.get(SNAPSHOT_KEY)?.map(|value| value.value().to_vec()))
        })?;
        sealed
            .map(|sealed| self.checked("snapshot", text_seed(SNAPSHOT_KEY), &sealed))
            .transpose()
    }

    fn close(&self) {
        let open = self
            .open
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        // Dropping the database writes to the file, which can panic. The panic must not reach the caller.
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

/// Gives redb access to a file. It needs no locks, because the directory is locked.
#[derive(Debug)]
struct Backend {
    file: Arc<dyn DiskFile>,
    directory: Arc<dyn Directory>,
    progress: Arc<AtomicU64>,
}

impl Backend {
    /// Runs `change`. If the disk is full, deletes the ballast and runs it again.
    fn with_space(&self, change: impl Fn() -> io::Result<()>) -> io::Result<()> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        let error = match change() {
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => error,
            changed => return changed,
        };
        if !self.directory.remove(BALLAST_FILE).unwrap_or(false) {
            return Err(error);
        }
        tracing::warn!(
            path = %self.directory.path().display(),
            "the disk is full: the Raft log uses its reserve, free some space"
        );
        change()
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.with_space(|| self.file.set_len(length))
    }

    fn sync_data(&self) -> io::Result<()> {
        planted!(SkipFsync => return Ok(()));
        self.file.sync()?;
        self.progress.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.with_space(|| self.file.write(offset, data))?;
        self.progress.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Opens `file` without writing to it. Refuses a file that is damaged or needs a migration.
fn inspect(path: &Path, file: Arc<dyn DiskFile>) -> Result<Database, StorageError> {
    let database = open_if_intact(file, CACHE_BYTES).map_err(|error| opening(path, error))?;
    let database = database.ok_or_else(|| StorageError::Corrupted {
        path: path.to_path_buf(),
        detail: String::from("checksums do not match"),
    })?;
    let read = || -> Result<Option<Vec<u8>>, redb::Error> {
        let meta = match database.begin_read()?.open_table(META) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
            meta => meta?,
        };
        Ok(meta.get(IDENTITY_KEY)?.map(|value| value.value().to_vec()))
    };
    let sealed = read().map_err(|error| failed(path, error))?;
    let identity = unseal(
        text_seed(IDENTITY_KEY),
        sealed.as_deref().unwrap_or_default(),
    );
    refuse_format_1(path, identity.unwrap_or_default())?;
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
        Some([FORMAT]) => Ok(()),
        Some([found]) if *found > FORMAT => Err(StorageError::NewerFormat {
            path: path.to_path_buf(),
            found: *found,
            known: FORMAT,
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
    (u64::from_le_bytes(*sum) == xxh3_64_with_seed(bytes, seed)).then_some(bytes)
}

/// Runs `work` and turns a panic into an error. Damaged files can make redb panic.
fn guarded<T>(
    path: &Path,
    work: impl FnOnce() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(StorageError::Corrupted {
            path: path.to_path_buf(),
            detail: panic_text(&*panic),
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
