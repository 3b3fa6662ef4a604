//! [`Rendered`]: the cache of serialized topologies and deltas. All watchers that are up to date
//! share its entries.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use clusterkit_core::id::{ClusterId, Epoch};
use clusterkit_core::topology::Topology;
use clusterkit_http::api::{TopologyDelta, TopologyDocument};
#[cfg(feature = "grpc")]
use clusterkit_http::grpc::{
    codec,
    proto::{WatchResponse, watch_response::Update},
};
use serde::Serialize;

/// Keeps the last serialization of each kind of document.
#[derive(Default)]
pub(super) struct Rendered(Mutex<BTreeMap<Document, Entry>>);

/// How a document is serialized.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Encoding {
    Json,
    /// A framed `WatchResponse`.
    #[cfg(feature = "grpc")]
    Grpc,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Document {
    /// `GET /cluster`.
    Legacy,
    Topology(Encoding),
    Delta(Encoding),
}

#[derive(Default)]
struct Entry {
    /// The topologies from which the document is made.
    sources: Vec<(ClusterId, Epoch)>,
    /// Filled outside the lock of the map, so that rendering one document does not block the
    /// others.
    bytes: Arc<OnceLock<Option<Bytes>>>,
}

impl Rendered {
    /// Returns the whole `topology`.
    pub(super) fn topology(&self, encoding: Encoding, topology: &Topology) -> Bytes {
        self.whole(Document::Topology(encoding), topology, || match encoding {
            Encoding::Json => json(&TopologyDocument::from(topology)),
            #[cfg(feature = "grpc")]
            Encoding::Grpc => grpc(Update::Topology(topology.into())),
        })
    }

    /// Returns the delta from `base` to `next`, or `None` if the client needs the whole topology.
    pub(super) fn delta(
        &self,
        encoding: Encoding,
        base: &Topology,
        next: &Topology,
    ) -> Option<Bytes> {
        self.get(Document::Delta(encoding), &[base, next], || {
            TopologyDelta::between(base, next).map(|delta| match encoding {
                Encoding::Json => json(&delta),
                #[cfg(feature = "grpc")]
                Encoding::Grpc => grpc(Update::Delta(delta.into())),
            })
        })
    }

    /// Returns `topology` serialized in the format of the Go releases. `document` builds the
    /// document in that format.
    pub(super) fn legacy<T: Serialize>(
        &self,
        topology: &Topology,
        document: impl FnOnce() -> T,
    ) -> Bytes {
        self.whole(Document::Legacy, topology, || json(&document()))
    }

    fn whole(
        &self,
        document: Document,
        topology: &Topology,
        render: impl FnOnce() -> Bytes,
    ) -> Bytes {
        let bytes = self.get(document, &[topology], || Some(render()));
        bytes.expect("invariant: only a delta can be missing")
    }

    fn get(
        &self,
        document: Document,
        sources: &[&Topology],
        render: impl FnOnce() -> Option<Bytes>,
    ) -> Option<Bytes> {
        let sources = Vec::from_iter(
            sources
                .iter()
                .map(|topology| (topology.cluster(), topology.epoch())),
        );
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.entry(document).or_default();
        if entry.sources != sources {
            let bytes = Arc::default();
            *entry = Entry { sources, bytes };
        }
        let bytes = Arc::clone(&entry.bytes);
        drop(entries);
        bytes.get_or_init(render).clone()
    }
}

fn json(document: &impl Serialize) -> Bytes {
    let written = serde_json::to_vec(document);
    Bytes::from(written.expect("invariant: our documents can be written"))
}

#[cfg(feature = "grpc")]
fn grpc(update: Update) -> Bytes {
    let update = Some(update);
    codec::encode(&WatchResponse { update })
}

#[cfg(test)]
mod tests {
    use clusterkit_core::hash::{HashAlgorithm, HashConfig};
    use clusterkit_core::topology::{TopologyParts, TopologyRow};

    use super::*;

    #[test]
    fn a_delta_is_shared_within_a_cluster_only() {
        let topology = |cluster, epoch| {
            let parts = TopologyParts {
                cluster: ClusterId::from_bytes([cluster; 16]),
                name: "c".into(),
                generation: 0,
                epoch: Epoch(epoch),
                hash: HashConfig::new(HashAlgorithm::Md5),
                replication_factor: 1,
                nodes: Vec::new(),
                rows: vec![TopologyRow::default()],
            };
            Topology::new(parts).unwrap()
        };
        let rendered = Rendered::default();
        let delta = |id| rendered.delta(Encoding::Json, &topology(id, 1), &topology(id, 2));
        let [first, again, other] = [1, 1, 2].map(|id| delta(id).unwrap());
        assert_eq!(first.as_ptr(), again.as_ptr());
        assert_ne!(first, other);
    }
}
