//! Checks that the databases which a release has stored open without loss, on every replica. They
//! are the samples `sqlite` in `clusterkit-examples/tests/releases`. The ledger here is the
//! application that wrote them, so its SQL and its calls never change.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clusterkit::client::Client;
use clusterkit::testing::ReservedPort;
use clusterkit_replica::typed::{TypedAnswer, TypedCommand, TypedQuery};
use clusterkit_replica::{Fresh, Options, Replica, Write};
use clusterkit_sqlite::rusqlite::{Connection, Result};
use clusterkit_sqlite::{Schema, Shard, Sqlite, answer, query};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Serialize, Deserialize)]
struct Book {
    account: String,
    cents: i64,
    note: String,
}

impl TypedCommand for Book {
    const NAME: &str = "book";
    type Answer = i64;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.account)
    }
}

#[derive(Serialize, Deserialize)]
struct Statement {
    account: String,
}

impl TypedQuery for Statement {
    const NAME: &str = "statement";
    type Answer = String;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.account)
    }
}

#[derive(Clone, Serialize, Deserialize)]
enum Op {
    Book(Book),
}

struct Ledger;

impl Schema for Ledger {
    const MIGRATIONS: &[&str] = &[
        "CREATE TABLE entries (id INTEGER PRIMARY KEY AUTOINCREMENT, account TEXT NOT NULL, cents \
         INTEGER, note TEXT,
            at TEXT DEFAULT CURRENT_TIMESTAMP, token TEXT DEFAULT (hex(randomblob(16))))",
        "CREATE VIRTUAL TABLE notes USING fts5(account, note);
         CREATE TRIGGER noted AFTER INSERT ON entries BEGIN INSERT INTO notes VALUES (new.account, \
         new.note); END",
    ];
    const ROUTING_KEYS: &[(&str, Option<&str>)] =
        &[("entries", Some("account")), ("notes_content", Some("c0"))];
    type Op = Op;

    fn apply(sql: &Connection, write: Write<Op>) -> Result<TypedAnswer> {
        match write.op {
            Op::Book(book) => answer(book, |book| {
                let insert = "INSERT INTO entries (account, cents, note) VALUES (?, ?, ?)";
                sql.execute(insert, (book.account, book.cents, book.note))?;
                Ok(sql.last_insert_rowid())
            }),
        }
    }
}

fn statement(sql: &Connection, Statement { account }: Statement) -> Result<String> {
    let select = "SELECT json_object(
        'entries', json_group_array(json_array(id, cents, note, at, token) ORDER BY id),
        'rent', (SELECT count(*) FROM notes WHERE notes MATCH 'rent' AND account = ?1)) FROM \
                  entries WHERE account = ?1";
    sql.query_row(select, [account], |row| row.get(0))
}

type Node = Replica<Sqlite<Ledger>>;

/// The file `sqlite.json`. A field that no check reads fails the test.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    commit: String,
    variables: Variables,
    statements: BTreeMap<String, Value>,
    /// The backup was taken before the last commands.
    statements_in_backup: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Variables {
    #[serde(rename = "CLUSTERKIT_PARTITIONS")]
    partitions: u32,
}

/// The part of a sample that a test has unpacked, and the nodes that run on it.
struct Sample {
    nodes: Vec<Node>,
    manifest: Manifest,
    ports: [ReservedPort; 3],
    folder: TempDir,
}

impl Sample {
    /// Unpacks the folder `part` from the sample of each release that has one.
    fn all(part: &str) -> Vec<Self> {
        let releases = fs::read_dir("../clusterkit-examples/tests/releases").unwrap();
        let mut releases: Vec<PathBuf> = releases.map(|entry| entry.unwrap().path()).collect();
        releases.retain(|release| release.join("sqlite.tar.xz").exists());
        assert!(!releases.is_empty());
        let unpack = |release: &PathBuf| Self::unpack(release, part);
        releases.iter().map(unpack).collect()
    }

    fn unpack(release: &Path, part: &str) -> Self {
        let manifest = fs::read(release.join("sqlite.json")).unwrap();
        let manifest: Manifest = serde_json::from_slice(&manifest).unwrap();
        assert!(release.ends_with(&manifest.commit));
        let folder = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xJf").arg(release.join("sqlite.tar.xz"));
        tar.arg("-C").arg(folder.path()).arg("--strip-components=1");
        assert!(tar.arg(part).status().unwrap().success());
        Self {
            nodes: Vec::new(),
            manifest,
            ports: [(); 3].map(|()| ReservedPort::any()),
            folder,
        }
    }

