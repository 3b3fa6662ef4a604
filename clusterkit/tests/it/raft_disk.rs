//! Nodes whose Raft store hangs, fails, or was restored from a backup.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::id::NodeId;
use clusterkit::{ClusterKit, Options};
use clusterkit_core::id::RaftId;
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_raft::storage::DATABASE_FILE;
use futures_util::future::join_all;

use crate::faulty_storage::FaultyStorage;
use crate::support::{LIMIT, Nodes, wait_until};

fn leads(node: &ClusterKit) -> bool {
    node.log_view().leadership.is_leader
}

fn raft_id(seen_by: &ClusterKit, node: &NodeId) -> RaftId {
    let view = seen_by.log_view();
    view.state.node_by_id(node.as_str()).unwrap().raft_id
}

async fn until_three_voters(cluster: &Nodes) {
    let knows = |node: &ClusterKit| node.metrics().log.voters.len() == 3;
    wait_until("all nodes vote", || cluster.nodes.iter().all(knows)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_hangs_gives_up_its_roles_until_the_disk_recovers() {
    let mut cluster = Nodes::none();
    let disks: [Arc<FaultyStorage>; 3] = Default::default();
    for (id, disk) in ["node-1", "node-2", "node-3"].into_iter().zip(&disks) {
        let options = |options: Options| options.partitions(8).storage(disk.clone());
        cluster.add(id, options).await.unwrap();
    }
    // The application's storage may notice the hang first.
    for reported in [None, Some("the WAL hangs")] {
        cluster.settled().await;
        until_three_voters(&cluster).await;
        let mut found = None;
        wait_until("a node leads", || {
            found = cluster.nodes.iter().position(leads);
            found.is_some()
        })
        .await;
        let at = found.unwrap();
        let stalled = &cluster.nodes[at];
        let other = &cluster.nodes[(at + 1) % 3];
        let id = raft_id(other, stalled.node_id());
        disks[at].hang(true);
        stalled.set_storage_fault(reported);
        // Write something, because an idle log needs no fsync. The outcome of the write does not
        // matter.
        let _ = other.set_data("key", &b"value"[..]).await;

        let reason = reported.unwrap_or("an fsync of the Raft log hangs");
        wait_until("the others own all partitions and know why", || {
            let view = other.log_view();
            let told = view.state.unhealthy_report(id);
            let others = cluster
                .nodes
                .iter()
                .filter(|node| node.node_id() != stalled.node_id());
            let is_owned = |at| others.clone().any(|node| node.ownership(at).is_ok());
            told.is_some_and(|report| report.reason.contains(reason))
                && view.topology.partitions().all(is_owned)
                && view.leadership.leader.is_some_and(|leader| leader != id)
                && !leads(stalled)
        })
        .await;
        let unready = stalled.wait_ready(Duration::ZERO).await.unwrap_err();
        assert!(unready.to_string().contains(reason), "{unready}");
        disks[at].hang(false);
        stalled.set_storage_fault(None);
        wait_until("it is healthy again", || {
            other.log_view().state.may_be_primary(id)
        })
        .await;
    }
    cluster.settled().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_until_signal_returns_the_error_of_a_failed_raft_store() {
    let mut cluster = Nodes::none();
    let disk = Arc::<FaultyStorage>::default();
    let options = |options: Options| options.storage(disk.clone());
    cluster.add("node-1", options).await.unwrap();
    let node = &cluster.nodes[0];
    disk.fails.store(true, Ordering::SeqCst);
    node.set_data("key", &b"value"[..]).await.unwrap_err();
    let ended = tokio::time::timeout(LIMIT, node.run_until_signal()).await;
    let error = ended.unwrap().unwrap_err().to_string();
    assert!(error.contains("is not writable"), "{error}");
}

fn back_up(directory: &Path) -> impl Fn() + use<> {
    let file = directory.join(DATABASE_FILE);
    let backup = fs::read(&file).unwrap();
    move || fs::write(&file, &backup).unwrap()
}

/// Starts the stopped node `at` again.
async fn restart(cluster: &Nodes, at: usize, options: fn(Options) -> Options) -> ClusterKit {
    let node = &cluster.nodes[at];
    let again = Options::new(node.node_id().as_str(), node.address());
    let again = again.data_dir(cluster.dir(at)).join_timeout(2 * LIMIT);
    ClusterKit::start(options(again)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_restored_from_a_volume_snapshot_rejoins_as_a_new_member() {
    let mut cluster = Nodes::steady(3, 8).await;
    until_three_voters(&cluster).await;
    let at = cluster.nodes.iter().position(|node| !leads(node)).unwrap();
    let follower = cluster.nodes[at].clone();
    let other = cluster.nodes[(at + 1) % 3].clone();
    let before = raft_id(&other, follower.node_id());
    // A copy that no write has overlapped is as good as a snapshot.
    let files = [DATABASE_FILE, "clusterkit.wal"].map(|name| cluster.dir(at).join(name));
    let mut snapshot = Default::default();
    wait_until("the files are at rest", || {
        let earlier = std::mem::replace(
            &mut snapshot,
            files.each_ref().map(|file| fs::read(file).unwrap()),
        );
        earlier == snapshot
    })
    .await;
    follower.set_data("key", &b"value"[..]).await.unwrap();
    follower.shutdown().await;
    for (file, content) in files.iter().zip(snapshot) {
        fs::write(file, content).unwrap();
    }

    cluster.nodes[at] = restart(&cluster, at, |options| {
        options.profile(clusterkit::options::Profile::Wan)
    })
    .await;
    cluster.settled().await;
    assert_ne!(raft_id(&other, follower.node_id()), before);
    assert!(cluster.nodes[at].get_data("key").is_some());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_restored_from_rolling_backups_name_the_command_that_recovers_them() {
    let mut cluster = Nodes::form(3, 8).await;
    let mut backups = Vec::new();
    for at in 0..3 {
        until_three_voters(&cluster).await;
        let written = cluster.nodes[at].set_data(format!("before-{at}"), &b"backup"[..]);
        written.await.unwrap();
        cluster.nodes[at].shutdown().await;
        backups.push(back_up(cluster.dir(at)));
        cluster.nodes[at] = restart(&cluster, at, |options| options).await;
        cluster.settled().await;
    }
    let members = |node: &ClusterKit| {
        node.nodes()
            .iter()
            .map(|member| member.raft_id)
            .collect::<Vec<_>>()
    };
    let before = members(&cluster.nodes[0]);
    cluster.stop().await;
    backups.iter().for_each(|restore| restore());

    let newest = restart(&cluster, 2, |options| options).await;
    let older = join_all([0, 1].map(|at| restart(&cluster, at, |options| options)));
    let operator = async {
        let http = HttpClient::default();
        let command = format!("`clusterkit recover --connect {}`", newest.address());
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        loop {
            ticks.tick().await;
            let ready = http.send(cluster.nodes[0].address(), HttpRequest::get("/v1/ready"));
            if let Ok(ready) = ready.await
                && String::from_utf8_lossy(ready.body()).contains(&command)
            {
                break;
            }
        }
        let order = HttpRequest::post("/v1/recovery").body(Bytes::from(r#"{"lost":[]}"#));
        let order = order.header("content-type", "application/json");
        let ordered = http.send(newest.address(), order).await.unwrap();
        assert_eq!(ordered.status(), 200, "{:?}", ordered.body());
        newest.run_until_signal().await.unwrap_err();
        restart(&cluster, 2, |options| options).await
    };
    let recovering = tokio::time::timeout(2 * LIMIT, async { tokio::join!(older, operator) });
    let (mut nodes, newest) = Box::pin(recovering).await.unwrap();
    nodes.push(newest);
    cluster.nodes = nodes;
    cluster.settled().await;
    for node in &cluster.nodes {
        assert_eq!(members(node), before, "every node keeps its data");
        assert_eq!(node.list_data("before-").len(), 3);
    }
    cluster.stop().await;
}
