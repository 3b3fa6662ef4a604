//! A durable [`Store`] with one SQLite file for each partition. `schema.rs` has the application's SQL.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use clusterkit_replica::{Epoch, PartitionId, Position, Snapshot, Store, StoreError, Write};
use rusqlite::{Connection, ErrorCode, OptionalExtension};

use super::schema::{self, Op, Row};

/// A commit needs no fsync, because ClusterKit's WAL has the operation. The sizes are small, because a node has many files.
const SETUP: &str = "
    PRAGMA synchronous = NORMAL;
    PRAGMA journal_mode = WAL;
    PRAGMA cache_size = 64;
    PRAGMA wal_autocheckpoint = 256;
    PRAGMA journal_size_limit = 1048576;
    CREATE TABLE IF NOT EXISTS applied (one INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, seq INTEGER NOT NULL);";

pub(super) struct Sqlite {
    directory: PathBuf,
    shards: Mutex<BTreeMap<PartitionId, Arc<Shard>>>,
    failure: Arc<OnceLock<String>>,
}

impl Sqlite {
    /// Touches no file yet: the node locks its data directory first.
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            shards: Mutex::default(),
            failure: Arc::default(),
        }
    }

    fn shard(&self, partition: PartitionId) -> Arc<Shard> {
        let mut shards = self.shards.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(shards.entry(partition).or_insert_with(|| {
            Arc::new(Shard {
                path: self.directory.join(format!("{partition}.db")),
                connection: Mutex::default(),
                failure: Arc::clone(&self.failure),
            })
        }))
    }

    /// Reports the error of a method that cannot return it. The node stops, and ignores what that method returns.
    fn or_fail<T>(&self, result: Result<T, StoreError>) -> Option<T> {
        result
            .map_err(|error| self.failure.set(error.to_string()))
            .ok()
    }
}

impl Store for Sqlite {
    type Op = Op;
    /// The constraint that the operation has violated, if any.
    type Answer = Option<String>;
    type View = Shard;

    fn apply(&self, partition: PartitionId, write: Write<Op>) -> Self::Answer {
        self.or_fail(self.apply_batch(partition, vec![write]))?
            .pop()??
    }

    fn apply_batch(
        &self,
        partition: PartitionId,
        writes: Vec<Write<Op>>,
    ) -> Result<Vec<Option<Self::Answer>>, StoreError> {
        self.shard(partition).with(|sql| {
            let (mut transaction, mut answers) = (sql.transaction()?, Vec::new());
            for write in writes {
                set_position(&transaction, write.position)?;
                let savepoint = transaction.savepoint()?;
                // Every replica gets the same violation, so it is an answer. Any other error halts this replica.
                answers.push(Some(match schema::apply(&savepoint, write) {
                    Err(error)
                        if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) =>
                    {
                        savepoint.finish()?;
                        Some(error.to_string())
                    }
                    applied => applied.and_then(|()| savepoint.commit()).map(|()| None)?,
                }));
            }
            transaction.commit().map(|()| answers)
        })
    }

    fn is_delete(op: &Op) -> bool {
        schema::is_delete(op)
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&Shard) -> T) -> T {
        read(&self.shard(partition))
    }

    fn kept(&self, partition: PartitionId) -> Option<Position> {
        let shard = self.shard(partition);
        if shard.is_missing() {
            return None;
        }
        let was_closed = shard.connection().is_none();
        let kept = self.or_fail(shard.durably(position))?;
        // The node asks for every partition in turn, and a full disk has no room for all their journals.
        if was_closed {
            shard.close();
        }
        kept
    }

    fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    /// Opens a read transaction on a second connection. Writes continue, and no more than a page is in memory.
    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        let shard = self.shard(partition);
        Box::new(shard.with(|_| {
            let sql = Connection::open(&shard.path)?;
            sql.execute_batch("BEGIN")?;
            // The first read fixes what the transaction sees.
            position(&sql)?;
            Ok(Pages {
                shard: Arc::clone(&shard),
                sql,
                last: None,
            })
        }))
    }

    /// The rows are sorted, so `clusterkit verify` can compare the same pages.
    fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        Some(self.snapshot(partition))
    }

    fn check_page(&self, page: Bytes) -> Result<bool, StoreError> {
        decode(&page).map(|_| true)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        let rows = decode(&page)?;
        self.shard(partition).with(|sql| {
            let transaction = sql.transaction()?;
            rows.iter()
                .try_for_each(|row| schema::insert(&transaction, row))?;
            transaction.commit()
        })
    }

    fn keeps_snapshots(&self) -> bool {
        true
    }

    fn keep_snapshot(&self, partition: PartitionId, position: Position) -> Result<(), StoreError> {
        self.shard(partition)
            .durably(|sql| set_position(sql, position))
    }

    fn partition_size(&self, partition: PartitionId) -> Option<u64> {
        Some(self.shard(partition).path.metadata().ok()?.len())
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        let shard = self.shard(partition);
        if shard.is_missing() {
            return Ok(());
        }
        shard.durably(|sql| {
            sql.execute_batch("DELETE FROM applied")
                .and_then(|()| schema::clear(sql))
        })?;
        shard.close();
        Ok(())
    }

    fn reclaim_space(&self) -> Result<(), StoreError> {
        let shards = self
            .shards
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        shards.values().for_each(|shard| shard.close());
        Ok(())
    }
}

