//! The addresses of members: those in the Raft log, and newer ones that other nodes have named.
//!
//! `clusterkit_core::member::Addresses` has the rules. Every request to a member goes through
//! [`Routes`]. That type uses the newer address until the Raft log contains it, and sends over the
//! transport that the options select.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::net::Network;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::member::Addresses;
use clusterkit_core::member::joining::Peer;
use clusterkit_core::node::Node;
use clusterkit_core::state::ClusterState;
use clusterkit_http::client::ClientLimits;
use clusterkit_http::stream::PeerStream;
#[cfg(feature = "grpc")]
use clusterkit_http::transport::GrpcTransport;
use clusterkit_http::transport::{FramedTransport, HttpTransport, PeerTransport};
use non_structural_derive::non_structural_derive;

/// A transport that sends each request to the current address of its receiver.
#[derive(Debug)]
#[non_structural_derive(Send, Sync)]
pub(crate) struct Routes {
    sender: Sender,
    found: RwLock<Addresses>,
    /// The members to which a request has failed since the last call of [`Self::take_failed`].
    failed: Mutex<BTreeSet<RaftId>>,
}

#[derive(Debug)]
enum Sender {
    Http(HttpTransport),
    #[cfg(feature = "grpc")]
    Grpc(GrpcTransport),
    Custom(FramedTransport),
}

impl Routes {
    /// `transport` must have passed `check_peer_transport`.
    pub(crate) fn new(transport: &PeerTransport, network: &Arc<dyn Network>) -> Self {
        let limits = ClientLimits::default();
        let sender = match transport {
            #[cfg(feature = "grpc")]
            PeerTransport::Grpc => Sender::Grpc(GrpcTransport::over(network, &limits)),
            PeerTransport::Custom(custom) => {
                Sender::Custom(FramedTransport::new(Arc::clone(custom)))
            }
            _ => Sender::Http(HttpTransport::over(network, &limits)),
        };
        Self {
            sender,
            found: RwLock::default(),
            failed: Mutex::default(),
        }
    }

    /// Sets the identity of this node, which every request contains from then on.
    pub(crate) fn identify(&self, cluster: ClusterId, raft_id: RaftId) {
        match &self.sender {
            Sender::Http(http) => http.identify(cluster, raft_id),
            #[cfg(feature = "grpc")]
            Sender::Grpc(grpc) => grpc.identify(cluster, raft_id),
            Sender::Custom(custom) => custom.identify(cluster, raft_id),
        }
    }

    /// Opens new connections from now on, because this node presents a new certificate.
    pub(crate) fn reconnect(&self) {
        match &self.sender {
            Sender::Http(http) => http.forget_all(),
            #[cfg(feature = "grpc")]
            Sender::Grpc(grpc) => grpc.forget_all(),
            // Only secured nodes have certificates, and a node with a custom transport cannot be
            // secured.
            Sender::Custom(_) => {}
        }
    }

    /// Records where a member was found, unless `state` knows that process already. Returns whether
    /// the address is new.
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

    pub(crate) fn take_failed(&self) -> BTreeSet<RaftId> {
        std::mem::take(&mut self.failed.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns whether the transport has streams. The others carry every message as an RPC.
    pub(crate) const fn has_streams(&self) -> bool {
        matches!(self.sender, Sender::Http(_))
    }

    pub(crate) async fn open_stream(
        &self,
        to: &PeerAddress,
        offer: Bytes,
        within: Duration,
    ) -> Option<PeerStream> {
        let Sender::Http(http) = &self.sender else {
            return None;
        };
        let opened = http.open_stream(to, offer, within).await;
        opened
            .inspect_err(|error| tracing::debug!(%to, %error, "could not open a stream"))
            .ok()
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
        let transport: &dyn Transport = match &self.sender {
            Sender::Http(http) => http,
            #[cfg(feature = "grpc")]
            Sender::Grpc(grpc) => grpc,
            Sender::Custom(custom) => custom,
        };
        let sent = transport.send(found.as_ref().unwrap_or(to), kind, body);
        sent.await.inspect_err(|_| {
            let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
            failed.extend(to.raft_id);
        })
    }
}
