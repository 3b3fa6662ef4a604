//! [`Sqlite`]: the store, and the [`Shard`] that a query sees. `files` has the databases.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::error::ConfigError;
use clusterkit_replica::internal::{Migrator, StoreInternals};
use clusterkit_replica::typed::{QueryContext, Rejection, TypedAnswer, TypedQuery};
use clusterkit_replica::{
    Options, PartitionId, Position, Snapshot, Store, StoreError, UnixMillis, Write,
};
use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::database::{Database, Setup};
use crate::files::{Files, Handle, WhenFull};
use crate::indexed_times;
use crate::migrations::{Migrations, Progress, describe};
use crate::pages::{self, Part};
use crate::restore;
use crate::sandbox::{Moment, lock};
use crate::schema::Schema;
use crate::snapshot::{self, Dump, Empty, Purpose};

/// An open database takes three file descriptors, and all open databases together may take a
/// quarter of the descriptors of the process.
const DESCRIPTORS_PER_FILE: usize = 3 * 4;

/// The approximate memory of a connection without its cache, and the minimum size of that cache.
const CONNECTION_BYTES: usize = 96 << 10;
const CACHE_MIN_BYTES: usize = 64 << 10;

/// With fewer open files, each command would have to reopen its file.
const OPEN_MIN: usize = 4;

/// A command first runs with its step limit divided by this number: see [`run_command`].
const FIRST_STEPS_DIVISOR: u64 = 10;

/// A durable [`Store`] with one SQLite database for each partition, in the node's data directory.
pub struct Sqlite<S> {
    files: Arc<Files>,
    failure: OnceLock<String>,
    schema: PhantomData<fn() -> S>,
}

impl<S> fmt::Debug for Sqlite<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqlite").finish_non_exhaustive()
    }
}

impl<S: Schema> Sqlite<S> {
    /// Returns the store in the folder `sqlite` of the data directory of `options`. It touches no
    /// file before its node starts.
    ///
    /// # Errors
    /// `options` are invalid, or a migration fails on an empty database.
    pub fn open(options: &Options) -> Result<Self, StoreError> {
        Self::open_named(options, "default")
    }

    /// Returns the store of the [state](clusterkit_replica::states::ReplicaBuilder::state) `name`,
    /// in the folder `sqlite.<name>`. For the state `default`, it returns the same store as
    /// [`Self::open`].
    ///
    /// # Errors
    /// As [`Self::open`], and when `name` is invalid.
    pub fn open_named(options: &Options, name: &str) -> Result<Self, StoreError> {
        Ok(Self {
            files: Arc::new(prepare(options, name, S::MIGRATIONS, S::configure)?),
            failure: OnceLock::new(),
            schema: PhantomData,
        })
    }

    /// Reports the error of a method that cannot return it. The node stops, unless it can fetch the
    /// partition again.
    fn or_fail<T>(&self, partition: PartitionId, result: Result<T, StoreError>) -> Option<T> {
        if let Err(error) = &result
            && !lock(&self.files.damaged).contains(&partition)
        {
            self.failure.get_or_init(|| error.to_string());
        }
        result.ok()
    }
}

