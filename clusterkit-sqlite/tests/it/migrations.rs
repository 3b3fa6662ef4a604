//! Migrations that are edited, fail, or come from other tools.

use clusterkit_replica::Store as _;
use clusterkit_replica::internal::StoreInternals as _;
use clusterkit_sqlite::Sqlite;

use crate::shelf::{P, Shelf, expect_error, options, schema};

const USERS: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, email);
CREATE TABLE posts (user REFERENCES users ON DELETE CASCADE);";

schema!(First = [USERS]);
schema!(
    Unique = [
        USERS,
        "CREATE UNIQUE INDEX emails ON users (email)",
        "CREATE TABLE later (a)"
    ]
);

#[test]
fn a_partition_whose_data_fails_a_migration_serves_its_old_schema_until_the_data_is_corrected() {
    let shelf = Shelf::<First>::new();
    shelf
        .run("INSERT INTO users VALUES (1, 'a'), (2, 'a')")
        .unwrap();
    let shelf = shelf.reopen::<Unique>();
    shelf.upgrade();
    let why = "migration 2 has failed: UNIQUE constraint failed: users.email";
    expect_error(shelf.run("SELECT 1 -- 2"), why);

    let copy = Shelf::<Unique>::restored(shelf.pages());
    let shelf = shelf.reopen::<Unique>();
    for replica in [shelf, copy] {
        replica.run("DELETE FROM users WHERE id = 2").unwrap();
        assert!(replica.store.warning().unwrap().0.ends_with(why));
        expect_error(replica.run("SELECT 1 -- 2"), why);
        replica.time.set(replica.time.get() + 1_000);
        assert_eq!(replica.run("SELECT count(*) FROM later -- 2").unwrap(), "0");
        assert_eq!(replica.store.warning(), None);
    }
}

#[test]
fn an_edited_migration_is_refused_but_other_line_breaks_are_not() {
    schema!(Edited = ["CREATE TABLE users (id INTEGER PRIMARY KEY, email, name)"]);
    schema!(
        Windows = [
            "\u{feff}CREATE TABLE users (id INTEGER PRIMARY KEY, email);\r\nCREATE TABLE posts \
             (user REFERENCES users ON DELETE CASCADE);\r\n"
        ]
    );
    let shelf = Shelf::<First>::new().reopen::<Windows>();
    assert!(shelf.store.kept(P).is_some());
    let pages = shelf.pages();
    let edited = shelf.reopen::<Edited>();
    assert_eq!(edited.store.kept(P), None);
    expect_error(Err(edited.store.failure().unwrap()), "migration 1 differs");
    let mut checked = pages.into_iter().map(|page| edited.store.check_page(page));
    expect_error(
        Err(checked.find_map(Result::err).unwrap().to_string()),
        "migration 1 differs",
    );
}

#[test]
fn a_migration_that_cannot_work_is_refused_before_the_start() {
    schema!(Misspelt = [USERS, "ALTER TABLE usres ADD name"]);
    schema!(Attaching = ["ATTACH 'other.db' AS other"]);
    let options = options(&tempfile::tempdir().unwrap());
    let error = Sqlite::<Misspelt>::open(&options).unwrap_err();
    assert_eq!(
        error.to_string(),
        "in a trial on an empty database, which has changed no data, migration 2 has failed: no \
         such table: usres"
    );
    assert!(Sqlite::<Attaching>::open(&options).is_err());
}

#[test]
fn a_generated_migration_rebuilds_a_table_without_losing_the_rows_that_refer_to_it() {
    schema!(
        Rebuilt = [
            USERS,
            "
        PRAGMA foreign_keys = OFF;
        BEGIN TRANSACTION;
        CREATE TABLE new_users (id INTEGER PRIMARY KEY, email TEXT NOT NULL, since TEXT DEFAULT \
             CURRENT_DATE) STRICT;
        INSERT INTO new_users (id, email) SELECT id, email FROM users;
        DROP TABLE users;
        ALTER TABLE new_users RENAME TO users;
        PRAGMA foreign_key_check;
        COMMIT;
        PRAGMA foreign_keys = ON;
        ANALYZE;",
            "DELETE FROM users"
        ]
    );
    let shelf = Shelf::<First>::new();
    shelf
        .run("INSERT INTO users VALUES (1, 'a'); INSERT INTO posts VALUES (1)")
        .unwrap();
    let shelf = shelf.reopen::<Rebuilt>();
    shelf.upgrade();
    assert_eq!(
        shelf.query("SELECT * FROM users, posts").unwrap(),
        "1|a|2024-02-29|1"
    );
    let warning = shelf.store.warning().unwrap().0;
    assert!(
        warning
            .ends_with("migration 3 has failed: a row of posts refers to a row that users lacks"),
        "{warning}"
    );
}

#[test]
fn a_new_index_does_not_take_the_current_time_from_a_row() {
    schema!(Indexed = [USERS, "CREATE INDEX days ON users (date(email))"]);
    let shelf = Shelf::<First>::new();
    shelf.run("INSERT INTO users VALUES (1, 'now')").unwrap();
    let shelf = shelf.reopen::<Indexed>();
    shelf.upgrade();
    expect_error(
        shelf.run("SELECT 1 -- 2"),
        "non-deterministic use of date()",
    );
}

#[test]
fn a_store_that_wraps_this_one_migrates_it_through_upgrade() {
    let shelf = Shelf::<First>::empty();
    let position = shelf.entry(()).position;
    shelf.store.upgrade(P, position, 0, 1).unwrap();
    assert_eq!(shelf.query("SELECT count(*) FROM users").unwrap(), "0");
}
