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

    /// Returns the operations that publish `topology`, for one transaction, and the number of bytes that they write.
    #[cfg(feature = "engine")]
    pub(crate) fn publish(
        &self,
        topology: &clusterkit_core::topology::Topology,
    ) -> (Vec<crate::client::messages::RequestOp>, usize) {
        use clusterkit_http::api::TopologyDocument;

        use crate::client::messages::RequestOp;

        /// etcd keeps every version until its next compaction.
        const TOPOLOGY_MAX_BYTES: usize = 256 << 10;
        const ADDRESSES_MAX: usize = 64;
        const PLAIN: &str = "invariant: these documents are plain data";

        let live = topology.nodes().iter().filter(|it| it.status.is_live());
        let live = live.take(ADDRESSES_MAX).map(|it| it.address.to_string());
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
