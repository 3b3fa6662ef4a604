//! `POST /peer/v1/<kind>`: handles the requests that [`crate::transport`] sends.
//!
//! The headers contain the sender, the cluster and the expected receiver. If the cluster or the
//! receiver is wrong, for example because another process uses the port, the request is rejected
//! before its body is decoded. The headers are not proof of identity: in a secured cluster,
//! `access.rs` authenticates the peer.

use bytes::Bytes;
use clusterkit_base::transport::{PeerError, RpcKind};
use clusterkit_core::id::ClusterId;

use super::{ClusterApi, RouteResult, params};
use crate::api::{Problem, ProblemCode};
use crate::headers::{CLUSTER, FROM, TO, WIRE};
use crate::server::{Request, Response};
use crate::wire;

impl ClusterApi {
    pub(super) async fn peer(&self, request: &Request, kind: RpcKind) -> RouteResult {
        let body = self
            .call_peer(request, kind, request.body().clone())
            .await?;
        Ok(Response::binary(200, body))
    }

    /// `POST /peer/v1/death`, from the supervisor of a node.
    pub(super) fn death(&self, request: &Request) -> RouteResult {
        self.backend.report_death(&params::json(request)?)?;
        Ok(Response::empty(204))
    }

    /// Passes `body` to the node. `admit` must have accepted `head` as a request of this `kind`.
    pub(super) async fn call_peer(
        &self,
        head: &Request,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, Problem> {
        let handler = self.backend.peer();
        let result = handler.handle(&head.caller().proof, kind, body).await;
        result.map_err(|error| {
            let code = match &error {
                PeerError::Refused { .. } => ProblemCode::PeerRefused,
                PeerError::Malformed { .. } => ProblemCode::PeerMalformed,
                _ => ProblemCode::PeerUnavailable,
            };
            let message = match error {
                PeerError::Refused { reason } => reason,
                other => other.to_string(),
            };
            Problem::new(code, message)
        })
    }

    /// Checks the headers of a request, before its body is read.
    pub(super) fn check_sender(&self, request: &Request, kind: RpcKind) -> Result<(), Problem> {
        match request.header(WIRE) {
            Some(spoken) if wire::have_common(spoken, &wire::VERSIONS) => {}
            spoken => {
                let spoken = spoken.unwrap_or("nothing");
                let read = wire::text(&wire::VERSIONS);
                let message = format!("{WIRE} is `{spoken}`, this node reads {read}");
                return Err(Problem::new(ProblemCode::WireMismatch, message));
            }
        }
        let own = self.backend.identity();
        // A joining node has no cluster and no member id yet.
        let may_omit_ids = matches!(kind, RpcKind::Join | RpcKind::Certificate);
        if kind == RpcKind::Identify {
            // The response only identifies this node. Nodes that bootstrapped two clusters must
            // find each other.
            return Ok(());
        }
        match (request.header(CLUSTER), own.cluster) {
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
        if let (Some(meant), Some(own)) = (request.header(TO), own.raft_id)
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
