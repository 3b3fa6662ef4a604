//! Sends requests to other nodes over HTTP: `POST /peer/v1/<kind>` with binary bodies.
//!
//! [`crate::routes`] receives them. `clusterkit-raft` defines the bodies of the Raft kinds, and `clusterkit`
//! defines the others.

mod linked;

use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_raft::transport::{PeerAddress, RpcKind, Transport, TransportError};
use tokio::time::timeout;

use crate::api::ProblemCode;
use crate::backend::PeerIdentity;
use crate::client::{ClientLimits, HttpClient, HttpError, HttpRequest, HttpResponse};
use crate::headers;
use crate::net::{Expect, Network, TcpNetwork};
use crate::wire;
use linked::Links;

/// The path prefix of all peer requests.
pub(crate) const PEER_PATH: &str = "/peer/v1/";

/// Timeout for a request. Raft has shorter timeouts; this one ends requests that no task waits for.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a snapshot, which may be large.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);

/// The largest snapshot that can be sent or received (1 GiB).
pub(crate) const SNAPSHOT_MAX_BYTES: usize = 1 << 30;

/// The HTTP implementation of [`Transport`]. Clones share pools and identity.
#[derive(Clone, Debug)]
pub struct HttpTransport {
    /// For Raft requests, heartbeats and probes. Its connections are separate, so that forwarded proposals never delay
    /// a heartbeat.
    consensus: HttpClient,
    /// For proposals that are forwarded to the leader, joins and identification.
    forwarded: HttpClient,
    /// For application messages, which may be large and frequent.
    application: HttpClient,
    /// The fast path for most application messages.
    links: Arc<Links>,
    identity: Arc<RwLock<PeerIdentity>>,
}

impl HttpTransport {
    /// Creates a transport without a cluster. `limits` apply to each of its three connection pools.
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
            links: Arc::default(),
            identity: Arc::default(),
        }
    }

    /// Sets the cluster and the id of this node. All later requests contain them, and peers in other clusters
    /// refuse these requests.
    pub fn identify(&self, cluster: ClusterId, raft_id: RaftId) {
        let mut identity = self
            .identity
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        *identity = PeerIdentity {
            cluster: Some(cluster),
            raft_id: Some(raft_id),
        };
        self.links.forget(|_| true);
    }

    /// Closes the idle connections to `address`. Call this when the peer has stopped.
    pub fn forget(&self, address: &str) {
        self.consensus.forget(address);
        self.forwarded.forget(address);
        self.application.forget(address);
        self.links.forget(|at| at == address);
    }

    /// Opens new connections from now on, because this node presents a new certificate.
    pub fn forget_all(&self) {
        self.consensus.forget_all();
        self.forwarded.forget_all();
        self.application.forget_all();
        self.links.forget(|_| true);
    }

    fn request(&self, to: &PeerAddress, kind: RpcKind, body: Bytes) -> HttpRequest {
        let identity = *self.identity.read().unwrap_or_else(PoisonError::into_inner);
        let deadline = match kind {
            RpcKind::Snapshot | RpcKind::FollowSnapshot => SNAPSHOT_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        let mut request = HttpRequest::post(format!("{PEER_PATH}{kind}"))
            .header(headers::WIRE, wire::text(&wire::VERSIONS))
            .body(body)
            .within(deadline)
            .expecting(match (to.raft_id, to.key) {
                (Some(id), _) => Expect::Member(id),
                (None, Some(key)) => Expect::Holder(key),
                (None, None) => Expect::Any,
            });
        if kind == RpcKind::FollowSnapshot {
            request = request.response_limit_bytes(SNAPSHOT_MAX_BYTES);
        }
        if kind == RpcKind::Identify && to.address.parse::<SocketAddr>().is_err() {
            // The caller wants to know what the name resolves to now, not when a pooled connection was opened.
            request = request.header("connection", "close");
        }
        if let Some(cluster) = identity.cluster {
            request = request.header(headers::CLUSTER, cluster.to_string());
        }
        if let Some(from) = identity.raft_id {
            request = request.header(headers::FROM, from.to_string());
        }
        if let Some(to) = to.raft_id {
            request = request.header(headers::TO, to.to_string());
        }
        request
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
        if kind == RpcKind::Program {
            let head = || self.request(to, kind, Bytes::new());
            let sent = timeout(REQUEST_TIMEOUT, self.links.send(client, to, head, &body)).await;
            let timed_out = |_| HttpError::Timeout {
                address: to.address.clone(),
                after: REQUEST_TIMEOUT,
            };
            if let Some(response) = sent.map_err(timed_out)?? {
                return Ok(response);
            }
        }
        Box::pin(client.send(&to.address, self.request(to, kind, body))).await
    }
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
                    // A stale address may have led to another node. Retries must not keep that connection alive.
                    self.client(kind).forget(&to.address);
                }
                Err(error)
            }
            Err(error) => Err(failure(to.clone(), error)),
        }
    }
}

fn refusal(peer: PeerAddress, response: &HttpResponse) -> TransportError {
    let Some(problem) = response.problem() else {
        let detail = format!("status {}", response.status());
        return match response.status() {
            // The server had too many connections and did not read the request.
            503 => TransportError::Unreachable {
                peer,
                source: detail.into(),
            },
            _ => TransportError::Remote { peer, detail },
        };
    };
    match problem.code {
        ProblemCode::PeerRefused
        | ProblemCode::WrongCluster
        | ProblemCode::WireMismatch
        | ProblemCode::Unauthorized
        | ProblemCode::Forbidden => TransportError::Refused {
            peer,
            reason: problem.message,
        },
        _ => TransportError::Remote {
            peer,
            detail: problem.message,
        },
    }
}

fn failure(peer: PeerAddress, error: HttpError) -> TransportError {
    match error {
        HttpError::Unreachable { source, .. } => TransportError::Unreachable { peer, source },
        HttpError::Interrupted { source, .. } => TransportError::Interrupted { peer, source },
        HttpError::Timeout { after, .. } => TransportError::Timeout { peer, after },
        HttpError::Invalid { .. } => TransportError::Unreachable {
            peer,
            source: Box::new(error),
        },
        other => TransportError::Remote {
            peer,
            detail: other.to_string(),
        },
    }
}
