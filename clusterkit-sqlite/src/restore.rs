//! Adds the [pages](crate::pages) of a snapshot to a new file.
//!
//! The rows have already passed their triggers and constraints, so both are disabled. The indexes
//! are created before the rows are inserted, so nothing has to be sorted.

use rusqlite::config::DbConfig;
use rusqlite::{Connection, params_from_iter};

use crate::pages::{Object, Part, Rows};
use crate::sandbox::{quoted, refusal};
use crate::snapshot;

/// Adds one page. Afterwards, `sql` may be used only to add further pages.
pub(crate) fn add_page(sql: &Connection, parts: &[Part]) -> rusqlite::Result<()> {
    sql.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    // Otherwise shadow tables cannot be written.
    sql.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
    sql.execute_batch("PRAGMA foreign_keys = OFF; PRAGMA ignore_check_constraints = ON")?;
    let transaction = sql.unchecked_transaction()?;
    for part in parts {
        match part {
            Part::Schema(objects) => objects.iter().try_for_each(|object| create(sql, object))?,
            Part::Rows(rows) => insert(sql, rows)?,
            Part::End { .. } => {}
        }
    }
    transaction.commit()
}

fn create(sql: &Connection, object: &Object) -> rusqlite::Result<()> {
    if !object.sql.starts_with("CREATE ") {
        return Err(refusal(format!(
            "the definition of {} is malformed",
            object.name
        )));
    }
    // The object may exist already, because a virtual table creates its own shadow tables.
    let mut known =
        sql.prepare_cached("SELECT 1 FROM sqlite_schema WHERE type = ? AND name = ?")?;
    if !known.exists([&object.kind, &object.name])? {
        sql.execute(&object.sql, [])?;
    }
    Ok(())
}

fn insert(sql: &Connection, part: &Rows) -> rusqlite::Result<()> {
    let table = quoted(&part.table);
    if part.is_first {
        sql.execute(&format!("DELETE FROM {table}"), [])?;
    }
    let columns = Vec::from_iter(part.columns.iter().map(|name| quoted(name))).join(", ");
    let marks = vec!["?"; part.columns.len()].join(", ");
    let mut insert = sql.prepare(&format!(
        "INSERT OR ABORT INTO {table} ({columns}) VALUES ({marks})"
    ))?;
    part.rows
        .iter()
        .try_for_each(|row| insert.execute(params_from_iter(row)).map(drop))
}

/// Rebuilds the full-text indexes from their content, on a connection that has not seen the
/// restore.
pub(crate) fn rebuild_indexes(sql: &Connection) -> rusqlite::Result<()> {
    for object in snapshot::objects(sql)? {
        if object.full_text_definition().is_some() {
            let table = quoted(&object.name);
            sql.execute(
                &format!("INSERT INTO {table} ({table}) VALUES ('rebuild')"),
                [],
            )?;
        }
    }
    Ok(())
}