    /// Starts the nodes with these `numbers` at once.
    async fn start(&mut self, numbers: &[usize]) {
        let mut starting = JoinSet::new();
        for number in numbers {
            let id = format!("node-{number}");
            let options = Options::new(&id, self.ports[number - 1].address())
                .data_dir(self.folder.path().join(&id))
                .partitions(self.manifest.variables.partitions);
            let seeds = self.ports.iter().map(ReservedPort::address);
            let options = seeds.fold(options, Options::join);
            let store = Sqlite::open(&options).unwrap();
            let builder = Replica::builder(options, store)
                .calls(|calls| calls.command(Op::Book).query_with(query(statement)));
            starting.spawn(builder.start());
        }
        let started = starting.join_all().await;
        self.nodes.extend(started.into_iter().map(Result::unwrap));
    }

    async fn client(&self) -> Client {
        let client = Client::builder(self.nodes.iter().map(|node| node.cluster().address()));
        client.call_deadline(LIMIT).connect().await.unwrap()
    }

    /// Checks the statements on the primaries, and then on every replica that runs.
    async fn check(&self) {
        let client = self.client().await;
        for (account, expected) in &self.manifest.statements {
            let parse = |text: String| serde_json::from_str::<Value>(&text).unwrap();
            assert_eq!(parse(read(&client, account).await), *expected, "{account}");
            for node in &self.nodes {
                let found = read_locally(node, account).await;
                let address = node.cluster().address();
                assert_eq!(parse(found), *expected, "{account} on {address}");
            }
        }
    }

    /// Books an entry for each account, checks that it follows the stored entries, and adds it to
    /// the manifest.
    async fn book(&mut self) {
        let client = self.client().await;
        for (account, expected) in &mut self.manifest.statements {
            let book = Book {
                account: account.clone(),
                cents: 7,
                note: String::from("later rent"),
            };
            let id = client.write(&book).await.unwrap();
            let found: Value = serde_json::from_str(&read(&client, account).await).unwrap();
            let entry = found["entries"].as_array().unwrap().last().unwrap();
            assert_eq!((&entry[0], &entry[2]), (&json!(id), &json!(book.note)));
            let entries = expected["entries"].as_array_mut().unwrap();
            entries.push(entry.clone());
            expected["rent"] = json!(expected["rent"].as_u64().unwrap() + 1);
        }
    }

    async fn shutdown(self) {
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}

async fn read(client: &Client, account: &str) -> String {
    let account = account.to_owned();
    client.read(&Statement { account }).await.unwrap()
}

/// Returns the statement from the replica on `node`, once that replica has every write that was
/// acknowledged before the call.
async fn read_locally(node: &Node, account: &str) -> String {
    let partition = node.partition(account.as_bytes());
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let begun = ticks.tick().await;
    loop {
        let account = account.to_owned();
        let now = node.cluster().wall();
        let read =
            move |shard: &Shard| shard.query(now, |sql| statement(sql, Statement { account }));
        let fresh = Fresh::Within(Duration::ZERO);
        match node.read_blocking(partition, fresh, read).await {
            Ok(found) => return found.unwrap(),
            Err(error) => assert!(begun.elapsed() < LIMIT, "{error}"),
        }
        ticks.tick().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_databases_of_every_release_open_whole() {
    for mut sample in Sample::all("sqlite") {
        sample.start(&[1, 2, 3]).await;
        sample.check().await;
        sample.book().await;
        sample.check().await;
        sample.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_databases_of_every_release_open_with_one_member_missing() {
    for mut sample in Sample::all("sqlite") {
        // Only these two nodes were in sync. After their crash, either of them alone would wait for
        // the other until the repair delay ends.
        sample.start(&[1, 2]).await;
        sample.check().await;
        sample.book().await;
        sample.start(&[3]).await;
        sample.check().await;
        sample.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_every_release_is_restored_whole() {
    for mut sample in Sample::all("sqlite/backup") {
        sample.start(&[1, 2, 3]).await;
        let backups = sample.nodes[0].cluster().admin().backups();
        let backup = sample.folder.path().join("backup");
        backups.restore(backup).await.unwrap();
        sample.manifest.statements = sample.manifest.statements_in_backup.clone();
        sample.check().await;
        sample.book().await;
        sample.check().await;
        sample.shutdown().await;
    }
}
