//! [`Database`]: the redb file of an [`OnDisk`](crate::OnDisk) store, with a table for each partition and one for their
//! positions.
//!
//! The WAL makes operations durable, so most transactions need no fsync. A crash rolls the file back to the last one that
//! had it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clusterkit::disk::{Directory, DirectoryLock, DiskFile};
use clusterkit::{Epoch, PartitionId};
use clusterkit_raft::storage::lock;
use redb::{
    Durability, ReadableDatabase as _, ReadableTable as _, StorageBackend, TableDefinition,
    TableError, WriteTransaction,
};

use crate::on_disk::view::{DiskView, Raw, Transaction};
use crate::persist::wal::refuse_older_format;
use crate::position::Position;
use crate::store::StoreError;

const FILE: &str = "replica.store";

/// The name of a new file until its database is complete.
const NEW_FILE: &str = "replica.store.new";

const LOCK: &str = "replica.store.lock";

/// The size of redb's cache, in bytes. The operating system caches the file too.
const CACHE_BYTES: usize = 32 << 20;

/// A transaction gets an fsync after this many bytes without one: only then can redb reuse all freed pages.
const UNSYNCED_MAX_BYTES: usize = 32 << 20;

/// What a transaction counts for besides its keys and values, in bytes.
const TRANSACTION_BYTES: usize = 1 << 10;

/// The epoch and the sequence number of the last operation of each partition.
const POSITIONS: TableDefinition<'_, u32, (u64, u64)> = TableDefinition::new("positions");

pub(super) struct Database {
    database: redb::Database,
    /// The bytes that were written since the last fsync. Locked for the whole of each write transaction.
    unsynced_bytes: Mutex<usize>,
    /// Never locked during IO.
    positions: Mutex<Positions>,
    /// Dropping it releases the lock, after `database` was closed.
    _lock: Box<dyn DirectoryLock>,
}

#[derive(Default)]
struct Positions {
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

fn table_name(partition: PartitionId) -> String {
    format!("partition-{}", partition.value())
}

const fn table(name: &str) -> TableDefinition<'_, Raw, Raw> {
    TableDefinition::new(name)
}

impl Database {
    pub(super) fn open(directory: &Arc<dyn Directory>) -> Result<Self, StoreError> {
        refuse_older_format(directory, FILE)?;
        let lock = lock(&**directory, LOCK)?;
        let opened = Self::open_locked(&**directory, lock);
        opened.map_err(|error| format!("cannot open {FILE}: {error}").into())
    }

    fn open_locked(
        directory: &dyn Directory,
        lock: Box<dyn DirectoryLock>,
    ) -> Result<Self, StoreError> {
        let found = directory.open(FILE)?;
        let is_new = found.is_none();
        let file = found.map_or_else(|| directory.create(NEW_FILE), Ok)?;
        // A process that was killed may have left writes that it did not sync. Later ones depend on them.
        file.sync()?;
        let database = redb::Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(Backend(file))?;
        let (transaction, mut positions) = (database.begin_write()?, Positions::default());
        for row in transaction.open_table(POSITIONS)?.iter()? {
            let (partition, position) = row?;
            let (epoch, seq) = position.value();
            let position = Position {
                epoch: Epoch(epoch),
                seq,
            };
            positions
                .durable
                .insert(PartitionId(partition.value()), position);
        }
        commit_durably(transaction)?;
        if is_new {
            directory.rename(NEW_FILE, FILE)?;
        }
        directory.sync()?;
        Ok(Self {
            database,
            unsynced_bytes: Mutex::new(0),
            positions: Mutex::new(positions),
            _lock: lock,
        })
    }

    fn positions(&self) -> MutexGuard<'_, Positions> {
        self.positions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn kept(&self, partition: PartitionId) -> Option<Position> {
        self.positions().durable.get(&partition).copied()
    }

    pub(super) fn view(&self, partition: PartitionId) -> DiskView {
        let open = || match self
            .database
            .begin_read()?
            .open_table(table(&table_name(partition)))
        {
            Err(TableError::TableDoesNotExist(_)) => Ok::<_, StoreError>(None),
            opened => Ok(Some(opened?)),
        };
        DiskView {
            table: open().map_err(|error| error.to_string()),
        }
    }

    /// Runs `work` on `partition` in one transaction.
    pub(super) fn write<T>(
        &self,
        partition: PartitionId,
        commit: Commit,
        work: impl FnOnce(&mut Transaction<'_>) -> T,
    ) -> Result<T, StoreError> {
        let (mut unsynced_bytes, mut transaction) = self.begin_write()?;
        let mut data = Transaction::new(transaction.open_table(table(&table_name(partition)))?);
        let done = work(&mut data);
        *unsynced_bytes += data.finish()? + TRANSACTION_BYTES;
        let position = match commit {
            Commit::Applied(position) | Commit::Restored(position) => Some(position),
            Commit::Page => None,
        };
        if let Some(Position { epoch, seq }) = position {
            let mut positions = transaction.open_table(POSITIONS)?;
            positions.insert(partition.value(), (epoch.value(), seq))?;
        }
        let is_durable =
            matches!(commit, Commit::Restored(_)) || *unsynced_bytes > UNSYNCED_MAX_BYTES;
        if is_durable {
            commit_durably(transaction)?;
        } else {
            transaction.set_durability(Durability::None)?;
            transaction.commit()?;
        }
        self.positions()
            .unsynced
            .extend(position.map(|it| (partition, it)));
        if is_durable {
            self.record_fsync(&mut unsynced_bytes);
        }
        Ok(done)
    }

    pub(super) fn sync(&self, partition: PartitionId) -> Result<(), StoreError> {
        if self.positions().unsynced.contains_key(&partition) {
            let (mut unsynced_bytes, transaction) = self.begin_write()?;
            commit_durably(transaction)?;
            self.record_fsync(&mut unsynced_bytes);
        }
        Ok(())
    }

    /// Deletes `partition`, durably: a compaction may drop the record of the deletion from the WAL.
    pub(super) fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        // Each start clears all partitions that are elsewhere. A partition with a position has a table.
        if matches!(self.view(partition).table, Ok(None)) {
            return Ok(());
        }
        let (mut unsynced_bytes, transaction) = self.begin_write()?;
        transaction.delete_table(table(&table_name(partition)))?;
        transaction
            .open_table(POSITIONS)?
            .remove(partition.value())?;
        commit_durably(transaction)?;
        self.record_fsync(&mut unsynced_bytes);
        self.positions().durable.remove(&partition);
        Ok(())
    }

    fn begin_write(&self) -> Result<(MutexGuard<'_, usize>, WriteTransaction), StoreError> {
        let unsynced_bytes = self
            .unsynced_bytes
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        Ok((unsynced_bytes, self.database.begin_write()?))
    }

    /// Records that all transactions so far are durable.
    fn record_fsync(&self, unsynced_bytes: &mut usize) {
        *unsynced_bytes = 0;
        let mut positions = self.positions();
        let synced = std::mem::take(&mut positions.unsynced);
        positions.durable.extend(synced);
    }
}

/// Commits `transaction` with an fsync, which makes all earlier ones durable too.
fn commit_durably(mut transaction: WriteTransaction) -> Result<(), StoreError> {
    // Otherwise a start after a crash would read the whole file.
    transaction.set_quick_repair(true);
    Ok(transaction.commit()?)
}

/// Gives redb a file of the node's directory.
#[derive(Debug)]
struct Backend(Box<dyn DiskFile>);

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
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
