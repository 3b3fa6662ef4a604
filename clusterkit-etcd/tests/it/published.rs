//! Helpers that publish a topology with `etcdctl`, and follow it. They spell out the format of
//! `public/`, on which clients in other languages depend.

#[path = "../../../tests/wait.rs"]
pub(crate) mod wait;

use std::sync::Arc;
use std::time::Duration;

use clusterkit_client::Client;
use clusterkit_core::hash::{HashAlgorithm, HashConfig};
use clusterkit_core::id::{ClusterId, DiskId, Epoch, NodeId, RaftId};
use clusterkit_core::node::{Node, NodeSpec};
use clusterkit_core::time::UnixMillis;
use clusterkit_core::topology::{Topology, TopologyParts, TopologyRow};
use clusterkit_etcd::{Etcd, EtcdSource};
use clusterkit_http::api::TopologyDocument;
use serde_json::json;

use crate::etcd_server::EtcdServer;
pub(crate) use wait::soon;

/// The default prefix of the cluster `test`.
pub(crate) const PREFIX: &str = "/clusterkit/test/";

/// The longest time that a test waits for anything.
const LIMIT: Duration = Duration::from_secs(60);

/// Returns a topology with a node at each of `addresses`.
pub(crate) fn topology(epoch: u64, addresses: &[&str]) -> Topology {
    let node = |(id, address): (u64, &&str)| {
        let name = NodeId::new(format!("node-{id}")).unwrap();
        let spec = NodeSpec::new(name, DiskId::from_bytes([0; 16]), address);
        Arc::new(Node::new(RaftId(id), spec, UnixMillis(0)))
    };
    Topology::new(TopologyParts {
        cluster: ClusterId::from_bytes([7; 16]),
        name: String::from("test"),
        generation: 0,
        epoch: Epoch(epoch),
        hash: HashConfig::new(HashAlgorithm::Md5),
        replication_factor: 1,
        nodes: (1..).zip(addresses).map(node).collect(),
        rows: vec![TopologyRow::default(); 4],
    })
    .unwrap()
}

pub(crate) fn document(topology: &Topology) -> String {
    serde_json::to_string(&TopologyDocument::from(topology)).unwrap()
}

pub(crate) fn publish(server: &EtcdServer, topology: &Topology) {
    let key = format!("{PREFIX}public/topology");
    server.put(&key, document(topology).as_bytes()).unwrap();
    put_addresses(server, topology);
}

/// Publishes `topology` as if it were too large.
pub(crate) fn publish_addresses(server: &EtcdServer, topology: &Topology) {
    let key = format!("{PREFIX}public/topology");
    server.etcdctl(&["del", &key]).unwrap();
    put_addresses(server, topology);
}

fn put_addresses(server: &EtcdServer, topology: &Topology) {
    let addresses: Vec<_> = topology.nodes().iter().map(|node| &*node.address).collect();
    let value = json!({"epoch": topology.epoch().value(), "addresses": addresses});
    let key = format!("{PREFIX}public/addresses");
    server.put(&key, value.to_string().as_bytes()).unwrap();
}

pub(crate) async fn connect(etcd: &Etcd) -> Client {
    connect_to(EtcdSource::new(etcd, "test").unwrap()).await
}

/// Returns a client that learns of changes only through the feeds of `source`.
pub(crate) async fn connect_to(source: EtcdSource) -> Client {
    let builder = source.into_builder().verify_interval(10 * LIMIT);
    builder.wait_for_seeds(LIMIT).connect().await.unwrap()
}

pub(crate) async fn reaches(client: &Client, epoch: u64) {
    let topology = soon(client.wait_for_epoch(Epoch(epoch))).await;
    assert_eq!(topology.epoch(), Epoch(epoch));
}
