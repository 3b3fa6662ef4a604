//! [`CustomTransport`]: the trait with which an application carries the RPCs between nodes, and its sending end.
//!
//! The receiving end is in `inbox.rs`.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_raft::transport::{PeerAddress, RpcKind, Transport, TransportError};
use hyper::HeaderMap;
use tokio::time::timeout;

use super::frame;
use super::inbox::Inbox;
use super::rpc::{self, Identity};
use crate::client::HttpResponse;

/// Carries all RPCs between nodes, for example over channels, a message bus or QUIC.
///
/// Requests and responses are opaque frames. The sending node writes its cluster, its id, the expected receiver and the
/// wire version into each request, and the receiver's [`Inbox`] checks them and the size. A node's refusal is a
/// response like any other.
///
/// A custom transport does not authenticate nodes, so a secured node refuses to start with one. Whoever can reach an
/// inbox can act as a member: the application must protect the transport. To keep mutual TLS, implement
/// [`Network`](crate::net::Network) instead.
///
/// `clusterkit::testing::check_transport` is the conformance suite.
#[async_trait]
pub trait CustomTransport: Debug + Send + Sync + 'static {
    /// Starts to pass the requests for `address` to `inbox`, and returns. `address` is the `host:port` that the node
    /// announces to its peers.
    ///
    /// Requests must be handled concurrently, because some wait for seconds. Stop when the inbox is
    /// [`closed`](Inbox::closed). A node that starts again calls this again, and the new inbox replaces the old one.
    ///
    /// # Errors
    /// The address cannot be used. The node does not start.
    ///
    /// # Cancel safety
    /// The future is dropped only with the start of the node, which closes the inbox.
    async fn listen(&self, address: &str, inbox: Inbox) -> io::Result<()>;

    /// Passes `request` to the inbox at `to.address` at most once, and returns its response. Never retries.
    ///
    /// A slow or large request must not delay others; `kind` is only a hint for that. A frame with a snapshot has up to
    /// 1 GiB, others up to 64 MiB, plus a header of at most 1 KiB. The same sizes apply to responses. The node applies
    /// the timeouts.
    ///
    /// Only `to.address` selects the receiver: a member may return at another address, and a node may start at an
    /// address that was unreachable. Two calls with equal frames are two requests.
    ///
    /// # Errors
    /// [`TransportError::Unreachable`] if nothing listens at the address, and only if the request was certainly not
    /// delivered: the node may then send it again. Otherwise [`TransportError::Interrupted`].
    ///
    /// # Cancel safety
    /// The future may be dropped at any time. The request may still be delivered, but its response must not reach
    /// another caller, and later requests must not fail because of it.
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        request: Bytes,
    ) -> Result<Bytes, TransportError>;
}

/// The implementation of [`Transport`] over a [`CustomTransport`]. Nodes create it; applications do not need it.
#[doc(hidden)] // for the node
#[derive(Clone, Debug)]
pub struct FramedTransport {
    custom: Arc<dyn CustomTransport>,
    identity: Identity,
}

impl FramedTransport {
    /// Creates a transport without a cluster.
    #[must_use]
    pub fn new(custom: Arc<dyn CustomTransport>) -> Self {
        let identity = Identity::default();
        Self { custom, identity }
    }

    /// Sets the cluster and the id of this node, which all later requests contain.
    pub fn identify(&self, cluster: ClusterId, raft_id: RaftId) {
        self.identity.set(cluster, raft_id);
    }
}

#[async_trait]
impl Transport for FramedTransport {
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError> {
        let request = frame::encode_request(kind, self.identity.headers(to), &body);
        drop(body);
        let after = rpc::timeout_of(kind);
        let Ok(response) = timeout(after, self.custom.send(to, kind, request)).await else {
            let peer = to.clone();
            return Err(TransportError::Timeout { peer, after });
        };
        let reason = |text: Bytes| String::from_utf8_lossy(&text).into_owned().into();
        Err(match frame::decode_response(&response?) {
            Some((200, body)) => return Ok(body),
            Some((frame::UNREACHABLE, text)) => TransportError::Unreachable {
                peer: to.clone(),
                source: reason(text),
            },
            Some((frame::INTERRUPTED, text)) => TransportError::Interrupted {
                peer: to.clone(),
                source: reason(text),
            },
            Some((status, body)) => {
                let response = HttpResponse::new(status, HeaderMap::new(), body);
                rpc::refusal(to.clone(), &response)
            }
            None => TransportError::Remote {
                peer: to.clone(),
                detail: String::from("the custom transport returned a truncated response"),
            },
        })
    }
}
