//! A `Delegation` keeps other nodes from owning its partition until it is dropped, or its deadline
//! has passed.

use std::time::Duration;

use clusterkit::delegation::Delegation;
use clusterkit::id::PartitionId;
use clusterkit::{ClusterKit, Options};
use futures_util::FutureExt;

use crate::support::{Nodes, STEADY, wait_until};
use crate::work::owned;

async fn delegated(change: impl Fn(Options) -> Options) -> (Nodes, ClusterKit, Delegation) {
    let options =
        |options: Options| change(options.profile(STEADY).partitions(8).delegates_ownership());
    let mut cluster = Nodes::form_with(3, options).await;
    let node = cluster.nodes.remove(2);
    let delegation = node.delegate(owned(&node).await).await.unwrap();
    (cluster, node, delegation)
}

fn is_taken(others: &Nodes, partition: PartitionId) -> bool {
    let mut nodes = others.nodes.iter();
    nodes.any(|node| node.ownership(partition).is_ok())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_waits_for_requests_and_then_for_the_delegation() {
    let (others, node, delegation) = delegated(|options| options).await;
    let partition = delegation.partition();
    let (begun, has_begun) = tokio::sync::oneshot::channel();
    let request = async {
        let serving = node.run_while_owned(partition, async |owned| {
            begun.send(()).unwrap();
            owned.releasing().await;
            delegation.releasing().now_or_never()
        });
        assert_eq!(serving.await, Ok(None), "released during a request");
        delegation.releasing().await;
        node.read_barrier().await.unwrap();
        assert!(delegation.valid_until().is_some());
        drop(delegation);
    };
    let handover = async {
        has_begun.await.unwrap();
        node.admin().handover(node.node_id(), true).await.unwrap();
    };
    tokio::join!(request, handover);
    wait_until("another node owns it", || is_taken(&others, partition)).await;
    others.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_partition_gets_no_new_owner_while_its_delegation_is_valid() {
    let (others, node, delegation) = delegated(|options| options).await;
    let partition = delegation.partition();
    let promised = delegation.valid_until().unwrap();
    node.report_lost(&[partition]).await.unwrap();
    assert!(node.now() >= promised, "the fence had to wait for it");
    delegation.lost().await;
    assert_eq!(delegation.valid_until(), None);
    // Without hooks, the node is in sync again at once, and may itself be the next owner.
    let has_owner = || is_taken(&others, partition) || node.ownership(partition).is_ok();
    wait_until("it has a new owner", has_owner).await;
    assert!(node.now() >= promised);
    others.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_that_runs_out_of_time_still_outlasts_a_delegation() {
    let hurried = |options: Options| options.stop_limit(Duration::from_millis(200));
    let (others, node, delegation) = delegated(hurried).await;
    let partition = delegation.partition();
    let promised = delegation.valid_until().unwrap();
    node.shutdown().await;
    assert!(node.now() >= promised);
    assert!(node.delegate(partition).await.is_none());
    wait_until("another node owns it", || is_taken(&others, partition)).await;
    others.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_delegation_that_is_never_dropped_costs_no_other_partition() {
    let (others, node, forgotten) = delegated(|options| options.partitions(12)).await;
    let lost = forgotten.partition();
    let topology = node.topology();
    let mut kept = Vec::new();
    for partition in topology
        .partitions()
        .filter(|&id| id != lost && topology.is_primary(id))
    {
        kept.push(node.delegate(partition).await.unwrap());
    }
    node.report_lost(&[lost]).await.unwrap();
    let has_owner = || is_taken(&others, lost) || node.ownership(lost).is_ok();
    wait_until("it has a new owner", has_owner).await;
    assert!(
        kept.iter()
            .any(|delegation| delegation.valid_until().is_some()),
        "the lease had to expire"
    );
    others.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delegation_promises_nothing_beyond_the_deadline_of_a_handover() {
    let hurried = |options: Options| options.handover_deadline(Duration::from_millis(200));
    let (others, node, delegation) = delegated(hurried).await;
    let releasing = async {
        tokio::select! {
            () = delegation.releasing() => {}
            () = delegation.lost() => {}
        }
        let limit = Duration::from_millis(201);
        assert!(
            delegation
                .valid_until()
                .is_none_or(|until| until <= node.now() + limit)
        );
    };
    tokio::join!(releasing, node.admin().handover(node.node_id(), true))
        .1
        .unwrap();
    others.stop().await;
}
