//! A durable store: one that keeps its own data across a restart, and reports that in
//! `Store::kept`.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::disk::OsDirectory;
use clusterkit::error::describe;
use clusterkit_replica::{Error, Fresh, Options, PartitionId, Replica, State, Write};
use serde::{Deserialize, Serialize};

use crate::faulty::until;
use crate::file_store::Files;

const P: PartitionId = PartitionId(0);
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Count {
    operations: u32,
    /// The number of operations that this process has applied.
    #[serde(skip)]
    applied: u32,
}

impl State for Count {
    type Op = Bytes;
    type Answer = ();

    fn apply(&mut self, _write: Write<Bytes>) {
        self.operations += 1;
        self.applied += 1;
    }
}

type Node = Replica<Files<Count>>;

fn options(id: &str, directory: &Path) -> Options {
    Options::new(id, "127.0.0.1:0")
        .data_dir(directory)
        .partitions(1)
}

fn store(directory: &Path, every: u64) -> Files<Count> {
    Files::open(Arc::new(OsDirectory::new(directory)), 1, every).unwrap()
}

async fn start(directory: &Path, every: u64) -> Result<Node, Error> {
    Replica::start(options("node-1", directory), store(directory, every)).await
}

async fn write(node: &Node, count: u32, bytes: usize) {
    for _ in 0..count {
        node.write(P, vec![1; bytes].into()).await.unwrap();
    }
}

/// Waits until the WAL is smaller than `bytes`.
pub(crate) async fn until_compacted(directory: &Path, bytes: u64) {
    let size = || fs::metadata(directory.join("replica.log")).unwrap().len();
    until("the WAL is compacted", async || size() < bytes).await;
}

/// Stops `node`. Returns the total number of operations, and the number that its process has
/// applied.
async fn count(node: Node) -> (u32, u32) {
    let fresh = Fresh::Within(Duration::ZERO);
    let count = node
        .read(P, fresh, |count| (count.operations, count.applied))
        .await;
    node.shutdown().await;
    count.unwrap()
}

#[tokio::test]
async fn after_a_restart_a_store_gets_only_what_it_has_not_kept() {
    // In the second case, the WAL is compacted up to a position that the store has kept. In the
    // third case, the store is too far behind for that.
    for (writes, bytes, every, again) in [(12, 1, 5, 3), (900, 10_000, 3, 1), (900, 10_000, 449, 3)]
    {
        let directory = tempfile::tempdir().unwrap();
        let node = start(directory.path(), every).await.unwrap();
        write(&node, writes, bytes).await;
        until_compacted(directory.path(), 2 << 20).await;
        node.shutdown().await;
        let node = start(directory.path(), every).await.unwrap();
        assert_eq!(count(node).await, (writes, again), "{every}");
    }
}

#[tokio::test]
async fn a_store_and_a_wal_that_do_not_match_are_refused_and_left_unchanged() {
    let [own, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let own = own.path();
    let other = other.path();
    let node = start(own, 1).await.unwrap();
    write(&node, 100, 100_000).await;
    until_compacted(own, 8 << 20).await;
    node.shutdown().await;
    for (data, files, expected) in [
        (
            own,
            other,
            "the store has kept nothing of partition 0, but replica.log has only",
        ),
        (
            other,
            own,
            ".101 of partition 0, but replica.log is missing",
        ),
    ] {
        // The start is attempted twice, as a supervisor would retry it.
        for _ in 0..2 {
            let refused = Replica::start(options("node-1", data), store(files, 1)).await;
            let refused = describe(&refused.unwrap_err());
            assert!(refused.contains(expected), "{refused}");
        }
    }
    assert_eq!(count(start(own, 1).await.unwrap()).await, (100, 0));
}

/// A database saves its last transactions and releases its files when it is dropped.
#[tokio::test]
async fn the_store_is_dropped_after_a_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let store = store(directory.path(), 1);
    let files = Arc::downgrade(&store.directory);
    let node = Replica::start(options("node-1", directory.path()), store);
    let node = node.await.unwrap();
    write(&node, 1, 1).await;
    count(node).await;
    assert!(files.upgrade().is_none());
}

#[tokio::test]
async fn a_store_that_is_newer_than_the_wal_is_not_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let [file, backup] = ["replica.log", "backup"].map(|name| directory.path().join(name));
    for _ in 0..2 {
        let node = start(directory.path(), 1).await.unwrap();
        fs::copy(&file, &backup).unwrap();
        write(&node, 3, 1).await;
        node.shutdown().await;
    }
    let present = fs::read(&file).unwrap();
    fs::rename(backup, &file).unwrap();
    let refused = describe(&start(directory.path(), 1).await.unwrap_err());
    assert!(
        refused.contains("the store has kept operation"),
        "{refused}"
    );
    fs::write(file, present).unwrap();
    let node = start(directory.path(), 1).await.unwrap();
    assert_eq!(count(node).await, (6, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_has_not_kept_a_snapshot_gets_it_again() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let one = start(first.path(), 1).await.unwrap();
    write(&one, 20, 100_000).await;
    for _ in 0..2 {
        let options = options("node-2", second.path()).join(one.cluster().address());
        let two = Replica::start(options, store(second.path(), 1))
            .await
            .unwrap();
        two.cluster().wait_settled(TIMEOUT).await.unwrap();
        assert_eq!(count(two).await.0, 20);
    }
    one.shutdown().await;
}
