//! Backups and restores of whole clusters: under load, interrupted, damaged, and with failovers.

use std::assert_matches;
use std::cell::RefCell;
use std::fs;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use clusterkit::ClusterKit;
use clusterkit::admin::{ConfigChange, Grant, Permission};
use clusterkit::client::http::{HttpClient, HttpRequest};
use clusterkit::client::{BackupClient, BackupError, BackupPhase, BackupProgress, secured_http};
use clusterkit::error::describe;
use clusterkit::options::{HashAlgorithm, Profile};
use clusterkit::testing::ReservedPort;
use clusterkit_http::Method;
use clusterkit_http::api::backup::RESTORE_KEY;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, PartitionId, Replica, State, Store as _, Write, check_store,
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::sync::watch;

use crate::faulty::{
    LIMIT, Machine, Node, Values, cluster, get, options, partition_of, read, settled, shutdown,
    until, value, write,
};

const P: PartitionId = PartitionId(0);

fn machines(count: usize) -> Vec<Arc<Machine>> {
    (0..count).map(|_| Machine::large()).collect()
}

fn backups(node: &Node) -> BackupClient {
    node.cluster().admin().backups()
}

/// Returns the keys that the store on `machine` has of `partition`.
fn stored(machine: &Machine, partition: PartitionId) -> Vec<u32> {
    let keys = |values: &Values| values.0.keys().copied().collect();
    machine.data.view(partition, keys)
}

/// Returns a backup of `partitions`, with the keys 0 to 15 and the custom data `motd`.
async fn small_backup(partitions: u32) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let nodes = cluster(&machines(1), |options| options.partitions(partitions)).await;
    for key in 0..16 {
        assert!(write(&nodes, key, value(10)).await);
    }
    let node = nodes[0].cluster();
    node.set_data("motd", &b"hello"[..]).await.unwrap();
    let metric = "\nclusterkit_last_backup_timestamp_seconds ";
    assert!(!get(&nodes[0], "/metrics").await.contains(metric));
    backups(&nodes[0]).backup(&directory).await.unwrap();
    assert!(get(&nodes[0], "/metrics").await.contains(metric));
    shutdown(nodes).await;
    directory
}

async fn expect_small_backup(nodes: &[Node]) {
    for key in 0..16 {
        assert_eq!(read(nodes, key).await, Some(10), "{key}");
    }
    let node = nodes[0].cluster();
    node.read_barrier().await.unwrap();
    assert_eq!(node.list_data("").len(), 1);
    assert_eq!(&*node.get_data("motd").unwrap().value, b"hello");
}

