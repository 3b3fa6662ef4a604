//! Random histories of a topology, for the tests of its deltas in `clusterkit-http` and of its
//! watches in `clusterkit`.

use std::sync::Arc;

use clusterkit_core::hash::{HashAlgorithm, HashConfig};
use clusterkit_core::id::{ClusterId, DiskId, Epoch, NodeId, RaftId};
use clusterkit_core::node::{Node, NodeSpec};
use clusterkit_core::time::UnixMillis;
use clusterkit_core::topology::{Topology, TopologyParts, TopologyRow};
use fastrand::Rng;

pub(crate) const PARTITIONS: usize = 32;

fn node(id: u64) -> Arc<Node> {
    let name = NodeId::new(format!("node-{id}")).unwrap();
    let spec = NodeSpec::new(name, DiskId::from_bytes([1; 16]), "127.0.0.1:1");
    Arc::new(Node::new(RaftId(id), spec, UnixMillis(1_700_000_000_000)))
}

pub(crate) fn first() -> TopologyParts {
    let row = TopologyRow {
        primary: Some(RaftId(1)),
        ..TopologyRow::default()
    };
    TopologyParts {
        cluster: ClusterId::from_bytes([7; 16]),
        name: "test".into(),
        generation: 0,
        epoch: Epoch(1),
        hash: HashConfig::new(HashAlgorithm::Xxh3_64),
        replication_factor: 3,
        nodes: vec![node(1), node(2), node(3)],
        rows: vec![row; PARTITIONS],
    }
}

pub(crate) fn built(parts: &TopologyParts) -> Topology {
    Topology::new(parts.clone()).unwrap()
}

/// Changes one field at a time, so that each field is tested as the only difference between two
/// topologies.
pub(crate) fn mutate(parts: &mut TopologyParts, rng: &mut Rng) {
    parts.epoch = Epoch(parts.epoch.0 + 1);
    let at = rng.usize(..parts.nodes.len());
    let id = parts.nodes[at].raft_id;
    let row = &mut parts.rows[rng.usize(..PARTITIONS)];
    let is_outside =
        row.primary != Some(id) && !row.replicas.contains(&id) && !row.joining.contains(&id);
    match rng.u8(..9) {
        0 => parts.nodes.push(node(parts.epoch.0 + 3)),
        1 if parts.nodes.len() > 2 => {
            parts.nodes.remove(at);
            for row in &mut parts.rows {
                row.primary = row.primary.filter(|primary| *primary != id);
                for list in [&mut row.replicas, &mut row.behind, &mut row.joining] {
                    list.retain(|other| *other != id);
                }
            }
        }
        2 => Arc::make_mut(&mut parts.nodes[at]).spec.weight += 1,
        3 => row.primary = is_outside.then_some(id),
        4 if is_outside => row.replicas.push(id),
        5 if is_outside => row.joining.push(id),
        6 => row.behind = Vec::from_iter(rng.choice(row.replicas.clone())),
        7 => row.replicas.reverse(),
        _ => row.epoch = parts.epoch,
    }
}
