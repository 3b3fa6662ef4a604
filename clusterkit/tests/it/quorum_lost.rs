//! Without a quorum, nodes route by the last topology, also after a restart. Only changes stop.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit::cluster::Topology;
use clusterkit::error::{NodeError, ProposeError};
use clusterkit::{ClusterKit, Options};
use clusterkit_base::net::TcpNetwork;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};

use crate::support::{LIMIT, Nodes, wait_until};

/// Returns the nodes of each key in `table`.
fn routes(table: &Topology) -> BTreeMap<String, Vec<String>> {
    let keys = (0..200).map(|number| format!("key-{number}"));
    keys.map(|key| {
        let members = table.members(table.partition(key.as_bytes()));
        let members = members.map(|node| node.id.to_string()).collect();
        (key, members)
    })
    .collect()
}

/// Checks that `node`, which has no quorum, serves lookups as `known` says, also over HTTP.
async fn still_routes(node: &ClusterKit, known: &Topology, strict: bool) {
    assert_eq!(node.topology().epoch(), known.epoch());
    assert_eq!(routes(&node.topology()), routes(known));
    let http = HttpClient::over(TcpNetwork::shared(), ClientLimits::default());
    for (path, within) in [("/v1/topology", "\"epoch\""), ("/cluster", "partitions")] {
        let request = HttpRequest::get(path).timeout(LIMIT);
        let answer = http.send(node.address(), request).await.unwrap();
        let body = String::from_utf8_lossy(answer.body()).into_owned();
        assert_eq!(answer.status(), 200, "{path}: {body}");
        assert!(body.contains(within), "{path}: {body}");
    }
    let partitions: Vec<_> = known.partitions().collect();
    let mine = partitions
        .iter()
        .filter(|&&at| known.is_primary(at))
        .count();
    assert!(mine > 0, "it was primary of a partition");
    wait_until("the lease has expired", || {
        partitions.iter().all(|&at| node.ownership(at).is_err())
    })
    .await;
    let serves = partitions.iter().filter(|&&at| node.is_primary(at)).count();
    assert_eq!(serves, if strict { 0 } else { mine });
}

async fn through_the_loss_of_the_quorum_and_a_restart(strict: bool) {
    let mut cluster = Nodes::none();
    for id in ["node-1", "node-2", "node-3"] {
        let options = |options: Options| options.partitions(8).strict_lease(strict);
        cluster.add(id, options).await.unwrap();
    }
    cluster.settled().await;
    let alone = cluster.nodes.remove(2);
    let id = alone.node_id().to_string();
    let address = alone.address().to_owned();
    let others: Vec<(String, String)> = cluster
        .nodes
        .iter()
        .map(|node| (node.node_id().to_string(), node.address().to_owned()))
        .collect();
    tokio::join!(cluster.nodes[0].shutdown(), cluster.nodes[1].shutdown());
    cluster.nodes.clear();
    let known = alone.topology();
    still_routes(&alone, &known, strict).await;
    wait_until("a strict node has lost its lease", || {
        !strict || !alone.is_ready()
    })
    .await;
    assert_eq!(alone.is_ready(), !strict, "a node that serves is ready");
    alone.shutdown().await;

    let again = |id: &str, address: &str, dir: usize| {
        Options::new(id, address).data_dir(cluster.dir(dir).to_owned())
    };
    let start = ClusterKit::start(again(&id, &address, 2));
    let alone = tokio::time::timeout(Duration::from_secs(15), start).await;
    let alone = alone.expect("it starts without the others").unwrap();
    still_routes(&alone, &known, strict).await;
    let write = alone.set_data("while-alone", &b"?"[..]);
    let refused = tokio::time::timeout(LIMIT, write).await.unwrap();
    assert_matches!(
        refused,
        Err(NodeError::Propose(
            ProposeError::NoLeader { .. } | ProposeError::Unknown { .. }
        ))
    );

    // The other nodes return, and changes are possible again.
    let mut nodes = vec![alone];
    for (dir, (id, address)) in others.iter().enumerate() {
        nodes.push(ClusterKit::start(again(id, address, dir)).await.unwrap());
    }
    cluster.nodes = nodes;
    cluster.settled().await;
    cluster.nodes[0]
        .set_data("together", &b"again"[..])
        .await
        .unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_13_routing_works_without_a_quorum_and_after_a_restart_without_one() {
    through_the_loss_of_the_quorum_and_a_restart(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_keep_serving_primaries_serve_after_a_restart_without_a_quorum() {
    through_the_loss_of_the_quorum_and_a_restart(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_that_a_recovered_cluster_never_admitted_ends_and_joins_as_a_new_one() {
    let mut cluster = Nodes::form_with(2, |options| options.partitions(8).max_voters(1)).await;
    let leader = cluster.nodes[0].topology().this_node().unwrap().raft_id;
    let address = cluster.nodes[1].address().to_owned();
    cluster.nodes[1].shutdown().await;
    cluster.add("node-3", |options| options).await.unwrap();

    // The log of node-2 lacks node-3, which has no vote and keeps running.
    cluster.nodes[0].shutdown().await;
    let storage = clusterkit_raft::storage::RedbStorage::open(cluster.dir(1)).unwrap();
    clusterkit_raft::order_recovery(&storage, &[leader], clusterkit_core::time::UnixMillis(1))
        .unwrap();
    clusterkit_base::storage::Storage::close(&storage);
    drop(storage);
    let recovered = cluster.restart(1).await;

    let third = cluster.nodes.remove(2);
    let ended = tokio::time::timeout(LIMIT, third.run_until_signal()).await;
    let error = clusterkit::error::describe(&ended.expect("it notices").unwrap_err());
    assert!(
        error.contains("without this member, says node `node-2`"),
        "{error}"
    );
    let options = Options::new("node-3", "127.0.0.1:0")
        .data_dir(cluster.dir(2))
        .join(&address);
    let third = ClusterKit::start(options).await.unwrap();
    third.wait_ready(LIMIT).await.unwrap();
    assert_eq!(recovered.nodes().len(), 2);
    tokio::join!(third.shutdown(), recovered.shutdown());
}
