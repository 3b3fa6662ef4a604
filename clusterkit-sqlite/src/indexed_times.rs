//! Keeps the current time out of indexes and generated columns.
//!
//! With an index on `date(day)`, a row whose `day` is `'now'` could not be found again. SQLite
//! refuses such a row, but `functions` has replaced the code that does so, and a replacement is not
//! told who calls it. So a temporary trigger evaluates these expressions again for each changed
//! row, if its command has used `'now'` at all.

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;

use crate::functions::TIME_FUNCTIONS;
use crate::sandbox::{OWN_PREFIX, Sandbox, quoted};

/// Expressions over the rows of a table, of which at least one computes a time.
struct Computed {
    table: String,
    expressions: String,
    /// The `WHERE` clause of a partial index.
    filter: String,
}

pub(crate) fn install(sql: &Connection, sandbox: &Sandbox) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8;
    let own = sandbox.clone();
    sql.create_scalar_function("_clusterkit_has_used_now", 0, flags, move |_| {
        Ok(own.with_run(|run| run.has_used_now))
    })?;
    let own = sandbox.clone();
    sql.create_scalar_function("_clusterkit_refuse_now", 1, flags, move |call| {
        let refuses = call.get(0)?;
        Ok(own.with_run(|run| run.refuses_now = refuses).is_some())
    })
}

/// Creates the triggers on this connection. A migration must not run on a connection that has them.
pub(crate) fn guard_rows(sql: &Connection) -> rusqlite::Result<()> {
    for (number, computed) in find(sql)?.into_iter().enumerate() {
        let mut columns = sql.prepare("SELECT name FROM pragma_table_xinfo(?)")?;
        let columns = columns.query_map([&computed.table], |row| {
            let column = quoted(&row.get::<_, String>(0)?);
            Ok(format!("NEW.{column} AS {column}"))
        })?;
        let row = columns.collect::<rusqlite::Result<Vec<_>>>()?.join(", ");
        let table = quoted(&computed.table);
        let Computed {
            expressions,
            filter,
            ..
        } = computed;
        for change in ["INSERT", "UPDATE"] {
            sql.execute_batch(&format!(
                "CREATE TEMP TRIGGER {OWN_PREFIX}_{change}_{number} AFTER {change} ON main.{table}
                WHEN _clusterkit_has_used_now() BEGIN
                    SELECT _clusterkit_refuse_now(TRUE);
                    SELECT {expressions} FROM (SELECT {row}) AS {table} {filter};
                    SELECT _clusterkit_refuse_now(FALSE);
                END"
            ))?;
        }
    }
    Ok(())
}

/// Checks all rows, at the end of a migration.
pub(crate) fn check_rows(sql: &Connection, sandbox: &Sandbox) -> rusqlite::Result<()> {
    let has_used_now = sandbox.with_run(|run| {
        run.refuses_now = true;
        run.has_used_now
    });
    if has_used_now != Some(true) {
        return Ok(());
    }
    for Computed {
        table,
        expressions,
        filter,
    } in find(sql)?
    {
        // The `OFFSET` keeps SQLite from reading the values from the index instead of computing
        // them.
        let table = quoted(&table);
        let rows = format!("(SELECT * FROM {table} LIMIT -1 OFFSET 0) AS {table}");
        let mut select = sql.prepare(&format!("SELECT {expressions} FROM {rows} {filter}"))?;
        select
            .query_map([], |_| Ok(()))?
            .collect::<rusqlite::Result<()>>()?;
    }
    Ok(())
}

fn find(sql: &Connection) -> rusqlite::Result<Vec<Computed>> {
    let mut objects = sql.prepare(
        "SELECT type = 'index', tbl_name, sql FROM main.sqlite_schema
        WHERE type IN ('table', 'index') AND sql NOT LIKE 'CREATE VIRTUAL %'",
    )?;
    let found = objects.query_map([], |row| {
        let (is_index, table, text): (bool, String, String) = row.try_into()?;
        let (expressions, filter) = if is_index {
            index_expressions(&text)
        } else {
            (generated_expressions(&text), "")
        };
        // The line breaks end any SQL comment at the end of an expression.
        let expressions = expressions.join("\n, ") + "\n";
        let filter = format!("{filter}\n");
        let calls = masked(&format!("{expressions}{filter}")).replace(char::is_whitespace, "");
        let is_called = |(name, _): &(&str, _)| calls.contains(&format!("{name}("));
        let has_time = TIME_FUNCTIONS.iter().any(is_called);
        Ok(has_time.then_some(Computed {
            table,
            expressions,
            filter,
        }))
    })?;
    found.filter_map(Result::transpose).collect()
}

