//! [`Schema`]: what the application implements. `store` runs it.

use std::time::Duration;

use clusterkit_replica::Write;
use clusterkit_replica::typed::{self, TypedAnswer, TypedCommand};
use rusqlite::Connection;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The tables and the commands of an application.
pub trait Schema: 'static {
    /// The SQL that builds the tables of each partition. Append to this list, and never edit it.
    /// Its length is the [version](clusterkit_replica::State::VERSION) of the application, so a
    /// migration runs once all nodes have it.
    const MIGRATIONS: &[&str];

    /// For each table, the column that has the routing key of its rows, or `None` if every
    /// partition needs all rows. Only a restore into more partitions uses this list. It refuses a
    /// backup with rows of a table that is not listed.
    const ROUTING_KEYS: &[(&str, Option<&str>)] = &[];

    /// The maximum number of steps of SQLite's virtual machine that a command or a query may take.
    /// All nodes must have the same value.
    const STEPS_MAX: u64 = 25_000_000;

    /// The timeout of a query. The commands of a partition wait while a query runs on it.
    const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

    /// A command, or an enum of commands. Operations are stored: add variants, but do not change
    /// existing ones.
    type Op: Clone + Serialize + DeserializeOwned + Send + 'static;

    /// Runs a command in a transaction of its own, usually through [`answer`]. [`Write::version`]
    /// is the number of migrations that the partition has.
    ///
    /// Every replica calls this function, some more than once for the same command, so it must use
    /// nothing but `sql` and `write`.
    ///
    /// # Errors
    /// An error rolls the command back, and becomes its [rejection](typed::Rejection). Pass on
    /// every error that you do not expect: it may be a fault of this machine's disk.
    fn apply(sql: &Connection, write: Write<Self::Op>) -> rusqlite::Result<TypedAnswer>;

    /// Returns how many migrations `op` needs. Callers of `op` wait until the cluster has these
    /// migrations. The default is 1.
    fn needs_version(_op: &Self::Op) -> u32 {
        1
    }

    /// Returns whether `op` only removes data, so that a node with a full disk still accepts it.
    /// The default is false.
    fn is_delete(_op: &Self::Op) -> bool {
        false
    }

    /// Adds functions and collations to a new connection. They must be deterministic. The default
    /// adds none.
    ///
    /// # Errors
    /// If this function fails, the connection is not used.
    fn configure(_sql: &Connection) -> rusqlite::Result<()> {
        Ok(())
    }
}

/// Runs `command` with `apply`, which must return the answer type of that command.
///
/// # Errors
/// The error of `apply`.
pub fn answer<C: TypedCommand>(
    command: C,
    apply: impl FnOnce(C) -> rusqlite::Result<C::Answer>,
) -> rusqlite::Result<TypedAnswer> {
    typed::try_answer(command, apply)
}

/// Returns an error that rolls a command back, and gives its caller `reason`.
#[must_use]
pub fn reject(reason: impl Into<String>) -> rusqlite::Error {
    crate::sandbox::refusal(reason.into())
}
