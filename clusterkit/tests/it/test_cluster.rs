//! The cluster that applications use in their own tests.

use clusterkit::ClusterKit;
use clusterkit::cluster::Instant;
use clusterkit::options::{Clock, SystemClock};
use clusterkit::testing::TestCluster;

use crate::support::{steady_cluster, wait_until};

/// Other tests run concurrently with this one, so it only prints how long the start took.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::print_stderr, reason = "`--no-capture` shows it")]
async fn a_new_test_cluster_is_ready() {
    let clock = SystemClock::new();
    let cluster = steady_cluster(3, |options| options).await;
    eprintln!(
        "three nodes are ready after {:?}",
        clock.now().saturating_since(Instant::ZERO)
    );
    assert!(cluster.running().all(ClusterKit::is_ready));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_cluster_loses_a_node_its_network_and_its_data_survives() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    cluster.node(1).set_data("a", &b"1"[..]).await.unwrap();
    cluster.kill(1).await;
    cluster.settled().await;
    cluster.node(2).set_data("b", &b"2"[..]).await.unwrap();
    cluster.restart(1).await.unwrap();
    cluster.settled().await;
    let first = cluster.node(1);
    assert!(first.get_data("a").is_some() && first.get_data("b").is_some());

    cluster.partition_network(&[1]);
    wait_until("a node alone is not ready", || !first.is_ready()).await;
    cluster.node(2).read_barrier().await.unwrap();
    assert!(cluster.node(2).set_data("c", &b"3"[..]).await.is_ok());
    cluster.heal_network();
    cluster.settled().await;
    let first = cluster.node(1);
    first.read_barrier().await.unwrap();
    assert!(first.get_data("c").is_some());

    assert_eq!(cluster.add().await.unwrap(), 4);
    cluster.settled().await;
    cluster.stop(2).await;
    cluster.settled().await;
    assert_eq!(cluster.running().count(), 3);
    cluster.shutdown().await;
}
