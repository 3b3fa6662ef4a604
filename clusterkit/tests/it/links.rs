//! Tests of two nodes that do not reach each other, while a third one reaches both.

use clusterkit::ClusterKit;
use clusterkit::ownership::NoToken;
use clusterkit::testing::TestCluster;

use crate::support::{steady_cluster, wait_until};

fn leads(node: &ClusterKit) -> bool {
    node.log_view().leadership.is_leader
}

/// Returns whether `node` has an ownership token for any partition.
fn owns(node: &ClusterKit) -> bool {
    let mut partitions = node.topology().partitions();
    partitions.any(|partition| node.ownership(partition).is_ok())
}

/// Forms a cluster of three nodes. Every node owns partitions.
async fn form() -> TestCluster {
    let cluster = steady_cluster(3, |options| options.partitions(16)).await;
    wait_until("every node has a token", || cluster.running().all(owns)).await;
    cluster
}

/// Returns the number of the leader, as soon as there is one.
async fn leader(cluster: &TestCluster) -> usize {
    let find = || (1..=3).find(|&number| leads(cluster.node(number)));
    let mut found = None;
    wait_until("there is a leader", || {
        found = find();
        found.is_some()
    })
    .await;
    found.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_03_a_node_that_only_the_leader_does_not_hear_is_not_marked_down() {
    let cluster = form().await;
    let all_vote = || {
        cluster
            .running()
            .all(|node| node.metrics().log.voters.len() == 3)
    };
    wait_until("all three vote", all_vote).await;

    let leader = leader(&cluster).await;
    let [unheard, other] = [0, 1].map(|step| (leader + step) % 3 + 1);
    cluster.cut_link(leader, unheard);
    cluster.cut_link(unheard, leader);
    // The leader does not hear the node, but another member does, so it transfers leadership.
    wait_until(
        "the node that reaches both others leads, and every node has a token",
        || leads(cluster.node(other)) && cluster.running().all(owns),
    )
    .await;
    let written = cluster.node(unheard).set_data("from", &b"it"[..]).await;
    written.unwrap();
    let leader = cluster.node(leader);
    leader.read_barrier().await.unwrap();
    assert!(leader.get_data("from").is_some());
    let state = &leader.log_view().state;
    let fell = state
        .nodes()
        .filter(|node| state.outages(node.raft_id).is_some());
    assert_eq!(fell.count(), 0);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_survives_a_short_break_in_the_connection_to_the_leader() {
    let cluster = form().await;
    let leader = leader(&cluster).await;
    let number = leader % 3 + 1;
    let follower = cluster.node(number);
    let token = follower
        .topology()
        .partitions()
        .find_map(|at| follower.ownership(at).ok())
        .unwrap();
    let partition = token.partition();
    let break_link = async || {
        // Leadership may have moved.
        (1..=3).for_each(|other| cluster.cut_link(number, other));
        let is_over = || follower.ownership(partition) == Err(NoToken::LeaseExpired);
        wait_until("the lease is over", is_over).await;
        cluster.heal_network();
    };
    let written = follower
        .guard(partition, async |_| {
            break_link().await;
            // A write that is nested in the write waits for the lease, too.
            let inner = follower.guard(partition, async |token| token.epoch());
            let inner = inner.await;
            break_link().await;
            inner
        })
        .await;
    assert_eq!(written, Ok(Ok(token.epoch())));
    cluster.shutdown().await;
}
