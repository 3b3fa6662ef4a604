//! [`Migrations`]: those of this build, and how a partition gets them. Its file has a row for each one that it has tried.
//!
//! A migration that fails on the data leaves its error in that row. The partition tries it again before a later command, which the
//! times of the entries choose, so that all replicas succeed before the same one.

use clusterkit_replica::UnixMillis;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::{Batch, Connection, OptionalExtension as _, params};
use xxhash_rust::xxh3::xxh3_64;

use crate::database::Database;
use crate::indexed_times;
use crate::sandbox::{Mode, Moment, refusal};

pub(crate) const MIGRATIONS_TABLE: &str = "_clusterkit_migrations";

/// Enough for a partition of some hundred million rows. A migration that never ends takes minutes to get here.
const STEPS_MAX: u64 = 5_000_000_000;

/// The backoff after a failure begins with a second, and doubles so often.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// The error in a row has at most so many characters.
const ERROR_MAX_CHARS: usize = 200;

#[derive(Debug)]
pub(crate) struct Migrations(Vec<String>);

/// How far a partition has come.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) applied: u32,
    /// That of the next migration.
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
    /// A checkout on another system may have other line breaks, and an editor may add a BOM. Partitions store the hash
    /// of the result, so this normalisation can never change.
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

    /// Checks that this build has the migration `number` as a partition has had it.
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

    /// Reads the progress of a partition. The inner error says that the partition is from a build with other migrations.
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

    /// Tries the migration after `progress`, and records the outcome. Only a new connection is the same on all replicas, so `database`
    /// must be one, and is of no use afterwards. Errors are faults of this machine.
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

/// Returns the text of `error`, without the SQL that rusqlite adds to some.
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
