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

/// The beginning of the path of all peer requests.
pub(crate) const PEER_PATH: &str = "/peer/v1/";

/// Time limit for a request. Raft has shorter limits; this one ends requests that no task waits for.
const DEADLINE: Duration = Duration::from_secs(30);
/// Time limit for a snapshot, which may be large.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(300);

/// The largest snapshot that can be sent or received (1 GiB).
pub(crate) const SNAPSHOT_MAX_BYTES: usize = 1 << 30;

/// The HTTP implementation of [`Transport`]. Clones share pools and identity.
#[derive(Clone, Debug)]
pub struct HttpTransport {
    /// For requests of Raft, reports and probes. Its connections are separate, so that forwarded proposals
    /// never delay a heartbeat.
    consensus: HttpClient,
    /// For proposals that are forwarded to the leader, joins and identification.
    forwarded: HttpClient,
    /// For messages of the program, which may be large and many.
    program: HttpClient,
    /// Most messages of the program take these.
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
            program: HttpClient::over(Arc::clone(network), limits.clone()),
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

    /// Closes the unused connections to `address`. Call this when the peer has stopped.
    pub fn forget(&self, address: &str) {
        self.consensus.forget(address);
        self.forwarded.forget(address);
        self.program.forget(address);
        self.links.forget(|at| at == address);
    }

    /// Opens new connections from now on, because this node shows another certificate on them.
    pub fn forget_all(&self) {
        self.consensus.forget_all();
        self.forwarded.forget_all();
        self.program.forget_all();
        self.links.forget(|_| true);
    }

    fn request(&self, to: &PeerAddress, kind: RpcKind, body: Bytes) -> HttpRequest {
        let identity = *self.identity.read().unwrap_or_else(PoisonError::into_inner);
        let deadline = match kind {
            RpcKind::Snapshot | RpcKind::FollowSnapshot => SNAPSHOT_DEADLINE,
            _ => DEADLINE,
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
            // The caller wants to know where the name leads now, not where it led when a connection was opened.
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
            RpcKind::Program => &self.program,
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
            let sent = timeout(DEADLINE, self.links.send(client, to, head, &body)).await;
            let late = |_| HttpError::Timeout {
                address: to.address.clone(),
                after: DEADLINE,
            };
            if let Some(answer) = sent.map_err(late)?? {
                return Ok(answer);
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
            Ok(answer) if answer.is_success() => Ok(answer.into_body()),
            Ok(answer) => {
                let error = refusal(to.clone(), &answer);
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

fn refusal(peer: PeerAddress, answer: &HttpResponse) -> TransportError {
    let Some(problem) = answer.problem() else {
        let detail = format!("status {}", answer.status());
        return match answer.status() {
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
