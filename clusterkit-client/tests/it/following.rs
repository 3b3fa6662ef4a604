//! Tests of the follower: pushed changes, failing nodes, polling, foreign clusters, the end of a
//! client.

use std::time::Duration;

use clusterkit_client::{Client, Topology};
use clusterkit_core::id::Epoch;
use clusterkit_http::api::TopologyDelta;

use crate::node::{Cluster, FakeNode, Manner, soon, three};

#[tokio::test]
async fn a_change_is_pushed() {
    let (nodes, mut cluster, client) = three(Manner::Streams).await;
    cluster.promote(2);
    for node in &nodes {
        node.publish(&cluster.topology());
    }
    let topology = soon(client.wait_for_epoch(Epoch(2))).await;
    assert_eq!(topology.locate(b"a").unwrap().primary.id, "node-2");
    let fetches: u32 = nodes.iter().map(|node| node.asked().fetches).sum();
    assert_eq!(fetches, 1, "connecting fetched once, the rest was pushed");
}

#[tokio::test]
async fn deltas_are_applied_and_one_with_another_base_ends_the_watch() {
    let node = FakeNode::start(Manner::Streams).await;
    let mut cluster = Cluster::at(vec![node.address.clone(); 3]);
    node.publish(&cluster.topology());
    let client = soon(Client::connect([&node.address])).await.unwrap();
    let mut mark_down = |id: u64| {
        let base = cluster.topology();
        cluster.epoch += 1;
        cluster.down.push(id);
        // The rows stay the same.
        let mut next = cluster.topology().parts();
        next.rows = base.parts().rows;
        let delta = TopologyDelta::between(&base, &Topology::new(next).unwrap());
        serde_json::to_string(&delta.unwrap()).unwrap()
    };
    for id in [2, 3] {
        node.publish_text(mark_down(id));
        let topology = soon(client.wait_for_epoch(Epoch(id))).await;
        let down = topology
            .nodes()
            .iter()
            .filter(|node| !node.status.is_live());
        assert_eq!(down.count() as u64, id - 1);
    }
    assert_eq!(node.asked().watches, 1);

    let _lost = mark_down(1);
    node.publish_text(mark_down(1));
    node.until_asked(|asked| asked.watches > 1).await;
    assert_eq!(client.topology().epoch(), Epoch(3));
    node.publish(&cluster.topology());
    soon(client.wait_for_epoch(Epoch(5))).await;
}

#[tokio::test]
async fn when_the_watched_node_dies_another_one_is_watched() {
    let (mut nodes, mut cluster, client) = three(Manner::Streams).await;
    for epoch in 2..=3 {
        let watched = loop {
            let at = nodes.iter().position(|node| node.asked().watching == 1);
            match at {
                Some(at) => break at,
                None => tokio::task::yield_now().await,
            }
        };
        drop(nodes.remove(watched));
        cluster.epoch = epoch;
        for node in &nodes {
            node.publish(&cluster.topology());
        }
        soon(client.wait_for_epoch(Epoch(epoch))).await;
    }
    assert_eq!(nodes.len(), 1);
}

#[tokio::test]
async fn a_node_that_cannot_be_watched_is_polled() {
    let (nodes, mut cluster, client) = three(Manner::Polled).await;
    let polled = soon(async {
        loop {
            if let Some(at) = nodes.iter().position(|node| node.asked().unchanged >= 2) {
                break at;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    cluster.promote(3);
    nodes[polled].publish(&cluster.topology());
    let topology = soon(client.wait_for_epoch(Epoch(2))).await;
    assert_eq!(topology.locate(b"a").unwrap().primary.id, "node-3");
}

#[tokio::test]
async fn a_client_leaves_a_removed_node_that_serves_an_old_topology() {
    let old = FakeNode::start(Manner::Streams).await;
    let new = FakeNode::start(Manner::Streams).await;
    let mut cluster = Cluster::of(&[&old, &new]);
    old.publish(&cluster.topology());
    let client = soon(
        Client::builder([old.address.as_str()])
            .verify_interval(Duration::from_millis(20))
            .connect(),
    )
    .await
    .unwrap();
    // The client may watch either node at first. The old node never learns that it was removed.
    cluster.epoch = 2;
    new.publish(&cluster.topology());
    soon(client.wait_for_epoch(Epoch(2))).await;
    new.until_asked(|asked| asked.watching == 1).await;
}

#[tokio::test]
async fn an_older_topology_and_a_foreign_cluster_are_ignored() {
    let (nodes, cluster, client) = three(Manner::Streams).await;
    let mut foreign = cluster.clone();
    foreign.id = 9;
    foreign.epoch = 50;
    nodes[0].publish(&foreign.topology());
    let mut newer = cluster.clone();
    newer.epoch = 5;
    nodes[1].publish(&newer.topology());
    soon(async {
        while client.topology().epoch() < Epoch(5) {
            // The foreign node may be asked and refused first.
            let _ = client.refresh().await;
        }
    })
    .await;
    let mut older = cluster;
    older.epoch = 3;
    nodes[2].publish(&older.topology());
    for _ in 0..20 {
        let _ = soon(client.refresh()).await;
    }
    assert_eq!(client.topology().epoch(), Epoch(5));
    assert_eq!(client.topology().cluster().as_bytes(), &[7; 16]);
}

#[tokio::test]
async fn the_watch_ends_with_the_last_clone_of_the_client() {
    let node = FakeNode::start(Manner::Streams).await;
    node.publish(&Cluster::of(&[&node]).topology());
    let client = soon(Client::connect([node.address.as_str()]))
        .await
        .unwrap();
    let clone = client.clone();
    node.until_asked(|asked| asked.watching == 1).await;
    drop(client);
    assert_eq!(node.asked().watching, 1);
    drop(clone);
    node.until_asked(|asked| asked.watching == 0).await;
}

#[tokio::test]
async fn a_failed_refresh_keeps_the_current_topology() {
    let (nodes, _, client) = three(Manner::Streams).await;
    drop(nodes);
    let error = soon(client.refresh()).await.unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("no node responded: no topology from 127.0.0.1:")
    );
    assert_eq!(client.topology().epoch(), Epoch(1));
}
