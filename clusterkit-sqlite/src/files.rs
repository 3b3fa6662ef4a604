//! [`Files`]: the databases of a node, of which only a limited number are open at a time. It is the
//! only place that accesses the file system directly.
//!
//! A thread that uses, closes or deletes a file holds the lock of its [`File`], and does not wait
//! for another file's lock meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, TryLockError};

use clusterkit::disk::{Directory as _, OsDirectory};
use clusterkit_replica::{PartitionId, Position, StoreError};
use rusqlite::OpenFlags;
use rusqlite::config::DbConfig;

use crate::database::{Database, Setup};
use crate::migrations::{Migrations, Progress};
use crate::sandbox::{is_damage, lock};

#[derive(Debug)]
pub(crate) struct Files {
    directory: OsDirectory,
    /// Whether the directory has been created. It is created only once, so that a data directory
    /// that was deleted does not come back.
    is_made: OnceLock<()>,
    setup: Setup,
    pub(crate) migrations: Migrations,
    open_max: usize,
    all: Mutex<BTreeMap<PartitionId, Arc<Mutex<File>>>>,
    /// The files that may have a connection, each with the sequence number of its last use.
    open: Mutex<BTreeMap<PartitionId, u64>>,
    uses: AtomicU64,
    pub(crate) damaged: Mutex<BTreeSet<PartitionId>>,
    /// The partitions that a migration has failed on, each with the reason.
    pub(crate) behind: Mutex<BTreeMap<PartitionId, String>>,
}

#[derive(Debug, Default)]
struct File {
    database: Option<Database>,
    /// Whether this process has read the file, or has found that it does not exist.
    is_known: bool,
    exists: bool,
    progress: Progress,
    applied: Option<Position>,
    durable: Option<Position>,
}

/// What to do when the limit of open files is reached and all of them are in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenFull {
    Wait,
    /// Exceeds the limit. This is for the single thread that applies the commands of all
    /// partitions.
    Exceed,
}

/// The locked file of a partition. It opens its connection when that is needed.
pub(crate) struct Handle<'a> {
    files: &'a Files,
    partition: PartitionId,
    file: MutexGuard<'a, File>,
}

impl Files {
    pub(crate) fn new(
        directory: PathBuf,
        setup: Setup,
        migrations: Migrations,
        open_max: usize,
    ) -> Self {
        Self {
            directory: OsDirectory::new(directory),
            is_made: OnceLock::new(),
            setup,
            migrations,
            open_max,
            all: Mutex::default(),
            open: Mutex::default(),
            uses: AtomicU64::new(0),
            damaged: Mutex::default(),
            behind: Mutex::default(),
        }
    }

    pub(crate) const fn setup(&self) -> &Setup {
        &self.setup
    }

    fn path(&self, partition: PartitionId, suffix: &str) -> PathBuf {
        self.directory
            .path()
            .join(format!("{partition}.db{suffix}"))
    }

    fn file(&self, partition: PartitionId) -> Arc<Mutex<File>> {
        Arc::clone(lock(&self.all).entry(partition).or_default())
    }

