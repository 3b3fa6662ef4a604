//! [`Database`]: the redb file of an [`OnDisk`](crate::OnDisk) store, with the tables of `records` for each partition,
//! and their positions.
//!
//! The WAL makes operations durable, so most transactions need no fsync. A crash rolls the file back to the last one that
//! had it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use clusterkit::PartitionId;
use clusterkit::disk::{Directory, DirectoryLock, DiskFile};
use clusterkit_raft::storage::lock;
use redb::{
    Durability, Key, ReadOnlyTable, ReadTransaction, ReadableDatabase as _, ReadableTable as _,
    ReadableTableMetadata as _, StorageBackend, TableDefinition, TableError, TableHandle as _,
    Value, WriteTransaction,
};

use crate::on_disk::migrate::add_checksums;
use crate::on_disk::records::{Fault, Records, Tables, guarded};
use crate::on_disk::view::{Damage, DiskView, Transaction};
use crate::persist::wal::{self, refuse_older_format};
use crate::position::Position;
use crate::store::StoreError;

/// The file of the default state.
pub(super) const FILE: &str = "replica.store";

/// The size of redb's cache, in bytes. The operating system caches the file too.
const CACHE_BYTES: usize = 32 << 20;

/// A transaction gets an fsync after this many bytes without one: only then can redb reuse all freed pages.
const UNSYNCED_MAX_BYTES: usize = 32 << 20;

/// What each partition of a transaction counts for besides its keys and values, in bytes.
const TRANSACTION_BYTES: usize = 1 << 10;

/// The file is compacted only after this many bytes were deleted or overwritten.
const RECLAIM_MIN_BYTES: usize = 64 << 10;

/// The name of a table whose structure is damaged begins with this.
const ABANDONED: &str = "damaged-";

/// An epoch and a sequence number for each partition.
pub(super) type Positions = TableDefinition<'static, u32, (u64, u64)>;

/// The last operation of each partition.
pub(super) const POSITIONS: Positions = TableDefinition::new("positions");

/// The last operation for which the checksums were updated: see `migrate`.
pub(super) const CHECKSUMMED: Positions = TableDefinition::new("checksummed");

pub(super) struct Database {
    /// The name of the file.
    name: String,
    directory: Arc<dyn Directory>,
    /// Exclusive while the file is compacted or reopened.
    database: RwLock<Opened>,
    /// Locked for the whole of each write transaction, and before `database`.
    writer: Mutex<Writer>,
    /// Never locked during IO.
    kept: Mutex<Kept>,
    pub(super) damage: Damage,
    /// Dropping it releases the lock, after `database` was closed.
    _lock: Box<dyn DirectoryLock>,
}

struct Writer {
    /// The bytes that were written since the last fsync.
    unsynced_bytes: usize,
    /// The bytes that were deleted or overwritten since the file was last compacted.
    freed_bytes: usize,
}

struct Kept {
    durable: BTreeMap<PartitionId, Position>,
    unsynced: BTreeMap<PartitionId, Position>,
}

/// What a transaction is for.
#[derive(Clone, Copy)]
pub(super) enum Commit {
    /// The operations up to this position.
    Applied(Position),
    /// A page of a snapshot.
    Page,
    /// The end of the snapshot at this position.
    Restored(Position),
}

impl Database {
    pub(super) fn open(directory: &Arc<dyn Directory>, name: &str) -> Result<Self, StoreError> {
        refuse_older_format(directory, name)?;
        let lock = lock(&**directory, &format!("{name}.lock"))?;
        let opened = guarded(|| Self::open_locked(directory, name.to_owned(), lock));
        opened.map_err(|fault| match fault {
            Fault::Io(error) | Fault::Failed(error) => {
                format!("cannot open {name}: {error}").into()
            }
            damaged @ Fault::Damaged(_) => with_advice(name, damaged),
        })
    }

