//! Whole nodes on a real etcd. `cargo xtask cluster-test --control-plane etcd` tests the faults of
//! etcd and of processes.

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use clusterkit::admin::{Grant, Permission};
use clusterkit::error::{JoinError, StartError, describe};
use clusterkit::etcd::{Etcd, EtcdSource};
use clusterkit::id::PartitionId;
use clusterkit::options::{Profile, Volatile};
use clusterkit::testing::TestCluster;
use clusterkit::{ClusterKit, Hooks, Options};
use clusterkit_http::api::v1::{RecoveryRequest, StatusDocument};
use clusterkit_http::client::{HttpClient, HttpRequest};
use futures_util::future::join_all;
use tempfile::tempdir;

use crate::etcd_server::EtcdServer;
use crate::rotation::metric;
use crate::stores::Labelled;
use crate::support::{LIMIT, Nodes, copy_files, is_settled, options, wait_until};

fn etcd() -> (EtcdServer, Etcd) {
    let server = EtcdServer::start(1, &[]).unwrap();
    let etcd = Etcd::new(server.endpoints());
    (server, etcd)
}

/// Returns the options of a node without seeds.
fn on(etcd: &Etcd, id: &str, dir: &Path) -> Options {
    let options = options(id, dir).cluster_name("clusterkit-cluster");
    options.partitions(8).control_plane(etcd.clone())
}