fn prepare(
    options: &Options,
    name: &str,
    texts: &[&str],
    configure: fn(&Connection) -> rusqlite::Result<()>,
) -> Result<Files, StoreError> {
    if name.is_empty()
        || !name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
    {
        return Err(ConfigError::new(
            "state",
            name,
            "made of the characters a-z, 0-9, `-` and `_`",
        )
        .into());
    }
    if texts.is_empty() {
        return Err(ConfigError::new("MIGRATIONS", "[]", "at least one migration").into());
    }
    let settings = options.validate()?;
    let memory = settings.store_memory();
    let descriptors = settings.network().open_file_limit();
    let open_max = (memory / (CONNECTION_BYTES + CACHE_MIN_BYTES))
        .min(descriptors.unwrap_or(usize::MAX) / DESCRIPTORS_PER_FILE)
        .max(OPEN_MIN);
    let cache_bytes = (memory / open_max)
        .saturating_sub(CONNECTION_BYTES)
        .max(CACHE_MIN_BYTES);
    let setup = Setup {
        configure,
        cache_bytes,
        busy: Arc::default(),
    };
    let migrations = Migrations::new(texts);

    let empty = Database::open(
        Path::new(":memory:"),
        OpenFlags::SQLITE_OPEN_READ_WRITE,
        &setup,
    )?;
    empty.adopt()?;
    let mut progress = Progress::default();
    for _ in texts {
        migrations.attempt(&empty, &mut progress, Moment::new(UnixMillis(0), 0))?;
        if let Some(failure) = progress.describe_failure() {
            return Err(format!(
                "in a trial on an empty database, which has changed no data, {failure}"
            )
            .into());
        }
        indexed_times::guard_rows(&empty.sql)?;
        // This drops the temporary tables. On a real file, they disappear because the next
        // migration gets a new connection.
        empty
            .sql
            .execute_batch("PRAGMA temp_store = DEFAULT; PRAGMA temp_store = MEMORY")?;
    }
    let folder = if name == "default" {
        String::from("sqlite")
    } else {
        format!("sqlite.{name}")
    };
    Ok(Files::new(
        settings.directory().path().join(folder),
        setup,
        migrations,
        open_max,
    ))
}

/// Brings a partition to `version`, as far as its data allows.
///
/// Each migration commits by itself, without a position. After a crash, the same entry is applied
/// again, and finds that the migration is already done.
fn migrate(
    files: &Files,
    handle: &mut Handle<'_>,
    version: u32,
    moment: Moment,
) -> Result<(), StoreError> {
    while handle.progress().is_due(version, moment.time) {
        let mut progress = handle.progress().clone();
        handle.reset()?;
        files
            .migrations
            .attempt(handle.database()?, &mut progress, moment)?;
        handle.reset()?;
        handle.set_progress(progress);
    }
    Ok(())
}

/// Runs a command. Returns `None` if it has panicked.
///
/// The count of steps depends a little on what a connection has cached. So a command that comes
/// near its limit runs again on a new connection, where the count is the same on every replica.
fn run_command(
    handle: &mut Handle<'_>,
    position: Position,
    moment: Moment,
    steps_max: u64,
    apply: &dyn Fn(&Connection) -> rusqlite::Result<TypedAnswer>,
) -> Result<Option<TypedAnswer>, StoreError> {
    let mut steps = steps_max / FIRST_STEPS_DIVISOR;
    let answer = loop {
        let database = handle.database()?;
        let running = AssertUnwindSafe(|| database.command(position, moment, steps, apply));
        let Ok(outcome) = catch_unwind(running) else {
            handle.reset()?;
            break None;
        };
        match outcome? {
            Ok(answer) => {
                handle.advance(position);
                return Ok(Some(answer));
            }
            Err(error)
                if steps < steps_max
                    && error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) =>
            {
                steps = steps_max;
                handle.reset()?;
            }
            Err(error) => break Some(Rejection::new(describe(&error)).into()),
        }
    };
    handle.store_position(position)?;
    Ok(answer)
}

fn dump(files: &Arc<Files>, partition: PartitionId, purpose: Purpose) -> Box<dyn Snapshot> {
    let reader = files.with(partition, WhenFull::Wait, |handle| {
        handle.exists().then(|| handle.reader()).transpose()
    });
    let Some(reader) = reader.transpose() else {
        return Box::new(Empty);
    };
    let files = Arc::clone(files);
    let explain = move |error| files.explain(partition, &error);
    Box::new(reader.and_then(|reader| Dump::start(reader, purpose, explain)))
}

