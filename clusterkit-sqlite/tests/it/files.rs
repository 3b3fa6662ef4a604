//! The files of a store: their number, their damage, their stored form, and the split of their
//! snapshots.

use std::fs;
use std::sync::mpsc::channel;

use clusterkit_replica::{PartitionId, Store as _, UnixMillis};
use clusterkit_sqlite::Sqlite;

use crate::rows::{Run, rows};
use crate::shelf::{P, Shelf, expect_error, options, schema};

const NOTES: &str = "
    CREATE TABLE notes (id INTEGER PRIMARY KEY AUTOINCREMENT, user, text);
    CREATE TABLE colours (name);
    CREATE VIRTUAL TABLE search USING fts5(text, content = notes, content_rowid = id);";

const FILL: &str = "INSERT INTO notes (user, text) VALUES ('ada', 'red fox'), (17, 'red hen'), \
                    ('bob', 'red ant');
INSERT INTO colours VALUES ('red'), (1.5), (x'00'), (NULL); INSERT INTO search (search) VALUES \
                    ('rebuild')";

schema!(
    Notes = [NOTES],
    [("Notes", Some("user")), ("colours", None)]
);

/// Returns a shelf that keeps four files open.
fn small_shelf() -> Shelf<Notes> {
    let mut shelf = Shelf::<Notes>::empty();
    shelf.store = Sqlite::open(&options(&shelf.directory).store_memory(4 << 10)).unwrap();
    shelf
}

fn add_colour(shelf: &Shelf<Notes>, partition: u32) {
    let write = shelf.entry(Run::new("", "INSERT INTO colours VALUES ('red')"));
    shelf
        .store
        .apply_batch(PartitionId(partition), vec![write])
        .unwrap();
}

#[test]
fn only_so_many_files_are_open_and_a_closed_one_has_everything() {
    let shelf = small_shelf();
    (0..20)
        .chain(0..20)
        .for_each(|partition| add_colour(&shelf, partition));
    let folder = shelf.directory.path().join("sqlite");
    assert_eq!(
        folder.read_dir().unwrap().count(),
        20 + 4 * 2,
        "an open database has two more files"
    );
    for partition in 0..20 {
        let plain = rusqlite::Connection::open(folder.join(format!("{partition}.db"))).unwrap();
        assert_eq!(rows(&plain, "SELECT count(*) FROM colours").unwrap(), ["2"]);
    }
}

#[test]
fn slow_queries_on_all_open_files_delay_no_command_of_another_partition() {
    let shelf = small_shelf();
    (0..4).for_each(|partition| add_colour(&shelf, partition));
    std::thread::scope(|scope| {
        let store = &shelf.store;
        let (entered, entries) = channel();
        let releases = [0, 1, 2, 3].map(|partition| {
            let (release, released) = channel::<()>();
            let entered = entered.clone();
            let wait = move |_: &_| Ok(entered.send(()).map(|()| released.recv()));
            scope.spawn(move || {
                store.view(PartitionId(partition), |shard| {
                    shard.query(UnixMillis(0), wait).is_ok()
                })
            });
            release
        });
        assert_eq!(entries.iter().take(4).count(), 4);
        (4..10).for_each(|partition| add_colour(&shelf, partition));
        drop(releases);
    });
}

#[test]
fn deleted_rows_leave_a_full_disk() {
    let shelf = Shelf::<Notes>::new();
    shelf
        .run("INSERT INTO colours VALUES (zeroblob(900000))")
        .unwrap();
    shelf.run("DELETE FROM colours").unwrap();
    shelf.store.reclaim_space().unwrap();
    for file in shelf.directory.path().join("sqlite").read_dir().unwrap() {
        assert!(file.unwrap().metadata().unwrap().len() < 100_000);
    }
}

