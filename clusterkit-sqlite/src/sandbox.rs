//! [`Sandbox`]: the rules under which the application's SQL runs on a connection. They refuse
//! whatever could differ between replicas, and count the steps of SQLite's virtual machine.
//! `functions` provides that SQL with time and randomness.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use clusterkit_replica::{PartitionId, Position, UnixMillis};
use rusqlite::hooks::{Action, AuthAction, AuthContext, Authorization, TransactionOperation};
use rusqlite::{Connection, Error, ErrorCode, ffi};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The prefix of the names of ClusterKit's own tables.
pub(crate) const OWN_PREFIX: &str = "_clusterkit";

/// Steps are counted in units of this many steps.
const STEPS_PER_CHECK: u16 = 100;

/// These functions could differ between replicas, because they describe the build of SQLite or the
/// history of a connection.
const UNEQUAL_FUNCTIONS: [&str; 7] = [
    "fts5_source_id",
    "load_extension",
    "sqlite_compileoption_get",
    "sqlite_compileoption_used",
    "sqlite_source_id",
    "sqlite_version",
    "total_changes",
];

/// These pragmas change nothing beyond the transaction, whatever their argument.
const HARMLESS_PRAGMAS: [&str; 11] = [
    "defer_foreign_keys",
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];

/// The full-text and R*Tree modules read these pragmas.
const READABLE_PRAGMAS: [&str; 2] = ["data_version", "page_size"];

/// The kind of SQL that runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Migration,
    Command,
    /// A query, with its timeout. Only one replica runs a query, so whether it times out may depend
    /// on the machine.
    Query(Duration),
}

/// The time and the random seed that a run of the application's SQL gets, in place of a real clock
/// and real randomness.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) time: UnixMillis,
    seed: u64,
}

impl Moment {
    pub(crate) const fn new(time: UnixMillis, seed: u64) -> Self {
        Self { time, seed }
    }

    pub(crate) fn of_entry(partition: PartitionId, position: Position, time: UnixMillis) -> Self {
        let parts = [position.epoch.0, position.seq, time.0];
        let first = Self::new(time, partition.value().into());
        parts.into_iter().fold(first, Self::mixed_with)
    }

    /// Returns the same time, with another seed.
    pub(crate) fn mixed_with(self, number: u64) -> Self {
        Self::new(
            self.time,
            xxh3_64_with_seed(&number.to_le_bytes(), self.seed),
        )
    }
}

/// The threads whose SQL has made progress since the node last asked. Such threads are slow, but do
/// not hang.
#[derive(Debug, Default)]
pub(crate) struct BusyThreads(Mutex<Vec<ThreadId>>);

impl BusyThreads {
    fn add_current(&self) {
        let mut threads = lock(&self.0);
        let current = thread::current().id();
        if !threads.contains(&current) {
            threads.push(current);
        }
    }

    pub(crate) fn take(&self) -> Vec<ThreadId> {
        std::mem::take(&mut lock(&self.0))
    }
}

/// The rules of one connection. Clones share all state. Outside [`Self::run`], the connection has
/// no rules.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sandbox(Arc<Mutex<Option<Run>>>);

#[derive(Debug)]
pub(crate) struct Run {
    mode: Mode,
    pub(crate) moment: Moment,
    steps_left: u64,
    begun: Instant,
    /// Whether a function has been given the time value `'now'`, and whether that is an error: see
    /// `indexed_times`.
    pub(crate) has_used_now: bool,
    pub(crate) refuses_now: bool,
    /// Why the last statement was not authorized.
    denial: Option<String>,
    breach: Option<Breach>,
}

/// A breach of a rule that fails a run, even if the application ignores the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Breach {
    Steps,
    Timeout(Duration),
    LastRowid,
}

impl Run {
    pub(crate) fn random(&mut self) -> u64 {
        self.moment = self.moment.mixed_with(0);
        self.moment.seed
    }
}

