//! What commands and queries may do, and the effects of their errors.

use std::time::Duration;

use clusterkit_replica::typed::TypedAnswer;
use clusterkit_replica::{Store as _, UnixMillis, Write, check_store};
use clusterkit_sqlite::{Schema, Sqlite};
use rusqlite::Connection;

use crate::rows::{Run, dump};
use crate::shelf::{P, Shelf, expect_error, options, schema};

schema!(
    Shop = ["
    CREATE TABLE owners (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE);
    CREATE TABLE items (
        owner REFERENCES owners DEFERRABLE INITIALLY DEFERRED,
        value TEXT,
        day TEXT,
        added DEFAULT CURRENT_TIMESTAMP,
        local DEFAULT (datetime('now', 'localtime')),
        token DEFAULT (hex(randomblob(8))),
        year AS (strftime('%Y', value ->> '$.day'))
    );
    CREATE INDEX colours ON items (json_extract(value, '$.colour'));
    CREATE INDEX days ON items (datetime(day) DESC) WHERE day != 'never';
    CREATE TRIGGER veto BEFORE INSERT ON owners WHEN NEW.name = 'root' BEGIN SELECT \
             RAISE(ROLLBACK, 'not root'); END;
    CREATE VIRTUAL TABLE notes USING fts5(text);
    CREATE VIRTUAL TABLE places USING rtree(id, low, high);
    CREATE TABLE odd (\"_rowid_\", \"a \"\" b\" TEXT COLLATE NOCASE, PRIMARY KEY (\"a \"\" b\" \
             COLLATE BINARY DESC)) WITHOUT ROWID;
"]
);

const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

#[test]
fn an_error_is_the_answer_of_its_command_and_harms_no_neighbour() {
    let cases = [
        (
            "INSERT INTO items (owner) VALUES (99)",
            "FOREIGN KEY constraint failed",
        ),
        ("INSERT INTO owners (name) VALUES ('root')", "not root"),
        (
            "?INSERT INTO owners (name) VALUES ('root')\n?INSERT INTO notes VALUES ('escaped')",
            "rolled the transaction back",
        ),
        ("INSERT INTO items (value) VALUES ('Ada')", "malformed JSON"),
        (
            "INSERT OR FAIL INTO owners (name) VALUES ('x'), ('x')",
            "UNIQUE constraint failed",
        ),
        ("SELECT * FROM notes('\"')", "unterminated string"),
        ("DELETE FROM itmes", "no such table: itmes"),
        ("SELECT zeroblob(20000000)", "too big"),
        ("SELECT randomblob(20000000)", "too big"),
        (ENDLESS, "more than 500000 steps"),
        ("panic", "panicked"),
        (
            "?INSERT INTO owners VALUES (9223372036854775807, 'last')",
            "at random",
        ),
        (
            "INSERT INTO items (day) VALUES ('NOW')",
            "non-deterministic use of datetime() in an index",
        ),
        (
            "INSERT INTO items (value) VALUES ('{\"day\":\"now\"}')",
            "use of strftime()",
        ),
        ("ATTACH ':memory:' AS other", "another database is refused"),
        ("CREATE TEMP TABLE t (a)", "only a migration"),
        ("DROP INDEX colours", "only a migration"),
        (
            "PRAGMA case_sensitive_like = ON",
            "PRAGMA case_sensitive_like is refused",
        ),
        (
            "SELECT * FROM pragma_page_count",
            "PRAGMA page_count is refused",
        ),
        ("COMMIT", "already runs in a transaction"),
        ("SELECT total_changes()", "total_changes() is refused"),
        ("SELECT sqlite_version()", "sqlite_version() is refused"),
        ("SELECT count(*) FROM dbstat", "dbstat is refused"),
        ("DELETE FROM _clusterkit_position", "belongs to ClusterKit"),
        ("DELETE FROM notes_data", "may not be modified"),
    ];
    let shelf = Shelf::<Shop>::new();
    for (count, (bad, error)) in (1..).zip(cases) {
        let good = "INSERT INTO notes VALUES ('good')";
        let bad = format!("INSERT INTO notes VALUES ('bad')\n{bad}");
        let [before, rejected, after] = shelf.batch(&[good, &bad, good]).try_into().unwrap();
        expect_error(rejected, error);
        assert!(before.is_ok() && after.is_ok(), "{bad}: {after:?}");
        let notes = shelf.query("SELECT text, count(*) FROM notes GROUP BY 1");
        assert_eq!(notes.unwrap(), format!("good|{}", 2 * count), "{bad}");
    }
    expect_error(shelf.run("DELETE FROM itmes"), "no such table");
    shelf.store.sync(P).unwrap();
    assert_eq!(
        shelf.store.kept(P).unwrap().seq,
        shelf.entry(()).position.seq - 1
    );
}

#[test]
fn an_exhausted_autoincrement_is_no_full_disk() {
    let shelf = Shelf::<Shop>::new();
    let exhaust = "INSERT INTO owners VALUES (1, 'a'); INSERT OR IGNORE INTO owners VALUES \
                   (9223372036854775807, 'a')";
    shelf.run(exhaust).unwrap();
    expect_error(
        shelf.run("INSERT INTO owners (name) VALUES ('b')"),
        "AUTOINCREMENT",
    );
}

#[test]
fn a_command_that_needs_most_of_its_steps_succeeds() {
    let count = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) \
                 SELECT count(*) FROM n";
    assert_eq!(Shelf::<Shop>::new().run(count).unwrap(), "20000");
}

#[test]
fn a_query_cannot_write_or_run_away() {
    let shelf = Shelf::<Shop>::new();
    expect_error(
        shelf.query("INSERT INTO notes VALUES ('a')"),
        "a query cannot write",
    );
    expect_error(
        shelf.query("COMMIT; INSERT INTO notes VALUES ('a')"),
        "already runs in a transaction",
    );
    expect_error(shelf.query(ENDLESS), "more than 500000 steps");
    assert_eq!(
        shelf.query("SELECT count(*), date() FROM notes").unwrap(),
        "0|2024-02-29"
    );
}

#[test]
fn a_query_ends_at_its_timeout_although_it_has_steps_left() {
    struct Hurried;

    impl Schema for Hurried {
        const MIGRATIONS: &[&str] = Shop::MIGRATIONS;
        const STEPS_MAX: u64 = u64::MAX;
        const QUERY_TIMEOUT: Duration = Duration::from_millis(20);
        type Op = Run;

        fn apply(sql: &Connection, write: Write<Run>) -> rusqlite::Result<TypedAnswer> {
            Shop::apply(sql, write)
        }
    }

    expect_error(
        Shelf::<Hurried>::new().query(ENDLESS),
        "takes more than 20ms",
    );
}

#[test]
fn the_time_is_that_of_the_entry_in_utc() {
    let shelf = Shelf::<Shop>::new();
    for (expression, expected) in [
        (
            "CURRENT_TIMESTAMP, CURRENT_DATE, CURRENT_TIME",
            "2024-02-29 23:59:58|2024-02-29|23:59:58",
        ),
        (
            "datetime(), date('NoW', '+1 day'), time('subsec')",
            "2024-02-29 23:59:58|2024-03-01|23:59:58.250",
        ),
        (
            "strftime('%f'), strftime('now', 'now'), unixepoch()",
            "58.250|now|1709251198",
        ),
        (
            "julianday(CAST('now' AS BLOB)) = julianday('2024-02-29 23:59:58.250')",
            "1",
        ),
        ("timediff('now', '2024-02-28')", "+0000-00-01 23:59:58.250"),
        (
            "datetime(0, 'unixepoch', 'localtime'), time('12:00', 'utc')",
            "1970-01-01 00:00:00|12:00:00",
        ),
        ("date('nonsense'), date(NULL), strftime()", "NULL|NULL|NULL"),
    ] {
        assert_eq!(
            shelf.run(&format!("SELECT {expression}")).unwrap(),
            expected
        );
    }
    let added =
        shelf.run("INSERT INTO items (day) VALUES (datetime('now')) RETURNING added, local");
    assert_eq!(added.unwrap(), "2024-02-29 23:59:58|2024-02-29 23:59:58");
}

#[test]
fn no_result_depends_on_the_past_of_a_connection() {
    let commands = [
        "INSERT INTO items (value) VALUES ('1'), ('2') RETURNING token, random()",
        "SELECT last_insert_rowid(), changes(), random(), random(), length(randomblob('3'))",
    ];
    let steady = Shelf::<Shop>::new();
    let restarted = Shelf::<Shop>::new();
    let expected = steady.batch(&commands);
    assert_eq!(restarted.run(commands[0]), expected[0]);
    assert_eq!(restarted.reopen::<Shop>().run(commands[1]), expected[1]);
    let values = Vec::from_iter(expected[1].as_ref().unwrap().split('|'));
    assert!(values[2] != values[3] && values[4] == "3", "{values:?}");
    assert_ne!(
        steady.run(commands[1]),
        expected[1],
        "each entry has its own numbers"
    );
}

#[test]
fn the_store_keeps_the_rules_with_tables_of_every_kind() {
    let directory = tempfile::tempdir().unwrap();
    let samples = [
        "INSERT INTO owners (name) VALUES ('a'), ('b'), ('c'); DELETE FROM owners WHERE name != \
         'b'",
        "INSERT INTO items (rowid, owner, value) VALUES (7, 2, '{\"day\":\"2020-01-01\"}')",
        "INSERT INTO notes VALUES ('quick fox'), ('lazy dog'); INSERT INTO places VALUES (4, 1.5, \
         2.5)",
        "INSERT INTO odd VALUES (1, 'a'), (2, 'A'), (x'00', 'b')",
        "INSERT INTO owners (name) VALUES ('d') RETURNING id",
        "INSERT INTO notes VALUES ('red fox'); SELECT rowid, rank FROM notes('fox'); SELECT id \
         FROM places WHERE low < 2",
        "PRAGMA integrity_check",
    ];
    let open = |name: &str| Sqlite::<Shop>::open_named(&options(&directory), name);
    let samples = samples.map(|sql| Run::new("", sql));
    check_store(open, &samples, |shard| {
        shard.query(UnixMillis(0), dump).ok()
    })
    .unwrap();

    let misspelt = ["DELETE FROM itmes"; 2].map(|sql| Run::new("", sql));
    let open =
        |name: &str| Sqlite::<Shop>::open_named(&options(&directory), &format!("again-{name}"));
    let defect = check_store(open, &misspelt, |shard| {
        shard.query(UnixMillis(0), dump).ok()
    })
    .unwrap_err();
    assert!(defect.detail.contains("no such table: itmes"), "{defect}");
}
