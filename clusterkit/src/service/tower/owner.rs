//! Serves a request of an [`OwnerLayer`] on the owner of its key: runs the inner service under the
//! guard, and ends its streams with the ownership. `forward.rs` takes the requests that this node
//! does not serve.

use bytes::Bytes;
use clusterkit_base::tasks::Task;
use clusterkit_core::lease::{NoToken, OwnershipToken};
use clusterkit_http::api::ProblemCode;
use clusterkit_http::tower::proxy::{self, Tunnel};
use clusterkit_http::tower::{Body, BodyError, StreamedBody, WholeBody, rules};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{Either, Limited};
use tower_service::Service;

use super::classify::{BodyKind, Classified};
use super::forward::Unserved;
use super::key::{self, Overdue};
use super::{BODY_MAX_BYTES, OwnerLayer, body};
use crate::rt::guards::Running;

const STREAMS_OUTLIVE: &str = "responses of unknown length do not end with the ownership, because \
                               this build has `panic = \"abort\"`: use axum's body, or watch \
                               `OwnedKey::lost`";

static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// What has become of a request on this node.
pub(super) enum Served<R> {
    /// The response of the inner service, unchanged.
    Own(Response<R>),
    /// A stream that ends with the ownership, or a refusal.
    Wrapped(Response<Either<StreamedBody, WholeBody>>),
    /// Another node must serve it.
    No(Unserved),
}

/// The response of the inner service.
struct Handled<'a, R> {
    response: Response<R>,
    /// The connection, if the response has upgraded it.
    tunnel: Option<Tunnel>,
    /// For a stream or a tunnel, the token and its registration as running work. They keep a
    /// handover from completing after the guard has ended and before the stream has begun.
    stream: Option<(OwnershipToken, Result<Running<'a>, NoToken>)>,
}

impl OwnerLayer {
    /// Passes a request to `inner`, if this node owns its key.
    pub(super) async fn serve_as_owner<S, B, R>(
        &self,
        inner: &mut S,
        request: &Classified,
        head: Parts,
        body: B,
    ) -> Result<Served<R>, S::Error>
    where
        S: Service<Request<B>, Response = Response<R>> + 'static,
        B: Body<Data: Send, Error: Into<BodyError>> + Send + 'static,
        R: Body<Data = Bytes, Error: Into<BodyError>> + Send,
    {
        let node = &self.node.inner;
        let mut waiting = Some((head, body));
        // The head of a read whose handler was dropped for a handover.
        let mut interrupted = None;
        let handle = async |token| {
            // A body of the caller's type cannot be wrapped in a length limit, so the owner
            // forwards such a request to itself.
            let (mut head, body) = waiting.take_if(|_| request.body != BodyKind::NeedsLimit)?;
            node.balancer.meter.add_key(request.partition, &request.key);
            let is_connect = head.method == Method::CONNECT;
            let only_reads = matches!(head.method, Method::GET | Method::HEAD);
            let can_upgrade = proxy::can_upgrade(&head);
            let can_repeat = only_reads && body.is_end_stream() && !can_upgrade;
            let repetition = can_repeat.then(|| head.clone());
            request.sender.record(&mut head);
            head.extensions.insert(self.streams.key(token));
            let mut tunnel = None;
            if can_upgrade {
                tunnel = Box::pin(proxy::intercept_upgrade(&mut head)).await;
            }
            let handling = inner.call(Request::from_parts(head, body));
            let response = tokio::select! {
                biased;
                response = handling => response,
                cause = key::overdue(&node.ownership, token, only_reads) => {
                    interrupted = repetition.filter(|_| cause == Overdue::Handover);
                    return None;
                }
                // The request body is a stream, which must not outlive the lease either.
                () = async { Box::pin(key::superseded(&node.ownership, token)).await },
                    if request.body != BodyKind::Bounded => return None,
            };
            Some(
                response.map(|response| self.inspect(request, response, token, tunnel, is_connect)),
            )
        };
        let guarded = self
            .node
            .guard_checked(request.partition, handle, |handled| match handled {
                Some(Ok(handled)) => is_server_error(&handled.response),
                Some(Err(_)) => true,
                None => false,
            });
        let Ok(Some(handled)) = guarded.await else {
            return Ok(self.unserved(request, waiting, interrupted));
        };
        let Handled {
            response,
            tunnel,
            stream,
        } = handled?;
        let response = proxy::mark_own(response);
        let Some((token, _running)) = stream else {
            return Ok(Served::Own(response));
        };
        let holding = key::hold(&node.ownership, token);
        if let Some(tunnel) = tunnel {
            self.streams.spawn_tunnel(tunnel.run(), holding);
            return Ok(Served::Own(response));
        }
        // This runs in its own task, because nothing polls the body while the client does not read.
        let mut holding = Task::spawn(holding);
        let end = async move {
            holding.join().await;
            "the ownership of the key has ended"
        };
        let until_end = |stream| Either::Left(proxy::until(body::erase::<S, B>(stream), end));
        Ok(Served::Wrapped(response.map(until_end)))
    }

