//! The receiving end of the transports: the checks of a request between nodes, and its errors.
//!
//! The headers contain the sender, the cluster and the expected receiver. If the cluster or the
//! receiver is wrong, for example because another process uses the port, the request is rejected
//! before its body is read. The headers are not proof of identity: in a secured cluster, the node's
//! endpoints authenticate the peer.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_base::transport::{PeerError, PeerHandler, RpcKind};
use clusterkit_core::id::{ClusterId, RaftId};

use super::http1::uses_link;
use super::rpc::{PEER_PATH, SNAPSHOT_MAX_BYTES};
use crate::api::{Problem, ProblemCode};
#[cfg(feature = "grpc")]
use crate::grpc::{codec, method::PEER_SERVICE, method::Rpc, proto::PeerMessage, response};
use crate::headers::{CLUSTER, FROM, TO, WIRE};
use crate::server::{Handler, Request, Response};
use crate::wire;

/// The largest body of a peer request, except for a snapshot, which contains all custom data.
const PEER_MAX_BYTES: usize = 64 << 20;

/// The ids of the node that receives a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "peers check only these ids")]
pub struct PeerIdentity {
    /// The cluster of this node; `None` before the node has joined or bootstrapped one.
    pub cluster: Option<ClusterId>,
    /// The Raft id of this node; `None` before the node has joined a cluster.
    pub raft_id: Option<RaftId>,
}

impl PeerIdentity {
    /// Checks the headers of a peer request, and returns the maximum size of its body.
    ///
    /// # Errors
    /// The request is for another cluster or member, or has a wire version that this build lacks.
    pub fn admit(self, head: &Request, kind: RpcKind) -> Result<usize, Problem> {
        self.check_sender(head, kind)?;
        let max_bytes = match kind {
            RpcKind::Snapshot => SNAPSHOT_MAX_BYTES,
            _ => PEER_MAX_BYTES,
        };
        #[cfg(feature = "grpc")]
        if is_grpc(head) {
            return Ok(max_bytes + codec::OVERHEAD_BYTES);
        }
        Ok(max_bytes)
    }

    fn check_sender(self, request: &Request, kind: RpcKind) -> Result<(), Problem> {
        match request.header(WIRE) {
            Some(spoken) if wire::have_common(spoken, &wire::VERSIONS) => {}
            spoken => {
                let spoken = spoken.unwrap_or("nothing");
                let read = wire::text(&wire::VERSIONS);
                let message = format!("{WIRE} is `{spoken}`, this node reads {read}");
                return Err(Problem::new(ProblemCode::WireMismatch, message));
            }
        }
        // A joining node has no cluster and no member id yet.
        let may_omit_ids = matches!(kind, RpcKind::Join | RpcKind::Certificate);
        if kind == RpcKind::Identify {
            // The response only identifies this node. Nodes that bootstrapped two clusters must
            // find each other.
            return Ok(());
        }
        match (request.header(CLUSTER), self.cluster) {
            (Some(theirs), Some(ours)) if theirs.parse::<ClusterId>() != Ok(ours) => {
                let message = format!("{CLUSTER} is `{theirs}`, this node belongs to {ours}");
                return Err(Problem::new(ProblemCode::WrongCluster, message));
            }
            (None, _) if !may_omit_ids => return Err(missing(CLUSTER)),
            _ => {}
        }
        match request.header(FROM).map(str::parse::<u64>) {
            Some(Ok(_)) => {}
            Some(Err(_)) => {
                let given = request.header(FROM).unwrap_or_default();
                return Err(Problem::invalid(FROM, given, "a member id"));
            }
            None if !may_omit_ids => return Err(missing(FROM)),
            None => {}
        }
        if let (Some(meant), Some(own)) = (request.header(TO), self.raft_id)
            && meant.parse() != Ok(own.value())
        {
            let message = format!("{TO} is `{meant}`, this is member {own}");
            return Err(Problem::new(ProblemCode::PeerRefused, message));
        }
        Ok(())
    }
}

fn missing(header: &str) -> Problem {
    Problem::invalid(header, "", "set on every request between members")
}

#[cfg(feature = "grpc")]
fn is_grpc(head: &Request) -> bool {
    head.path().starts_with(PEER_SERVICE)
}

