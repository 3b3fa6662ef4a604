//! [`Migrations`]: the migrations of this build, and how they are applied to a partition. The
//! partition's file has a row for each migration that it has attempted.
//!
//! A migration that fails on the data leaves its error in that row. The partition retries the
//! migration before a later command. The timestamps of the entries determine which command that is,
//! so the migration succeeds before the same command on all replicas.

use clusterkit_replica::UnixMillis;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::{Batch, Connection, OptionalExtension as _, params};
use xxhash_rust::xxh3::xxh3_64;

use crate::database::Database;
use crate::indexed_times;
use crate::sandbox::{Mode, Moment, refusal};

pub(crate) const MIGRATIONS_TABLE: &str = "_clusterkit_migrations";

/// The step limit of a migration. It is enough for a partition of a few hundred million rows. A
/// migration that never ends takes minutes to reach it.
const STEPS_MAX: u64 = 5_000_000_000;

/// The backoff after a failure begins at one second, and doubles at most this many times.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// The maximum number of characters of the error in a row.
const ERROR_MAX_CHARS: usize = 200;

#[derive(Debug)]
pub(crate) struct Migrations(Vec<String>);

/// How far a partition has come with its migrations.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) applied: u32,
    /// The failure of the next migration, if it has been attempted and has failed.
    pub(crate) failure: Option<Failure>,
}

#[derive(Clone, Debug)]
pub(crate) struct Failure {
    error: String,
    attempts: u32,
    retry_at: UnixMillis,
}

impl Progress {
    /// Returns whether the next migration is due at `time`, in a partition whose log has `version`.
    pub(crate) fn is_due(&self, version: u32, time: UnixMillis) -> bool {
        // After `clusterkit reset-time`, the time of the next attempt may be far ahead.
        let has_waited = |failure: &Failure| {
            let left = failure.retry_at.0.saturating_sub(time.0);
            left == 0 || left > 1_000 << BACKOFF_DOUBLINGS_MAX
        };
        self.applied < version && self.failure.as_ref().is_none_or(has_waited)
    }

    pub(crate) fn describe_failure(&self) -> Option<String> {
        let error = &self.failure.as_ref()?.error;
        Some(format!(
            "migration {} has failed: {error}",
            self.applied + 1
        ))
    }
}

impl Migrations {
    /// Normalises the texts of the migrations, because a checkout on another system may have other
    /// line breaks, and an editor may add a BOM. Partitions store the hash of the result, so this
    /// normalisation can never change.
    pub(crate) fn new(texts: &[&str]) -> Self {
        let clean = |text: &&str| {
            text.trim_start_matches('\u{feff}')
                .trim()
                .replace("\r\n", "\n")
        };
        Self(texts.iter().map(clean).collect())
    }

    fn hash(&self, number: i64) -> Option<i64> {
        let text = self.0.get(usize::try_from(number).ok()?.checked_sub(1)?)?;
        Some(xxh3_64(text.as_bytes()).cast_signed())
    }

    /// Checks that the migration `number` of this build has the `hash` that a partition has
    /// recorded for it.
    pub(crate) fn check(&self, number: i64, hash: i64) -> Result<(), String> {
        match self.hash(number) {
            Some(own) if own == hash => Ok(()),
            Some(_) => Err(format!(
                "migration {number} differs from the one that the data has had: restore its text, \
                 and append a new migration"
            )),
            None => Err(format!(
                "the data has had migration {number}, but this build has only {}",
                self.0.len()
            )),
        }
    }

    /// Reads the progress of a partition. The inner error says that the partition is from a build
    /// with other migrations.
    pub(crate) fn progress(&self, sql: &Connection) -> rusqlite::Result<Result<Progress, String>> {
        let mut select = sql.prepare(
            "SELECT number, hash, error, attempts, retry_at FROM _clusterkit_migrations ORDER BY 1",
        )?;
        let mut rows = select.query([])?;
        let mut progress = Progress::default();
        while let Some(row) = rows.next()? {
            let (number, hash, error, attempts, retry_at): (_, _, Option<String>, _, _) =
                row.try_into()?;
            if let Err(mismatch) = self.check(number, hash) {
                return Ok(Err(mismatch));
            }
            progress.applied += u32::from(error.is_none());
            progress.failure = error.map(|error| Failure {
                error,
                attempts,
                retry_at: UnixMillis(retry_at),
            });
        }
        Ok(Ok(progress))
    }

    /// Attempts the next migration after `progress`, and records the outcome. Only a new connection
    /// is in the same state on all replicas, so `database` must be a new connection, and must not
    /// be used afterwards. A returned error is a fault of this machine.
    pub(crate) fn attempt(
        &self,
        database: &Database,
        progress: &mut Progress,
        moment: Moment,
    ) -> rusqlite::Result<()> {
        let sql = &database.sql;
        let number = progress.applied + 1;
        let record = |failure: Option<&Failure>| {
            let row = params![
                number,
                self.hash(number.into()),
                failure.map(|failure| &failure.error),
                failure.map_or(0, |failure| failure.attempts),
                failure.map_or(0, |failure| failure.retry_at.0),
            ];
            sql.execute(
                "REPLACE INTO _clusterkit_migrations VALUES (?, ?, ?, ?, ?)",
                row,
            )
            .map(drop)
        };
        // Otherwise a migration that rebuilds a table would delete the rows that refer to it.
        sql.execute_batch("PRAGMA foreign_keys = OFF")?;
        let migrated = database.transaction(|| {
            record(None)?;
            database.sandbox.run(
                Mode::Migration,
                moment.mixed_with(number.into()),
                STEPS_MAX,
                || {
                    run_all(sql, &self.0[progress.applied as usize])?;
                    check_foreign_keys(sql)?;
                    indexed_times::check_rows(sql, &database.sandbox)
                },
            )
        })?;
        let Err(error) = migrated else {
            *progress = Progress {
                applied: number,
                failure: None,
            };
            return Ok(());
        };
        let earlier = progress
            .failure
            .as_ref()
            .map_or(0, |failure| failure.attempts);
        let backoff = 1_000 << earlier.min(BACKOFF_DOUBLINGS_MAX);
        let failure = Failure {
            error: describe(&error).chars().take(ERROR_MAX_CHARS).collect(),
            attempts: earlier.saturating_add(1),
            retry_at: UnixMillis(moment.time.0 + backoff),
        };
        record(Some(progress.failure.insert(failure)))
    }
}

/// Returns the text of `error`, without the SQL that rusqlite adds to some errors.
pub(crate) fn describe(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg.clone(),
        error => error.to_string(),
    }
}

fn run_all(sql: &Connection, statements: &str) -> rusqlite::Result<()> {
    let mut batch = Batch::new(sql, statements);
    while let Some(mut statement) = batch.next()? {
        statement.query([])?.map(|_| Ok(())).count()?;
    }
    Ok(())
}

fn check_foreign_keys(sql: &Connection) -> rusqlite::Result<()> {
    let select = "SELECT \"table\", parent FROM pragma_foreign_key_check ORDER BY 1, 2 LIMIT 1";
    let broken: Option<(String, String)> =
        sql.query_row(select, [], |row| row.try_into()).optional()?;
    broken.map_or(Ok(()), |(table, parent)| {
        Err(refusal(format!(
            "a row of {table} refers to a row that {parent} lacks"
        )))
    })
}