fn add_page(files: &Files, partition: PartitionId, page: &[u8]) -> Result<(), StoreError> {
    let parts = pages::decode(page, &files.migrations)?;
    files.with(partition, WhenFull::Wait, |handle| {
        restore::add_page(&handle.database()?.sql, &parts)?;
        let Some(Part::End { is_split }) = parts.last() else {
            return Ok(());
        };
        handle.reset()?;
        if *is_split {
            restore::rebuild_indexes(&handle.database()?.sql)?;
        }
        handle.read_progress()
    })
}

impl<S: Schema> Store for Sqlite<S> {
    type Op = S::Op;
    type Answer = TypedAnswer;
    type View = Shard;

    #[allow(clippy::cast_possible_truncation, reason = "no program has so many")]
    const VERSION: u32 = S::MIGRATIONS.len() as u32;

    fn needs_version(op: &S::Op) -> u32 {
        S::needs_version(op)
    }

    fn is_delete(op: &S::Op) -> bool {
        S::is_delete(op)
    }

    /// Only a store that wraps this store calls this method. Such a store does not know the time of
    /// the entry.
    fn upgrade(
        &self,
        partition: PartitionId,
        position: Position,
        _from: u32,
        to: u32,
    ) -> Result<(), StoreError> {
        self.migrate(partition, Write::new(position, UnixMillis(0), to))
    }

    fn apply(&self, partition: PartitionId, write: Write<S::Op>) -> TypedAnswer {
        let answers = self.or_fail(partition, self.apply_batch(partition, vec![write]));
        let answer = answers.and_then(|mut answers| answers.pop()?);
        answer.unwrap_or_else(|| {
            Rejection::new("the command has panicked, or the file has failed").into()
        })
    }

    fn apply_batch(
        &self,
        partition: PartitionId,
        writes: Vec<Write<S::Op>>,
    ) -> Result<Vec<Option<TypedAnswer>>, StoreError> {
        self.files.with(partition, WhenFull::Exceed, |handle| {
            let apply = |mut write: Write<S::Op>| {
                let moment = Moment::of_entry(partition, write.position, write.time);
                migrate(
                    &self.files,
                    handle,
                    write.version.min(Self::VERSION),
                    moment,
                )?;
                write.version = handle.progress().applied;
                let lack = if S::needs_version(&write.op) > write.version {
                    handle.progress().describe_failure()
                } else {
                    None
                };
                run_command(
                    handle,
                    write.position,
                    moment,
                    S::STEPS_MAX,
                    &|sql| match &lack {
                        Some(failure) => Err(crate::reject(format!(
                            "in partition {partition}, {failure}"
                        ))),
                        None => S::apply(sql, write.clone()),
                    },
                )
            };
            writes.into_iter().map(apply).collect()
        })
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&Shard) -> T) -> T {
        read(&Shard {
            files: Arc::clone(&self.files),
            partition,
            steps_max: S::STEPS_MAX,
            timeout: S::QUERY_TIMEOUT,
        })
    }

    fn kept(&self, partition: PartitionId) -> Option<Position> {
        self.or_fail(partition, self.files.durable(partition, false))?
    }

    fn sync(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.files.durable(partition, true).map(drop)
    }

    fn keeps_snapshots(&self) -> bool {
        true
    }

    fn keep_snapshot(&self, partition: PartitionId, position: Position) -> Result<(), StoreError> {
        self.files.with(partition, WhenFull::Wait, |handle| {
            handle.store_position(position)?;
            handle.sync()
        })
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        dump(&self.files, partition, Purpose::Restore)
    }

    fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        Some(dump(&self.files, partition, Purpose::Compare))
    }

    fn check_page(&self, page: Bytes) -> Result<bool, StoreError> {
        pages::decode(&page, &self.files.migrations).map(|_| true)
    }

    fn retain_keys(
        &self,
        page: Bytes,
        belongs: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Bytes, StoreError> {
        let mut parts = pages::decode(&page, &self.files.migrations)?;
        for part in &mut parts {
            pages::retain(part, S::ROUTING_KEYS, belongs)?;
        }
        pages::encode(&parts)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        add_page(&self.files, partition, &page)
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.files.delete(partition)
    }

    fn partition_size(&self, partition: PartitionId) -> Option<u64> {
        self.files.size(partition)
    }

    fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, StoreError> {
        self.files.with(partition, WhenFull::Wait, |handle| {
            Ok(!handle.exists() || snapshot::is_empty(&handle.database()?.sql)?)
        })
    }

    fn damaged(&self) -> BTreeSet<PartitionId> {
        lock(&self.files.damaged).clone()
    }

    fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    fn reclaim_space(&self) -> Result<(), StoreError> {
        self.files.close_idle();
        Ok(())
    }

    fn drop_cache(&self) -> Result<(), StoreError> {
        self.reclaim_space()
    }

    fn internals(&self) -> &dyn StoreInternals {
        self
    }
}

