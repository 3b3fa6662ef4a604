//! The pages of a snapshot, and the operations on a page that need no database. `snapshot` writes
//! the pages, and `restore` reads them.
//!
//! The pages are part of the storage format, which the manual's page "Storage and wire formats"
//! defines. They contain rows, and not SQLite's own pages, so that replicas can be compared and a
//! partition can be split.

use bytes::Bytes;
use clusterkit_base::codec;
use clusterkit_replica::StoreError;
use rusqlite::types::{ToSqlOutput, ValueRef};
use serde::{Deserialize, Serialize};

use crate::migrations::{MIGRATIONS_TABLE, Migrations};

const MAGIC: &[u8] = b"clusterkit-sqlite-1";

pub(crate) const SEQUENCE_TABLE: &str = "sqlite_sequence";

/// The name suffixes of the shadow tables that FTS5 can rebuild from the content.
const INDEX_SUFFIXES: [&str; 4] = ["_config", "_data", "_docsize", "_idx"];

/// A part of a snapshot. A snapshot consists of the schema, the rows of each table, and an end
/// marker.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Part {
    /// The objects of the schema in the order of their creation, on which the order of triggers and
    /// the choice of indexes depend.
    Schema(Vec<Object>),
    Rows(Rows),
    End {
        /// Whether a split has removed rows that the full-text indexes still contain.
        is_split: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) sql: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Rows {
    pub(crate) table: String,
    /// Whether this is a shadow table, in which a virtual table keeps its data.
    pub(crate) is_shadow: bool,
    /// Whether these are the first rows of the table, which replace any rows that SQLite has put
    /// there.
    pub(crate) is_first: bool,
    /// The column names, including the rowid, and without generated columns.
    pub(crate) columns: Vec<String>,
    pub(crate) rows: Vec<Vec<Cell>>,
}

/// One value of a row. Text need not be UTF-8, and a real number keeps its exact bits.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Cell {
    #[serde(rename = "n")]
    Null,
    #[serde(rename = "i")]
    Integer(i64),
    #[serde(rename = "r")]
    Real(u64),
    #[serde(rename = "t")]
    Text(Bytes),
    #[serde(rename = "b")]
    Blob(Bytes),
}

impl From<ValueRef<'_>> for Cell {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number.to_bits()),
            ValueRef::Text(text) => Self::Text(Bytes::copy_from_slice(text)),
            ValueRef::Blob(blob) => Self::Blob(Bytes::copy_from_slice(blob)),
        }
    }
}

impl rusqlite::ToSql for Cell {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(match self {
            Self::Null => ValueRef::Null,
            Self::Integer(number) => ValueRef::Integer(*number),
            Self::Real(bits) => ValueRef::Real(f64::from_bits(*bits)),
            Self::Text(text) => ValueRef::Text(text),
            Self::Blob(blob) => ValueRef::Blob(blob),
        }))
    }
}

impl Cell {
    /// Returns approximately how much memory the cell takes.
    pub(crate) const fn size(&self) -> usize {
        match self {
            Self::Text(bytes) | Self::Blob(bytes) => size_of::<Self>() + bytes.len(),
            _ => size_of::<Self>(),
        }
    }
}

impl Object {
    /// Returns the definition in lower case and without spaces, if it defines an FTS5 table.
    pub(crate) fn full_text_definition(&self) -> Option<String> {
        let text = self
            .sql
            .to_ascii_lowercase()
            .replace(char::is_whitespace, "");
        if text.starts_with("createvirtualtable") && text.contains("usingfts5(") {
            Some(text)
        } else {
            None
        }
    }
}

pub(crate) fn encode(parts: &[Part]) -> Result<Bytes, StoreError> {
    Ok([MAGIC, &codec::encode("a page of SQLite", parts)?]
        .concat()
        .into())
}

/// Decodes `page`, and checks that this build can restore it.
pub(crate) fn decode(page: &[u8], migrations: &Migrations) -> Result<Vec<Part>, StoreError> {
    let record = page.strip_prefix(MAGIC);
    let record = record
        .ok_or("the snapshot is not from clusterkit-sqlite, or from a later release of it")?;
    let parts: Vec<Part> = codec::decode("a page of SQLite", record)?;
    for part in &parts {
        let Part::Rows(Rows {
            table,
            columns,
            rows,
            ..
        }) = part
        else {
            continue;
        };
        if rows.iter().any(|row| row.len() != columns.len()) {
            return Err(format!("a row of {table} does not have {} values", columns.len()).into());
        }
        for row in rows.iter().filter(|_| table == MIGRATIONS_TABLE) {
            let [_, Cell::Integer(number), Cell::Integer(hash), ..] = row[..] else {
                return Err(format!("a row of {table} is malformed").into());
            };
            migrations.check(number, hash)?;
        }
    }
    Ok(parts)
}

/// Removes the rows for whose routing key `belongs` is false. `keys` names the routing key's column
/// for each table.
pub(crate) fn retain(
    part: &mut Part,
    keys: &[(&str, Option<&str>)],
    belongs: &dyn Fn(&[u8]) -> bool,
) -> Result<(), String> {
    let Rows {
        table,
        is_shadow,
        columns,
        rows,
        ..
    } = match part {
        Part::Schema(objects) => return objects.iter().try_for_each(check_rebuildable),
        Part::End { is_split } => {
            *is_split = true;
            return Ok(());
        }
        Part::Rows(rows) => rows,
    };
    let is_index = *is_shadow && INDEX_SUFFIXES.iter().any(|suffix| table.ends_with(suffix));
    if rows.is_empty() || is_index || [MIGRATIONS_TABLE, SEQUENCE_TABLE].contains(&table.as_str()) {
        return Ok(());
    }
    let rule = keys
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(table));
    let missing = || format!("`Schema::ROUTING_KEYS` does not have the table {table}");
    let Some(column) = rule.ok_or_else(missing)?.1 else {
        return Ok(());
    };
    let index = columns
        .iter()
        .position(|name| name.eq_ignore_ascii_case(column));
    let index = index.ok_or_else(|| {
        format!(
            "the routing key of {table} is `{column}`, must be one of {}",
            columns.join(", ")
        )
    })?;
    for row in std::mem::take(rows) {
        let is_own = match &row[index] {
            Cell::Text(key) | Cell::Blob(key) => belongs(key),
            Cell::Integer(key) => belongs(key.to_string().as_bytes()),
            Cell::Null | Cell::Real(_) => {
                return Err(format!(
                    "a routing key in {table}.{column} is no text, blob or integer"
                ));
            }
        };
        rows.extend(is_own.then_some(row));
    }
    Ok(())
}

fn check_rebuildable(object: &Object) -> Result<(), String> {
    let lacks_content = |text: String| text.contains("content=''") || text.contains("content=\"\"");
    if object.full_text_definition().is_some_and(lacks_content) {
        return Err(format!(
            "the full-text index {} has no content to rebuild it from",
            object.name
        ));
    }
    Ok(())
}
