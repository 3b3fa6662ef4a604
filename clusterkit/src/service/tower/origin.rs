//! Distinguishes a request that a node has forwarded from a client's request that only claims to be
//! forwarded.

use std::task::{Context, Poll};

use clusterkit_base::net::Caller;
use clusterkit_core::security::Proof;
use clusterkit_http::headers::FORWARDED;
use http::Request;
use http::request::Parts;
use tower_service::Service;

use crate::security::manager::SecurityManager;

/// The service of the cluster port. It marks its requests with an extension, `OnClusterPort<()>`.
#[derive(Clone)]
pub(super) struct OnClusterPort<S>(pub(super) S);

impl<S: Service<Request<B>>, B> Service<Request<B>> for OnClusterPort<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> S::Future {
        request.extensions_mut().insert(OnClusterPort(()));
        self.0.call(request)
    }
}

/// Returns whether the member that [`FORWARDED`] names has sent `head` to the cluster port. Only a
/// secured cluster can authenticate it.
pub(super) fn is_from_member(security: &SecurityManager, head: &Parts) -> bool {
    let (Some(id), Some(OnClusterPort(()))) = (head.headers.get(FORWARDED), head.extensions.get())
    else {
        return false;
    };
    if security.credentials.is_none() {
        return true;
    }
    let Some(Caller {
        proof: Proof::Key(proof),
        ..
    }) = head.extensions.get()
    else {
        return false;
    };
    let view = security.raft.view();
    let member = id.to_str().ok().and_then(|id| view.state.node_by_id(id));
    member.is_some_and(|node| node.key == Some(proof.key))
}
