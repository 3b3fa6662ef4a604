//! [`Dump`]: reads the [pages](crate::pages) of a partition in a transaction of its own, while
//! commands continue.
//!
//! A cursor of rusqlite borrows its connection, so a dedicated thread holds both. That thread reads
//! a page only on request.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use clusterkit_replica::{Snapshot, StoreError};
use rusqlite::{Connection, OptionalExtension as _};

use crate::database::{Database, POSITION_TABLE};
use crate::pages::{self, Cell, Object, Part, Rows, SEQUENCE_TABLE};
use crate::sandbox::{OWN_PREFIX, quoted};

/// The names of the rowid. An ordinary column may have taken any of them.
const ROWID_NAMES: [&str; 3] = ["_rowid_", "rowid", "oid"];

type Page = Result<Option<Bytes>, StoreError>;

/// What a snapshot is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Restore,
    /// The snapshot is for comparing replicas. It omits the definitions of shadow tables, whose
    /// text depends on whether their table was renamed or restored.
    Compare,
}

pub(crate) struct Dump {
    /// Requests each page by sending its size. The thread ends when this sender is dropped.
    requests: Option<Sender<usize>>,
    pages: Receiver<Page>,
    thread: Option<JoinHandle<()>>,
}

impl Dump {
    /// Starts the thread. `database` must be in a transaction that has already read something.
    /// `explain` converts the errors of SQLite.
    pub(crate) fn start(
        database: Database,
        purpose: Purpose,
        explain: impl FnOnce(rusqlite::Error) -> StoreError + Send + 'static,
    ) -> Result<Self, StoreError> {
        let (requests, requested) = channel();
        let (sender, pages) = channel();
        let dumping = move || {
            let Ok(room) = requested.recv() else { return };
            let mut writer = Writer {
                requested,
                sender,
                parts: Vec::new(),
                room,
            };
            let ended = writer.write_all(&database.sql, purpose).map(|()| None);
            let ended = ended.map_err(|error| {
                error
                    .downcast()
                    .map_or_else(|other| other, |error| explain(*error))
            });
            drop(writer.sender.send(ended));
        };
        let thread = thread::Builder::new().name(String::from("clusterkit-dump"));
        Ok(Self {
            requests: Some(requests),
            pages,
            thread: Some(thread.spawn(dumping)?),
        })
    }
}

impl Snapshot for Dump {
    fn next_page(&mut self, max_bytes: usize) -> Page {
        let Some(requests) = &self.requests else {
            return Ok(None);
        };
        requests.send(max_bytes)?;
        let page = self.pages.recv()??;
        self.requests.take_if(|_| page.is_none());
        Ok(page)
    }
}