/// Returns the terms of a `CREATE INDEX`, and what follows them.
fn index_expressions(text: &str) -> (Vec<&str>, &str) {
    let mask = masked(text);
    let mut terms = Vec::new();
    let mut start = mask.find('(').map_or(0, |open| open + 1);
    loop {
        let end = end_of_term(&mask, start);
        let term = mask[start..end].trim_end();
        let ordered = ["asc", "desc"].map(|order| without_last_word(term, order));
        let term = ordered.into_iter().flatten().next().unwrap_or(term);
        terms.push(&text[start..start + term.len()]);
        start = text.len().min(end + 1);
        if !mask[end..].starts_with(',') {
            return (terms, &text[start..]);
        }
    }
}

/// Returns the expressions of the generated columns in a `CREATE TABLE`.
fn generated_expressions(text: &str) -> Vec<&str> {
    let mask = masked(text);
    let opens = mask.match_indices('(').map(|(open, _)| open);
    let generated =
        opens.filter(|open| without_last_word(mask[..*open].trim_end(), "as").is_some());
    Vec::from_iter(generated.map(|open| &text[open + 1..end_of_term(&mask, open + 1)]))
}

fn without_last_word<'a>(text: &'a str, word: &str) -> Option<&'a str> {
    let rest = text.strip_suffix(word)?;
    if !rest.ends_with(|last: char| last.is_ascii_alphanumeric() || last == '_') {
        Some(rest)
    } else {
        None
    }
}

/// Returns the offset of the first `,` or `)` from `start` on that is not inside nested
/// parentheses.
fn end_of_term(mask: &str, start: usize) -> usize {
    let mut depth = 0_usize;
    let ends = mask[start..].bytes().position(|byte| match (byte, depth) {
        (b',' | b')', 0) => true,
        _ => {
            depth = depth + usize::from(byte == b'(') - usize::from(byte == b')');
            false
        }
    });
    ends.map_or(mask.len(), |length| start + length)
}

/// Returns a mask of `text` with the same byte offsets. The mask is in lower case, and has spaces
/// in place of comments, `"` in place of everything that is quoted, and `_` in place of every byte
/// that is not ASCII.
fn masked(text: &str) -> String {
    let mut mask = String::with_capacity(text.len());
    while let Some(rest) = text
        .as_bytes()
        .get(mask.len()..)
        .filter(|rest| !rest.is_empty())
    {
        let (skipped, end, fill): (_, &[u8], _) = match rest {
            [b'-', b'-', ..] => (2, b"\n", ' '),
            [b'/', b'*', ..] => (2, b"*/", ' '),
            [b'[', ..] => (1, b"]", '"'),
            [b'\'' | b'"' | b'`', ..] => (1, &rest[..1], '"'),
            _ => {
                let byte = Some(rest[0]).filter(u8::is_ascii).unwrap_or(b'_');
                mask.push(byte.to_ascii_lowercase().into());
                continue;
            }
        };
        let inside = rest[skipped..]
            .windows(end.len())
            .position(|window| window == end);
        let length = inside.map_or(rest.len(), |inside| skipped + inside + end.len());
        mask.extend(std::iter::repeat_n(fill, length));
    }
    mask
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_are_found_beside_quotes_and_comments() {
        let index =
            "CREATE INDEX \"i(\" ON t (date(a, 'é,)') DESC, /* , */ b_asc, [c)]ASC) WHERE a > ')'";
        let terms = vec!["date(a, 'é,)') ", " /* , */ b_asc", " [c)]"];
        assert_eq!(index_expressions(index), (terms, " WHERE a > ')'"));
        let table = "CREATE TABLE alias (a DEFAULT (date('now')), -- as (x)\n b AS (time(a, '+1 \
                     day')) STORED)";
        assert_eq!(generated_expressions(table), ["time(a, '+1 day')"]);
    }
}
