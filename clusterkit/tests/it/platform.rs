//! Nodes that a platform starts, stops and configures, without an operator.

use std::time::Duration;

use clusterkit::options::Profile;
use clusterkit::{ClusterKit, Options};
use futures_util::future::join_all;

use crate::ready::check;
use crate::support::{LIMIT, Nodes, STEADY, is_settled, options, wait_until};

fn ephemeral(options: Options) -> Options {
    options.partitions(8).profile(STEADY).ephemeral(true)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ephemeral_nodes_without_ids_shrink_to_one_that_serves_alone() {
    let mut cluster = Nodes::none();
    for _ in 0..4 {
        cluster.add("", ephemeral).await.unwrap();
    }
    cluster.settled().await;
    let last = cluster.nodes.pop().unwrap();
    check(&last, "/v1/ready?synced=true", 200, &[]).await;
    cluster.stop().await;
    wait_until("one node has all partitions", || is_settled(&last, 1)).await;
    last.set_data("alone", &b"1"[..]).await.unwrap();
    last.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ephemeral_nodes_that_all_stop_do_not_wait_for_each_other() {
    let cluster = Nodes::form_with(3, ephemeral).await;
    tokio::time::timeout(LIMIT, cluster.stop()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_have_left_in_a_scale_in_join_again_on_their_directories() {
    let mut cluster = Nodes::steady(6, 16).await;
    let surplus = cluster.nodes.split_off(3);
    let delete = async |node: &ClusterKit| {
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        while node.prestop(None).await.is_some() {
            ticks.tick().await;
        }
        check(node, "/v1/ready", 503, &[]).await;
        node.shutdown().await;
    };
    let deleted = join_all(surplus.iter().map(delete));
    tokio::time::timeout(LIMIT, deleted).await.unwrap();
    cluster.settled().await;
    for index in 3..6 {
        let again = options(&format!("node-{}", index + 1), cluster.dir(index));
        let again = again.profile(STEADY).join(cluster.nodes[0].address());
        cluster.nodes.push(ClusterKit::start(again).await.unwrap());
    }
    cluster.settled().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forgotten_node_of_a_secured_cluster_joins_again_with_its_token() {
    let token = clusterkit::admin::Token::generate(clusterkit::admin::Grant::Join).unwrap();
    let hasty = |options: Options| {
        let options = options.partitions(8).token(&token).profile(Profile::Lan);
        options
            .repair_delay(Duration::ZERO)
            .forget_delay(Duration::ZERO)
    };
    let mut cluster = Nodes::form_with(4, hasty).await;
    let forgotten = cluster.nodes.remove(3);
    forgotten.shutdown().await;
    cluster.settled().await;
    let again = hasty(options("node-4", cluster.dir(3))).join(cluster.nodes[0].address());
    cluster.nodes.push(ClusterKit::start(again).await.unwrap());
    cluster.settled().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edited_option_takes_effect_or_the_status_gives_the_command() {
    let mut cluster = Nodes::form(1, 8).await;
    let restart = async |cluster: &mut Nodes, change: fn(Options) -> Options| {
        cluster.stop().await;
        let edited = change(options("node-1", cluster.dir(0)));
        cluster.nodes[0] = ClusterKit::start(edited).await.unwrap();
    };
    restart(&mut cluster, |options| {
        options.zone("a").replication_factor(2)
    })
    .await;
    let has_zone = || {
        cluster.nodes[0]
            .topology()
            .nodes()
            .iter()
            .all(|node| &*node.zone == "a")
    };
    wait_until("the node has its first zone", has_zone).await;
    let command = "`clusterkit config replication_factor=2`";
    check(&cluster.nodes[0], "/v1/status", 200, &[command]).await;

    restart(&mut cluster, |options| options.zone("b").weight(2)).await;
    let commands = [
        "clusterkit set node-1 --zone",
        "clusterkit set node-1 --weight 2",
    ];
    check(&cluster.nodes[0], "/v1/status", 200, &commands).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_pod_waits_for_its_successor() {
    let pod = |options| ephemeral(options).kubernetes(true);
    let mut cluster = Nodes::form_with(1, pod).await;
    let last = cluster.nodes[0].clone();
    last.set_data("kept", &b"1"[..]).await.unwrap();
    assert!(last.prestop(None).await.is_some());
    let ((), added) = tokio::join!(last.shutdown(), cluster.add("", ephemeral));
    added.unwrap();
    wait_until("the successor has all partitions", || {
        is_settled(&cluster.nodes[1], 1)
    })
    .await;
    check(&cluster.nodes[1], "/v1/data/kept", 200, &[]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_warns_of_a_regenerated_token() {
    let directory = tempfile::tempdir().unwrap();
    for is_regenerated in [false, true] {
        let token = clusterkit::admin::Token::generate(clusterkit::admin::Grant::Join).unwrap();
        let node = ClusterKit::start(options("node-1", directory.path()).token(&token))
            .await
            .unwrap();
        let warnings = node.status_document().warnings.join("; ");
        assert_eq!(warnings.contains("TOKEN"), is_regenerated, "{warnings}");
        node.shutdown().await;
    }
}