impl Drop for Dump {
    fn drop(&mut self) {
        self.requests = None;
        // Wait for the thread, so that the file is closed afterwards.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// The snapshot of a partition without a file.
pub(crate) struct Empty;

impl Snapshot for Empty {
    fn next_page(&mut self, _max_bytes: usize) -> Page {
        Ok(None)
    }
}

struct Writer {
    requested: Receiver<usize>,
    sender: Sender<Page>,
    parts: Vec<Part>,
    /// The number of bytes that still fit into the current page.
    room: usize,
}

struct Table {
    name: String,
    is_shadow: bool,
    has_rowid: bool,
}

impl Writer {
    fn write_all(&mut self, sql: &Connection, purpose: Purpose) -> Result<(), StoreError> {
        let mut objects = objects(sql)?;
        let mut tables = tables(sql)?;
        if purpose == Purpose::Compare {
            objects.retain(|object| {
                !tables
                    .iter()
                    .any(|table| table.is_shadow && table.name == object.name)
            });
        }
        // SQLite keeps `sqlite_sequence` after the last table that needs it was dropped, and a
        // restore cannot create it.
        let counts = |object: &Object| object.sql.to_ascii_uppercase().contains("AUTOINCREMENT");
        tables.retain(|table| table.name != SEQUENCE_TABLE || objects.iter().any(counts));
        self.parts.push(Part::Schema(objects));
        for table in &tables {
            self.write_table(sql, table)?;
        }
        self.parts.push(Part::End { is_split: false });
        self.send_page()
    }

    fn write_table(&mut self, sql: &Connection, table: &Table) -> Result<(), StoreError> {
        let (columns, select) = select_all(sql, table)?;
        let begin = |is_first| Rows {
            table: table.name.clone(),
            is_shadow: table.is_shadow,
            is_first,
            columns: columns.clone(),
            rows: Vec::new(),
        };
        let mut select = sql.prepare(&select)?;
        let mut part = begin(true);
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let cells = (0..columns.len()).map(|index| row.get_ref(index).map(Cell::from));
            let cells = cells.collect::<rusqlite::Result<Vec<_>>>()?;
            self.room = self.room.saturating_sub(cells.iter().map(Cell::size).sum());
            part.rows.push(cells);
            if self.room == 0 {
                self.parts
                    .push(Part::Rows(std::mem::replace(&mut part, begin(false))));
                self.send_page()?;
            }
        }
        self.parts.push(Part::Rows(part));
        Ok(())
    }

    /// Sends the page, and waits until the next page is requested.
    fn send_page(&mut self) -> Result<(), StoreError> {
        let page = pages::encode(&std::mem::take(&mut self.parts))?;
        drop(self.sender.send(Ok(Some(page))));
        self.room = self.requested.recv()?;
        Ok(())
    }
}

/// Returns the definitions of the application's schema objects.
pub(crate) fn objects(sql: &Connection) -> rusqlite::Result<Vec<Object>> {
    let mut select = sql.prepare(
        "SELECT type, name, sql FROM sqlite_schema
        WHERE sql IS NOT NULL AND NOT (type = 'table' AND (name GLOB 'sqlite_*' OR name GLOB ? || \
         '*')) ORDER BY rowid",
    )?;
    let objects = select.query_map([OWN_PREFIX], |row| {
        let (kind, name, sql) = row.try_into()?;
        Ok(Object { kind, name, sql })
    })?;
    objects.collect()
}

/// Returns the tables that have rows of their own. The counters of `AUTOINCREMENT` are last,
/// because inserts change them.
fn tables(sql: &Connection) -> rusqlite::Result<Vec<Table>> {
    let mut select = sql.prepare(
        "SELECT name, type = 'shadow', NOT wr FROM pragma_table_list
        WHERE schema = 'main' AND type IN ('table', 'shadow') AND name != ?1 AND (name NOT GLOB \
         'sqlite_*' OR name = ?2)
        ORDER BY name = ?2, name",
    )?;
    let tables = select.query_map([POSITION_TABLE, SEQUENCE_TABLE], |row| {
        let (name, is_shadow, has_rowid) = row.try_into()?;
        Ok(Table {
            name,
            is_shadow,
            has_rowid,
        })
    })?;
    tables.collect()
}

/// Returns the stored columns of `table`, and the statement that reads them in the order of the
/// table's own B-tree.
fn select_all(sql: &Connection, table: &Table) -> rusqlite::Result<(Vec<String>, String)> {
    let mut select =
        sql.prepare("SELECT name, hidden = 0 FROM pragma_table_xinfo(?) ORDER BY cid")?;
    let all = select.query_map([&table.name], |row| <(String, bool)>::try_from(row))?;
    let all = all.collect::<rusqlite::Result<Vec<_>>>()?;
    let is_free = |name: &&str| {
        table.has_rowid
            && !all
                .iter()
                .any(|(taken, _)| taken.eq_ignore_ascii_case(name))
    };
    let mut columns = Vec::from_iter(ROWID_NAMES.into_iter().find(is_free).map(String::from));
    columns.extend(
        all.into_iter()
            .filter_map(|(name, is_stored)| is_stored.then_some(name)),
    );
    let tree = if table.has_rowid {
        String::from("NOT INDEXED")
    } else {
        let primary_key = "SELECT name FROM pragma_index_list(?) WHERE origin = 'pk'";
        let index: String = sql.query_row(primary_key, [&table.name], |row| row.get(0))?;
        format!("INDEXED BY {}", quoted(&index))
    };
    let list = Vec::from_iter(columns.iter().map(|name| quoted(name))).join(", ");
    let select = format!("SELECT {list} FROM main.{} {tree}", quoted(&table.name));
    Ok((columns, select))
}

/// Returns whether no table of the application has a row.
pub(crate) fn is_empty(sql: &Connection) -> rusqlite::Result<bool> {
    for Table {
        name, is_shadow, ..
    } in tables(sql)?
    {
        // Even an empty full-text index has rows in its shadow tables, except in those with these
        // suffixes.
        let has_data = !is_shadow
            || ["_content", "_docsize", "_rowid"]
                .iter()
                .any(|end| name.ends_with(end));
        let any_row = format!("SELECT 1 FROM main.{} LIMIT 1", quoted(&name));
        if has_data
            && !name.starts_with(OWN_PREFIX)
            && name != SEQUENCE_TABLE
            && sql
                .query_row(&any_row, [], |_| Ok(()))
                .optional()?
                .is_some()
        {
            return Ok(false);
        }
    }
    Ok(true)
}