impl Sandbox {
    pub(crate) fn install(sql: &Connection, busy: &Arc<BusyThreads>) -> Self {
        let sandbox = Self::default();
        let own = sandbox.clone();
        sql.authorizer(Some(move |context: AuthContext<'_>| {
            let authorized = own.with_run(|run| {
                authorize(run.mode, context.action).unwrap_or_else(|denial| {
                    run.denial = Some(denial);
                    Authorization::Deny
                })
            });
            authorized.unwrap_or(Authorization::Allow)
        }));
        let own = sandbox.clone();
        let busy = Arc::clone(busy);
        let must_stop = move || {
            busy.add_current();
            let stops = own.with_run(|run| {
                match run.steps_left.checked_sub(STEPS_PER_CHECK.into()) {
                    Some(left) => run.steps_left = left,
                    None => run.breach = Some(Breach::Steps),
                }
                if let Mode::Query(timeout) = run.mode
                    && now() - run.begun >= timeout
                {
                    run.breach = Some(Breach::Timeout(timeout));
                }
                matches!(run.breach, Some(Breach::Steps | Breach::Timeout(_)))
            });
            stops == Some(true)
        };
        sql.progress_handler(STEPS_PER_CHECK.into(), Some(must_stop));
        // Refuse commits during a run. After an error that has ended the transaction, each further
        // statement would otherwise commit by itself.
        let own = sandbox.clone();
        sql.commit_hook(Some(move || own.with_run(|_| ()).is_some()));
        let own = sandbox.clone();
        sql.update_hook(Some(move |action, _: &str, _: &str, rowid| {
            if rowid == i64::MAX && action != Action::SQLITE_DELETE {
                own.with_run(|run| *run.breach.get_or_insert(Breach::LastRowid));
            }
        }));
        sandbox
    }

    /// Calls `work` with the current run, if there is one.
    pub(crate) fn with_run<T>(&self, work: impl FnOnce(&mut Run) -> T) -> Option<T> {
        lock(&self.0).as_mut().map(work)
    }

    /// Runs `work` under the rules of `mode`. After a panic, the rules stay in force until the
    /// connection is closed.
    pub(crate) fn run<T>(
        &self,
        mode: Mode,
        moment: Moment,
        steps_max: u64,
        work: impl FnOnce() -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        *lock(&self.0) = Some(Run {
            mode,
            moment,
            steps_left: steps_max,
            begun: now(),
            has_used_now: false,
            refuses_now: false,
            denial: None,
            breach: None,
        });
        let result = work();
        let run = lock(&self.0).take().expect("invariant: runs do not nest");
        match (run.breach, result) {
            (Some(Breach::Steps), _) => Err(Error::SqliteFailure(
                ffi::Error::new(ffi::SQLITE_INTERRUPT),
                Some(format!(
                    "the SQL takes more than {steps_max} steps, which is the limit"
                )),
            )),
            (Some(Breach::Timeout(timeout)), _) => Err(refusal(format!(
                "the query takes more than {timeout:?}, which is the limit"
            ))),
            (Some(Breach::LastRowid), _) => Err(refusal(format!(
                "a rowid is {}, must be lower: SQLite would choose the next one at random",
                i64::MAX
            ))),
            (None, Err(error)) if !is_fault(&error) => Err(run.denial.map_or(error, refusal)),
            (None, result) => result,
        }
    }
}