    /// Calls `work` with the file of `partition`. After an error, its connection is closed.
    pub(crate) fn with<T>(
        &self,
        partition: PartitionId,
        when_full: WhenFull,
        work: impl FnOnce(&mut Handle<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let file = self.file(partition);
        let mut handle = self.lock_with_room(partition, &file, when_full);
        let result = handle.learn().and_then(|()| work(&mut handle));
        result.map_err(|error| {
            handle.close();
            self.explain(partition, &*error)
        })
    }

    fn lock_with_room<'a>(
        &'a self,
        partition: PartitionId,
        file: &'a Mutex<File>,
        when_full: WhenFull,
    ) -> Handle<'a> {
        let mut may_exceed = false;
        loop {
            let file = lock(file);
            let mut open = lock(&self.open);
            if may_exceed || open.len() < self.open_max || open.contains_key(&partition) {
                open.insert(partition, self.uses.fetch_add(1, Ordering::Relaxed));
                return Handle {
                    files: self,
                    partition,
                    file,
                };
            }
            let mut candidates = Vec::from_iter(open.iter().map(|(other, used)| (*used, *other)));
            drop((file, open));
            candidates.sort_unstable();
            if candidates
                .iter()
                .any(|(_, other)| self.close_if_idle(*other))
            {
                continue;
            }
            match when_full {
                WhenFull::Exceed => may_exceed = true,
                // The file that was acquired last is the least likely to have a slow query.
                WhenFull::Wait => {
                    if let Some((_, newest)) = candidates.last() {
                        drop(lock(&self.file(*newest)));
                    }
                }
            }
        }
    }

    fn close_if_idle(&self, partition: PartitionId) -> bool {
        let file = self.file(partition);
        let file = match file.try_lock() {
            Ok(file) => file,
            Err(TryLockError::Poisoned(file)) => file.into_inner(),
            Err(TryLockError::WouldBlock) => return false,
        };
        Handle {
            files: self,
            partition,
            file,
        }
        .close();
        true
    }

    /// Closes the files that are not in use, which empties their caches and deletes their journals.
    pub(crate) fn close_idle(&self) {
        let open = Vec::from_iter(lock(&self.open).keys().copied());
        for partition in open {
            self.close_if_idle(partition);
        }
    }

    /// Adds the path of the file to `error`, and records the partition as damaged if the error
    /// shows damage.
    pub(crate) fn explain(
        &self,
        partition: PartitionId,
        error: &(dyn std::error::Error + 'static),
    ) -> StoreError {
        if error.downcast_ref().is_some_and(is_damage) {
            lock(&self.damaged).insert(partition);
        }
        format!("{}: {error}", self.path(partition, "").display()).into()
    }

    pub(crate) fn has_any(&self) -> bool {
        let mut files = self
            .directory
            .path()
            .read_dir()
            .into_iter()
            .flatten()
            .flatten();
        files.any(|file| file.path().extension().is_some_and(|end| end == "db"))
    }

    pub(crate) fn size(&self, partition: PartitionId) -> Option<u64> {
        Some(self.path(partition, "").metadata().ok()?.len())
    }

    /// Returns the position that would survive a power failure. If `must_sync` is set, it does an
    /// fsync first.
    pub(crate) fn durable(
        &self,
        partition: PartitionId,
        must_sync: bool,
    ) -> Result<Option<Position>, StoreError> {
        let file = self.file(partition);
        let known = lock(&file);
        if known.is_known && (!must_sync || known.durable == known.applied) {
            return Ok(known.durable);
        }
        drop(known);
        self.with(partition, WhenFull::Wait, |handle| {
            // At startup, the node asks for every partition in turn, and a full disk has no room
            // for all their journals.
            if !must_sync {
                handle.close();
            }
            handle.sync().map(|()| handle.file.durable)
        })
    }

    pub(crate) fn delete(&self, partition: PartitionId) -> Result<(), StoreError> {
        let file = self.file(partition);
        let mut handle = Handle {
            files: self,
            partition,
            file: lock(&file),
        };
        if let Some(database) = &handle.file.database {
            database
                .sql
                .set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        }
        handle.close();
        // The database is deleted first. SQLite discards a journal that has no database, but it
        // would accept a database without its journal, and so serve older data.
        for suffix in ["", "-wal", "-shm", "-journal"] {
            let removed = unless_missing(std::fs::remove_file(self.path(partition, suffix)));
            if removed
                .map_err(|error| self.explain(partition, &error))?
                .is_some()
                && suffix.is_empty()
            {
                self.directory.sync()?;
            }
        }
        *handle.file = File {
            is_known: true,
            ..File::default()
        };
        lock(&self.damaged).remove(&partition);
        lock(&self.behind).remove(&partition);
        Ok(())
    }
}