impl<S: Schema> StoreInternals for Sqlite<S> {
    fn mark_lost(&self, partition: PartitionId) -> bool {
        // If there is no database at all, the node may have the wrong directory.
        let has_others = self.files.has_any();
        if has_others {
            lock(&self.files.damaged).insert(partition);
        }
        has_others
    }

    fn warning(&self) -> Option<(String, &'static str)> {
        let behind = lock(&self.files.behind);
        let (first, failure) = behind.first_key_value()?;
        let text = match behind.len() {
            1 => format!("partition {first} keeps its old schema, because {failure}"),
            count => {
                format!("{count} partitions keep their old schema; in partition {first}, {failure}")
            }
        };
        Some((
            text,
            "correct the rows with a command: the partition tries again before a later one, after \
             at most 64 s",
        ))
    }

    fn take_busy_threads(&self) -> Vec<ThreadId> {
        self.files.setup().busy.take()
    }

    fn migrator(&self) -> Option<&dyn Migrator> {
        Some(self)
    }
}

impl<S: Schema> Migrator for Sqlite<S> {
    fn migrate(&self, partition: PartitionId, write: Write<u32>) -> Result<(), StoreError> {
        self.files.with(partition, WhenFull::Exceed, |handle| {
            let moment = Moment::of_entry(partition, write.position, write.time);
            migrate(&self.files, handle, write.op.min(Self::VERSION), moment)?;
            handle.store_position(write.position)
        })
    }
}

/// The database of one partition, as a read sees it.
#[derive(Debug)]
pub struct Shard {
    files: Arc<Files>,
    partition: PartitionId,
    steps_max: u64,
    timeout: Duration,
}

impl Shard {
    /// Runs `read` in a transaction that cannot write, and in which `'now'` is `time`. This
    /// function blocks, and `read` must not call it again.
    ///
    /// # Errors
    /// A [`Rejection`] for an error of the SQL. Any other error says that this replica cannot be
    /// read now.
    pub fn query<T>(
        &self,
        time: UnixMillis,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        static QUERIES: AtomicU64 = AtomicU64::new(0);
        let moment = Moment::new(time, time.0).mixed_with(QUERIES.fetch_add(1, Ordering::Relaxed));
        let found = self.files.with(self.partition, WhenFull::Wait, |handle| {
            if handle.progress().applied == 0 {
                return Err("the partition has not had its first migration yet".into());
            }
            Ok(handle
                .database()?
                .query(moment, self.steps_max, self.timeout, read)?)
        });
        found?.map_err(|error| Rejection::new(describe(&error)).into())
    }
}

/// Makes `run` a handler for
/// [`CallRegistry::query_with`](clusterkit_replica::typed::CallRegistry::query_with), through
/// [`Shard::query`].
pub fn query<Q: TypedQuery>(
    run: impl Fn(&Connection, Q) -> rusqlite::Result<Q::Answer> + Send + Sync + 'static,
) -> impl Fn(&Shard, Q, QueryContext<'_>) -> Result<Q::Answer, StoreError> + Send + Sync + 'static {
    move |shard, input, context| shard.query(context.time(), |sql| run(sql, input))
}