/// Returns whether `path` belongs to a request between nodes, on any transport.
#[must_use]
pub fn is_peer_path(path: &str) -> bool {
    #[cfg(feature = "grpc")]
    if path.starts_with(PEER_SERVICE) {
        return true;
    }
    path.starts_with(PEER_PATH)
}

/// Returns whether `head` is a peer request whose connection may become a link.
#[must_use]
pub fn takes_link(head: &Request) -> bool {
    http_kind(head).is_some_and(uses_link)
}

fn http_kind(head: &Request) -> Option<RpcKind> {
    RpcKind::parse(head.path().strip_prefix(PEER_PATH)?)
}

/// Passes a request that [`PeerIdentity::admit`] has accepted to `handler`, and returns the
/// response in the protocol of the request.
///
/// # Errors
/// The error of `handler`, or a gRPC message that is malformed.
pub async fn receive(
    handler: &dyn PeerHandler,
    request: &Request,
    kind: RpcKind,
) -> Result<Response, Problem> {
    let proof = &request.caller().proof;
    let body = request.body().clone();
    #[cfg(feature = "grpc")]
    if is_grpc(request) {
        let PeerMessage { body } = codec::decode(body)?;
        let body = handler.handle(proof, kind, body).await.map_err(problem)?;
        return Ok(response::unary(codec::encode(&PeerMessage { body })));
    }
    let body = handler.handle(proof, kind, body).await.map_err(problem)?;
    Ok(Response::binary(200, body))
}

fn problem(error: PeerError) -> Problem {
    match error {
        PeerError::Refused { reason } => Problem::new(ProblemCode::PeerRefused, reason),
        PeerError::Malformed { .. } => Problem::new(ProblemCode::PeerMalformed, error),
        _ => Problem::new(ProblemCode::PeerUnavailable, error),
    }
}

/// Serves the requests of peers with the checks of a node, and nothing else. It lets a transport be
/// tested without a node.
pub struct PeerEndpoint {
    identity: PeerIdentity,
    handler: Arc<dyn PeerHandler>,
}

impl fmt::Debug for PeerEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PeerEndpoint").field(&self.identity).finish()
    }
}

impl PeerEndpoint {
    /// Returns the endpoint of the member `raft_id` of `cluster`.
    pub fn new(cluster: ClusterId, raft_id: RaftId, handler: Arc<dyn PeerHandler>) -> Self {
        let identity = PeerIdentity {
            cluster: Some(cluster),
            raft_id: Some(raft_id),
        };
        Self { identity, handler }
    }
}

fn kind_of(head: &Request) -> Result<RpcKind, Problem> {
    #[cfg(feature = "grpc")]
    if let Some(Rpc::Peer(kind)) = Rpc::resolve(head.path(), false) {
        return Ok(kind);
    }
    let message = || format!("there is no path {}", head.path());
    http_kind(head).ok_or_else(|| Problem::new(ProblemCode::NotFound, message()))
}

fn failure(
    #[cfg_attr(
        not(feature = "grpc"),
        allow(unused_variables, reason = "only gRPC differs")
    )]
    head: &Request,
    problem: &Problem,
) -> Response {
    #[cfg(feature = "grpc")]
    if is_grpc(head) {
        return response::error(problem);
    }
    Response::problem(problem)
}

#[async_trait]
impl Handler for PeerEndpoint {
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        let admitted = kind_of(head).and_then(|kind| self.identity.admit(head, kind));
        admitted.map_err(|problem| Box::new(failure(head, &problem)))
    }

    async fn handle(&self, request: Request) -> Response {
        let receiving = async { receive(&*self.handler, &request, kind_of(&request)?).await };
        let received = receiving.await;
        received.unwrap_or_else(|problem| failure(&request, &problem))
    }

    fn takes_link(&self, head: &Request) -> bool {
        takes_link(head)
    }

    fn refuse(&self, status: u16, message: &str) -> Response {
        Response::problem(&Problem::of_status(status, message))
    }

    fn refuse_body(&self, head: &Request, status: u16, message: &str) -> Response {
        failure(head, &Problem::of_status(status, message))
    }
}