async fn status(node: &ClusterKit) -> StatusDocument {
    let client = HttpClient::default();
    let response = client.send(node.address(), HttpRequest::get("/v1/status"));
    response.await.unwrap().json(node.address()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_nodes_that_start_at_once_without_seeds_form_one_cluster() {
    let (_server, etcd) = etcd();
    let dirs = Vec::from_iter((0..10).map(|_| tempdir().unwrap()));
    let start = |(number, dir): (usize, &tempfile::TempDir)| {
        let options = on(&etcd, &format!("node-{number}"), dir.path());
        ClusterKit::start(options.expect(10).profile(Profile::Wan))
    };
    let nodes = join_all(dirs.iter().enumerate().map(start)).await;
    let nodes = Vec::from_iter(nodes.into_iter().map(Result::unwrap));
    for node in &nodes {
        node.wait_settled(LIMIT).await.unwrap();
        assert_eq!(node.cluster().id, nodes[0].cluster().id);
        assert_eq!(node.topology().nodes().len(), 10);
    }
    let status = status(&nodes[3]).await;
    assert_eq!(status.control_plane.name, "etcd");
    assert_eq!((&*status.state, status.quorum.voters.len()), ("healthy", 0));
    let spare = (status.may_fail.nodes, &*status.may_fail.limited_by);
    assert_eq!((spare, status.quorum.standbys.len()), ((2, "copies"), 5));

    let source = EtcdSource::new(&etcd, &nodes[0].cluster().name).unwrap();
    let client = source.into_builder().connect().await.unwrap();
    let is_current = || client.topology().epoch() == nodes[0].topology().epoch();
    wait_until("a client has the topology from etcd", is_current).await;
    join_all(nodes.iter().map(ClusterKit::shutdown)).await;
}

#[tokio::test]
async fn a_new_node_needs_the_name_of_its_cluster() {
    let (_server, etcd) = etcd();
    let dir = tempdir().unwrap();
    let refused = ClusterKit::start(options("node-1", dir.path()).control_plane(etcd)).await;
    assert!(describe(&refused.unwrap_err()).contains("CLUSTERKIT_CLUSTER_NAME"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_nodes_takes_over_from_the_leader() {
    let (_server, etcd) = etcd();
    let on_etcd = move |_, options: Options| {
        let options = options.partitions(8).profile(Profile::Lan);
        options
            .cluster_name("clusterkit-cluster")
            .control_plane(etcd.clone())
    };
    let mut cluster = TestCluster::start_with(2, on_etcd).await.unwrap();
    let victim = 1 + usize::from(cluster.node(2).log_view().leadership.is_leader);
    cluster.kill(victim).await;
    let survivor = cluster.node(3 - victim).clone();
    let owns_all = || (0..8).all(|number| survivor.ownership(PartitionId(number)).is_ok());
    wait_until("the survivor owns every partition", owns_all).await;
    survivor.set_data("alone", &b"yes"[..]).await.unwrap();

    cluster.restart(victim).await.unwrap();
    cluster.settled().await;
    assert!(cluster.node(victim).get_data("alone").is_some());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_durable_data_survives_the_loss_of_every_directory() {
    let (_server, etcd) = etcd();
    let lost = tempdir().unwrap();
    let new = tempdir().unwrap();
    let first = ClusterKit::start(on(&etcd, "node-1", lost.path()).store(Volatile));

    let first = first.await.unwrap();
    first.wait_settled(LIMIT).await.unwrap();
    first.set_data("kept", &b"in etcd"[..]).await.unwrap();
    first.shutdown().await;

    let other_size = on(&etcd, "node-1", new.path()).partitions(16);
    let refused = ClusterKit::start(other_size).await.unwrap_err();
    let is_mismatch = matches!(refused, StartError::Join(JoinError::Mismatch { .. }));
    assert!(is_mismatch, "{refused:?}");

    let second = ClusterKit::start(on(&etcd, "node-1", new.path()).store(Volatile));
    let second = second.await.unwrap();
    second.wait_ready(LIMIT).await.unwrap();
    assert_eq!(second.cluster().id, first.cluster().id);
    assert!(second.get_data("kept").is_some());
    wait_until("the new node has every partition", || {
        is_settled(&second, 1)
    })
    .await;
    second.shutdown().await;
}

/// The directory and the store of a node.
struct Volume(tempfile::TempDir, Labelled);

impl Volume {
    fn new() -> Self {
        Self(tempdir().unwrap(), Labelled::default())
    }

    fn of(&self, etcd: &Etcd, id: &str) -> Options {
        let hooks = Hooks::new().on_partition_change(async |_| Ok(()));
        on(etcd, id, self.0.path())
            .store(self.1.clone())
            .hooks(hooks)
    }
}

/// Returns why a node gives up after one attempt to join.
async fn refusal(options: Options) -> String {
    let started = ClusterKit::start(options.join_timeout(Duration::from_secs(1))).await;
    describe(&started.unwrap_err())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_nodes_do_not_take_over_a_cluster_with_data() {
    let (_server, etcd) = etcd();
    let intact = Volume::new();
    let unmounted = Volume::new();
    let foreign = tempdir().unwrap();
    let first = ClusterKit::start(intact.of(&etcd, "node-1")).await.unwrap();
    first.wait_settled(LIMIT).await.unwrap();
    first.shutdown().await;

    // The second node belongs to another deployment, which stores nothing.
    let (wrong_volume, same_name) = tokio::join!(
        refusal(unmounted.of(&etcd, "node-1")),
        refusal(on(&etcd, "web-1", foreign.path()))
    );
    for text in [wrong_volume, same_name] {
        assert!(
            text.contains("data on other directories (node-1)"),
            "{text}"
        );
    }
    let again = ClusterKit::start(intact.of(&etcd, "node-1")).await.unwrap();
    wait_until("it has its partitions", || is_settled(&again, 1)).await;
    let member = |node: &ClusterKit| node.topology().nodes()[0].raft_id;
    assert_eq!(member(&again), member(&first));
    again.shutdown().await;
}

/// Starts two nodes with `copies` replicas, and stops the second one.
async fn survivor_of_two(etcd: &Etcd, volumes: [&Volume; 2], copies: u32) -> ClusterKit {
    let start = |volume: &Volume, id| {
        ClusterKit::start(volume.of(etcd, id).replication_factor(copies).expect(2))
    };
    let started = tokio::try_join!(start(volumes[0], "node-1"), start(volumes[1], "node-2"));
    let (survivor, stopped) = started.unwrap();
    wait_until("the placement", || is_settled(&survivor, 2)).await;
    stopped.shutdown().await;
    survivor
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_replaces_the_last_holder_of_data_only_after_its_removal() {
    let (_server, etcd) = etcd();
    let [own, lost, empty] = [(); 3].map(|()| Volume::new());
    let leader = survivor_of_two(&etcd, [&own, &lost], 1).await;
    let text = refusal(empty.of(&etcd, "node-2")).await;
    assert!(
        text.contains("`clusterkit remove node-2 --force`"),
        "{text}"
    );

    let id = "node-2".parse().unwrap();
    leader.admin().remove(&id, true).await.unwrap();
    let new = ClusterKit::start(empty.of(&etcd, "node-2")).await.unwrap();
    wait_until("every partition has a primary", || is_settled(&new, 2)).await;
    new.shutdown().await;
    let text = refusal(lost.of(&etcd, "node-2")).await;
    assert!(text.contains("Keep this data directory"), "{text}");
    leader.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_replaced_without_a_loss_returns_on_its_old_directory() {
    let (_server, etcd) = etcd();
    let [own, intact, empty] = [(); 3].map(|()| Volume::new());
    let leader = survivor_of_two(&etcd, [&own, &intact], 2).await;
    for volume in [empty, intact] {
        let node = ClusterKit::start(volume.of(&etcd, "node-2")).await.unwrap();
        wait_until("it has every partition", || is_settled(&node, 2)).await;
        node.shutdown().await;
    }
    leader.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_continues_from_intact_directories_after_a_takeover() {
    let (server, etcd) = etcd();
    let [intact, empty] = [(); 2].map(|()| tempdir().unwrap());
    // The application has not declared a store, so nothing protects its data.
    let options = |dir: &tempfile::TempDir| {
        let hooks = Hooks::new().on_partition_change(async |_| Ok(()));
        on(&etcd, "node-1", dir.path()).stateless().hooks(hooks)
    };
    for (dir, key) in [(&intact, "before"), (&empty, "after")] {
        let node = ClusterKit::start(options(dir)).await.unwrap();
        wait_until("it has every partition", || is_settled(&node, 1)).await;
        node.set_data(key, &b"yes"[..]).await.unwrap();
        node.shutdown().await;
    }
    let text = refusal(options(&intact)).await;
    assert!(text.contains("run `clusterkit recover`"), "{text}");

    let deleted = server.etcdctl(&["del", "--prefix", "/clusterkit/"]);
    deleted.unwrap();
    let node = ClusterKit::start(options(&intact)).await.unwrap();
    let request = HttpRequest::post("/v1/recovery").json_body(&RecoveryRequest::new(Vec::new()));
    let response = HttpClient::default().send(node.address(), request).await;
    assert!(response.unwrap().is_success());
    node.wait_ready(LIMIT).await.unwrap();
    assert!(node.get_data("before").is_some() && node.get_data("after").is_none());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secured_cluster_admits_nodes_after_its_founder_has_left() {
    let (_server, etcd) = etcd();
    let dirs = [(); 3].map(|()| tempdir().unwrap());
    let founder = ClusterKit::start(on(&etcd, "node-1", dirs[0].path()).secure());
    let founder = founder.await.unwrap();
    let token = founder.join_token().unwrap();
    let second = ClusterKit::start(on(&etcd, "node-2", dirs[1].path()).token(&token));
    let second = second.await.unwrap();
    second.wait_settled(LIMIT).await.unwrap();
    let reader = founder
        .admin()
        .create_token(Grant::Use(Permission::Read), "reader");
    let reader = reader.await.unwrap();
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    while metric(&second, &reader, "clusterkit_authority_copies").await == 0 {
        ticks.tick().await;
    }
    founder.leave().await.unwrap();
    founder.shutdown().await;

    let third = || on(&etcd, "node-3", dirs[2].path());
    let plain = ClusterKit::start(third().join_timeout(Duration::from_secs(1))).await;
    assert_matches!(plain, Err(StartError::Join(_)));
    let third = ClusterKit::start(third().token(&token)).await.unwrap();
    wait_until("both nodes have every partition", || is_settled(&third, 2)).await;
    join_all([second.shutdown(), third.shutdown()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_and_etcd_refuse_each_others_directories_and_nodes() {
    let (_server, etcd) = etcd();
    let [of_raft, of_etcd] = [(); 2].map(|()| tempdir().unwrap());
    let node = ClusterKit::start(options("node-1", of_raft.path())).await;
    node.unwrap().shutdown().await;
    let refused = ClusterKit::start(on(&etcd, "node-1", of_raft.path())).await;
    let text = describe(&refused.unwrap_err());
    assert!(
        text.contains("on raft, but this node is configured for etcd"),
        "{text}"
    );

    let mut cluster = Nodes::none();
    let node = ClusterKit::start(on(&etcd, "node-1", of_etcd.path())).await;
    cluster.nodes.push(node.unwrap());
    let impatient = |options: Options| options.join_timeout(Duration::from_secs(2));
    let text = describe(&cluster.add("node-2", impatient).await.unwrap_err());
    assert!(
        text.contains("control plane of this cluster is etcd"),
        "{text}"
    );
    assert_eq!(cluster.nodes[0].topology().nodes().len(), 1);
    cluster.stop().await;

    let refused = ClusterKit::start(options("node-1", of_etcd.path())).await;
    let text = describe(&refused.unwrap_err());
    assert!(
        text.contains("on etcd, but this node is configured for raft"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_directory_is_refused_while_the_original_runs_and_rejoins_afterwards() {
    let (_server, etcd) = etcd();
    let [original, copy] = [(); 2].map(|()| tempdir().unwrap());
    let start = |dir| ClusterKit::start(on(&etcd, "node-1", dir));
    start(original.path()).await.unwrap().shutdown().await;
    copy_files(original.path(), copy.path());
    let running = start(original.path()).await.unwrap();
    running.wait_ready(LIMIT).await.unwrap();
    running.set_data("later", &b"yes"[..]).await.unwrap();
    let refused = start(copy.path()).await;
    assert_matches!(refused, Err(StartError::Copy { .. }));
    running.shutdown().await;

    // The copy is marked only if the first process recorded its address before it ended, so the
    // file may not exist.
    drop(std::fs::remove_file(copy.path().join("clusterkit.copy")));
    let restored = start(copy.path()).await.unwrap();
    restored.wait_ready(LIMIT).await.unwrap();
    assert!(restored.get_data("later").is_some());
    assert_eq!(restored.topology().nodes().len(), 1);
    restored.shutdown().await;
}
