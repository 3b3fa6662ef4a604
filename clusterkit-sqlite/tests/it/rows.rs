//! A command that runs arbitrary SQL, and rows as text. The unit tests of the store include this
//! file too.

use clusterkit_replica::typed::TypedCommand;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::types::ValueRef;
use rusqlite::{Batch, Connection, Result};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) key: String,
    pub(crate) sql: String,
}

impl Run {
    pub(crate) fn new(key: &str, sql: &str) -> Self {
        Self {
            key: key.into(),
            sql: sql.into(),
        }
    }
}

impl TypedCommand for Run {
    const NAME: &str = "run";
    type Answer = Vec<String>;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.key)
    }
}

/// Runs `statements`, and returns their rows as `sqlite3` would print them.
pub(crate) fn rows(sql: &Connection, statements: &str) -> Result<Vec<String>> {
    let mut batch = Batch::new(sql, statements);
    let mut lines = Vec::new();
    while let Some(mut statement) = batch.next()? {
        let columns = statement.column_count();
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let cells = (0..columns).map(|column| match row.get_ref_unwrap(column) {
                ValueRef::Null => String::from("NULL"),
                ValueRef::Integer(number) => number.to_string(),
                ValueRef::Real(number) => format!("{number:?}"),
                ValueRef::Text(text) => text.escape_ascii().to_string(),
                ValueRef::Blob(blob) => format!("x'{}'", blob.escape_ascii()),
            });
            lines.push(Vec::from_iter(cells).join("|"));
        }
    }
    Ok(lines)
}

/// Returns the rows of all tables and views of the application, with their rowids.
pub(crate) fn dump(sql: &Connection) -> Result<Vec<String>> {
    let selects = "SELECT printf('SELECT %Q, %s * FROM [%s]', name, iif(wr OR type = 'view', '', \
                   'rowid,'), name)
        FROM pragma_table_list WHERE schema = 'main' AND type != 'shadow' AND name NOT GLOB \
                   '_clusterkit*' AND name != 'sqlite_schema'
        ORDER BY name";
    let mut selects = sql.prepare(selects)?;
    let selects = selects.query_map([], |row| row.get::<_, String>(0))?;
    rows(sql, &selects.collect::<Result<Vec<_>>>()?.join(";"))
}
