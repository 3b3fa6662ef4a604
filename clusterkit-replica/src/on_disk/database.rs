//! [`Database`]: the redb file of an [`OnDisk`](crate::OnDisk) store, with the tables of `records`
//! for each partition, and their positions.
//!
//! The WAL makes operations durable, so an operation only changes the `buffer`. A flush writes some
//! partitions with their positions, in one transaction with an fsync. After a crash, the rest is
//! replayed from the WAL.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use clusterkit::disk::{Directory, DirectoryLock};
use clusterkit::id::PartitionId;
use clusterkit_base::storage::lock;
use clusterkit_core::planted;
use redb::{
    Durability, Key, ReadOnlyTable, ReadTransaction, ReadableDatabase as _, ReadableTable as _,
    ReadableTableMetadata as _, TableDefinition, TableError, TableHandle as _, Value,
    WriteTransaction,
};

use crate::on_disk::buffer::{Buffer, Changes, Frozen};
use crate::on_disk::file::{Opened, with_checked_leaves};
use crate::on_disk::migrate::add_checksums;
use crate::on_disk::records::{Fault, Records, Tables, Writable, guarded};
use crate::on_disk::transaction::{Target, Transaction};
use crate::on_disk::view::{Damage, DiskView};
use crate::persist::wal::{self, refuse_older_format};
use crate::position::Position;
use crate::store::StoreError;
use crate::store::buffer::WriteBuffer;

/// A flush takes further partitions until it has this many bytes. It is kept small because the
/// fsyncs of the WAL wait behind the fsync of a flush.
const FLUSH_BYTES: usize = 1 << 20;

/// The number of snapshot pages that are written per fsync. It is kept small because the fsyncs of
/// the WAL wait behind that fsync.
const UNSYNCED_PAGES_MAX: usize = 4;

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
    /// Locked for the whole of each write transaction. This lock is taken before the lock of
    /// `database`.
    writer: Mutex<Writer>,
    /// Neither `buffer` nor `kept` is locked during IO.
    buffer: Mutex<Buffer>,
    kept: Mutex<BTreeMap<PartitionId, Position>>,
    /// The capacity of the buffer, in bytes. redb's cache has the same size.
    capacity: usize,
    pub(super) damage: Damage,
    /// Dropping it releases the lock, after `database` was closed.
    _lock: Box<dyn DirectoryLock>,
}

struct Writer {
    /// The pages of snapshots that were written since the last fsync.
    unsynced_pages: usize,
    /// The bytes that were deleted or overwritten since the file was last compacted.
    freed_bytes: usize,
}

