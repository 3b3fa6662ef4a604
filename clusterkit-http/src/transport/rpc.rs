//! What all transports share: the headers, timeouts and limits of an RPC, and the classes of its
//! errors.

use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::net::Expect;
use clusterkit_base::transport::{PeerAddress, RpcKind, TransportError};
use clusterkit_core::id::{ClusterId, RaftId};

use crate::api::{Problem, ProblemCode};
use crate::client::{HttpError, HttpRequest, HttpResponse};
use crate::headers::{CLUSTER, FROM, TO, WIRE};
use crate::wire;

/// The path prefix of all peer requests.
pub const PEER_PATH: &str = "/peer/v1/";

/// Timeout for a request. Raft has shorter timeouts; this one ends requests that no task waits for.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a snapshot, which may be large.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);

/// The largest snapshot that can be sent or received (1 GiB).
pub(crate) const SNAPSHOT_MAX_BYTES: usize = 1 << 30;

/// The headers that the receiver checks. Their order is part of the frame format of custom
/// transports.
const HEADERS: [&str; 4] = [WIRE, CLUSTER, FROM, TO];

/// The values of [`HEADERS`] in one request.
pub(super) struct Headers(pub(super) [Option<String>; HEADERS.len()]);

impl Headers {
    /// Returns the names and values of the headers that are set.
    pub(super) fn into_pairs(self) -> impl Iterator<Item = (&'static str, String)> {
        let pairs = HEADERS.into_iter().zip(self.0);
        pairs.filter_map(|(name, value)| Some((name, value?)))
    }
}

/// The cluster and the id of the sending node, once it has joined. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Identity(Arc<RwLock<Option<(ClusterId, RaftId)>>>);

impl Identity {
    pub(super) fn set(&self, cluster: ClusterId, raft_id: RaftId) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some((cluster, raft_id));
    }

    /// Returns the headers of a request to `to`.
    pub(super) fn headers(&self, to: &PeerAddress) -> Headers {
        let own = *self.0.read().unwrap_or_else(PoisonError::into_inner);
        Headers([
            Some(wire::text(&wire::VERSIONS)),
            own.map(|(cluster, _)| cluster.to_string()),
            own.map(|(_, from)| from.to_string()),
            to.raft_id.map(|to| to.to_string()),
        ])
    }
}

/// Returns an RPC as an HTTP request.
pub(super) fn request(kind: RpcKind, headers: Headers, body: Bytes) -> HttpRequest {
    let mut request = HttpRequest::post(format!("{PEER_PATH}{kind}"));
    for (name, value) in headers.into_pairs() {
        request = request.header(name, value);
    }
    if kind == RpcKind::FollowSnapshot {
        request = request.response_limit_bytes(SNAPSHOT_MAX_BYTES);
    }
    request.body(body).timeout(timeout_of(kind))
}

pub(super) const fn timeout_of(kind: RpcKind) -> Duration {
    match kind {
        RpcKind::Snapshot | RpcKind::FollowSnapshot => SNAPSHOT_TIMEOUT,
        _ => REQUEST_TIMEOUT,
    }
}

/// Returns the identity that the other end of a connection to `to` must have.
pub(super) const fn expect(to: &PeerAddress) -> Expect {
    match (to.raft_id, to.key) {
        (Some(id), _) => Expect::Member(id),
        (None, Some(key)) => Expect::Holder(key),
        (None, None) => Expect::Any,
    }
}

/// Returns whether the request needs a new connection, because the caller wants to know what a name
/// resolves to now, not what it resolved to when a pooled connection was opened.
pub(super) fn needs_new_connection(to: &PeerAddress, kind: RpcKind) -> bool {
    kind == RpcKind::Identify && to.address.parse::<SocketAddr>().is_err()
}

/// Classifies an error response.
pub(super) fn refusal(peer: PeerAddress, response: &HttpResponse) -> TransportError {
    let Some(problem) = response.problem() else {
        let detail = format!("status {}", response.status());
        return match response.status() {
            // The server had too many connections and did not read the request. Any other 503 may
            // be a proxy's.
            503 if response.refusal().is_some() => TransportError::Unreachable {
                peer,
                source: detail.into(),
            },
            _ => TransportError::Remote { peer, detail },
        };
    };
    from_problem(peer, problem)
}

pub(super) fn from_problem(peer: PeerAddress, problem: Problem) -> TransportError {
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

/// Classifies the error of a request that got no response.
pub(super) fn failure(peer: PeerAddress, error: HttpError) -> TransportError {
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
