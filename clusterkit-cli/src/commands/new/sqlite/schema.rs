//! The application's tables and SQL. `store.rs` runs them on the file of a partition.
//!
//! A new table or column also belongs into [`Row`] and the last three functions, or a move of its partition loses it. The
//! test `the_store_keeps_the_rules` finds that, once it has an operation that writes there.

use clusterkit_replica::Write;
use rusqlite::{Connection, OptionalExtension, Result};
use serde::{Deserialize, Serialize};

pub(super) const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS items (
        key TEXT PRIMARY KEY,
        value TEXT NOT NULL CHECK (length(value) <= 100000)
    ) WITHOUT ROWID;";

/// A change of the data. Operations are stored: add variants, but do not change them.
#[derive(Serialize, Deserialize)]
pub(super) enum Op {
    Put { key: String, value: String },
    Delete { key: String },
}

/// Runs on every replica, so it must be deterministic: no `random()`, and `write.time` in place of `'now'`.
pub(super) fn apply(sql: &Connection, write: Write<Op>) -> Result<()> {
    match write.op {
        Op::Put { key, value } => sql.execute("REPLACE INTO items VALUES (?, ?)", [key, value])?,
        Op::Delete { key } => sql.execute("DELETE FROM items WHERE key = ?", [key])?,
    };
    Ok(())
}

/// A node whose disk is full still accepts these operations.
pub(super) const fn is_delete(op: &Op) -> bool {
    matches!(op, Op::Delete { .. })
}

pub(super) fn get(sql: &Connection, key: &str) -> Result<Option<String>> {
    sql.query_row("SELECT value FROM items WHERE key = ?", [key], |row| {
        row.get(0)
    })
    .optional()
}

/// A row in a snapshot or a backup. A build refuses a column that it does not know, and does not drop it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) enum Row {
    Item { key: String, value: String },
}

/// Returns the row that follows `last`, in an order that is the same on every replica.
pub(super) fn row_after(sql: &Connection, last: Option<&Row>) -> Result<Option<Row>> {
    let item = |row: &rusqlite::Row<'_>| {
        Ok(Row::Item {
            key: row.get(0)?,
            value: row.get(1)?,
        })
    };
    let next = match last {
        None => sql.query_row("SELECT key, value FROM items ORDER BY key", [], item),
        Some(Row::Item { key, .. }) => sql
            .prepare_cached("SELECT key, value FROM items WHERE key > ? ORDER BY key")?
            .query_row([key], item),
    };
    next.optional()
}

pub(super) fn insert(sql: &Connection, row: &Row) -> Result<()> {
    let Row::Item { key, value } = row;
    sql.prepare_cached("INSERT INTO items VALUES (?, ?)")?
        .execute([key, value])
        .map(drop)
}

pub(super) fn clear(sql: &Connection) -> Result<()> {
    sql.execute_batch("DELETE FROM items")
}
