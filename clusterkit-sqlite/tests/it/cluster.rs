//! A ledger on several nodes: migrations under writes, kills, joins, rollbacks and restores.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clusterkit::client::Client;
use clusterkit::client::http::HttpRequest;
use clusterkit::options::Profile;
use clusterkit_replica::testing::{ApplicationCluster, TestCluster, check_upgrade};
use clusterkit_replica::typed::{TypedCallError, TypedQuery};
use clusterkit_replica::{Error, Options, Replica};
use clusterkit_sqlite::{Schema, Sqlite, query};
use serde::{Deserialize, Serialize};

use crate::rows::{Run, rows};
use crate::shelf::schema;

const ENTRIES: &str = "CREATE TABLE entries (id INTEGER PRIMARY KEY AUTOINCREMENT, account, cents \
                       CHECK (cents > 0), at DEFAULT CURRENT_TIMESTAMP);
    CREATE TABLE founded AS SELECT unixepoch() AS at";
const KEYS: [(&str, Option<&str>); 2] = [("entries", Some("account")), ("founded", None)];

schema!(Old = [ENTRIES], KEYS);
schema!(
    New = [
        ENTRIES,
        "ALTER TABLE entries ADD memo; UPDATE entries SET memo = hex(randomblob(4)) || date()"
    ],
    KEYS
);
schema!(Unique = [ENTRIES, "CREATE UNIQUE INDEX amounts ON entries (cents)"]);

#[derive(Serialize, Deserialize)]
struct Select(Run);

impl TypedQuery for Select {
    const NAME: &str = "select";
    type Answer = Vec<String>;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.0.key)
    }
}

async fn start<S: Schema<Op = Run>>(options: Options) -> Result<Replica<Sqlite<S>>, Error> {
    let store = Sqlite::open(&options).map_err(Error::Store)?;
    let builder = Replica::builder(options, store).calls(|calls| {
        let select = query(|sql, Select(run)| rows(sql, &run.sql));
        calls.command(|run: Run| run).query_with(select)
    });
    builder.start().await
}

/// A node of either build.
type Cluster = ApplicationCluster<Node>;

struct Node(Box<dyn clusterkit_replica::testing::Application>);

