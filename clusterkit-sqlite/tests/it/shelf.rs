//! [`Shelf`]: a store without a node, whose commands are arbitrary SQL.

use std::cell::Cell;

use bytes::Bytes;
use clusterkit_replica::internal::Migrator as _;
use clusterkit_replica::{Epoch, Options, PartitionId, Position, Store as _, UnixMillis, Write};
use clusterkit_sqlite::{Schema, Sqlite};
use tempfile::TempDir;

use crate::rows::{Run, rows};

pub(crate) const P: PartitionId = PartitionId(0);

/// 2024-02-29 23:59:58.250 in UTC.
pub(crate) const START: u64 = 1_709_251_198_250;

/// Declares a schema whose commands are arbitrary SQL. The SQL text `panic` panics, and a command
/// that contains `-- 2` needs the second migration.
macro_rules! schema {
    ($name:ident = $migrations:expr $(, $keys:expr)?) => {
        struct $name;

        impl clusterkit_sqlite::Schema for $name {
            const MIGRATIONS: &[&str] = &$migrations;
            $(const ROUTING_KEYS: &[(&str, Option<&str>)] = &$keys;)?
            const STEPS_MAX: u64 = 500_000;
            type Op = crate::rows::Run;

            fn apply(
                sql: &rusqlite::Connection,
                write: clusterkit_replica::Write<Self::Op>,
            ) -> rusqlite::Result<clusterkit_replica::typed::TypedAnswer> {
                clusterkit_sqlite::answer(write.op, |run| crate::shelf::run_steps(sql, &run.sql))
            }

            fn needs_version(run: &Self::Op) -> u32 {
                1 + u32::from(run.sql.contains("-- 2"))
            }
        }
    };
}
pub(crate) use schema;

/// Runs each line of `text`. The error of a line that begins with `?` is ignored.
pub(crate) fn run_steps(sql: &rusqlite::Connection, text: &str) -> rusqlite::Result<Vec<String>> {
    let mut found = Vec::new();
    for line in text.lines() {
        assert_ne!(line, "panic");
        match line.strip_prefix('?') {
            Some(ignored) => drop(rows(sql, ignored)),
            None => found.extend(rows(sql, line)?),
        }
    }
    Ok(found)
}

pub(crate) fn options(directory: &TempDir) -> Options {
    Options::new("node-1", "127.0.0.1:0").data_dir(directory.path())
}

pub(crate) struct Shelf<S> {
    pub(crate) store: Sqlite<S>,
    pub(crate) directory: TempDir,
    pub(crate) time: Cell<u64>,
    seq: Cell<u64>,
}

impl<S: Schema<Op = Run>> Shelf<S> {
    pub(crate) fn empty() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = Sqlite::open(&options(&directory)).unwrap();
        Self {
            store,
            directory,
            time: Cell::new(START),
            seq: Cell::new(0),
        }
    }

    pub(crate) fn new() -> Self {
        let shelf = Self::empty();
        shelf.upgrade();
        shelf
    }

    /// Returns the store of a later process, which may have another build.
    pub(crate) fn reopen<T: Schema>(self) -> Shelf<T> {
        let Self {
            store,
            directory,
            time,
            seq,
        } = self;
        drop(store);
        let store = Sqlite::open(&options(&directory)).unwrap();
        Shelf {
            store,
            directory,
            time,
            seq,
        }
    }

    pub(crate) fn entry<T>(&self, op: T) -> Write<T> {
        self.seq.set(self.seq.get() + 1);
        let position = Position {
            epoch: Epoch(1),
            seq: self.seq.get(),
        };
        let mut write = Write::new(position, UnixMillis(self.time.get()), op);
        write.version = Sqlite::<S>::VERSION;
        write
    }

    pub(crate) fn upgrade(&self) {
        self.store
            .migrate(P, self.entry(Sqlite::<S>::VERSION))
            .unwrap();
    }

    /// Applies the commands as one batch. Returns the rows of each, joined by spaces, or its
    /// rejection.
    pub(crate) fn batch(&self, commands: &[&str]) -> Vec<Result<String, String>> {
        let writes = commands.iter().map(|sql| self.entry(Run::new("", sql)));
        let answers = self.store.apply_batch(P, writes.collect()).unwrap();
        let shown = answers.into_iter().map(|answer| {
            let answer = answer.ok_or("panicked")?;
            let rows = answer.of::<Run>().map(|rows| rows.join(" "));
            rows.ok_or_else(|| answer.rejection().unwrap().to_string())
        });
        shown.collect()
    }

    pub(crate) fn run(&self, command: &str) -> Result<String, String> {
        self.batch(&[command]).pop().unwrap()
    }

    pub(crate) fn query(&self, select: &str) -> Result<String, String> {
        let time = UnixMillis(self.time.get());
        let found = self
            .store
            .view(P, |shard| shard.query(time, |sql| rows(sql, select)));
        found
            .map(|rows| rows.join(" "))
            .map_err(|error| error.to_string())
    }

    pub(crate) fn pages(&self) -> Vec<Bytes> {
        let mut snapshot = self.store.snapshot(P);
        Vec::from_iter(std::iter::from_fn(|| snapshot.next_page(200).unwrap()))
    }

    pub(crate) fn restored(pages: impl IntoIterator<Item = Bytes>) -> Self {
        let shelf = Self::empty();
        for page in pages {
            shelf.store.restore(P, page).unwrap();
        }
        shelf
    }
}

#[track_caller]
pub(crate) fn expect_error(result: Result<String, String>, part: &str) {
    let error = result.expect_err(part);
    assert!(error.contains(part), "{error:?} lacks {part:?}");
}
