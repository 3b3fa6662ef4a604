//! [`CustomTransport`]: the trait with which an application carries the RPCs between nodes.
//! `clusterkit-http` has the node's sending and receiving code for it.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::{PeerAddress, RpcKind, TransportError};

/// Carries all RPCs between nodes, for example over channels, a message bus or QUIC.
///
/// Requests and responses are opaque frames. The sending node writes its cluster, its id, the
/// expected receiver and the wire version into each request, and the receiver's [`Inbox`] checks
/// them and the size. A node's refusal is a response like any other.
///
/// A custom transport does not authenticate nodes, so a secured node refuses to start with one.
/// Whoever can reach an inbox can act as a member: the application must protect the transport. To
/// keep mutual TLS, implement [`Network`](crate::net::Network) instead.
///
/// `clusterkit::testing::check_transport` is the conformance suite.
#[async_trait]
pub trait CustomTransport: Debug + Send + Sync + 'static {
    /// Starts to pass the requests for `address` to `inbox`, and returns. `address` is the
    /// `host:port` that the node announces to its peers.
    ///
    /// Requests must be handled concurrently, because some wait for seconds. Stop when the inbox is
    /// [`closed`](Inbox::closed). A node that starts again calls this again, and the new inbox
    /// replaces the old one.
    ///
    /// # Errors
    /// The address cannot be used. The node does not start.
    ///
    /// # Cancel safety
    /// The future is dropped only if the start of the node is cancelled, which closes the inbox.
    async fn listen(&self, address: &str, inbox: Inbox) -> io::Result<()>;

    /// Passes `request` to the inbox at `to.address` at most once, and returns its response. Never
    /// retries.
    ///
    /// A slow or large request must not delay others; `kind` is only a hint for that. A frame with
    /// a snapshot has up to 1 GiB, others up to 64 MiB, plus a header of at most 1 KiB. The same
    /// sizes apply to responses. The node applies the timeouts.
    ///
    /// Only `to.address` selects the receiver: a member may return at another address, and a node
    /// may start at an address that was unreachable. Two calls with equal frames are two requests.
    ///
    /// # Errors
    /// [`TransportError::Unreachable`] if nothing listens at the address, and only if the request
    /// was certainly not delivered: the node may then send it again. Otherwise
    /// [`TransportError::Interrupted`].
    ///
    /// # Cancel safety
    /// The future may be dropped at any time. The request may still be delivered, but its response
    /// must not reach another caller, and later requests must not fail because of it.
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        request: Bytes,
    ) -> Result<Bytes, TransportError>;
}

/// Receives the requests of a [`CustomTransport`] for one node. Clones are cheap, and do not keep
/// the node alive.
#[derive(Clone, Debug)]
pub struct Inbox(Arc<dyn FrameReceiver>);

impl Inbox {
    #[doc(hidden)] // for the node's server
    pub fn new(receiver: Arc<dyn FrameReceiver>) -> Self {
        Self(receiver)
    }

    /// Checks and handles a request, and returns the response for its sender. Errors are returned
    /// as responses too, including the errors for invalid bytes and for a node that has stopped.
    /// Must be called within a tokio runtime.
    ///
    /// # Cancel safety
    /// If the future is dropped, the request may still have been carried out.
    pub async fn handle(&self, request: Bytes) -> Bytes {
        self.0.handle(request).await
    }

    /// Resolves when the node accepts no more requests. Requests in progress still get their
    /// responses.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn closed(&self) {
        self.0.closed().await;
    }
}

/// The server behind an [`Inbox`].
#[async_trait]
pub trait FrameReceiver: Debug + Send + Sync + 'static {
    /// See [`Inbox::handle`].
    async fn handle(&self, request: Bytes) -> Bytes;

    /// See [`Inbox::closed`].
    async fn closed(&self);
}
