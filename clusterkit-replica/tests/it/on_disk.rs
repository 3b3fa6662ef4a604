//! The store on disk: conformance, threads, failures, and what passes through the WAL.

use std::assert_matches;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::Options;
use clusterkit::disk::{Directory, OsDirectory};
use clusterkit_replica::{
    DiskState, DiskView, Error, Fresh, OnDisk, PartitionId, Replica, Transaction, Write,
    check_store,
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use sim_disk::Rng;
use sim_disk::disk::SimDisk;

use crate::faulty::{LIMIT, Machine, get, options, until};

const P: PartitionId = PartitionId(0);

struct Blobs;

#[derive(Serialize, Deserialize)]
enum Op {
    Put(String, Bytes),
    DeleteAll(String),
    PutAndPanic(String),
    /// Does not read the value.
    Delete(String),
    /// This operation is not deterministic, so it is only for a single node.
    NameThread,
}

impl DiskState for Blobs {
    type Op = Op;
    type Answer = String;

    fn apply(data: &mut Transaction<'_>, write: Write<Op>) -> String {
        match write.op {
            Op::Put(key, value) => {
                let before = data.get(&key).map(|previous| previous.len());
                data.put(key, value);
                format!("{before:?}")
            }
            Op::DeleteAll(prefix) => {
                let keys: Vec<_> = data.scan(prefix).map(|(key, _)| key).collect();
                keys.iter()
                    .filter(|key| data.delete(key))
                    .count()
                    .to_string()
            }
            Op::PutAndPanic(key) => {
                data.put(key, "");
                panic!("the test asks for it");
            }
            Op::Delete(key) => data.delete(key).to_string(),
            Op::NameThread => std::thread::current().name().unwrap().to_owned(),
        }
    }

    fn is_delete(op: &Op) -> bool {
        matches!(op, Op::DeleteAll(_) | Op::Delete(_))
    }
}

type Node = Replica<OnDisk<Blobs>>;

fn put(key: &str, bytes: usize) -> Op {
    Op::Put(key.into(), vec![200; bytes].into())
}

/// Returns the keys with `prefix`, and the lengths of their values.
fn lengths(data: &DiskView, prefix: &str) -> Vec<(String, usize)> {
    let records = data.scan(prefix).map(Result::unwrap);
    records
        .map(|(key, value)| (String::from_utf8(key).unwrap(), value.len()))
        .collect()
}

async fn start(machine: &Arc<Machine>, number: usize, seed: Option<&Node>) -> Node {
    let mut options = options(number, None)
        .partitions(1)
        // The large values of these tests overflow the write buffer.
        .store_memory(256 << 10)
        .directory(machine.disk());
    if let Some(seed) = seed {
        options = options.join(seed.cluster().address());
    }
    start_with(options).await
}

async fn read(node: &Node, fresh: Fresh, prefix: &'static str) -> Vec<(String, usize)> {
    let found = node.read_blocking(P, fresh, move |data| lengths(data, prefix));
    found.await.unwrap()
}

#[test]
fn the_store_on_disk_conforms() {
    let root = tempfile::tempdir().unwrap();
    let open = |name: &str| {
        let directory: Arc<dyn Directory> = Arc::new(OsDirectory::new(root.path().join(name)));
        OnDisk::<Blobs>::open_in(&directory)
    };
    let operations = [
        put("", 1),
        put("a", 0),
        put("a\0", 5_000),
        put("b/1", 2),
        put("a", 3),
        Op::DeleteAll("b/".into()),
        put("c", 4),
    ];
    check_store(open, &operations, |data| lengths(data, "")).unwrap();
}

#[tokio::test]
async fn the_store_is_called_on_other_threads_and_survives_a_panic() {
    let machine = Machine::large();
    let node = start(&machine, 1, None).await;
    let thread = node.write(P, Op::NameThread).await.unwrap().answer;
    assert_eq!(thread, "clusterkit-store");
    let reader = node.read_blocking(P, Fresh::Latest, |_| std::thread::current().id());
    assert_ne!(reader.await.unwrap(), std::thread::current().id());

    for key in ["a", "b/1", "b/2", "c"] {
        node.write(P, put(key, 1)).await.unwrap();
    }
    let unknown = node.write(P, Op::PutAndPanic("b/3".into())).await;
    assert_matches!(unknown, Err(Error::Unknown { .. }));
    assert_eq!(read(&node, Fresh::Latest, "b/").await.len(), 2);
    let deleted = node.write(P, Op::DeleteAll("b/".into())).await.unwrap();
    assert_eq!(deleted.answer, "2");
    let found = node.read(P, Fresh::After(deleted.position), |data| lengths(data, ""));
    assert_eq!(found.await.unwrap(), [("a".into(), 1), ("c".into(), 1)]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_writes_nor_a_snapshot_leave_a_second_copy_in_the_wal() {
    let machines = [Machine::large(), Machine::large()];
    let one = start(&machines[0], 1, None).await;
    for key in 0..18 {
        one.write(P, put(&format!("{key:02}"), 500_000))
            .await
            .unwrap();
    }
    until("the WAL is compacted", async || {
        machines[0].wal_bytes() < 2 << 20
    })
    .await;
    let expected = read(&one, Fresh::Latest, "").await;
    assert_eq!(expected.len(), 18);

    let two = start(&machines[1], 2, Some(&one)).await;
    two.cluster().wait_settled(LIMIT).await.unwrap();
    let written = machines[1].wal_written.load(Ordering::SeqCst);
    assert!(written < 1 << 20, "{written} bytes went through the WAL");
    let files = fs::read_dir(machines[1].directory.path()).unwrap();
    let mut names = files.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(names.find(|name| name.contains("snapshot")), None);
    two.shutdown().await;
    drop(two);

    let two = start(&machines[1], 2, Some(&one)).await;
    assert_eq!(read(&two, Fresh::Within(LIMIT), "").await, expected);
    assert!(machines[1].wal_written.load(Ordering::SeqCst) < 2 << 20);
    tokio::join!(one.shutdown(), two.shutdown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_store_fails_and_loses_nothing() {
    let machine = Machine::large();
    let node = start(&machine, 1, None).await;
    node.write(P, put("before", 1)).await.unwrap();
    machine.is_store_broken.store(true, Ordering::SeqCst);
    // This value causes a flush, which may fail before or after the acknowledgement.
    let written = node.write(P, put("during", 2_000_000)).await;
    assert_matches!(written, Ok(_) | Err(Error::Unknown { .. }));
    let error = node.run_until_signal().await.unwrap_err().to_string();
    assert!(error.starts_with("the store has failed"), "{error}");
    drop(node);

    machine.is_store_broken.store(false, Ordering::SeqCst);
    let node = start(&machine, 1, None).await;
    let expected = [("before".into(), 1), ("during".into(), 2_000_000)];
    assert_eq!(read(&node, Fresh::Latest, "").await, expected);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_store_fails_although_nobody_writes() {
    let machine = Machine::large();
    let node = start(&machine, 1, None).await;
    node.write(P, put("before", 1)).await.unwrap();
    machine.is_store_broken.store(true, Ordering::SeqCst);
    // The store is compacted when the disk is full.
    machine.fill_disk();
    let stopped = tokio::time::timeout(LIMIT, node.run_until_signal()).await;
    let error = stopped.unwrap().unwrap_err().to_string();
    assert!(error.starts_with("the store has failed"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_on_all_replicas_without_passing_through_the_wal() {
    let directory = tempfile::tempdir().unwrap();
    let old = start(&Machine::large(), 1, None).await;
    for key in 0..7 {
        old.write(P, put(&key.to_string(), 500_000)).await.unwrap();
    }
    let expected = read(&old, Fresh::Latest, "").await;
    let backups = old.cluster().admin().backups();
    backups.backup(&directory).await.unwrap();
    old.shutdown().await;

    let machines = [Machine::large(), Machine::large()];
    let one = start(&machines[0], 1, None).await;
    let two = start(&machines[1], 2, Some(&one)).await;
    two.cluster().wait_settled(LIMIT).await.unwrap();
    let backups = two.cluster().admin().backups();
    backups.restore(&directory).await.unwrap();
    for machine in &machines {
        let written = machine.wal_written.load(Ordering::SeqCst);
        assert!(written < 1 << 20, "{written} bytes went through the WAL");
    }
    tokio::join!(one.shutdown(), two.shutdown());
    drop((one, two));

    let one = start(&machines[0], 1, None).await;
    let two = start(&machines[1], 2, Some(&one)).await;
    for node in [&one, &two] {
        assert_eq!(read(node, Fresh::Within(LIMIT), "").await, expected);
    }
    tokio::join!(one.shutdown(), two.shutdown());
}

/// Flips a bit in each value of [`put`] on `machine`, whose node has stopped.
fn damage_values(machine: &Machine) {
    let path = machine.directory.path().join("replica.store");
    let mut file = fs::read(&path).unwrap();
    for part in file.chunks_mut(16).filter(|chunk| **chunk == [200; 16]) {
        part[0] ^= 1;
    }
    fs::write(path, file).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_replica_is_never_read_and_is_fetched_again() {
    let machines = [Machine::large(), Machine::large()];
    let one = start(&machines[0], 1, None).await;
    let mut two = start(&machines[1], 2, Some(&one)).await;
    two.cluster().wait_settled(LIMIT).await.unwrap();
    let write = async |two: &Node, op: fn() -> Op| {
        until("a write is acknowledged", async || {
            one.write(P, op()).await.is_ok() || two.write(P, op()).await.is_ok()
        })
        .await;
    };
    for finder in ["read", "apply"] {
        write(&two, || put("a", 100)).await;
        assert_eq!(read(&two, Fresh::Within(Duration::ZERO), "").await.len(), 1);
        two.shutdown().await;
        drop(two);
        damage_values(&machines[1]);
        two = start(&machines[1], 2, Some(&one)).await;
        two.cluster().wait_settled(LIMIT).await.unwrap();
        let events = async || {
            get(&one, "/v1/events?limit=1000")
                .await
                .matches("is unhealthy: the replica of partition 0 is damaged")
                .count()
        };
        let before = events().await;
        if finder == "read" {
            let found = two
                .read_blocking(P, Fresh::Within(LIMIT), |data| data.get("a"))
                .await
                .unwrap();
            assert_matches!(found, Err(Error::Damaged { partition: P }));
        } else {
            write(&two, || put("a", 100)).await;
        }
        until("an event reports the damage", async || {
            events().await > before
        })
        .await;
        until("both replicas are in sync and equal", async || {
            let all = one.cluster().admin().verify().await.unwrap();
            all[0].replicas.len() == 2 && all[0].differing().is_empty()
        })
        .await;
        // Without this wait, the next start would find the next damage by itself.
        let list = machines[1].directory.path().join("replica.repairs");
        until("the repair is recorded", async || !list.exists()).await;
    }
    tokio::join!(one.shutdown(), two.shutdown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_keeps_its_intact_records_and_is_not_backed_up_with_damage() {
    let machine = Machine::large();
    let backup = tempfile::tempdir().unwrap();
    let node = start(&machine, 1, None).await;
    node.write(P, put("damaged", 100)).await.unwrap();
    node.write(P, put("intact", 1)).await.unwrap();
    node.shutdown().await;
    drop(node);
    damage_values(&machine);
    let node = start(&machine, 1, None).await;
    let client = node
        .cluster()
        .admin()
        .backups()
        .retry_timeout(Duration::ZERO);
    let error = client.backup(&backup).await.unwrap_err().to_string();
    assert!(
        error.contains("partition 0 on this node is damaged"),
        "{error}"
    );
    let all = node.cluster().admin().verify().await.unwrap();
    assert_eq!(all[0].differing()[0].digest, None);
    until("the node is unhealthy", async || !node.cluster().is_ready()).await;
    let intact = node.read_blocking(P, Fresh::Latest, |data| data.get("intact"));
    assert_eq!(intact.await.unwrap().unwrap(), Some(vec![200]));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_known_after_a_restart_until_it_is_gone() {
    let machine = Machine::large();
    let list = machine.directory.path().join("replica.repairs");
    let node = start(&machine, 1, None).await;
    node.write(P, put("damaged", 100)).await.unwrap();
    node.shutdown().await;
    drop(node);
    damage_values(&machine);
    let node = start(&machine, 1, None).await;
    node.cluster().admin().verify().await.unwrap();
    until("the damage is listed", async || list.exists()).await;
    node.shutdown().await;
    drop(node);

    // The node may never become ready, so the test does not wait for that.
    let options = options(1, None).partitions(1).directory(machine.disk());
    let store = OnDisk::<Blobs>::open(&options).await.unwrap();
    let node = Replica::start(options, store).await.unwrap();
    until("the damage is found without a read", async || {
        let metrics = get(&node, "/metrics").await;
        metrics.contains("replica_damaged_partitions 1")
    })
    .await;
    until("the record is deleted", async || {
        node.write(P, Op::Delete("damaged".into())).await.is_ok()
    })
    .await;
    node.shutdown().await;
    drop(node);

    let node = start(&machine, 1, None).await;
    until("the list is deleted", async || !list.exists()).await;
    assert!(node.cluster().is_ready());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_frees_space_on_a_full_disk() {
    let machine = Machine::large();
    let node = start(&machine, 1, None).await;
    let size = || {
        fs::metadata(machine.directory.path().join("replica.store"))
            .unwrap()
            .len()
    };
    for key in 0..24 {
        node.write(P, put(&format!("old-{key}"), 500_000))
            .await
            .unwrap();
    }
    // This record is at the end of the file.
    node.write(P, put("kept", 500_000)).await.unwrap();
    node.shutdown().await;
    drop(node);
    // Only the deletes may free space.
    clusterkit_replica::Store::reclaim_space(&OnDisk::<Blobs>::open_in(&machine.disk()).unwrap())
        .unwrap();
    let node = start(&machine, 1, None).await;
    let full = size();
    machine.fill_disk_except(2 << 20);
    // The full disk causes a WAL compaction. The test then takes the space that this has freed too.
    until("the WAL is compacted", async || {
        machine.wal_bytes() < 1 << 20
    })
    .await;
    machine.fill_disk_except(2 << 20);
    let is_refused = async || {
        matches!(
            node.write(P, put("new", 1)).await,
            Err(Error::DiskFull { .. })
        )
    };
    until("the disk is full", is_refused).await;
    node.write(P, Op::DeleteAll("old".into())).await.unwrap();
    // The node may have deleted its ballast, which alone must not make room for this value.
    until("writes resume", async || {
        node.write(P, put("new", 900_000)).await.is_ok()
    })
    .await;
    assert!(size() < full / 2, "{} of {full}", size());
    assert_eq!(read(&node, Fresh::Latest, "").await.len(), 2);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_large_values_is_refused_before_the_store_runs_out_of_space() {
    // Like a real disk, this disk counts only the written pages of a file.
    let disk = SimDisk::new("disk", Rng::new(1));
    disk.allow_ballast();
    disk.full(Some(32 << 20));
    let options = options(1, None).directory(disk.directory());
    let store = OnDisk::open(&options).await.unwrap();
    let node: Node = Replica::start(options, store).await.unwrap();
    node.cluster().wait_ready(LIMIT).await.unwrap();
    let fill = async |client: u32| {
        let partition = PartitionId(client % 8);
        for number in 0.. {
            // The size of the value is just above a power of two.
            match node
                .write(partition, put(&format!("{client}-{number}"), 530_000))
                .await
            {
                Ok(_) | Err(Error::Busy { .. }) => {}
                Err(Error::DiskFull { .. }) => break,
                Err(error) => panic!("{error}"),
            }
        }
    };
    join_all((0..32).map(fill)).await;
    for partition in (0..8).map(PartitionId) {
        node.write(partition, Op::DeleteAll(String::new()))
            .await
            .unwrap();
    }
    until("writes resume", async || {
        node.write(P, put("new", 530_000)).await.is_ok()
    })
    .await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limited_move_says_why_it_waits_and_ends_without_the_limit() {
    let one = start(&Machine::large(), 1, None).await;
    for key in 0..20 {
        one.write(P, put(&key.to_string(), 1_000_000))
            .await
            .unwrap();
    }
    let limit = async |rate| {
        let mut policy = clusterkit_core::config::WritePolicy::default();
        policy.move_bytes_per_second = Some(rate);
        one.cluster().admin().set_write_policy(policy).await
    };
    let refused = clusterkit::error::describe(&limit(20).await.unwrap_err());
    assert!(refused.contains("at least 1000000"), "{refused}");
    limit(1_000_000).await.unwrap();
    let two = start(&Machine::large(), 2, Some(&one)).await;
    until("the operations name the limit", async || {
        format!("{:?}", two.cluster().admin().operations()).contains("move_bytes_per_second")
    })
    .await;
    limit(0).await.unwrap();
    two.cluster().wait_settled(LIMIT).await.unwrap();
    assert_eq!(read(&two, Fresh::Within(LIMIT), "").await.len(), 20);
    tokio::join!(one.shutdown(), two.shutdown());
}

async fn start_with(options: Options) -> Node {
    let store = OnDisk::open(&options).await.unwrap();
    let node = Replica::start(options, store).await.unwrap();
    node.cluster().wait_ready(LIMIT).await.unwrap();
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_fills_at_once_has_room_for_the_write_buffer() {
    fill_the_disk_of_a_buffer(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_shows_the_ballast_that_an_idle_node_has_spent() {
    // The last write causes a few measurements of the free space, and the watchdog causes the rest.
    // By then the flush thread sleeps, so it is the compaction that spends the ballast.
    fill_the_disk_of_a_buffer(5).await;
}

/// Fills the disk of a node that has 12 MB in its write buffer, once the node has measured the free
/// space `idle_measurements` times after the last write.
async fn fill_the_disk_of_a_buffer(idle_measurements: u64) {
    let machine = Machine::large();
    let node = start_with(options(1, None).directory(machine.disk())).await;
    for key in 0..120 {
        let partition = PartitionId(key % 8);
        node.write(partition, put(&key.to_string(), 100_000))
            .await
            .unwrap();
    }
    let last_ballast = machine.directory.path().join("replica.ballast.7");
    until("the space is reserved", async || {
        node.write(P, put("0", 1)).await.unwrap();
        last_ballast.exists()
    })
    .await;
    let measurements = || machine.space_measurements.load(Ordering::SeqCst);
    let awaited = measurements() + idle_measurements;
    until("the node is idle", async || measurements() >= awaited).await;
    machine.fill_disk();
    until("the status names the disk", async || {
        let findings = node.cluster().status().findings;
        findings.iter().any(|finding| {
            // The amount is four times the size of the eight ballast files.
            let names_amount = |advice: &str| advice.contains("until 128 MiB are available");
            finding.cause.contains("the disk has filled up")
                && finding.advice.as_deref().is_some_and(names_amount)
        })
    })
    .await;
    until("a delete is written", async || {
        node.write(P, Op::Delete("0".into())).await.is_ok()
    })
    .await;
    assert_eq!(read(&node, Fresh::Latest, "").await.len(), 14);
    node.shutdown().await;
    node.check_storage().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_limit_holds_back_the_data_of_a_node_that_is_being_stopped() {
    let machines = [Machine::large(), Machine::large()];
    let ephemeral = |number: usize| {
        let options = options(number, None).partitions(1).replication_factor(1);
        options
            .ephemeral(true)
            .directory(machines[number - 1].disk())
    };
    // At the rate limit for moves, the move would take twice as long as the node waits.
    let one = start_with(ephemeral(1).leave_timeout(LIMIT / 3)).await;
    for key in 0..60 {
        one.write(P, put(&key.to_string(), 1_000_000))
            .await
            .unwrap();
    }
    let mut policy = clusterkit_core::config::WritePolicy::default();
    policy.move_bytes_per_second = Some(1_000_000);
    one.cluster()
        .admin()
        .set_write_policy(policy)
        .await
        .unwrap();
    let two = start_with(ephemeral(2).join(one.cluster().address())).await;
    one.shutdown().await;
    until("the other node has the data", async || {
        let found = two.read_blocking(P, Fresh::Latest, |data| lengths(data, "").len());
        found.await.ok() == Some(60)
    })
    .await;
    two.shutdown().await;
}