impl Handle<'_> {
    /// Reads the position and the migrations of a file that an earlier process has left.
    fn learn(&mut self) -> Result<(), StoreError> {
        if lock(&self.files.damaged).contains(&self.partition) {
            return Err("the file is damaged or missing".into());
        }
        if self.file.is_known {
            return Ok(());
        }
        self.file.exists = self.files.path(self.partition, "").try_exists()?;
        if self.file.exists {
            self.read_progress()?;
            self.file.applied = self.database()?.position()?;
            self.sync()?;
        }
        self.file.is_known = true;
        Ok(())
    }

    pub(crate) fn exists(&self) -> bool {
        self.file.exists
    }

    /// Returns the connection. Creates the file if the partition has none.
    pub(crate) fn database(&mut self) -> Result<&mut Database, StoreError> {
        let files = self.files;
        let file = &mut *self.file;
        let database = match file.database.take() {
            Some(database) => database,
            None => {
                let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE;
                if !file.exists {
                    flags |= OpenFlags::SQLITE_OPEN_CREATE;
                    if files.is_made.get().is_none() {
                        files.directory.make()?;
                        files.is_made.get_or_init(|| ());
                    }
                }
                let database =
                    Database::open(&files.path(self.partition, ""), flags, &files.setup)?;
                if !database.adopt()? {
                    return Err("the database is not from clusterkit-sqlite: the manual's \
                                    page \"SQLite\" shows how to import it"
                        .into());
                }
                file.exists = true;
                database
            }
        };
        Ok(file.database.insert(database))
    }

    /// Returns a second connection, in a transaction that sees the current data.
    pub(crate) fn reader(&mut self) -> Result<Database, StoreError> {
        // A read-only connection could neither recover the journal nor delete it.
        self.database()?;
        let path = self.files.path(self.partition, "");
        let reader = Database::open(&path, OpenFlags::SQLITE_OPEN_READ_ONLY, &self.files.setup)?;
        reader.sql.execute_batch("BEGIN")?;
        reader.position()?;
        Ok(reader)
    }

    pub(crate) fn close(&mut self) {
        self.file.database = None;
    }

    /// Closes the connection, so that the next connection starts without any state. The journal
    /// stays, which saves two fsyncs.
    pub(crate) fn reset(&mut self) -> Result<(), StoreError> {
        if let Some(database) = self.file.database.take() {
            database
                .sql
                .set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        }
        Ok(())
    }

    pub(crate) fn progress(&self) -> &Progress {
        &self.file.progress
    }

    pub(crate) fn read_progress(&mut self) -> Result<(), StoreError> {
        let files = self.files;
        let progress = files.migrations.progress(&self.database()?.sql)??;
        self.set_progress(progress);
        Ok(())
    }

    pub(crate) fn set_progress(&mut self, progress: Progress) {
        let mut behind = lock(&self.files.behind);
        match progress.describe_failure() {
            Some(reason) => behind.insert(self.partition, reason),
            None => behind.remove(&self.partition),
        };
        self.file.progress = progress;
    }

    /// Records that a transaction has stored `position`.
    pub(crate) fn advance(&mut self, position: Position) {
        self.file.applied = Some(position);
    }

    /// Stores `position` in a transaction that changes nothing else.
    pub(crate) fn store_position(&mut self, position: Position) -> Result<(), StoreError> {
        self.database()?.set_position(position)?;
        self.advance(position);
        Ok(())
    }

    /// Makes all commits durable by syncing SQLite's journal. A commit is either in that journal,
    /// or SQLite synced the database before it reused or deleted the journal.
    pub(crate) fn sync(&mut self) -> Result<(), StoreError> {
        if self.file.durable != self.file.applied {
            // Closing another descriptor of the database file would release SQLite's locks. The
            // journal has no locks, so it is safe to open.
            let path = self.files.path(self.partition, "-wal");
            let journal = unless_missing(std::fs::File::options().write(true).open(path))?;
            journal.map_or(Ok(()), |journal| journal.sync_data())?;
            self.file.durable = self.file.applied;
        }
        Ok(())
    }
}

impl Drop for Handle<'_> {
    fn drop(&mut self) {
        // The application may have panicked in a transaction.
        if std::thread::panicking() {
            self.close();
        }
        if self.file.database.is_none() {
            lock(&self.files.open).remove(&self.partition);
        }
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
