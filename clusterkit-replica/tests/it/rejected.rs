//! An entry that a store cannot apply halts its partition, and nothing else.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use clusterkit_replica::{
    Error, Fresh, PartitionId, Position, Replica, Snapshot, Store, StoreError, Write,
};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tempfile::TempDir;

use crate::faulty::{LIMIT, options, until};

const SICK: PartitionId = PartitionId(0);
const SOUND: PartitionId = PartitionId(1);
const POISON: &str = "poison";

/// Counts operations. Its data outlives a node, as that of a database does.
#[derive(Default)]
struct Database {
    /// For each partition, the number of operations and the position of the last one.
    counts: Mutex<BTreeMap<PartitionId, (u32, Position)>>,
    /// Whether the database is durable, and applies a batch in one transaction.
    is_durable: bool,
    is_repaired: AtomicBool,
    /// Held to make the next batch wait.
    gate: tokio::sync::Mutex<()>,
}

struct Counter(Arc<Database>);

struct NoPages;

impl Snapshot for NoPages {
    fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        Err("the tests need no snapshot".into())
    }
}

impl Store for Counter {
    type Op = String;
    type Answer = ();
    type View = u32;

    fn apply(&self, partition: PartitionId, write: Write<String>) {
        let mut counts = self.0.counts.lock().unwrap();
        let count = counts.entry(partition).or_default();
        *count = (count.0 + 1, write.position);
    }

    fn apply_batch(
        &self,
        partition: PartitionId,
        writes: Vec<Write<String>>,
    ) -> Result<Vec<Option<()>>, StoreError> {
        while self.0.gate.try_lock().is_err() {
            std::thread::yield_now();
        }
        let fails = |write: &Write<String>| {
            write.op == POISON && !self.0.is_repaired.load(Ordering::SeqCst)
        };
        let rolls_back = self.0.is_durable && writes.iter().any(fails);
        let apply = |write| {
            if rolls_back || fails(&write) {
                return Err("malformed JSON".into());
            }
            self.apply(partition, write);
            Ok(Some(()))
        };
        writes.into_iter().map(apply).collect()
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&u32) -> T) -> T {
        read(&self.0.count(partition))
    }

    fn kept(&self, partition: PartitionId) -> Option<Position> {
        let kept = self.0.counts.lock().unwrap().get(&partition)?.1;
        self.0.is_durable.then_some(kept)
    }

    fn keeps_snapshots(&self) -> bool {
        self.0.is_durable
    }

    fn snapshot(&self, _partition: PartitionId) -> Box<dyn Snapshot> {
        Box::new(NoPages)
    }

    fn restore(&self, _partition: PartitionId, _page: Bytes) -> Result<(), StoreError> {
        Err("the tests need no snapshot".into())
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.0.counts.lock().unwrap().remove(&partition);
        Ok(())
    }
}

impl Database {
    fn count(&self, partition: PartitionId) -> u32 {
        self.counts
            .lock()
            .unwrap()
            .get(&partition)
            .map_or(0, |count| count.0)
    }
}

async fn start(
    directory: &TempDir,
    database: &Arc<Database>,
    skipped: Option<Position>,
) -> Replica<Counter> {
    let mut options = options(1, None).data_dir(directory.path());
    if let Some(position) = skipped {
        options = options.skip_entry(SICK, position.epoch, position.seq);
    }
    let node = Replica::start(options, Counter(Arc::clone(database)))
        .await
        .unwrap();
    node.cluster().wait_ready(LIMIT).await.unwrap();
    node
}

/// Writes the poison between operations that are too large for the tail of the log, mostly in one
/// batch. Returns its position.
async fn poison(node: &Replica<Counter>, database: &Database) -> Position {
    let first = node.write(SICK, String::new()).await.unwrap().position;
    let large = "x".repeat(100_000);
    let writes = [&large, POISON, &large].map(|op| node.write(SICK, op.to_owned()));
    // A replica that has halted would refuse the last write.
    let gate = database.gate.lock().await;
    let mut writes = join_all(writes);
    assert!((&mut writes).now_or_never().is_none());
    drop(gate);
    for outcome in &writes.await[1..] {
        assert_matches!(outcome, Err(Error::Unknown { .. }));
    }
    Position {
        seq: first.seq + 2,
        ..first
    }
}

async fn expect_halt(node: &Replica<Counter>, database: &Database, position: Position) {
    let told = format!(
        "malformed JSON; repair the store or its build, or give the entry up by restarting each \
         node with CLUSTERKIT_SKIP_ENTRIES=0:{position}"
    );
    until("the status names the entry", async || {
        let findings = node.cluster().status().findings;
        findings.iter().any(|finding| finding.cause.contains(&told))
    })
    .await;
    assert_eq!(database.count(SICK), 2);
    node.write(SOUND, String::new()).await.unwrap();
}

async fn expect_count(node: &Replica<Counter>, expected: u32) {
    until("the partition serves all operations", async || {
        node.read(SICK, Fresh::Latest, |count| *count).await.ok() == Some(expected)
    })
    .await;
    node.write(SICK, String::new()).await.unwrap();
}

#[tokio::test]
async fn a_store_that_undoes_its_batch_halts_one_replica_until_a_retry_succeeds() {
    let database = Arc::new(Database {
        is_durable: true,
        ..Database::default()
    });
    let directory = tempfile::tempdir().unwrap();
    let node = start(&directory, &database, None).await;
    let position = poison(&node, &database).await;
    expect_halt(&node, &database, position).await;
    node.shutdown().await;
    let node = start(&directory, &database, None).await;
    expect_halt(&node, &database, position).await;
    database.is_repaired.store(true, Ordering::SeqCst);
    expect_count(&node, 4).await;
    node.shutdown().await;
}

#[tokio::test]
async fn any_other_store_stops_its_node_once_and_an_operator_can_skip_the_entry() {
    let directory = tempfile::tempdir().unwrap();
    let database = Arc::default();
    let node = start(&directory, &database, None).await;
    let position = poison(&node, &database).await;
    node.cluster().left().await;
    node.shutdown().await;
    let node = start(&directory, &database, None).await;
    expect_halt(&node, &database, position).await;
    node.shutdown().await;
    let node = start(&directory, &database, Some(position)).await;
    expect_count(&node, 3).await;
    node.shutdown().await;
}