fn authorize(mode: Mode, action: AuthAction<'_>) -> Result<Authorization, String> {
    let is_among =
        |names: &[&str], name: &str| names.iter().any(|known| known.eq_ignore_ascii_case(name));
    let unequal = |what: &str| {
        Err(format!(
            "{what} is refused, because it could differ between replicas"
        ))
    };
    let is_replicated = !matches!(mode, Mode::Query(_));
    let is_migration = mode == Mode::Migration;
    match action {
        AuthAction::Function { function_name }
            if is_replicated && is_among(&UNEQUAL_FUNCTIONS, function_name) =>
        {
            unequal(&format!("{function_name}()"))
        }
        AuthAction::Read { table_name, .. }
            if is_replicated && is_among(&["dbstat"], table_name) =>
        {
            unequal("dbstat")
        }
        // The column reads as NULL.
        AuthAction::Read {
            table_name: "sqlite_master",
            column_name: "rootpage",
        } if mode == Mode::Command => Ok(Authorization::Ignore),
        AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name }
        | AuthAction::CreateTable { table_name }
        | AuthAction::CreateIndex { table_name, .. }
        | AuthAction::CreateTrigger { table_name, .. }
        | AuthAction::CreateTempTrigger { table_name, .. }
        | AuthAction::AlterTable { table_name, .. }
            if table_name.to_ascii_lowercase().starts_with(OWN_PREFIX) =>
        {
            Err(format!("the table {table_name} belongs to ClusterKit"))
        }
        AuthAction::Select
        | AuthAction::Recursive
        | AuthAction::Read { .. }
        | AuthAction::Function { .. }
        | AuthAction::Insert { .. }
        | AuthAction::Update { .. }
        | AuthAction::Delete { .. }
        | AuthAction::Savepoint { .. } => Ok(Authorization::Allow),
        // Statistics would change the order of rows, and no snapshot has them.
        AuthAction::Analyze { .. } => Ok(Authorization::Ignore),
        AuthAction::Pragma {
            pragma_name,
            pragma_value,
        } => {
            if is_among(&HARMLESS_PRAGMAS, pragma_name)
                || (pragma_value.is_none() && is_among(&READABLE_PRAGMAS, pragma_name))
                || (is_migration && is_among(&["legacy_alter_table"], pragma_name))
            {
                Ok(Authorization::Allow)
            } else if is_migration {
                // Dumps and generated migrations contain pragmas that set up their connection, so
                // these are ignored and not refused.
                Ok(Authorization::Ignore)
            } else {
                unequal(&format!("PRAGMA {pragma_name}"))
            }
        }
        AuthAction::Transaction { operation }
            if is_migration && operation != TransactionOperation::Rollback =>
        {
            Ok(Authorization::Ignore)
        }
        AuthAction::Transaction { .. } => Err(String::from(
            "BEGIN, COMMIT and ROLLBACK are refused, because the SQL already runs in a \
             transaction: use SAVEPOINT",
        )),
        AuthAction::Attach { .. } | AuthAction::Detach { .. } | AuthAction::Unknown { .. } => {
            unequal("another database")
        }
        _ if is_migration => Ok(Authorization::Allow),
        _ => Err(String::from(
            "only a migration may change the schema, or create a temporary table",
        )),
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "only the timeout of a query depends on it"
)]
fn now() -> Instant {
    Instant::now()
}

pub(crate) fn refusal(reason: String) -> Error {
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CONSTRAINT), Some(reason))
}

/// Returns whether `error` concerns this machine or its file. Any other error is deterministic:
/// every replica gets it.
pub(crate) fn is_fault(error: &Error) -> bool {
    let is_of_machine = matches!(
        error.sqlite_error_code(),
        Some(
            ErrorCode::CannotOpen
                | ErrorCode::DatabaseBusy
                | ErrorCode::DiskFull
                | ErrorCode::FileLockingProtocolFailed
                | ErrorCode::NoLargeFileSupport
                | ErrorCode::OutOfMemory
                | ErrorCode::PermissionDenied
                | ErrorCode::ReadOnly
                | ErrorCode::SystemIoFailure
        )
    );
    is_of_machine || is_damage(error)
}

pub(crate) fn is_damage(error: &Error) -> bool {
    error.sqlite_error().is_some_and(|error| {
        // A full-text index reports this code when the application has not kept the index
        // consistent with its content.
        let is_of_index = error.extended_code == ffi::SQLITE_CORRUPT_VTAB;
        matches!(
            error.code,
            ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase
        ) && !is_of_index
    })
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns `name` as a quoted SQL identifier.
pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
