//! Replaces SQLite's functions for time and randomness, so that they take their values from the log
//! entry. The local time zone is UTC.
//!
//! SQLite still computes the dates: the replacements pass their arguments to another connection,
//! which has SQLite's original functions.

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{ToSqlOutput, Value, ValueRef};
use rusqlite::{Connection, params_from_iter};

use crate::sandbox::{Run, Sandbox, refusal};

/// The longest value and the longest row, in bytes: twice the largest command.
pub(crate) const VALUE_MAX_BYTES: i32 = 16 << 20;

/// SQLite's time functions, each with the indexes of the arguments that are time values. The
/// arguments after those are modifiers.
pub(crate) const TIME_FUNCTIONS: [(&str, &[usize]); 7] = [
    ("date", &[0]),
    ("datetime", &[0]),
    ("julianday", &[0]),
    ("strftime", &[1]),
    ("time", &[0]),
    ("timediff", &[0, 1]),
    ("unixepoch", &[0]),
];

/// SQLite calls these for the keywords of the same names.
const KEYWORDS: [(&str, &str); 3] = [
    ("current_date", "date"),
    ("current_time", "time"),
    ("current_timestamp", "datetime"),
];

thread_local! {
    static PLAIN: rusqlite::Result<Connection> = Connection::open_in_memory();
}

pub(crate) fn install(sql: &Connection, sandbox: &Sandbox) -> rusqlite::Result<()> {
    let varying = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    for (name, times) in TIME_FUNCTIONS {
        let sandbox = sandbox.clone();
        let flags = varying | FunctionFlags::SQLITE_DETERMINISTIC;
        sql.create_scalar_function(name, -1, flags, move |call| {
            compute_time(name, times, call, &sandbox)
        })?;
    }
    for (keyword, name) in KEYWORDS {
        let sandbox = sandbox.clone();
        sql.create_scalar_function(keyword, 0, varying, move |_| {
            call_plain(name, &[now(&sandbox)?])
        })?;
    }
    let own = sandbox.clone();
    sql.create_scalar_function("random", 0, varying, move |_| {
        // As in SQLite, `abs` of the result cannot overflow.
        Ok(in_run(&own, Run::random)?.cast_signed().max(-i64::MAX))
    })?;
    let own = sandbox.clone();
    sql.create_scalar_function("randomblob", 1, varying, move |call| {
        let length = plain(
            "SELECT CAST(? AS INTEGER)",
            &[ToSqlOutput::Borrowed(call.get_raw(0))],
        )?;
        let length = ValueRef::from(&length).as_i64().unwrap_or(1).max(1);
        let length = usize::try_from(length)
            .ok()
            .filter(|_| length <= VALUE_MAX_BYTES.into())
            .ok_or_else(|| refusal(String::from("string or blob too big")))?;
        in_run(&own, |run| {
            let words = std::iter::repeat_with(|| run.random().to_le_bytes());
            Vec::from_iter(words.flatten().take(length))
        })
    })
}

fn in_run<T>(sandbox: &Sandbox, work: impl FnOnce(&mut Run) -> T) -> rusqlite::Result<T> {
    let outside = || {
        refusal(String::from(
            "only a command or a query has time and chance",
        ))
    };
    sandbox.with_run(work).ok_or_else(outside)
}

fn now(sandbox: &Sandbox) -> rusqlite::Result<ToSqlOutput<'static>> {
    let millis = in_run(sandbox, |run| run.moment.time.0)?;
    let text = "SELECT strftime('%Y-%m-%d %H:%M:%f', ? / 1000.0, 'unixepoch')";
    plain(text, &[millis.cast_signed().into()]).map(ToSqlOutput::Owned)
}

fn compute_time(
    name: &str,
    times: &[usize],
    call: &Context<'_>,
    sandbox: &Sandbox,
) -> rusqlite::Result<Value> {
    let given = (0..call.len()).map(|index| call.get_raw(index));
    let implied = if times == [call.len()] {
        Some(ValueRef::Text(b"now"))
    } else {
        None
    };
    let mut arguments = Vec::new();
    for (index, value) in given.chain(implied).enumerate() {
        // SQLite reads a blob as text, and stops at a zero byte.
        let word = value.as_bytes().unwrap_or_default();
        let word = word.split(|byte| *byte == 0).next().unwrap_or_default();
        let is = |known: &str| word.eq_ignore_ascii_case(known.as_bytes());
        let has_fractions = is("subsec") || is("subsecond");
        if times.contains(&index) && (is("now") || has_fractions) {
            let is_refused = in_run(sandbox, |run| {
                run.has_used_now = true;
                std::mem::take(&mut run.refuses_now)
            })?;
            if is_refused {
                let reason =
                    format!("non-deterministic use of {name}() in an index or a generated column");
                return Err(refusal(reason));
            }
            arguments.push(now(sandbox)?);
            arguments.extend((has_fractions && times.len() == 1).then(|| "subsec".into()));
        } else if times.last() >= Some(&index) || !(is("localtime") || is("utc")) {
            arguments.push(ToSqlOutput::Borrowed(value));
        }
    }
    call_plain(name, &arguments)
}

fn call_plain(name: &str, arguments: &[ToSqlOutput<'_>]) -> rusqlite::Result<Value> {
    let marks = vec!["?"; arguments.len()].join(",");
    plain(&format!("SELECT {name}({marks})"), arguments)
}

fn plain(select: &str, arguments: &[ToSqlOutput<'_>]) -> rusqlite::Result<Value> {
    PLAIN.with(|sql| {
        let sql = sql
            .as_ref()
            .expect("invariant: there is memory for an empty database");
        let mut statement = sql.prepare_cached(select)?;
        statement.query_row(params_from_iter(arguments), |row| {
            // The format string of `strftime` may contain any bytes, so the result may not be valid
            // UTF-8.
            Ok(match row.get_ref(0)? {
                ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into()),
                other => other.into(),
            })
        })
    })
}
