//! The addresses of members: those in the Raft log, and newer ones that other nodes have named.
//!
//! `clusterkit_core::member::Addresses` has the rules. Every request to a member goes through [`Routes`],
//! which uses the newer address until the Raft log contains it.

use std::sync::{PoisonError, RwLock};

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::member::Addresses;
use clusterkit_core::member::joining::Peer;
use clusterkit_core::node::Node;
use clusterkit_core::state::ClusterState;
use clusterkit_http::transport::HttpTransport;
use clusterkit_raft::transport::{PeerAddress, RpcKind, Transport, TransportError};

/// A transport that sends each request to the current address of its receiver.
#[derive(Debug)]
pub(crate) struct Routes {
    http: HttpTransport,
    found: RwLock<Addresses>,
}

impl Routes {
    pub(crate) fn new(http: HttpTransport) -> Self {
        Self {
            http,
            found: RwLock::default(),
        }
    }

    /// Sets the identity of this node, which every request contains from then on.
    pub(crate) fn identify(&self, cluster: ClusterId, raft_id: RaftId) {
        self.http.identify(cluster, raft_id);
    }

    /// Opens new connections from now on, because this node presents a new certificate.
    pub(crate) fn reconnect(&self) {
        self.http.forget_all();
    }

    /// Records where a member was found, unless `state` knows that process already. Returns whether the address is new.
    pub(crate) fn find(&self, peer: &Peer, state: &ClusterState) -> bool {
        let mut found = self.found.write().unwrap_or_else(PoisonError::into_inner);
        let is_new = found.find(peer, state);
        if is_new {
            tracing::debug!(node = %peer.node, address = %peer.address, "found a member");
        }
        is_new
    }

    /// Returns the members that were found and are not in the Raft log yet.
    pub(crate) fn all_found(&self) -> Vec<Peer> {
        let found = self.found.read().unwrap_or_else(PoisonError::into_inner);
        found.all_found()
    }

    /// Forgets the members whose current process is in the Raft state.
    pub(crate) fn catch_up(&self, state: &ClusterState) {
        let mut found = self.found.write().unwrap_or_else(PoisonError::into_inner);
        found.catch_up(state);
    }

    /// Returns the current process of `node` and where peers reach it, as far as known.
    pub(crate) fn peer(&self, node: &Node) -> Peer {
        let found = self.found.read().unwrap_or_else(PoisonError::into_inner);
        found.peer(node)
    }
}

#[async_trait]
impl Transport for Routes {
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError> {
        let found = to.raft_id.and_then(|id| {
            let found = self.found.read().unwrap_or_else(PoisonError::into_inner);
            Some(PeerAddress::member(id, &**found.found(id)?))
        });
        self.http
            .send(found.as_ref().unwrap_or(to), kind, body)
            .await
    }
}