/// The file of one partition.
pub(super) struct Shard {
    path: PathBuf,
    connection: Mutex<Option<Connection>>,
    failure: Arc<OnceLock<String>>,
}

impl Shard {
    /// Runs a query. Any change is rolled back, because it would reach no other replica.
    pub(super) fn query<T>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        self.with(|sql| read(&*sql.transaction()?))
    }

    /// Returns the space of deleted rows and of SQLite's own WAL. The next call opens the file again.
    fn close(&self) {
        *self.connection() = None;
    }

    fn connection(&self) -> MutexGuard<'_, Option<Connection>> {
        self.connection
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn is_missing(&self) -> bool {
        matches!(self.path.try_exists(), Ok(false))
    }

    /// Runs `work` in a transaction with an fsync, which makes all earlier ones durable too.
    fn durably<T>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        self.with(|sql| {
            sql.execute_batch("PRAGMA synchronous = FULL")?;
            let transaction = sql.transaction()?;
            // SQLite skips the fsync of a transaction that writes nothing.
            transaction.execute_batch("PRAGMA application_id = 1")?;
            let result = work(&transaction)?;
            transaction.commit()?;
            sql.execute_batch("PRAGMA synchronous = NORMAL")
                .map(|()| result)
        })
    }

    fn with<T>(
        &self,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        let mut connection = self.connection();
        let sql = match &mut *connection {
            Some(sql) => sql,
            closed => {
                self.path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
                closed.insert(self.checked(self.open())?)
            }
        };
        self.checked(work(sql))
    }

    fn open(&self) -> rusqlite::Result<Connection> {
        let is_new = self.is_missing();
        let sql = Connection::open(&self.path)?;
        if is_new {
            sql.execute_batch("PRAGMA auto_vacuum = FULL")?;
        }
        sql.execute_batch(SETUP)?;
        sql.execute_batch(schema::TABLES).map(|()| sql)
    }

    /// Names the file in an error. A damaged file stops the node, so that another replica takes over.
    fn checked<T>(&self, result: rusqlite::Result<T>) -> Result<T, StoreError> {
        result.map_err(|error| {
            let text = format!("{}: {error}", self.path.display());
            if let Some(
                ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase | ErrorCode::SystemIoFailure,
            ) = error.sqlite_error_code()
            {
                self.failure.get_or_init(|| text.clone());
            }
            text.into()
        })
    }
}

fn position(sql: &Connection) -> rusqlite::Result<Option<Position>> {
    let read = |row: &rusqlite::Row<'_>| {
        Ok(Position {
            epoch: Epoch(row.get(0)?),
            seq: row.get(1)?,
        })
    };
    sql.query_row("SELECT epoch, seq FROM applied", [], read)
        .optional()
}

fn set_position(sql: &Connection, position: Position) -> rusqlite::Result<()> {
    sql.prepare_cached("REPLACE INTO applied VALUES (1, ?, ?)")?
        .execute([position.epoch.0, position.seq])
        .map(drop)
}

/// A snapshot. Each page has some rows as JSON, one after the other.
struct Pages {
    shard: Arc<Shard>,
    sql: Connection,
    last: Option<Row>,
}

impl Snapshot for Pages {
    fn next_page(&mut self, max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let mut page = Vec::new();
        while page.len() < max_bytes
            && let Some(row) = self
                .shard
                .checked(schema::row_after(&self.sql, self.last.as_ref()))?
        {
            serde_json::to_writer(&mut page, self.last.insert(row))?;
        }
        Ok((!page.is_empty()).then(|| page.into()))
    }
}

fn decode(page: &[u8]) -> Result<Vec<Row>, StoreError> {
    Ok(serde_json::Deserializer::from_slice(page)
        .into_iter()
        .collect::<Result<_, _>>()?)
}