#[test]
fn a_damaged_file_concerns_only_its_partition_until_it_is_cleared() {
    let shelf = Shelf::<Notes>::new().reopen::<Notes>();
    fs::write(shelf.directory.path().join("sqlite/0.db"), [7; 8192]).unwrap();
    assert_eq!((shelf.store.kept(P), shelf.store.failure()), (None, None));
    assert_eq!(shelf.store.damaged(), [P].into());
    expect_error(shelf.query("SELECT 1"), "0.db: the file is damaged");
    add_colour(&shelf, 1);
    shelf.store.clear(P).unwrap();
    assert!(shelf.store.damaged().is_empty() && shelf.run(FILL).is_ok());
}

#[test]
fn a_database_of_the_former_template_is_refused_and_left_alone() {
    let shelf = Shelf::<Notes>::empty();
    fs::create_dir(shelf.directory.path().join("sqlite")).unwrap();
    let former = rusqlite::Connection::open(shelf.directory.path().join("sqlite/0.db")).unwrap();
    former
        .execute_batch("CREATE TABLE applied (one, epoch, seq)")
        .unwrap();
    assert_eq!(shelf.store.kept(P), None);
    expect_error(
        Err(shelf.store.failure().unwrap()),
        "is not from clusterkit-sqlite",
    );
    assert_eq!(
        rows(&former, "SELECT name FROM sqlite_schema").unwrap(),
        ["applied"]
    );
}

#[test]
fn a_split_keeps_the_rows_of_its_keys_and_rebuilds_the_full_text_index() {
    schema!(Keyless = [NOTES]);
    let shelf = Shelf::<Notes>::new();
    assert!(shelf.store.is_partition_empty(P).unwrap());
    shelf.run(FILL).unwrap();
    assert!(!shelf.store.is_partition_empty(P).unwrap());
    let split = |page| shelf.store.retain_keys(page, &|key| key == b"17").unwrap();
    let child = Shelf::<Notes>::restored(shelf.pages().into_iter().map(split));
    assert_eq!(
        child
            .query("SELECT rowid FROM search('red'); SELECT count(*) FROM colours")
            .unwrap(),
        "2 4"
    );
    assert_eq!(
        child
            .run("INSERT INTO notes (user) VALUES (17) RETURNING id")
            .unwrap(),
        "4"
    );

    let keyless = Shelf::<Keyless>::empty();
    let mut parts = shelf
        .pages()
        .into_iter()
        .map(|page| keyless.store.retain_keys(page, &|_| true));
    let refusal = parts.find_map(Result::err).unwrap().to_string();
    assert_eq!(
        refusal,
        "`Schema::ROUTING_KEYS` does not have the table colours"
    );
}

/// The samples are part of the storage format. `BLESS=1` writes the missing samples.
#[test]
fn the_first_format_of_a_file_and_of_a_page_opens() {
    let golden = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    if std::env::var_os("BLESS").is_some() && !golden.exists() {
        let shelf = Shelf::<Notes>::new();
        shelf.run(FILL).unwrap();
        fs::create_dir(&golden).unwrap();
        let page = shelf.store.snapshot(P).next_page(1 << 20).unwrap().unwrap();
        fs::write(golden.join("page-1.bin"), page).unwrap();
        let shelf = shelf.reopen::<Notes>();
        fs::copy(
            shelf.directory.path().join("sqlite/0.db"),
            golden.join("file-1.bin"),
        )
        .unwrap();
    }
    let from_file = Shelf::<Notes>::empty();
    fs::create_dir(from_file.directory.path().join("sqlite")).unwrap();
    fs::copy(
        golden.join("file-1.bin"),
        from_file.directory.path().join("sqlite/0.db"),
    )
    .unwrap();
    assert_eq!(from_file.store.kept(P).unwrap().seq, 2);
    let from_page = Shelf::<Notes>::restored([fs::read(golden.join("page-1.bin")).unwrap().into()]);
    for shelf in [from_file, from_page] {
        let found = shelf.query("SELECT rowid FROM search('hen'); SELECT * FROM colours");
        assert_eq!(found.unwrap(), "2 red 1.5 x'\\x00' NULL");
    }
}