#[async_trait::async_trait]
impl clusterkit_replica::testing::Application for Node {
    fn node(&self) -> &clusterkit::ClusterKit {
        self.0.node()
    }

    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

/// Starts nodes with the schema [`Old`], and with `S` once the flag is set.
async fn cluster<S: Schema<Op = Run>>(
    nodes: usize,
    partitions: u32,
    is_new: bool,
) -> (Cluster, Arc<AtomicBool>) {
    let is_new = Arc::new(AtomicBool::new(is_new));
    let flag = Arc::clone(&is_new);
    let start = move |_, options: Options| {
        let options = options.partitions(partitions).profile(Profile::Lan);
        let is_new = flag.load(Ordering::SeqCst);
        async move {
            Ok::<_, Error>(Node(if is_new {
                Box::new(start::<S>(options).await?)
            } else {
                Box::new(start::<Old>(options).await?)
            }))
        }
    };
    (
        TestCluster::start_application(nodes, start).await.unwrap(),
        is_new,
    )
}

async fn connect(cluster: &Cluster) -> Client {
    let client = Client::builder(cluster.running().map(|node| node.address().to_owned()));
    client
        .call_deadline(Duration::from_secs(30))
        .connect()
        .await
        .unwrap()
}

fn deposit(account: u64, cents: i64) -> Run {
    let insert = format!("INSERT INTO entries (account, cents) VALUES ('{account}', {cents})");
    Run::new(&account.to_string(), &insert)
}

/// Counts the entries of the accounts 0 to 7, with or without a memo. The query waits for the
/// second migration.
async fn count(client: &Client) -> u64 {
    let mut sum = 0;
    for account in 0..8 {
        let select = format!(
            "SELECT count(coalesce(memo, 1)) FROM entries WHERE account = '{account}' -- 2"
        );
        let found = client.write(&Run::new(&account.to_string(), &select)).await;
        sum += found.unwrap()[0].parse::<u64>().unwrap();
    }
    sum
}

async fn until(condition: impl AsyncFn() -> bool) {
    let mut pace = tokio::time::interval(Duration::from_millis(50));
    let waiting = async {
        while !condition().await {
            pace.tick().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting)
        .await
        .unwrap();
}

async fn expect_equal_replicas(cluster: &Cluster) {
    cluster.settled().await;
    let compared = cluster
        .running()
        .next()
        .unwrap()
        .admin()
        .verify()
        .await
        .unwrap();
    assert!(
        compared
            .iter()
            .all(|partition| partition.differing().is_empty()),
        "{compared:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ledger_survives_a_migration_under_writes_a_kill_of_all_a_join_and_a_restore() {
    let (mut ledger, is_new) = cluster::<New>(3, 4, false).await;
    let client = connect(&ledger).await;
    let backup = tempfile::tempdir().unwrap();
    for account in 0..8 {
        client.write(&deposit(account, 1)).await.unwrap();
    }
    ledger
        .node(1)
        .admin()
        .backups()
        .backup(&backup)
        .await
        .unwrap();

    let is_done = AtomicBool::new(false);
    let mut acknowledged = 8;
    let writing = async {
        while !is_done.load(Ordering::SeqCst) {
            client.write(&deposit(acknowledged % 8, 1)).await.unwrap();
            acknowledged += 1;
        }
    };
    let changing = async {
        is_new.store(true, Ordering::SeqCst);
        for number in 1..=3 {
            ledger.stop(number).await;
            ledger.restart(number).await.unwrap();
            ledger.settled().await;
        }
        count(&client).await;
        for number in 1..=3 {
            ledger.kill(number).await;
        }
        for number in 1..=3 {
            ledger.restart(number).await.unwrap();
        }
        ledger.add().await.unwrap();
        expect_equal_replicas(&ledger).await;
        is_done.store(true, Ordering::SeqCst);
    };
    tokio::join!(writing, changing);
    assert_eq!(count(&client).await, acknowledged);
    let dated = "SELECT min(substr(memo, 9) >= date(at)) FROM entries WHERE memo IS NOT NULL";
    assert_eq!(
        client.read(&Select(Run::new("0", dated))).await.unwrap(),
        ["1"]
    );
    let age = Select(Run::new(
        "0",
        "SELECT unixepoch() - at BETWEEN 0 AND 600 FROM founded",
    ));
    assert_eq!(
        client.read(&age).await.unwrap(),
        ["1"],
        "the first migration has the time too"
    );
    ledger.shutdown().await;

    // The backup is from before the migration, and has half as many partitions.
    let (restored, _) = cluster::<New>(2, 8, true).await;
    let client = connect(&restored).await;
    assert_eq!(count(&client).await, 0);
    restored
        .node(1)
        .admin()
        .backups()
        .overwrite(true)
        .restore(&backup)
        .await
        .unwrap();
    assert_eq!(count(&client).await, 8);
    expect_equal_replicas(&restored).await;
    restored.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_fetches_the_files_that_it_has_lost_but_does_not_start_without_all() {
    let folders = Arc::new(Mutex::new(Vec::new()));
    let known = Arc::clone(&folders);
    let start = move |number, options: Options| {
        let folder = options
            .validate()
            .unwrap()
            .directory()
            .path()
            .join("sqlite");
        known
            .lock()
            .unwrap()
            .extend((number == 2).then_some(folder));
        let starting = start::<New>(options.partitions(4).profile(Profile::Lan));
        async { Ok::<_, Error>(Node(Box::new(starting.await?))) }
    };
    let mut ledger = TestCluster::start_application(3, start).await.unwrap();
    let client = connect(&ledger).await;
    for account in 0..8 {
        client.write(&deposit(account, 1)).await.unwrap();
    }
    count(&client).await;
    ledger.stop(2).await;
    let folder = folders.lock().unwrap().pop().unwrap();
    let aside = folder.with_extension("aside");
    fs::rename(&folder, &aside).unwrap();
    assert!(ledger.restart(2).await.is_err());
    fs::rename(&aside, &folder).unwrap();

    fs::remove_file(folder.join("0.db")).unwrap();
    fs::write(folder.join("1.db"), []).unwrap();
    fs::write(folder.join("2.db"), [7; 8192]).unwrap();
    ledger.restart(2).await.unwrap();
    let is_repaired = async || {
        let compared = ledger.node(1).admin().verify().await.unwrap_or_default();
        let whole = compared
            .iter()
            .filter(|partition| partition.replicas.len() == 3 && partition.differing().is_empty());
        whole.count() == 4 && folder.join("0.db").exists()
    };
    until(is_repaired).await;
    assert_eq!(count(&client).await, 8);
    ledger.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_rollout_can_be_rolled_back() {
    let op = |number| deposit(number, 1);
    check_upgrade((start::<Old>, op), (start::<New>, op))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_get_the_errors_of_their_sql_and_the_status_has_that_of_a_migration() {
    let (mut ledger, is_new) = cluster::<Unique>(1, 1, false).await;
    let client = connect(&ledger).await;
    let results = client
        .write_all(&[deposit(1, 5), deposit(1, -5), deposit(1, 5)])
        .await;
    let is_rejected = |result: &Result<_, _>, part: &str| {
        matches!(result,
        Err(TypedCallError::Refused { status: 409, reason, .. }) if reason.contains(part))
    };
    assert!(
        is_rejected(&results[1], "CHECK constraint failed") && results[2].is_ok(),
        "{results:?}"
    );
    assert!(is_rejected(
        &client.read(&Select(Run::new("", "SELECT x"))).await,
        "no such column: x"
    ));
    let json = HttpRequest::post("/v1/calls/run").body(r#"{"key":"","sql":"SELECT x"}"#);
    let response = client
        .http()
        .send(ledger.node(1).address(), json)
        .await
        .unwrap();
    assert_eq!(response.status(), 409);

    is_new.store(true, Ordering::SeqCst);
    ledger.stop(1).await;
    ledger.restart(1).await.unwrap();
    let why = "partition 0 keeps its old schema, because migration 2 has failed: UNIQUE";
    until(async || format!("{:?}", ledger.node(1).status()).contains(why)).await;
    client.write(&deposit(1, 5)).await.unwrap();
    ledger.shutdown().await;
}
