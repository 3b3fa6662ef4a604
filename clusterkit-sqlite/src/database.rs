//! [`Database`]: a connection to the file of one partition, and the transactions of commands and
//! queries on it.
//!
//! Each command has a transaction of its own, which also stores its position. So deferred
//! constraints, `RAISE(ROLLBACK)` and the segments of a full-text index do not depend on how a
//! replica has batched the commands. No commit waits for an fsync, because ClusterKit's WAL has the
//! command.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_replica::{Epoch, Position};
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension as _, TransactionState};

use crate::functions::{self, VALUE_MAX_BYTES};
use crate::indexed_times;
use crate::sandbox::{BusyThreads, Mode, Moment, Sandbox, is_fault, refusal};

pub(crate) const POSITION_TABLE: &str = "_clusterkit_position";

/// These tables are part of the storage format, which the manual's page "Storage and wire formats"
/// defines.
const OWN_TABLES: &str = "
    BEGIN;
    CREATE TABLE _clusterkit_position (id INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, seq INTEGER \
                          NOT NULL);
    CREATE TABLE _clusterkit_migrations (
        number INTEGER PRIMARY KEY, hash INTEGER NOT NULL, error TEXT, attempts INTEGER NOT NULL, \
                          retry_at INTEGER NOT NULL
    );
    COMMIT;";

/// The sizes are small, because a node has many files. Temporary journals and sorts stay in memory,
/// so no temporary directory is needed.
const SETTINGS: &str = "
    PRAGMA synchronous = NORMAL;
    PRAGMA wal_autocheckpoint = 1000;
    PRAGMA journal_size_limit = 2097152;
    PRAGMA temp_store = MEMORY;
    PRAGMA foreign_keys = ON;";

/// The SQL comments keep the application from finding these statements in the statement cache,
/// which would bypass the authorizer.
const BEGIN: &str = "BEGIN -- ClusterKit";
const COMMIT: &str = "COMMIT -- ClusterKit";
const ROLLBACK: &str = "ROLLBACK -- ClusterKit";
const SET_POSITION: &str = "REPLACE INTO _clusterkit_position VALUES (0, ?, ?) -- ClusterKit";

const CACHED_STATEMENTS: usize = 32;

/// What all connections of a store have in common.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) configure: fn(&Connection) -> rusqlite::Result<()>,
    pub(crate) cache_bytes: usize,
    pub(crate) busy: Arc<BusyThreads>,
}

/// The outer error is a fault of this machine. The inner error is deterministic: every replica gets
/// it.
pub(crate) type Outcome<T> = rusqlite::Result<rusqlite::Result<T>>;

#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) sql: Connection,
    pub(crate) sandbox: Sandbox,
    /// Whether this connection has the triggers of `indexed_times`.
    is_guarded: bool,
}

impl Database {
    pub(crate) fn open(path: &Path, flags: OpenFlags, setup: &Setup) -> rusqlite::Result<Self> {
        let sql = Connection::open_with_flags(path, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
        (setup.configure)(&sql)?;
        sql.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        sql.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_MAX_BYTES)?;
        sql.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        let sandbox = Sandbox::install(&sql, &setup.busy);
        functions::install(&sql, &sandbox)?;
        indexed_times::install(&sql, &sandbox)?;
        let cache_kib = setup.cache_bytes >> 10;
        sql.execute_batch(&format!("{SETTINGS} PRAGMA cache_size = -{cache_kib};"))?;
        Ok(Self {
            sql,
            sandbox,
            is_guarded: false,
        })
    }

    /// Creates ClusterKit's tables in an empty file. Returns false if the file has other tables,
    /// but not ClusterKit's.
    pub(crate) fn adopt(&self) -> rusqlite::Result<bool> {
        let count = "SELECT count(*), count(*) FILTER (WHERE name = ?) FROM sqlite_schema";
        let (all, own): (u32, u32) = self
            .sql
            .query_row(count, [POSITION_TABLE], |row| row.try_into())?;
        if all == 0 {
            // Even a small command writes three pages, so the page size limits the write rate. With
            // auto-vacuum, deleting rows frees space on a full disk.
            self.sql
                .execute_batch("PRAGMA page_size = 1024; PRAGMA auto_vacuum = FULL")?;
            self.sql.pragma_update(None, "journal_mode", "WAL")?;
            self.sql.execute_batch(OWN_TABLES)?;
        }
        Ok(all == 0 || own > 0)
    }

    pub(crate) fn position(&self) -> rusqlite::Result<Option<Position>> {
        let read = |row: &rusqlite::Row<'_>| {
            Ok(Position {
                epoch: Epoch(row.get(0)?),
                seq: row.get(1)?,
            })
        };
        self.sql
            .query_row("SELECT epoch, seq FROM _clusterkit_position", [], read)
            .optional()
    }

    /// Stores `position`. This also gives `last_insert_rowid()` and `changes()` values that do not
    /// depend on the history of the connection.
    pub(crate) fn set_position(&self, position: Position) -> rusqlite::Result<()> {
        let mut statement = self.sql.prepare_cached(SET_POSITION)?;
        statement
            .execute([position.epoch.0, position.seq])
            .map(drop)
    }

    fn execute(&self, statement: &str) -> rusqlite::Result<()> {
        self.sql.prepare_cached(statement)?.execute([]).map(drop)
    }

    /// Commits what `work` does, or nothing.
    pub(crate) fn transaction<T>(&self, work: impl FnOnce() -> rusqlite::Result<T>) -> Outcome<T> {
        self.execute(BEGIN)?;
        let result = work().and_then(|value| {
            if self.sql.is_autocommit() {
                return Err(refusal(String::from(
                    "an error has rolled the transaction back",
                )));
            }
            self.execute(COMMIT).map(|()| value)
        });
        if !self.sql.is_autocommit() {
            self.execute(ROLLBACK)?;
        }
        match result {
            Err(error)
                if error.sqlite_error_code() == Some(ErrorCode::DiskFull)
                    && self.has_no_id_left() =>
            {
                Ok(Err(refusal(String::from(
                    "AUTOINCREMENT has reached the largest integer",
                ))))
            }
            Err(error) if is_fault(&error) => Err(error),
            result => Ok(result),
        }
    }

    /// Returns whether an `AUTOINCREMENT` column has reached the largest integer. SQLite reports
    /// that condition as a full disk.
    fn has_no_id_left(&self) -> bool {
        let exhausted = "SELECT 1 FROM sqlite_sequence WHERE seq = ?";
        self.sql
            .query_row(exhausted, [i64::MAX], |_| Ok(()))
            .is_ok()
    }

    /// Runs a command. Its `position` is stored only if it succeeds.
    pub(crate) fn command<T>(
        &mut self,
        position: Position,
        moment: Moment,
        steps_max: u64,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Outcome<T> {
        if !std::mem::replace(&mut self.is_guarded, true) {
            indexed_times::guard_rows(&self.sql)?;
        }
        self.transaction(|| {
            self.set_position(position)?;
            self.sandbox
                .run(Mode::Command, moment, steps_max, || work(&self.sql))
        })
    }

    pub(crate) fn query<T>(
        &self,
        moment: Moment,
        steps_max: u64,
        timeout: Duration,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Outcome<T> {
        self.transaction(|| {
            let found = self
                .sandbox
                .run(Mode::Query(timeout), moment, steps_max, || work(&self.sql))?;
            // The authorizer would miss a statement that a command has left in the cache.
            if self.sql.transaction_state(None::<&str>)? == TransactionState::Write {
                return Err(refusal(String::from("a query cannot write: use a command")));
            }
            Ok(found)
        })
    }
}
