//! [`HttpTransport`]: sends RPCs to other nodes as `POST /peer/v1/<kind>`, on links or over
//! HTTP/1.1.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::net::{Network, TcpNetwork};
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::{ClusterId, RaftId};

use super::rpc::{self, Identity, failure, refusal};
use crate::client::{ClientLimits, HttpClient, HttpError, HttpRequest, HttpResponse};
use crate::link::RPC_BODY_BYTES;
use crate::stream::{self, PeerStream};

/// The HTTP implementation of [`Transport`]. Clones share pools and identity.
#[derive(Clone, Debug)]
pub struct HttpTransport {
    /// For Raft requests, heartbeats and probes. Its connections are separate, so that forwarded
    /// proposals never delay a heartbeat.
    consensus: HttpClient,
    /// For proposals that are forwarded to the leader, joins and identification.
    forwarded: HttpClient,
    /// For application messages, which may be large and frequent.
    application: HttpClient,
    identity: Identity,
}

impl HttpTransport {
    /// Creates a transport that does not belong to a cluster yet. `limits` apply to each of its
    /// three connection pools.
    #[must_use]
    pub fn new(limits: &ClientLimits) -> Self {
        Self::over(&TcpNetwork::shared(), limits)
    }

    /// The same as [`new`](Self::new), but connects over `network`.
    #[must_use]
    pub fn over(network: &Arc<dyn Network>, limits: &ClientLimits) -> Self {
        Self {
            consensus: HttpClient::over(Arc::clone(network), limits.clone()),
            forwarded: HttpClient::over(Arc::clone(network), limits.clone()),
            application: HttpClient::over(Arc::clone(network), limits.clone()),
            identity: Identity::default(),
        }
    }

    /// Sets the cluster and the id of this node. All later requests contain them, and peers in
    /// other clusters refuse these requests.
    pub fn identify(&self, cluster: ClusterId, raft_id: RaftId) {
        self.identity.set(cluster, raft_id);
    }

    /// Closes the idle connections to `address`. Call this when the peer has stopped.
    pub fn forget(&self, address: &str) {
        self.consensus.forget(address);
        self.forwarded.forget(address);
        self.application.forget(address);
    }

    /// Stops reusing the existing connections. Call this when this node presents a new certificate.
    pub fn forget_all(&self) {
        self.consensus.forget_all();
        self.forwarded.forget_all();
        self.application.forget_all();
    }

    /// Opens a stream to `to`, with an RPC of the application whose body is `offer`.
    ///
    /// # Errors
    /// The peer is unreachable, or it or a proxy declines the stream.
    pub async fn open_stream(
        &self,
        to: &PeerAddress,
        offer: Bytes,
        within: Duration,
    ) -> Result<PeerStream, HttpError> {
        let request = self.request(to, RpcKind::Program, offer);
        let opening = self
            .application
            .upgrade(&to.address, request, stream::PROTOCOL, within);
        Ok(PeerStream::new(opening.await?, None))
    }

    /// Returns the headers of a request to `to`.
    #[cfg(feature = "grpc")]
    pub(super) fn headers(&self, to: &PeerAddress) -> rpc::Headers {
        self.identity.headers(to)
    }

    fn request(&self, to: &PeerAddress, kind: RpcKind, body: Bytes) -> HttpRequest {
        let request = rpc::request(kind, self.identity.headers(to), body);
        let request = request.expecting(rpc::expect(to));
        if rpc::needs_new_connection(to, kind) {
            request.header("connection", "close")
        } else {
            request
        }
    }

    const fn client(&self, kind: RpcKind) -> &HttpClient {
        match kind {
            RpcKind::Propose | RpcKind::Join | RpcKind::Identify => &self.forwarded,
            RpcKind::Program => &self.application,
            _ => &self.consensus,
        }
    }

    async fn exchange(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<HttpResponse, HttpError> {
        let client = self.client(kind);
        let is_linked = uses_link(kind) && body.len() <= RPC_BODY_BYTES;
        let request = self.request(to, kind, body);
        if is_linked {
            client.send_linked(&to.address, request).await
        } else {
            Box::pin(client.send(&to.address, request)).await
        }
    }
}

/// Returns whether RPCs of this kind travel on links. All kinds do, except snapshots and the RPCs
/// that nodes outside the cluster send.
pub(crate) const fn uses_link(kind: RpcKind) -> bool {
    use RpcKind::{Certificate, FollowSnapshot, Identify, Join, Snapshot};
    !matches!(
        kind,
        Snapshot | FollowSnapshot | Join | Identify | Certificate
    )
}

#[async_trait]
impl Transport for HttpTransport {
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError> {
        match self.exchange(to, kind, body).await {
            Ok(response) if response.is_success() => Ok(response.into_body()),
            Ok(response) => {
                let error = refusal(to.clone(), &response);
                if matches!(error, TransportError::Refused { .. }) {
                    // A stale address may have led to another node. Retries must not keep that
                    // connection alive.
                    self.client(kind).forget(&to.address);
                }
                Err(error)
            }
            Err(error) => Err(failure(to.clone(), error)),
        }
    }
}