impl Database {
    pub(super) fn open(
        directory: &Arc<dyn Directory>,
        name: &str,
        memory: usize,
    ) -> Result<Self, StoreError> {
        refuse_older_format(directory, name)?;
        let lock = lock(&**directory, &format!("{name}.lock"))?;
        let opened = guarded(|| Self::open_locked(directory, name.to_owned(), lock, memory / 2));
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
        capacity: usize,
    ) -> Result<Self, Fault> {
        // A new file has this name until its database is complete.
        let new_name = format!("{name}.new");
        let found = directory.open(&name)?;
        let is_new = found.is_none();
        let file = found.map_or_else(|| directory.create(&new_name), Ok)?;
        // A process that was killed may have left writes that it did not sync. Later writes depend
        // on them.
        file.sync()?;
        let mut database = Opened::new(file, capacity)?;
        let durable = add_checksums(database.get_mut()?)?;
        with_checked_leaves(|| commit_durably(database.get()?.begin_write()?))?;
        if is_new {
            directory.rename(&new_name, &name)?;
        }
        directory.sync()?;
        Ok(Self {
            name,
            directory: Arc::clone(directory),
            database: RwLock::new(database),
            writer: Mutex::new(Writer {
                unsynced_pages: 0,
                // It is unknown how much earlier processes have deleted, so assume that a
                // compaction is worthwhile.
                freed_bytes: RECLAIM_MIN_BYTES,
            }),
            buffer: Mutex::default(),
            kept: Mutex::new(durable),
            capacity,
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

    pub(super) fn buffer(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn positions(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Position>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn kept(&self, partition: PartitionId) -> Option<Position> {
        self.positions().get(&partition).copied()
    }

    /// Calls `read` with the current data of `partition`. A compaction of the file waits for that
    /// call, and fails for as long as the view outlives the call.
    pub(super) fn view<T>(&self, partition: PartitionId, read: impl FnOnce(DiskView) -> T) -> T {
        let database = self.database();
        // The layers and the read transaction are taken under one lock, so that the file has no
        // operation later than the layers, and lacks no earlier operation.
        let buffer = self.buffer();
        let layers = buffer.layers(partition);
        let transaction = guarded(|| Ok(database.get()?.begin_read()?));
        drop(buffer);
        let records = guarded(|| {
            let transaction = transaction?;
            let tables = Tables::of(partition);
            let data = open_existing(&transaction, tables.data())?;
            match (data, open_existing(&transaction, tables.checksums())?) {
                (Some(data), Some(checksums)) => Ok(Some(Records { data, checksums })),
                (None, None) => Ok(None),
                _ => Err(Fault::Damaged("a table is missing".into())),
            }
        });
        read(DiskView::new(
            partition,
            layers,
            records,
            self.damage.clone(),
        ))
    }

    /// Runs `work`, which applies the operations up to `position`, and buffers its changes. Waits
    /// for a flush only if the buffer is full.
    pub(super) fn apply<T>(
        &self,
        partition: PartitionId,
        position: Position,
        work: impl FnOnce(&mut Transaction<'_>) -> T,
    ) -> Result<T, StoreError> {
        if let Some(error) = self.damage.io_error() {
            return Err(error.into());
        }
        self.make_room()?;
        let mut changes = Changes::default();
        let worked = self.view(partition, |before| {
            Transaction::on(
                Target::Memory {
                    before: &before,
                    changes: &mut changes,
                },
                work,
            )
        });
        let result = worked.inspect_err(|fault| self.damage.note(partition, fault))?;
        self.buffer().add(partition, position, changes)?;
        Ok(result)
    }

    fn make_room(&self) -> Result<(), StoreError> {
        while self.bytes() > self.capacity {
            let mut writer = self.writer();
            let Some(first) = self.due(self.capacity) else {
                break;
            };
            self.flush_from(&mut writer, first, FLUSH_BYTES)?;
        }
        Ok(())
    }

    /// Flushes `partition`. The following partitions share its fsync, because a WAL compaction asks
    /// for them next.
    pub(super) fn sync(&self, partition: PartitionId) -> Result<(), StoreError> {
        if self.buffer().is_dirty(partition)? {
            self.flush_from(&mut self.writer(), partition, FLUSH_BYTES)?;
            self.buffer().is_dirty(partition)?;
        }
        Ok(())
    }

    /// Flushes what is frozen, and then partitions from `first` on.
    fn flush_from(
        &self,
        writer: &mut Writer,
        first: PartitionId,
        enough_bytes: usize,
    ) -> Result<(), StoreError> {
        self.flush_frozen(writer)?;
        self.buffer().freeze(first, enough_bytes);
        self.flush_frozen(writer)
    }

    /// Writes the frozen changes. A damaged partition stays in the buffer, and does not cause an
    /// error.
    fn flush_frozen(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let mut group = self.buffer().frozen();
        let written = self.write_frozen(writer, &mut group);
        let result = written
            .as_ref()
            .copied()
            .map_err(|error| Fault::Failed(error.to_string()));
        for frozen in group {
            self.buffer().end_flush(frozen.partition, result.clone());
        }
        written
    }

    /// Writes `group` in one transaction. Starts over without each partition that turns out to be
    /// damaged.
    fn write_frozen(&self, writer: &mut Writer, group: &mut Vec<Frozen>) -> Result<(), StoreError> {
        while !group.is_empty() {
            let transaction = self.begin_write()?;
            let mut write = |frozen: &Frozen| {
                let mut records = Tables::of(frozen.partition).open(&transaction)?;
                for (key, value) in frozen.changes.iter() {
                    planted!(FlushDropsDeletes if value.is_none() => continue);
                    writer.freed_bytes += records.set(key, value)?.unwrap_or(0);
                }
                Ok(())
            };
            let failed = group
                .iter()
                .find_map(|frozen| Some((frozen.partition, guarded(|| write(frozen)).err()?)));
            let Some((partition, fault)) = failed else {
                let positions = Vec::from_iter(
                    group
                        .iter()
                        .map(|frozen| (frozen.partition, frozen.position)),
                );
                return self.commit(writer, transaction, &positions);
            };
            self.abort(transaction, partition, &fault)?;
            if !matches!(fault, Fault::Damaged(_)) {
                return Err(fault.into());
            }
            group.retain(|frozen| frozen.partition != partition);
            self.buffer().end_flush(partition, Err(fault));
        }
        Ok(())
    }

    /// Runs `work` directly on the tables of `partition`, bypassing the buffer. Without a
    /// `position`, `work` adds a page of a snapshot.
    pub(super) fn write<T>(
        &self,
        partition: PartitionId,
        position: Option<Position>,
        work: impl FnOnce(Writable<'_>) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        self.sync(partition)?;
        let mut writer = self.writer();
        let mut transaction = self.begin_write()?;
        let result = match guarded(|| work(Tables::of(partition).open(&transaction)?)) {
            Ok(result) => result,
            Err(fault) => {
                return self
                    .abort(transaction, partition, &fault)
                    .and(Err(fault.into()));
            }
        };
        writer.unsynced_pages += 1;
        if position.is_some() || writer.unsynced_pages >= UNSYNCED_PAGES_MAX {
            self.commit(
                &mut writer,
                transaction,
                position.map(|position| (partition, position)).as_slice(),
            )?;
        } else {
            self.guarded(|| {
                transaction.set_durability(Durability::None)?;
                Ok(transaction.commit()?)
            })?;
        }
        Ok(result)
    }

    /// Commits `transaction` with the new `positions`, durably.
    fn commit(
        &self,
        writer: &mut Writer,
        transaction: WriteTransaction,
        positions: &[(PartitionId, Position)],
    ) -> Result<(), StoreError> {
        self.guarded(|| {
            for table in [POSITIONS, CHECKSUMMED] {
                let mut table = transaction.open_table(table)?;
                for (partition, Position { epoch, seq }) in positions {
                    table.insert(partition.value(), (epoch.value(), *seq))?;
                }
            }
            commit_durably(transaction)
        })?;
        writer.unsynced_pages = 0;
        self.positions().extend(positions.iter().copied());
        Ok(())
    }

    /// Rolls `transaction` back after a `fault` in `partition`.
    fn abort(
        &self,
        transaction: WriteTransaction,
        partition: PartitionId,
        fault: &Fault,
    ) -> Result<(), StoreError> {
        // After an IO error the abort fails too, without naming the cause.
        self.damage.note_io_error(fault);
        self.guarded(|| Ok(transaction.abort()?))?;
        self.damage.note(partition, fault);
        Ok(())
    }

    /// Deletes `partition`, durably: a compaction may drop the record of the deletion from the WAL.
    pub(super) fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        // Each start clears all partitions that are placed on other nodes, so skip the write for an
        // absent partition. A partition with a position always has tables.
        if !self.view(partition, |view| view.is_absent()) {
            let mut writer = self.writer();
            let transaction = self.begin_write()?;
            self.guarded(|| {
                let before = self.database().get()?.begin_read()?;
                let tables = Tables::of(partition);
                discard(&before, &transaction, tables.data())?;
                discard(&before, &transaction, tables.checksums())?;
                drop(before);
                for table in [POSITIONS, CHECKSUMMED] {
                    transaction.open_table(table)?.remove(partition.value())?;
                }
                commit_durably(transaction)
            })?;
            self.buffer().remove(partition);
            writer.freed_bytes += RECLAIM_MIN_BYTES;
            self.positions().remove(&partition);
        }
        self.damage.forget(partition);
        Ok(())
    }

    /// Moves the records to the start of the file, and truncates it. All other calls wait
    /// meanwhile.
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
                .any(|table| is_abandoned(table.name()));
            // A compaction follows the pointers of every table.
            if has_abandoned || !self.damage.partitions().is_empty() {
                return Err(Fault::Failed(format!("{} has damaged pages", self.name)));
            }
            database
                .get_mut()?
                .compact(redb::CompactionMode::Balanced)?;
            commit_durably(database.get()?.begin_write()?)
        })?;
        writer.freed_bytes = 0;
        Ok(())
    }

    /// Empties the cache of redb by reopening the file, which is the only way to do so. All other
    /// calls wait meanwhile.
    pub(super) fn drop_cache(&self) -> Result<(), StoreError> {
        let _writer = self.writer();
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
        // Closing writes to the file, so the old database must be closed before the new one is
        // opened.
        *database = Opened::default();
        let opened = self.guarded(|| Opened::new(file, self.capacity));
        *database =
            opened.inspect_err(|error| self.damage.note_io_error(&Fault::Io(error.to_string())))?;
        Ok(())
    }

    /// The caller holds the lock of the [`Writer`].
    fn begin_write(&self) -> Result<WriteTransaction, StoreError> {
        self.guarded(|| Ok(self.database().get()?.begin_write()?))
    }

    /// Runs `call`, and treats any fault of it as a fault of the whole file.
    fn guarded<T>(&self, call: impl FnOnce() -> Result<T, Fault>) -> Result<T, StoreError> {
        let result = guarded(call).inspect_err(|fault| self.damage.note_io_error(fault));
        result.map_err(|fault| {
            with_advice(&self.name, self.damage.io_error().map_or(fault, Fault::Io))
        })
    }
}

impl WriteBuffer for Database {
    fn capacity(&self) -> usize {
        self.capacity
    }

    fn bytes(&self) -> usize {
        self.buffer().bytes()
    }

    fn due(&self, max_bytes: usize) -> Option<PartitionId> {
        self.buffer().due(max_bytes)
    }

    fn freeze(&self, partition: PartitionId) -> bool {
        let _writer = self.writer();
        let mut buffer = self.buffer();
        let is_dirty = buffer.is_dirty(partition).unwrap_or(false);
        if is_dirty {
            buffer.freeze(partition, FLUSH_BYTES);
        }
        is_dirty
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.flush_frozen(&mut self.writer())
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if let Err(error) = self.flush_from(&mut self.writer(), PartitionId(0), usize::MAX) {
            tracing::warn!(%error, "cannot flush the store; the next start replays the WAL");
        }
    }
}

/// Describes a fault of the whole file, which the node cannot repair.
fn with_advice(name: &str, fault: Fault) -> StoreError {
    match fault {
        Fault::Io(_) | Fault::Failed(_) => fault.into(),
        Fault::Damaged(detail) => format!(
            "{name} is damaged: {detail}; if other nodes have all partitions, move {name}, the \
             stores of any other states and {} aside, and this node fetches them again",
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

/// Deletes `table`, whose structure is first checked through `before`. If the structure is damaged,
/// the table is only renamed: the deletion could free pages of other tables.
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
            .try_fold(0, |count, row| row.map(|_| count + 1))?;
        Ok(table.len()? == count)
    });
    match is_sound {
        Ok(true) => drop(transaction.delete_table(table)?),
        Ok(false) | Err(Fault::Damaged(_)) => {
            let taken = transaction
                .list_tables()?
                .filter(|handle| handle.name().starts_with(ABANDONED));
            let name = format!("{ABANDONED}{}", taken.count());
            transaction.rename_table(table, TableDefinition::<K, V>::new(&name))?;
        }
        Err(failed) => return Err(failed),
    }
    Ok(())
}

/// Commits `transaction` with an fsync, which makes all earlier transactions durable too.
pub(super) fn commit_durably(mut transaction: WriteTransaction) -> Result<(), Fault> {
    // Otherwise a start after a crash would read the whole file.
    transaction.set_quick_repair(true);
    Ok(transaction.commit()?)
}
