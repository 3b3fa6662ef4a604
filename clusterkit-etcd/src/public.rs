//! The keys below `public/`, which the leader writes for clients. `source.rs` reads them.
//!
//! | key | value |
//! | --- | --- |
//! | `public/addresses` | [`Addresses`] in JSON; written with every publication |
//! | `public/topology` | the JSON of `GET /v1/topology`; absent while that exceeds 256 KiB |

use clusterkit_core::id::Epoch;
use serde::{Deserialize, Serialize};

/// The names of the public keys of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct PublicKeys {
    pub(crate) addresses: String,
    pub(crate) topology: String,
}

/// The value of `public/addresses`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Addresses {
    /// The epoch of the publication.
    pub(crate) epoch: Epoch,
    /// The `host:port` of up to 64 live nodes.
    pub(crate) addresses: Vec<String>,
}

impl PublicKeys {
    /// Returns the keys below `prefix`, which ends with `/`.
    pub(crate) fn new(prefix: &str) -> Self {
        Self {
            addresses: format!("{prefix}public/addresses"),
            topology: format!("{prefix}public/topology"),
        }
    }

    /// Returns the operations that publish `topology`, for one transaction, and the number of bytes
    /// that they write.
    #[cfg(feature = "engine")]
    pub(crate) fn publish(
        &self,
        topology: &clusterkit_core::topology::Topology,
    ) -> (Vec<crate::client::messages::RequestOp>, usize) {
        use clusterkit_http::api::TopologyDocument;

        use crate::client::messages::RequestOp;

        /// The largest topology that is published. There is a limit because etcd keeps every
        /// version until its next compaction.
        const TOPOLOGY_MAX_BYTES: usize = 256 << 10;
        const ADDRESSES_MAX: usize = 64;
        const PLAIN: &str = "invariant: these documents are plain data";

        let live = topology.nodes().iter().filter(|node| node.status.is_live());
        let live = live
            .take(ADDRESSES_MAX)
            .map(|node| node.address.to_string());
        let addresses = Addresses {
            epoch: topology.epoch(),
            addresses: live.collect(),
        };
        let addresses = serde_json::to_vec(&addresses).expect(PLAIN);
        let document = serde_json::to_vec(&TopologyDocument::from(topology)).expect(PLAIN);
        let (bytes, document) = match document.len() {
            ..=TOPOLOGY_MAX_BYTES => (document.len(), RequestOp::put(&self.topology, document)),
            _ => (0, RequestOp::delete(&self.topology)),
        };
        let bytes = bytes + addresses.len();
        let addresses = RequestOp::put(&self.addresses, addresses);
        (vec![addresses, document], bytes)
    }
}

#[cfg(test)]
#[cfg(feature = "engine")]
mod tests {
    use std::sync::Arc;

    use clusterkit_core::hash::{HashAlgorithm, HashConfig};
    use clusterkit_core::id::{ClusterId, DiskId, NodeId, RaftId};
    use clusterkit_core::node::{Node, NodeSpec, NodeStatus};
    use clusterkit_core::time::UnixMillis;
    use clusterkit_core::topology::{Topology, TopologyParts, TopologyRow};
    use clusterkit_http::api::TopologyDocument;

    use super::*;
    use crate::client::messages::RequestOp;

    fn topology(partitions: usize) -> Topology {
        let node = |(id, status)| {
            let name = NodeId::new(format!("node-{id}")).unwrap();
            let spec = NodeSpec::new(name, DiskId::from_bytes([0; 16]), &format!("host:{id}"));
            let mut node = Node::new(RaftId(id), spec, UnixMillis(0));
            node.status = status;
            Arc::new(node)
        };
        Topology::new(TopologyParts {
            cluster: ClusterId::from_bytes([7; 16]),
            name: String::from("test"),
            generation: 0,
            epoch: Epoch(5),
            hash: HashConfig::new(HashAlgorithm::Md5),
            replication_factor: 1,
            nodes: [(1, NodeStatus::Down), (2, NodeStatus::Active)]
                .map(node)
                .into(),
            rows: vec![TopologyRow::default(); partitions],
        })
        .unwrap()
    }

    #[test]
    fn live_addresses_are_always_published_and_the_topology_only_if_it_is_small() {
        let keys = PublicKeys::new("/a/");
        let json = r#"{"epoch":5,"addresses":["host:2"]}"#;
        let addresses = RequestOp::put("/a/public/addresses", json);
        let small = topology(4);
        let document = serde_json::to_vec(&TopologyDocument::from(&small)).unwrap();
        let bytes = json.len() + document.len();
        let put = RequestOp::put("/a/public/topology", document);
        assert_eq!(keys.publish(&small), (vec![addresses.clone(), put], bytes));
        let delete = RequestOp::delete("/a/public/topology");
        let large = keys.publish(&topology(65_536));
        assert_eq!(large, (vec![addresses, delete], json.len()));
    }
}