    fn open_locked(
        directory: &Arc<dyn Directory>,
        name: String,
        lock: Box<dyn DirectoryLock>,
    ) -> Result<Self, Fault> {
        // A new file has this name until its database is complete.
        let new_name = format!("{name}.new");
        let found = directory.open(&name)?;
        let is_new = found.is_none();
        let file = found.map_or_else(|| directory.create(&new_name), Ok)?;
        // A process that was killed may have left writes that it did not sync. Later ones depend on them.
        file.sync()?;
        let mut database = Opened::new(file)?;
        let durable = add_checksums(database.get_mut()?)?;
        commit_durably(database.get()?.begin_write()?)?;
        if is_new {
            directory.rename(&new_name, &name)?;
        }
        directory.sync()?;
        Ok(Self {
            name,
            directory: Arc::clone(directory),
            database: RwLock::new(database),
            writer: Mutex::new(Writer {
                unsynced_bytes: 0,
                // Nothing tells what earlier processes have deleted.
                freed_bytes: RECLAIM_MIN_BYTES,
            }),
            kept: Mutex::new(Kept {
                durable,
                unsynced: BTreeMap::new(),
            }),
            damage: Damage::default(),
            _lock: lock,
        })
    }

    fn database(&self) -> RwLockReadGuard<'_, Opened> {
        self.database.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn positions(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn kept(&self, partition: PartitionId) -> Option<Position> {
        self.positions().durable.get(&partition).copied()
    }

    /// Calls `read` with the current data of `partition`. A compaction waits for that call, and fails while the view
    /// lives longer.
    pub(super) fn view<T>(&self, partition: PartitionId, read: impl FnOnce(DiskView) -> T) -> T {
        let database = self.database();
        let records = guarded(|| {
            let (transaction, tables) = (database.get()?.begin_read()?, Tables::of(partition));
            let data = open_existing(&transaction, tables.data())?;
            match (data, open_existing(&transaction, tables.checksums())?) {
                (Some(data), Some(checksums)) => Ok(Some(Records { data, checksums })),
                (None, None) => Ok(None),
                _ => Err(Fault::Damaged("a table is missing".into())),
            }
        });
        read(DiskView::new(partition, records, self.damage.clone()))
    }

    /// Runs `work` on `partition` in one transaction.
    pub(super) fn write<T>(
        &self,
        partition: PartitionId,
        commit: Commit,
        work: impl FnOnce(&mut Transaction<'_>) -> T,
    ) -> Result<T, StoreError> {
        Ok(self.write_group([(partition, commit, work)])??.remove(0))
    }

    /// Runs the work on each of several partitions in one transaction. After the inner error, all of it was rolled back.
    pub(super) fn write_group<T, W: FnOnce(&mut Transaction<'_>) -> T>(
        &self,
        group: impl IntoIterator<Item = (PartitionId, Commit, W)>,
    ) -> Result<Result<Vec<T>, Fault>, StoreError> {
        let mut writer = self.writer();
        let mut transaction = self.begin_write()?;
        let (mut results, mut positions, mut is_durable) = (Vec::new(), Vec::new(), false);
        for (partition, commit, work) in group {
            let worked = guarded(|| {
                let mut data = Transaction::new(Tables::of(partition).open(&transaction)?);
                results.push(work(&mut data));
                data.finish()
            });
            let (written_bytes, freed_bytes) = match worked {
                Ok(bytes) => bytes,
                Err(fault) => {
                    // After an IO error the abort fails too, without naming the cause.
                    self.damage.note_io_error(&fault);
                    self.guarded(|| Ok(transaction.abort()?))?;
                    self.damage.note(partition, &fault);
                    return Ok(Err(fault));
                }
            };
            writer.unsynced_bytes += written_bytes + TRANSACTION_BYTES;
            writer.freed_bytes += freed_bytes;
            if let Commit::Applied(position) | Commit::Restored(position) = commit {
                positions.push((partition, position));
            }
            is_durable |=
                matches!(commit, Commit::Restored(_)) || writer.unsynced_bytes > UNSYNCED_MAX_BYTES;
        }
        self.guarded(|| {
            for table in [POSITIONS, CHECKSUMMED] {
                let mut table = transaction.open_table(table)?;
                for (partition, Position { epoch, seq }) in &positions {
                    table.insert(partition.value(), (epoch.value(), *seq))?;
                }
            }
            if is_durable {
                return commit_durably(transaction);
            }
            transaction.set_durability(Durability::None)?;
            Ok(transaction.commit()?)
        })?;
        self.positions().unsynced.extend(positions);
        if is_durable {
            self.record_fsync(&mut writer);
        }
        Ok(Ok(results))
    }

    pub(super) fn sync(&self, partition: PartitionId) -> Result<(), StoreError> {
        if self.positions().unsynced.contains_key(&partition) {
            let mut writer = self.writer();
            let transaction = self.begin_write()?;
            self.guarded(|| commit_durably(transaction))?;
            self.record_fsync(&mut writer);
        }
        Ok(())
    }

    /// Deletes `partition`, durably: a compaction may drop the record of the deletion from the WAL.
    pub(super) fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        // Each start clears all partitions that are elsewhere. A partition with a position has tables.
        if !self.view(partition, |it| it.has_no_tables()) {
            let mut writer = self.writer();
            let transaction = self.begin_write()?;
            self.guarded(|| {
                let (before, tables) =
                    (self.database().get()?.begin_read()?, Tables::of(partition));
                discard(&before, &transaction, tables.data())?;
                discard(&before, &transaction, tables.checksums())?;
                drop(before);
                for table in [POSITIONS, CHECKSUMMED] {
                    transaction.open_table(table)?.remove(partition.value())?;
                }
                commit_durably(transaction)
            })?;
            self.record_fsync(&mut writer);
            writer.freed_bytes += RECLAIM_MIN_BYTES;
            self.positions().durable.remove(&partition);
        }
        self.damage.forget(partition);
        Ok(())
    }

    /// Moves the records to the start of the file, and truncates it. All other calls wait meanwhile.
    pub(super) fn reclaim_space(&self) -> Result<(), StoreError> {
        let mut writer = self.writer();
        if writer.freed_bytes < RECLAIM_MIN_BYTES {
            return Ok(());
        }
        let mut database = self
            .database
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        self.guarded(|| {
            let is_abandoned = |name: &str| name.starts_with(ABANDONED);
            let has_abandoned = database
                .get()?
                .begin_read()?
                .list_tables()?
                .any(|it| is_abandoned(it.name()));
            // A compaction follows the pointers of every table.
            if has_abandoned || !self.damage.partitions().is_empty() {
                return Err(Fault::Failed(format!("{} has damaged pages", self.name)));
            }
            database.get_mut()?.compact()?;
            commit_durably(database.get()?.begin_write()?)
        })?;
        writer.freed_bytes = 0;
        self.record_fsync(&mut writer);
        Ok(())
    }

    /// Empties the cache of redb, which only reopening the file does. All other calls wait meanwhile.
    pub(super) fn drop_cache(&self) -> Result<(), StoreError> {
        let mut writer = self.writer();
        let mut database = self
            .database
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        if self.damage.is_shared() {
            return Err("a snapshot is being read".into());
        }
        let file = self
            .directory
            .open(&self.name)?
            .ok_or_else(|| format!("{} is missing", self.name))?;
        self.guarded(|| commit_durably(database.get()?.begin_write()?))?;
        self.record_fsync(&mut writer);
        // Closing writes to the file, so it must come first.
        *database = Opened(None);
        let opened = self.guarded(|| Opened::new(file));
        *database =
            opened.inspect_err(|error| self.damage.note_io_error(&Fault::Io(error.to_string())))?;
        Ok(())
    }

    /// The caller holds the lock of the [`Writer`].
    fn begin_write(&self) -> Result<WriteTransaction, StoreError> {
        self.guarded(|| Ok(self.database().get()?.begin_write()?))
    }

    /// Runs `call`, whose fault concerns the whole file.
    fn guarded<T>(&self, call: impl FnOnce() -> Result<T, Fault>) -> Result<T, StoreError> {
        let result = guarded(call).inspect_err(|fault| self.damage.note_io_error(fault));
        result.map_err(|fault| {
            with_advice(&self.name, self.damage.io_error().map_or(fault, Fault::Io))
        })
    }

    /// Records that all transactions so far are durable.
    fn record_fsync(&self, writer: &mut Writer) {
        writer.unsynced_bytes = 0;
        let mut positions = self.positions();
        let synced = std::mem::take(&mut positions.unsynced);
        positions.durable.extend(synced);
    }
}

/// Describes a fault of the whole file, which the node cannot repair.
fn with_advice(name: &str, fault: Fault) -> StoreError {
    match fault {
        Fault::Io(_) | Fault::Failed(_) => fault.into(),
        Fault::Damaged(detail) => format!(
            "{name} is damaged: {detail}; if other nodes have all partitions, move {name}, the stores of any other states and {} aside, and this node fetches them again",
            wal::FILE
        )
        .into(),
    }
}

fn open_existing<K: Key + 'static, V: Value + 'static>(
    transaction: &ReadTransaction,
    table: TableDefinition<'_, K, V>,
) -> Result<Option<ReadOnlyTable<K, V>>, Fault> {
    match transaction.open_table(table) {
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// Deletes `table`, which `before` has. If its structure is damaged, it is only renamed: the deletion could free pages
/// of other tables.
fn discard<K: Key + 'static, V: Value + 'static>(
    before: &ReadTransaction,
    transaction: &WriteTransaction,
    table: TableDefinition<'_, K, V>,
) -> Result<(), Fault> {
    let is_sound = guarded(|| {
        let Some(table) = open_existing(before, table)? else {
            return Ok(true);
        };
        let count = table
            .iter()?
            .try_fold(0, |count, it| it.map(|_| count + 1))?;
        Ok(table.len()? == count)
    });
    match is_sound {
        Ok(true) => drop(transaction.delete_table(table)?),
        Ok(false) | Err(Fault::Damaged(_)) => {
            let taken = transaction
                .list_tables()?
                .filter(|it| it.name().starts_with(ABANDONED));
            let name = format!("{ABANDONED}{}", taken.count());
            transaction.rename_table(table, TableDefinition::<K, V>::new(&name))?;
        }
        Err(failed) => return Err(failed),
    }
    Ok(())
}

/// Commits `transaction` with an fsync, which makes all earlier ones durable too.
pub(super) fn commit_durably(mut transaction: WriteTransaction) -> Result<(), Fault> {
    // Otherwise a start after a crash would read the whole file.
    transaction.set_quick_repair(true);
    Ok(transaction.commit()?)
}

/// An open redb. Closing it commits once more, which may panic on a damaged page.
struct Opened(Option<redb::Database>);

impl Opened {
    fn new(file: Box<dyn DiskFile>) -> Result<Self, Fault> {
        let database = redb::Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(Backend(file))?;
        Ok(Self(Some(database)))
    }

    fn get(&self) -> Result<&redb::Database, Fault> {
        self.0.as_ref().ok_or_else(closed)
    }

    fn get_mut(&mut self) -> Result<&mut redb::Database, Fault> {
        self.0.as_mut().ok_or_else(closed)
    }
}

fn closed() -> Fault {
    Fault::Failed("the store could not be reopened".into())
}

impl Drop for Opened {
    fn drop(&mut self) {
        let closed = guarded(|| {
            drop(self.0.take());
            Ok(())
        });
        if let Err(fault) = closed {
            tracing::warn!(%fault, "cannot close the store; the next start treats this as a crash");
        }
    }
}

/// Gives redb a file of the node's directory.
#[derive(Debug)]
pub(super) struct Backend(pub(super) Box<dyn DiskFile>);

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        match self.0.read(offset, out) {
            // Only a damaged pointer leads there. After an error, redb would refuse all partitions.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => out.fill(0),
            read => read?,
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}