    /// Finds out whether `response` continues after its head, as a stream or an upgraded
    /// connection. Runs under the guard.
    fn inspect<R: Body>(
        &self,
        request: &Classified,
        mut response: Response<R>,
        token: OwnershipToken,
        tunnel: Option<Tunnel>,
        is_connect: bool,
    ) -> Handled<'_, R> {
        let node = &self.node.inner;
        rules::clean_response(&mut response);
        let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS
            || (is_connect && response.status().is_success());
        let body = response.body();
        let is_stream = body.size_hint().exact().is_none() && !body.is_end_stream();
        if is_stream && !request.can_abort {
            node.notices.warn(STREAMS_OUTLIVE);
        }
        let is_held = is_upgraded || (is_stream && request.can_abort);
        Handled {
            response,
            tunnel: tunnel.filter(|_| is_upgraded),
            stream: is_held.then(|| (token, node.ownership.guards.begin(&token))),
        }
    }

    /// Returns what is left of a request without a response: all of it if no handler has seen it,
    /// or the head of an `interrupted` read.
    fn unserved<B, R>(
        &self,
        request: &Classified,
        waiting: Option<(Parts, B)>,
        interrupted: Option<Parts>,
    ) -> Served<R>
    where
        B: Body<Data: Send, Error: Into<BodyError>> + Send + 'static,
    {
        let is_repeated = interrupted.is_some();
        let (head, body) = match (waiting, interrupted) {
            (Some((head, body)), _) if request.body == BodyKind::NeedsLimit => {
                (head, proxy::streamed(Limited::new(body, BODY_MAX_BYTES)))
            }
            (Some((head, body)), _) => (head, proxy::streamed(body)),
            (None, Some(head)) => (head, proxy::streamed(WholeBody::default())),
            (None, None) => {
                let message = "this node lost the partition, or had to hand it over, while it \
                               handled the request";
                let refusal = self.refuse(request.is_grpc, ProblemCode::OutcomeUnknown, &message);
                return Served::Wrapped(refusal.map(Either::Right));
            }
        };
        Served::No(Unserved {
            head,
            body,
            is_repeated,
        })
    }
}

/// Returns whether `response` reports a fault of the server. A gRPC status counts only if it is in
/// the head.
fn is_server_error<B>(response: &Response<B>) -> bool {
    // Unknown, DeadlineExceeded, Internal, Unavailable and DataLoss.
    let is_fault = |grpc_status: &HeaderValue| {
        matches!(grpc_status.as_bytes(), b"2" | b"4" | b"13" | b"14" | b"15")
    };
    response.status().is_server_error()
        || response.headers().get(&GRPC_STATUS).is_some_and(is_fault)
}
