//! Scatter-gather: one request per node, and retries of only the keys that failed.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use clusterkit_client::{
    CallError, CallOutcome, Client, Epoch, PartitionId, RaftId, ReadFrom, Scatter, Topology,
};
use tokio::sync::Barrier;

use crate::calls::Failure;
use crate::node::{Cluster, FakeNode, Manner, soon, three};

/// Publishes a topology in which `primary` names the primary of each of the 16 partitions, and the
/// other nodes are its replicas.
fn publish(nodes: &[FakeNode], cluster: &Cluster, epoch: u64, primary: fn(u64) -> Option<u64>) {
    let mut parts = cluster.topology().parts();
    parts.epoch = Epoch(epoch);
    for (partition, row) in (0..).zip(&mut parts.rows) {
        row.primary = primary(partition).map(RaftId);
        let replicas = (1..=3).map(|step| RaftId((partition / 3 + step) % 3 + 1));
        row.replicas = replicas
            .filter(|replica| Some(*replica) != row.primary)
            .collect();
    }
    let topology = Topology::new(parts).unwrap();
    nodes.iter().for_each(|node| node.publish(&topology));
}

/// Returns a cluster whose three nodes take turns as primary.
async fn spread() -> (Vec<FakeNode>, Cluster, Client) {
    let (nodes, cluster, client) = three(Manner::Streams).await;
    publish(&nodes, &cluster, 2, |partition| Some(partition % 3 + 1));
    soon(client.wait_for_epoch(Epoch(2))).await;
    (nodes, cluster, client)
}

/// Sends `scatter`, and lets `respond` decide by the node. Returns the nodes of all requests, and
/// the result of each partition: the node that served it, or the kind of its error.
async fn gather(
    scatter: Scatter<'_, PartitionId>,
    respond: impl Fn(u64) -> Result<(), CallOutcome>,
) -> (Vec<u64>, Vec<Result<u64, &'static str>>) {
    let mut requests = Vec::new();
    let gathered = soon(scatter.send(|node, partitions| {
        requests.push(node.raft_id.0);
        let response = respond(node.raft_id.0).map(|()| (node.raft_id.0, partitions));
        std::future::ready(response.map_err(Failure))
    }));
    let mut results = BTreeMap::new();
    for (partitions, result) in gathered.await {
        let result = match result {
            Ok((node, sent)) => {
                assert_eq!(sent, partitions);
                Ok(node)
            }
            Err(CallError::Refused { .. }) => Err("refused"),
            Err(CallError::Unknown { .. }) => Err("unknown"),
            Err(CallError::NoTarget { .. }) => Err("no target"),
            Err(error) => panic!("{error}"),
        };
        for partition in partitions {
            assert_eq!(results.insert(partition, result), None);
        }
    }
    requests.sort_unstable();
    (requests, results.into_values().collect())
}

fn each<T>(expected: impl Fn(u64) -> T) -> Vec<T> {
    (0..16).map(expected).collect()
}

#[tokio::test]
async fn each_node_gets_one_request_with_its_keys_and_all_run_at_once() {
    let (_nodes, _, client) = spread().await;
    let keys: Vec<String> = (0..100).map(|number| format!("key-{number:02}")).collect();
    let barrier = &Barrier::new(3);
    let client = &client;
    let gathered = client.scatter(&keys).send(|node, keys| async move {
        barrier.wait().await;
        for key in keys {
            assert_eq!(*client.locate(key.as_bytes()).unwrap().id(), node.id);
        }
        Ok::<_, Failure>(())
    });
    let gathered = soon(gathered).await;
    assert_eq!(gathered.len(), 3);
    assert!(gathered.iter().all(|(_, result)| result.is_ok()));
    let mut served = Vec::from_iter(gathered.into_iter().flat_map(|(keys, _)| keys).cloned());
    served.sort();
    assert_eq!(served, keys);

    let none = client.scatter([""; 0]);
    let none = none.send(|_, _| async { Err::<(), _>(Failure(CallOutcome::Fatal)) });
    assert!(none.await.is_empty());
}

#[tokio::test]
async fn the_keys_of_a_failed_node_are_split_among_its_successors() {
    const fn after_failover(partition: u64) -> Option<u64> {
        Some(match partition % 3 {
            0 => 2 + partition % 2,
            other => other + 1,
        })
    }
    let (nodes, cluster, client) = spread().await;
    let (requests, results) = gather(client.scatter_partitions(), |node| match node {
        1 => {
            publish(&nodes, &cluster, 3, after_failover);
            let epoch = Some(Epoch(3));
            Err(CallOutcome::Moved { epoch })
        }
        _ => Ok(()),
    })
    .await;
    assert_eq!(requests, [1, 2, 2, 3, 3]);
    assert_eq!(
        results,
        each(|partition| Ok(after_failover(partition).unwrap()))
    );
}

#[tokio::test]
async fn a_read_falls_back_to_the_replicas_of_each_partition() {
    let (_nodes, _, client) = spread().await;
    let scatter = client.scatter_partitions().idempotent(true);
    let (requests, results) = gather(
        scatter.read_from(ReadFrom::PrimaryFirst),
        |node| match node {
            1 => Err(CallOutcome::Unknown),
            _ => Ok(()),
        },
    )
    .await;
    assert_eq!(requests, [1, 2, 2, 3, 3]);
    let topology = client.topology();
    let first_other = |partition| {
        let mut others = topology.members(partition).map(|node| node.raft_id.0);
        others.find(|node| *node != 1).ok_or("")
    };
    assert_eq!(
        results,
        Vec::from_iter(topology.partitions().map(first_other))
    );
}

#[tokio::test]
async fn a_write_is_repeated_only_where_it_had_no_effect() {
    let (_nodes, _, client) = spread().await;
    let refusals = Mutex::new(vec![CallOutcome::Unavailable; 2]);
    let (requests, results) = gather(client.scatter_partitions(), |node| match node {
        1 => Err(CallOutcome::Unknown),
        2 => Err(CallOutcome::Fatal),
        _ => refusals.lock().unwrap().pop().map_or(Ok(()), Err),
    })
    .await;
    assert_eq!(requests, [1, 2, 3, 3, 3]);
    let by_node = [Err("unknown"), Err("refused"), Ok(3)];
    assert_eq!(
        results,
        Vec::from_iter(by_node.into_iter().cycle().take(16))
    );
}

#[tokio::test]
async fn partitions_without_a_primary_fail_alone() {
    let (nodes, cluster, client) = spread().await;
    publish(&nodes, &cluster, 3, |partition| {
        if partition > 1 { Some(2) } else { None }
    });
    soon(client.wait_for_epoch(Epoch(3))).await;
    let scatter = client.scatter_partitions().deadline(Duration::from_secs(1));
    let (requests, results) = gather(scatter, |_| Ok(())).await;
    assert_eq!(requests, [2]);
    assert_eq!(
        results,
        each(|partition| (partition > 1).then_some(2).ok_or("no target"))
    );
}