/// Returns `client`, and a future that completes once the client has finished a partition in
/// `phase`.
fn watched(client: BackupClient, phase: BackupPhase) -> (BackupClient, impl Future<Output = ()>) {
    let (sender, mut progress) = watch::channel(BackupProgress::default());
    let client = client.on_progress(move |update| _ = sender.send_replace(update));
    let has_begun =
        move |update: &BackupProgress| update.phase == phase && update.partitions_done > 0;
    (
        client,
        async move { drop(progress.wait_for(has_begun).await) },
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_is_restored_onto_another_number_of_nodes() {
    const WRITERS: u32 = 4;
    let directory = tempfile::tempdir().unwrap();
    let old = cluster(&machines(3), |options| options.partitions(16)).await;
    let change = ConfigChange {
        repair_delay_ms: Some(77_000),
        ..ConfigChange::default()
    };
    old[0].cluster().admin().configure(change).await.unwrap();
    // This value makes one snapshot page that spans several chunks.
    assert!(write(&old, u32::MAX, value(2_500_000)).await);
    let acknowledged = RefCell::new(Vec::new());
    let writers = (0..WRITERS).map(async |writer| {
        for key in (writer..).step_by(WRITERS as usize) {
            assert!(write(&old, key, value(100)).await);
            acknowledged.borrow_mut().push(key);
        }
    });
    let backing_up = async {
        until("there is load", async || acknowledged.borrow().len() > 200).await;
        let before = acknowledged.borrow().clone();
        // The node that relays the snapshots stops in the middle, and its primaries move.
        let addresses = old.iter().rev().map(|node| node.cluster().address());
        let (client, has_begun) = watched(BackupClient::new(addresses), BackupPhase::BackingUp);
        let mut backup = pin!(client.backup(&directory));
        tokio::select! {
            biased;
            () = has_begun => old[2].shutdown().await,
            ended = &mut backup => panic!("{ended:?}"),
        }
        assert_eq!(backup.await.unwrap().partitions, 16);
        before
    };
    let before = tokio::select! {
        _ = join_all(writers) => unreachable!(),
        before = backing_up => before,
    };
    shutdown(old).await;

    let machines = machines(4);
    let ports = [(); 4].map(|()| ReservedPort::any());
    let start = async || {
        let starting = machines.iter().zip(&ports).map(|(machine, port)| {
            let options = Options::new(format!("new-{}", port.port()), port.address());
            let options = options.profile(Profile::Wan).partitions(16);
            Arc::clone(machine).start(options.join(ports[0].address()))
        });
        let nodes = join_all(starting).await;
        settled(&nodes).await;
        nodes
    };
    let new = start().await;
    let client = backups(&new[3]);
    let path = directory.path().to_owned();
    let mut task = tokio::task::JoinSet::new();
    task.spawn(async move { client.restore(path).await });
    task.join_next().await.unwrap().unwrap().unwrap();
    for &key in &before {
        let partition = partition_of(&new[0], key);
        let holders = machines
            .iter()
            .filter(|machine| stored(machine, partition).contains(&key));
        assert_eq!(holders.count(), 3, "{key}");
    }
    let state = Arc::clone(&new[3].cluster().log_view().state);
    assert_eq!(state.config().repair_delay_ms, 77_000);
    assert!(write(&new, u32::MAX - 1, value(5)).await);

    // A start empties these stores, and replays the WALs.
    shutdown(new).await;
    let new = start().await;
    for key in before {
        assert_eq!(read(&new, key).await, Some(100), "{key}");
    }
    assert_eq!(read(&new, u32::MAX).await, Some(2_500_000));
    assert_eq!(read(&new, u32::MAX - 1).await, Some(5));
    shutdown(new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_backup_is_refused_and_never_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = cluster(&machines(1), |options| options).await;
    let (client, has_begun) = watched(backups(&nodes[0]), BackupPhase::BackingUp);
    tokio::select! {
        biased;
        () = has_begun => {}
        ended = client.backup(&directory) => panic!("{ended:?}"),
    }
    let refused = client.restore(&directory).await.unwrap_err().to_string();
    assert!(refused.ends_with("SHA256SUMS is missing"), "{refused}");
    let refused = client.backup(&directory).await;
    assert_matches!(refused, Err(BackupError::DirectoryInUse { .. }));
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_backup_is_refused_before_anything_changes() {
    let backup = small_backup(2).await;
    let machines = machines(1);
    let nodes = cluster(&machines, |options| options.partitions(2)).await;
    let files: Vec<_> = fs::read_dir(&backup)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    assert_eq!(files.len(), 5);
    for path in files {
        let intact = fs::read(&path).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        let truncated = intact[..intact.len() - 2].to_vec();
        for damaged in [None, Some(Vec::new()), Some(flipped), Some(truncated)] {
            match &damaged {
                Some(content) => fs::write(&path, content).unwrap(),
                None => fs::remove_file(&path).unwrap(),
            }
            let refused = backups(&nodes[0]).restore(&backup).await;
            assert_matches!(
                refused,
                Err(BackupError::Damaged { .. }),
                "{path:?}: {refused:?}"
            );
        }
        fs::write(&path, intact).unwrap();
    }
    assert_eq!(nodes[0].cluster().list_data(""), []);
    assert_eq!(stored(&machines[0], P), [0; 0]);
    backups(&nodes[0]).restore(&backup).await.unwrap();
    expect_small_backup(&nodes).await;
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_restore_stops_the_application_until_it_is_run_again() {
    let (backup, other) = tokio::join!(small_backup(16), small_backup(16));
    let machines = machines(1);
    let nodes = cluster(&machines, |options| options.partitions(16)).await;
    let (client, has_begun) = watched(backups(&nodes[0]), BackupPhase::Restoring);
    tokio::select! {
        biased;
        () = has_begun => {}
        ended = client.restore(&backup) => panic!("{ended:?}"),
    }
    shutdown(nodes).await;

    let nodes = cluster(&machines, |options| options.partitions(16)).await;
    let client = backups(&nodes[0]);
    let directory = tempfile::tempdir().unwrap();
    let last = PartitionId(15);
    let (written, found, another_restore, another_backup) = tokio::join!(
        nodes[0].write(last, (15, value(1))),
        nodes[0].read(last, Fresh::Latest, |_| ()),
        client.restore(&other),
        client.backup(&directory),
    );
    assert_matches!(written, Err(Error::RestoreInProgress));
    assert_matches!(found, Err(Error::RestoreInProgress));
    let http = HttpClient::default();
    let address = nodes[0].cluster().address();
    let status = http.send(address, HttpRequest::get("/v1/status")).await;
    let status = String::from_utf8_lossy(status.unwrap().body()).into_owned();
    assert!(status.contains("a restore is unfinished"), "{status}");
    let ready = get(&nodes[0], "/v1/ready").await;
    assert!(ready.contains("a restore is unfinished"), "{ready}");
    let metrics = get(&nodes[0], "/metrics").await;
    assert!(
        metrics.contains("replica_restore_unfinished 1"),
        "{metrics}"
    );
    for refused in [another_restore, another_backup] {
        assert_matches!(refused, Err(BackupError::OtherRestore));
    }
    let (sender, progress) = watch::channel(BackupProgress::default());
    let client = client.on_progress(move |update| _ = sender.send_replace(update));
    let summary = client.restore(&backup).await.unwrap();
    let sent = progress.borrow().bytes;
    assert!(
        sent < summary.bytes,
        "it continues, but has sent {sent} bytes"
    );
    expect_small_backup(&nodes).await;
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_survives_the_loss_of_a_primary_that_only_some_replicas_have_followed() {
    let backup = small_backup(1).await;
    let machines = machines(3);
    let nodes = cluster(&machines, |options| options.partitions(1)).await;
    assert_eq!(read(&nodes, 0).await, None);
    let is_primary = |node: &Node| node.cluster().topology().is_primary(P);
    let primary = nodes.iter().position(is_primary).unwrap();
    let fast = (primary + 1) % 3;
    let slow = (primary + 2) % 3;
    machines[slow].restore.set_closed(true);
    let failing_over = async {
        until("a follower has it", async || {
            !stored(&machines[fast], P).is_empty()
        })
        .await;
        assert_eq!(stored(&machines[slow], P), [0; 0]);
        let replaced = async {
            let has_changed = async || is_primary(&nodes[fast]) || is_primary(&nodes[slow]);
            until("the primary has changed", has_changed).await;
            machines[slow].restore.set_closed(false);
        };
        tokio::join!(nodes[primary].shutdown(), replaced);
    };
    let client = backups(&nodes[fast]);
    tokio::join!(client.restore(&backup), failing_over)
        .0
        .unwrap();
    for machine in [fast, slow] {
        assert_eq!(stored(&machines[machine], P).len(), 16);
    }
    expect_small_backup(&[nodes[fast].clone(), nodes[slow].clone()]).await;
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_data_is_replaced_only_on_request() {
    let backup = small_backup(8).await;
    let nodes = cluster(&machines(2), |options| options).await;
    let node = nodes[0].cluster();
    let client = backups(&nodes[0]);
    assert!(write(&nodes, 101, value(1)).await);
    node.set_data("other", &b"x"[..]).await.unwrap();
    for found in [
        "it has other custom data under `other`",
        "partition 5 has data",
    ] {
        let refused = client.restore(&backup).await.unwrap_err().to_string();
        assert_eq!(refused, format!("the cluster is not empty: {found}"));
        assert_eq!(read(&nodes, 101).await, Some(1));
        node.delete_data("other").await.unwrap();
    }
    node.set_data("other", &b"x"[..]).await.unwrap();
    client.overwrite(true).restore(&backup).await.unwrap();
    assert_eq!(read(&nodes, 101).await, None);
    expect_small_backup(&nodes).await;
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_partitions_or_another_hash_are_refused_with_the_options_to_set() {
    let backup = small_backup(8).await;
    let changes: [fn(Options) -> Options; 3] = [
        |options| options.partitions(4),
        |options| options.hash(HashAlgorithm::Md5),
        |options| options.key_groups(true),
    ];
    for change in changes {
        let nodes = cluster(&machines(1), change).await;
        let refused = backups(&nodes[0])
            .restore(&backup)
            .await
            .unwrap_err()
            .to_string();
        let advice =
            "CLUSTERKIT_PARTITIONS=8, CLUSTERKIT_HASH=xxh3_64 and CLUSTERKIT_KEY_GROUPS=false";
        assert!(refused.contains(advice), "{refused}");
        assert_eq!(nodes[0].cluster().list_data(""), []);
        shutdown(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_ends_after_all_followers_have_missed_its_snapshot() {
    let backup = small_backup(1).await;
    let machines = machines(3);
    let nodes = cluster(&machines, |options| options.partitions(1).min_in_sync(2)).await;
    assert_eq!(read(&nodes, 0).await, None);
    let followers = || {
        let all = machines.iter().zip(&nodes);
        all.filter(|(_, node)| !node.cluster().topology().is_primary(P))
    };
    followers().for_each(|follower| follower.0.rejects_pages.store(true, Ordering::SeqCst));
    let recovering = async {
        // The primary has given up offering the snapshot, and could remove only one of the
        // followers from the ISR.
        until("both followers have left the ISR", async || {
            let view = nodes[0].cluster().log_view();
            view.state.partition(P).unwrap().behind.len() == 2
        })
        .await;
        assert_eq!(nodes[0].cluster().log_view().state.broken_links(), []);
        machines
            .iter()
            .for_each(|machine| machine.rejects_pages.store(false, Ordering::SeqCst));
    };
    let client = backups(&nodes[0]).retry_timeout(LIMIT);
    tokio::join!(client.restore(&backup), recovering).0.unwrap();
    for machine in &machines {
        assert_eq!(stored(machine, P).len(), 16);
    }
    shutdown(nodes).await;
}

/// An application that cannot read the snapshots of [`Values`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum(u64);

impl State for Sum {
    type Op = u64;
    type Answer = u64;

    fn apply(&mut self, write: Write<u64>) -> u64 {
        self.0 += write.op;
        self.0
    }
}

/// Returns a node of [`Sum`] whose only partition has the sum 3.
async fn sum_of_three(machine: &Arc<Machine>) -> Replica<InMemory<Sum>> {
    let options = options(1, None).partitions(1).directory(machine.disk());
    let node = Replica::start(options, InMemory::default()).await.unwrap();
    node.write(P, 3).await.unwrap();
    node
}

/// Numbers that are their own routing keys. With `IS_CARELESS`, the state also keeps numbers that
/// belong to other partitions.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Numbers<const IS_CARELESS: bool>(Vec<u8>);

impl<const IS_CARELESS: bool> State for Numbers<IS_CARELESS> {
    type Op = u8;
    type Answer = ();

    fn apply(&mut self, write: Write<u8>) {
        self.0.push(write.op);
    }

    fn retain_keys(&mut self, belongs: &dyn Fn(&[u8]) -> bool) -> bool {
        self.0.retain(|number| belongs(&[*number]) || IS_CARELESS);
        true
    }
}

#[test]
fn check_store_finds_a_state_that_keeps_the_keys_of_other_partitions() {
    let careful = |_: &str| Ok(InMemory::<Numbers<false>>::default());
    check_store(careful, &[1, 2, 3], |numbers| numbers.0.clone()).unwrap();
    let careless = |_: &str| Ok(InMemory::<Numbers<true>>::default());
    let defect = check_store(careless, &[1, 2, 3], |numbers| numbers.0.clone()).unwrap_err();
    assert_eq!(defect.rule, "retain");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_that_would_lose_data_is_refused_before_anything_changes() {
    async fn refusal<T: State<Op: From<u8>>>() -> String {
        let start = async |count| {
            let options = options(1, None)
                .partitions(count)
                .directory(Machine::large().disk());
            Replica::start(options, InMemory::<T>::default())
                .await
                .unwrap()
        };
        let old = start(2).await;
        let backup = tempfile::tempdir().unwrap();
        // Some of these keys belong to the other partition.
        for number in 0..16 {
            old.write(P, number.into()).await.unwrap();
        }
        old.cluster()
            .admin()
            .backups()
            .backup(&backup)
            .await
            .unwrap();
        old.shutdown().await;
        let new = start(4).await;
        let error = new
            .cluster()
            .admin()
            .backups()
            .restore(&backup)
            .await
            .unwrap_err();
        assert_matches!(error, BackupError::Incompatible { .. });
        assert_eq!(new.cluster().list_data(""), []);
        new.shutdown().await;
        describe(&error)
    }
    let unsupported = Box::pin(refusal::<Sum>()).await;
    assert!(
        unsupported.contains("`State::retain_keys`"),
        "{unsupported}"
    );
    let stray = Box::pin(refusal::<Numbers<false>>()).await;
    assert!(
        stray.contains("partition 0 of the backup has a key that hashes to another"),
        "{stray}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backup_of_another_application_is_refused_before_anything_changes() {
    let backup = small_backup(1).await;
    let machine = Machine::large();
    let node = sum_of_three(&machine).await;
    let client = node.cluster().admin().backups().overwrite(true);
    let error = client.restore(&backup).await.unwrap_err();
    assert_matches!(error, BackupError::Incompatible { .. });
    assert!(describe(&error).contains("another application"), "{error}");
    assert_eq!(node.cluster().list_data(""), []);
    assert_eq!(node.read(P, Fresh::Latest, |sum| sum.0).await.unwrap(), 3);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_cannot_check_a_backup_keeps_its_data_when_it_rejects_it() {
    let backup = tempfile::tempdir().unwrap();
    let machine = Machine::large();
    let other = sum_of_three(&machine).await;
    other
        .cluster()
        .admin()
        .backups()
        .backup(&backup)
        .await
        .unwrap();
    other.shutdown().await;

    let machines = machines(2);
    let nodes = cluster(&machines, |options| options.partitions(1)).await;
    assert!(write(&nodes, 7, value(10)).await);
    let client = backups(&nodes[0]).overwrite(true);
    let error = describe(&client.restore(&backup).await.unwrap_err());
    assert!(error.starts_with("the restore is unfinished"), "{error}");
    assert!(error.contains("store rejects partition 0"), "{error}");
    nodes[0].cluster().delete_data(RESTORE_KEY).await.unwrap();
    assert_eq!(read(&nodes, 7).await, Some(10));
    for machine in &machines {
        assert_eq!(stored(machine, P), [7]);
    }
    assert!(write(&nodes, 8, value(10)).await);
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secured_cluster_needs_the_role_operate_and_its_backup_has_no_secrets() {
    let backup = small_backup(8).await;
    let machines = machines(2);
    let first = Arc::clone(&machines[0])
        .start(options(1, None).secure())
        .await;
    let join = options(2, Some(&first)).token(&first.cluster().join_token().unwrap());
    let nodes = [Arc::clone(&machines[1]).start(join).await, first];
    settled(&nodes).await;
    let node = nodes[1].cluster();
    let directory = tempfile::tempdir().unwrap();
    let token = node
        .admin()
        .create_token(Grant::Use(Permission::Data), "app")
        .await;
    let data = secured_http(&token.unwrap().to_string()).unwrap();
    let client = |http: HttpClient| BackupClient::new([node.address()]).http(http);
    for client in [client(HttpClient::default()), client(data.clone())] {
        for refused in [
            client.backup(&directory).await,
            client.restore(&backup).await,
        ] {
            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains("403 forbidden"), "{refused}");
        }
    }
    let snapshot = "/v1/backup/partitions/0";
    for (method, path) in [
        (Method::Get, "/v1/backup/data"),
        (Method::Post, snapshot),
        (Method::Put, snapshot),
        (Method::Put, "/v1/data/clusterkit:restore"),
        (Method::Put, "/v1/data/clusterkit:agent"),
    ] {
        let response = data
            .send(node.address(), HttpRequest::new(method, path))
            .await;
        assert_eq!(response.unwrap().status(), 403, "{method} {path}");
    }

    // This token is valid only on its own node.
    let operator = fs::read_to_string(machines[0].directory.path().join("operator")).unwrap();
    let operator = client(secured_http(operator.trim()).unwrap());
    operator.restore(&backup).await.unwrap();
    expect_small_backup(&nodes).await;
    backups(&nodes[0]).backup(&directory).await.unwrap();
    for file in fs::read_dir(&directory).unwrap() {
        let content = fs::read(file.unwrap().path()).unwrap();
        let content = String::from_utf8_lossy(&content);
        assert!(
            !content.contains("ck1_") && !content.contains("BEGIN"),
            "{content}"
        );
    }
    shutdown(nodes.into()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_format_1_is_restored() {
    let backup = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/backups/format-1");
    let nodes = cluster(&machines(1), |options| options.partitions(1)).await;
    let client = backups(&nodes[0]);
    let summary = client.restore(backup).await.unwrap();
    assert_eq!(summary.created_at, "2026-01-05T10:00:00Z");
    assert_eq!(read(&nodes, 5).await, Some(3));
    let node = nodes[0].cluster();
    assert_eq!(&*node.get_data("motd").unwrap().value, b"hello");
    assert_eq!(node.log_view().state.config().repair_delay_ms, 123_000);
    let written = nodes[0].write(P, (6, value(1))).await.unwrap();
    assert!(written.position.seq > 900, "{written:?}");
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_has_read_the_replaced_data_is_cancelled() {
    let backup = small_backup(1).await;
    let nodes = cluster(&machines(1), |options| options.partitions(1)).await;
    assert_eq!(read(&nodes, 0).await, None);
    let (started, has_started) = tokio::sync::oneshot::channel();
    let job = nodes[0].run_while_owned(P, async |owned| {
        started
            .send(owned.read(|values| values.0.len()).await)
            .unwrap();
        std::future::pending::<()>().await;
    });
    let restoring = async {
        assert_eq!(has_started.await.unwrap().unwrap(), 0);
        backups(&nodes[0]).restore(&backup).await.unwrap();
    };
    let (ended, ()) = tokio::join!(tokio::time::timeout(LIMIT, job), restoring);
    assert_matches!(ended, Ok(Err(Error::RestoreInProgress)));
    let next = nodes[0].run_while_owned(P, async |owned| owned.read(|values| values.0.len()).await);
    assert_eq!(next.await.unwrap().unwrap(), 16);
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_was_taken_over_changes_nothing_more() {
    let stale = small_backup(16).await;
    let current = tempfile::tempdir().unwrap();
    let machines = machines(1);
    let nodes = cluster(&machines, |options| options.partitions(16)).await;
    let node = nodes[0].cluster();
    assert!(write(&nodes, 100, value(1)).await);
    backups(&nodes[0]).backup(&current).await.unwrap();
    node.set_data("foreign", &b"x"[..]).await.unwrap();
    let overwriting = || watched(backups(&nodes[0]).overwrite(true), BackupPhase::Restoring);
    let (first, has_begun) = overwriting();
    let mut stalled = pin!(first.restore(&stale));
    tokio::select! {
        biased;
        () = has_begun => {}
        ended = &mut stalled => panic!("{ended:?}"),
    }
    let (second, has_begun) = overwriting();
    tokio::select! {
        biased;
        () = has_begun => {}
        ended = second.restore(&current) => panic!("{ended:?}"),
    }
    let marker = node.get_data(RESTORE_KEY).unwrap();
    let error = describe(&stalled.await.unwrap_err());
    assert!(error.ends_with("another run has taken over"), "{error}");
    assert_eq!(node.get_data(RESTORE_KEY), Some(marker));
    assert_eq!(stored(&machines[0], PartitionId(15)), [0; 0]);

    // The marker remembers that this restore overwrites.
    backups(&nodes[0]).restore(&current).await.unwrap();
    let keys = (0..16).flat_map(|number| stored(&machines[0], PartitionId(number)));
    assert_eq!(keys.collect::<Vec<_>>(), [100]);
    assert_eq!(node.list_data(""), []);
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_is_lost_during_a_restore_is_sent_again() {
    let backup = small_backup(16).await;
    let port = ReservedPort::any();
    let directory = tempfile::tempdir().unwrap();
    let start = async || {
        let options = Options::new("node-1", port.address()).profile(Profile::Wan);
        let options = options.partitions(16).data_dir(directory.path());
        let node = Replica::start_in_memory(options, InMemory::<Values>::default());
        node.await.unwrap()
    };
    let node = start().await;
    let (client, has_begun) = watched(BackupClient::new([port.address()]), BackupPhase::Restoring);
    let mut restore = pin!(client.restore(&backup));
    tokio::select! {
        biased;
        () = has_begun => node.shutdown().await,
        ended = &mut restore => panic!("{ended:?}"),
    }
    let node = start().await;
    restore.await.unwrap();
    let found = node.read(P, Fresh::Latest, |values| values.0.len()).await;
    assert_eq!(found.unwrap(), 1);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_replication_prevents_a_restore_before_it_changes_anything() {
    let backup = small_backup(8).await;
    let bare = tempfile::tempdir().unwrap();
    let machines = machines(2);
    let first = options(1, None).replication_factor(1);
    let other = ClusterKit::start(first.directory(machines[0].disk()))
        .await
        .unwrap();
    other.wait_settled(LIMIT).await.unwrap();
    // With balancing paused, this node keeps all partitions.
    other
        .admin()
        .pause(clusterkit::admin::Work::Balance, "")
        .await
        .unwrap();
    let second = options(2, None).join(other.address());
    let nodes = vec![Arc::clone(&machines[1]).start(second).await];
    let client = backups(&nodes[0]).overwrite(true);
    let client = client.retry_timeout(std::time::Duration::from_secs(1));
    let refused = client.restore(&backup).await;
    assert_matches!(refused, Err(BackupError::Request(_)));
    let refused = other.admin().backups().backup(&bare).await;
    assert!(matches!(refused, Err(BackupError::NoApplicationData)));
    let backups_of_other = other.admin().backups().cluster_only(true);
    backups_of_other.backup(&bare).await.unwrap();
    let refused = client.restore(&bare).await.unwrap_err().to_string();
    assert!(
        refused.starts_with("the backup has no partitions"),
        "{refused}"
    );
    assert_eq!(nodes[0].cluster().list_data(""), []);
    tokio::join!(other.shutdown(), shutdown(nodes));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_partitions_are_sent_once() {
    let backup = small_backup(64).await;
    let nodes = cluster(&machines(1), |options| options.partitions(64)).await;
    let (sender, progress) = watch::channel(BackupProgress::default());
    let client = backups(&nodes[0]).on_progress(move |update| _ = sender.send_replace(update));
    let bytes = client.restore(&backup).await.unwrap().bytes;
    // More than half of the bytes are those of empty partitions. The margin is for retries.
    let sent = progress.borrow().bytes;
    assert!(sent < bytes * 5 / 4, "sent {sent} of {bytes} bytes");
    shutdown(nodes).await;
}
