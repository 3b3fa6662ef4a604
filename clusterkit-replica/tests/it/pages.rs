//! A custom store whose snapshots have several pages; and the limits of operations.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Barrier, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::vec;

use bytes::Bytes;
use clusterkit_replica::{
    Error, Fresh, Options, PartitionId, Replica, Snapshot, Store, StoreError, Write,
};
use futures_util::future::{join, join_all};
use tokio::runtime::Builder;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Stores each text doubled. A snapshot has one page for each text. Applying the text `block` waits
/// twice at the barrier.
#[derive(Default)]
struct Texts(
    Mutex<BTreeMap<PartitionId, Vec<String>>>,
    Option<Arc<Barrier>>,
);

impl Texts {
    fn all(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Vec<String>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store for Texts {
    type Op = String;
    type Answer = usize;
    type View = [String];

    fn apply(&self, partition: PartitionId, write: Write<String>) -> usize {
        assert_ne!(write.op, "panic", "the test asks for it");
        if let Some(barrier) = self.1.as_ref().filter(|_| write.op == "block") {
            barrier.wait();
            barrier.wait();
        }
        let mut all = self.all();
        let texts = all.entry(partition).or_default();
        texts.push(write.op.repeat(2));
        texts.len()
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&[String]) -> T) -> T {
        read(self.all().get(&partition).map_or(&[], Vec::as_slice))
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        let texts = self.all().get(&partition).cloned();
        Box::new(Pages(texts.unwrap_or_default().into_iter()))
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        let text = String::from_utf8(page.into())?;
        self.all().entry(partition).or_default().push(text);
        Ok(())
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.all().remove(&partition);
        Ok(())
    }
}

struct Pages(vec::IntoIter<String>);

impl Snapshot for Pages {
    fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        Ok(self.0.next().map(Bytes::from))
    }
}

async fn start(id: u32, seed: Option<&Replica<Texts>>, directory: &Path) -> Replica<Texts> {
    let mut options = Options::new(format!("node-{id}"), "127.0.0.1:0")
        .data_dir(directory.join(id.to_string()))
        .partitions(1);
    if let Some(seed) = seed {
        options = options.join(seed.cluster().address());
    }
    let node = Replica::start(options, Texts::default()).await.unwrap();
    node.cluster().wait_ready(TIMEOUT).await.unwrap();
    node
}

fn text(number: u32) -> String {
    format!("{number},").repeat(400_000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_several_pages_is_copied_and_kept() {
    let directory = tempfile::tempdir().unwrap();
    let one = start(1, None, directory.path()).await;
    let partition = one.partition(b"any");
    for number in 0..4 {
        one.write(partition, text(number)).await.unwrap();
    }
    let expected: Vec<String> = (0..4).map(|number| text(number).repeat(2)).collect();
    let two = start(2, Some(&one), directory.path()).await;
    one.cluster().wait_settled(TIMEOUT).await.unwrap();
    for node in [&one, &two] {
        for fresh in [Fresh::Within(Duration::ZERO), Fresh::Within(TIMEOUT)] {
            let read = node.read(partition, fresh, |texts| texts == expected);
            assert!(read.await.unwrap(), "{fresh:?}");
        }
    }
    two.shutdown().await;
    one.shutdown().await;
    // Both have new ports now.
    let one = start(1, None, directory.path()).await;
    let two = start(2, Some(&one), directory.path()).await;
    for node in [&one, &two] {
        let read = node.read(partition, Fresh::Within(Duration::ZERO), |texts| {
            texts == expected
        });
        assert!(read.await.unwrap());
    }
    one.shutdown().await;
    two.shutdown().await;
}

#[tokio::test]
async fn a_store_that_has_kept_its_data_gets_no_operation_twice() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(1, None, directory.path()).await;
    let partition = node.partition(b"any");
    node.write(partition, String::from("a")).await.unwrap();
    node.shutdown().await;
    let store = Texts::default();
    store.all().insert(partition, vec![String::from("aa")]);
    let options = Options::new("node-1", "127.0.0.1:0").data_dir(directory.path().join("1"));
    let node = Replica::start(options, store).await.unwrap();
    let found = node.read(partition, Fresh::Latest, <[_]>::to_vec).await;
    assert_eq!(found.unwrap(), ["aa"]);
    node.shutdown().await;
}

#[tokio::test]
async fn too_much_at_once_waits_and_a_panic_costs_one_operation() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(1, None, directory.path()).await;
    let partition = node.partition(b"any");
    let refused = node.write(partition, text(0).repeat(11)).await.unwrap_err();
    assert_matches!(refused, Error::TooLarge { bytes, limit } if bytes > limit);
    let writes = join_all((0..10).map(|number| node.write(partition, text(number)))).await;
    assert!(writes.iter().all(Result::is_ok), "{writes:?}");
    let unknown = node.write(partition, String::from("panic")).await;
    assert_matches!(unknown, Err(Error::Unknown { .. }));
    let next = node.write(partition, String::from("next")).await.unwrap();
    assert_eq!(next.answer, 11);
    node.shutdown().await;
}

/// The most threads that apply operations.
const THREADS: u32 = 16;

/// Sends `each` writes of 800,000 bytes to each of `partitions` while the store hangs. Returns how
/// many of them get no write budget.
fn refused(partitions: u32, each: u32, afterwards: impl AsyncFnOnce(&Replica<Texts>)) -> usize {
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let own = runtime();
    let directory = tempfile::tempdir().unwrap();
    let barrier = Arc::new(Barrier::new(THREADS as usize + 1));
    let options = Options::new("node-1", "127.0.0.1:0").partitions(partitions + THREADS);
    let store = Texts(Mutex::default(), Some(Arc::clone(&barrier)));
    let node = Replica::start(options.data_dir(directory.path()), store);
    let node = own.block_on(node).unwrap();
    for partition in (0..partitions + THREADS).map(PartitionId) {
        own.block_on(node.write(partition, String::new())).unwrap();
    }
    // Each of these partitions keeps one thread.
    let blocking = join_all((partitions..partitions + THREADS).map(async |number| {
        let blocked = node.write(PartitionId(number), String::from("block")).await;
        assert_matches!(blocked, Err(Error::Unknown { .. }));
    }));
    let writes = (0..partitions * each).map(|at| node.write(PartitionId(at % partitions), text(0)));
    let (_, writes) = runtime().block_on(join(blocking, async {
        let blocked = Arc::clone(&barrier);
        tokio::task::spawn_blocking(move || blocked.wait())
            .await
            .unwrap();
        join_all(writes).await
    }));
    barrier.wait();
    own.block_on(afterwards(&node));
    own.block_on(node.shutdown());
    let is_busy = |write: &&Result<_, _>| matches!(write, Err(Error::Busy { .. }));
    writes.iter().filter(is_busy).count()
}

#[test]
fn a_write_that_gets_no_budget_in_time_is_not_written() {
    let refused = refused(1, 10, async |node| {
        let found = node.read(PartitionId(0), Fresh::Latest, <[_]>::len).await;
        assert_eq!(found.unwrap(), 1 + 6);
    });
    assert_eq!(refused, 4);
}

#[test]
fn all_partitions_of_a_node_share_its_write_budget() {
    assert_eq!(refused(20, 5, async |_| ()), 100 - (64 << 20) / 800_000);
}
