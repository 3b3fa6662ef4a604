//! Tests of ownership tokens in a running cluster: each partition has one owner, and gets a new
//! owner only after the lease of the previous one has ended.

use std::assert_matches;

use clusterkit::cluster::NodeStatus;
use clusterkit::error::GuardError;
use clusterkit::ownership::{NoToken, OwnershipToken};
use clusterkit::{ClusterKit, Options};

use crate::support::{Nodes, wait_until};

/// Returns the nodes that hold a token, for each partition.
fn owners(nodes: &[ClusterKit]) -> Vec<Vec<(usize, OwnershipToken)>> {
    let partitions = nodes[0].topology().partitions().collect::<Vec<_>>();
    let owner = |partition| {
        let tokens = nodes.iter().enumerate();
        tokens
            .filter_map(|(at, node)| Some((at, node.ownership(partition).ok()?)))
            .collect::<Vec<_>>()
    };
    partitions.into_iter().map(owner).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_03_every_partition_gets_one_owner_and_another_one_only_after_its_lease() {
    let mut cluster = Nodes::steady(3, 16).await;
    wait_until("every partition is owned", || {
        owners(&cluster.nodes)
            .iter()
            .all(|owners| !owners.is_empty())
    })
    .await;
    for owners in owners(&cluster.nodes) {
        assert!(owners.len() == 1, "{owners:?}");
        let (at, token) = owners[0];
        let node = &cluster.nodes[at];
        assert_eq!(node.check_ownership(&token), Ok(()));
        assert!(node.is_primary(token.partition()));
        assert!(token.valid_until() > node.now());
    }
    // A node dies. Other nodes own its partitions again, in a later epoch.
    let dead = cluster.nodes.remove(2);
    let mut lost = Vec::new();
    for partition in dead.topology().partitions() {
        lost.extend(dead.ownership(partition));
    }
    assert!(!lost.is_empty());
    dead.shutdown().await;
    wait_until("its partitions have owners again", || {
        let owned = owners(&cluster.nodes);
        for token in &lost {
            let over = matches!(
                dead.check_ownership(token),
                Err(NoToken::LeaseExpired | NoToken::NotPrimary { .. })
            );
            let taken = !owned[token.partition().index()].is_empty();
            assert!(
                over || !taken,
                "{token:?} is live, but another node has one too"
            );
        }
        owned.iter().all(|owners| owners.len() == 1)
    })
    .await;
    for token in lost {
        let owned = &owners(&cluster.nodes)[token.partition().index()];
        assert!(owned[0].1.epoch() > token.epoch());
    }
    cluster.nodes[0].read_barrier().await.unwrap();
    let status = cluster.nodes[0]
        .topology()
        .node("node-3")
        .map(|node| node.status);
    assert_eq!(status, Some(NodeStatus::Down));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guarded_write_counts_only_if_its_node_owned_the_partition_from_start_to_end() {
    let mut cluster = Nodes::form(3, 16).await;
    wait_until("the third node has a token", || {
        owners(&cluster.nodes)
            .iter()
            .flatten()
            .any(|owner| owner.0 == 2)
    })
    .await;
    let others = &cluster.nodes[..2];
    let owned = owners(&cluster.nodes);
    let mine = owned.iter().flatten().find(|owner| owner.0 == 2).unwrap().1;
    let partition = mine.partition();
    assert_eq!(
        cluster.nodes[2]
            .guard(partition, async |token| token.epoch())
            .await,
        Ok(mine.epoch())
    );
    let mut ran = false;
    let refused = others[0].guard(partition, async |_| ran = true).await;
    let reason = NoToken::NotPrimary { partition };
    assert_eq!((refused, ran), (Err(GuardError::NotOwner(reason)), false));
    // Another node takes the partition over while the write runs.
    let node = cluster.nodes.remove(2);
    let lost = node
        .guard(partition, async |_| {
            node.shutdown().await;
            wait_until("it is owned by another node", || {
                let mut nodes = cluster.nodes.iter();
                nodes.any(|node| node.ownership(partition).is_ok())
            })
            .await;
        })
        .await;
    assert_matches!(lost, Err(GuardError::Lost(_)));
    cluster.stop().await;
}

/// Leaves one of three nodes alone, without a quorum. Returns whether it is still primary of a
/// partition.
async fn primary_without_a_quorum(strict: bool) -> bool {
    let mut cluster = Nodes::none();
    for id in ["node-1", "node-2", "node-3"] {
        let options = |options: Options| options.partitions(8).strict_lease(strict);
        cluster.add(id, options).await.unwrap();
    }
    cluster.settled().await;
    let primaries = |node: &ClusterKit| {
        let partitions = node.topology().partitions().collect::<Vec<_>>();
        let mine = partitions.into_iter().filter(|&at| node.is_primary(at));
        mine.count()
    };
    wait_until("all are primaries", || {
        cluster.nodes.iter().all(|node| primaries(node) > 0)
    })
    .await;
    let alone = cluster.nodes.remove(2);
    tokio::join!(cluster.nodes[0].shutdown(), cluster.nodes[1].shutdown());
    wait_until("its lease has expired", || {
        let partitions = alone.topology().partitions().collect::<Vec<_>>();
        let mut owned = partitions.into_iter().map(|at| alone.ownership(at));
        owned.all(|owned| owned.is_err())
    })
    .await;
    let serves = primaries(&alone) > 0;
    let known = alone.topology();
    assert!(
        known.partitions().any(|at| known.is_primary(at)),
        "lookups still work"
    );
    alone.shutdown().await;
    serves
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_strict_lease_a_primary_stops_when_its_lease_runs_out() {
    assert!(!primary_without_a_quorum(true).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_keep_serving_a_primary_continues_by_the_last_topology() {
    assert!(primary_without_a_quorum(false).await);
}
