//! Connects `tower` services with the server, the endpoints and the client: [`TowerHandler`],
//! [`StreamingHandler`] and [`Endpoints`].
//!
//! The rest of this crate has its own request and response types. Only here do the types of the
//! crate `http` appear in public signatures, because all `tower` services use them.

pub(crate) mod ending;
mod event_source;
mod fields;
mod multiplexed;
pub mod proxy;
pub mod rules;
mod upload;

use std::fmt::{self, Display};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::net::{Caller, Proof};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
pub use hyper::body::Body;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue, RETRY_AFTER};
use hyper::http::{Request as HyperRequest, Response as HyperResponse, StatusCode, Uri};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use tracing::Span;

use crate::Method;
use crate::api::{Problem, ProblemCode};
use crate::headers::{EPOCH, FORWARDED, UNSEEN};
use crate::server::tunnel::{Tunnel, is_upgrade};
use crate::server::{Closing, Content, Handler, Request, Response, finish, mark_refusal};
use crate::trace;

/// The largest body that is buffered where the application has set no limit.
const BUFFERED_BYTES: usize = 16 << 20;

/// How long a forwarded request still waits for its response after it was rerouted.
const REROUTED_GRACE: Duration = Duration::from_secs(1);

/// The characters that must be escaped in a gRPC status message.
const NOT_IN_STATUS: &AsciiSet = &CONTROLS.add(b'%');

/// Any error of a body.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// An in-memory body, either of another node's response or of an error response.
pub type WholeBody = UnsyncBoxBody<Bytes, !>;

/// A body that is read while it arrives.
pub type StreamedBody = UnsyncBoxBody<Bytes, io::Error>;

/// A request extension with the request's target as the server received it, before a router removed
/// any prefix.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_structs, reason = "it only names its content")]
pub struct ReceivedUri(pub Uri);

/// A [`Handler`] that passes requests to a service, with their whole body. The service may upgrade
/// the connection.
#[derive(Clone, Debug)]
pub struct TowerHandler<S> {
    service: S,
    body_bytes: usize,
}

impl<S> TowerHandler<S> {
    /// Returns a handler for `service`, with a limit for the bodies of requests.
    pub const fn new(service: S, body_bytes: usize) -> Self {
        Self {
            service,
            body_bytes,
        }
    }
}

#[async_trait]
impl<S, B> Handler for TowerHandler<S>
where
    S: Service<HyperRequest<Full<Bytes>>, Response = HyperResponse<B>>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send,
    S::Error: Display + Send,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BodyError>,
{
    fn accept(&self, _head: &Request) -> Result<usize, Box<Response>> {
        Ok(self.body_bytes)
    }

    async fn handle(&self, request: Request) -> Response {
        let body = Full::new(request.body.clone());
        call(self, self.service.clone(), request, body).await
    }
}

/// Like [`TowerHandler`], but the service gets each request at once, and reads its body while it
/// arrives. The service must limit the size of the body.
#[derive(Clone, Debug)]
pub struct StreamingHandler<S> {
    service: S,
}

impl<S> StreamingHandler<S> {
    /// Returns a handler for `service`.
    pub const fn new(service: S) -> Self {
        Self { service }
    }
}

#[async_trait]
impl<S, B> Handler for StreamingHandler<S>
where
    S: Service<HyperRequest<StreamedBody>, Response = HyperResponse<B>>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send,
    S::Error: Display + Send,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BodyError>,
{
    fn accept(&self, _head: &Request) -> Result<usize, Box<Response>> {
        Ok(usize::MAX)
    }

    fn streams_body(&self, _head: &Request) -> bool {
        true
    }

    async fn handle(&self, request: Request) -> Response {
        let body = request.take_body();
        call(self, self.service.clone(), request, body).await
    }
}

/// Passes `request` with `body` to `service`.
async fn call<S, Q, B>(handler: &dyn Handler, mut service: S, request: Request, body: Q) -> Response
where
    S: Service<HyperRequest<Q>, Response = HyperResponse<B>>,
    S::Error: Display,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BodyError>,
{
    let Some(target) = request.target.into_parts().path_and_query else {
        return handler.refuse(400, "the path is not valid");
    };
    let is_forwarded_call = is_grpc(&request.headers) && request.headers.contains_key(FORWARDED);
    let upgrade = request.upgrade.filter(|_| is_upgrade(&request.headers));
    let (mut head, ()) = HyperRequest::new(()).into_parts();
    head.method = request.exact_method;
    head.uri = Uri::from(target);
    head.headers = request.headers;
    head.extensions.insert(request.caller);
    head.extensions.insert(ReceivedUri(head.uri.clone()));
    let mut tunnel = None;
    if let Some(upgrade) = upgrade
        && let Ok((to_pipe, pipe)) = Box::pin(Tunnel::to_pipe(upgrade)).await
    {
        tunnel = Some(to_pipe);
        head.extensions.insert(pipe);
    }
    let result = match poll_fn(|context| service.poll_ready(context)).await {
        Ok(()) => service.call(HyperRequest::from_parts(head, body)).await,
        Err(error) => Err(error),
    };
    let (mut head, body) = match result {
        Ok(response) => response.into_parts(),
        Err(error) => {
            tracing::warn!(%error, "the application's service failed");
            return handler.refuse(500, "the service failed");
        }
    };
    let body = body
        .map_err(|error| io::Error::other(error.into()))
        .boxed_unsync();
    let content = match tunnel {
        Some(tunnel) if head.status == StatusCode::SWITCHING_PROTOCOLS => Content::Tunnel(tunnel),
        _ if is_forwarded_call => Content::Body(fields::pack_trailers(body, &mut head.headers)),
        _ => Content::Body(body),
    };
    Response {
        status: head.status.as_u16(),
        headers: head.headers,
        content,
    }
}

/// Sets the parent of `span` to the sender's span, which these request headers identify. Without
/// the feature `opentelemetry`, does nothing.
pub fn continue_trace(span: &Span, headers: &HeaderMap) {
    trace::adopt(span, headers);
}

/// Returns whether these are the headers of a gRPC request. gRPC-Web is plain HTTP.
#[must_use]
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    let suffix = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    matches!(suffix, Some([] | [b'+' | b';', ..]))
}

/// Responds with 503 while the application has set no service. With 404, a client would conclude
/// that its data is lost.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Unserved;

#[async_trait]
impl Handler for Unserved {
    fn accept(&self, _head: &Request) -> Result<usize, Box<Response>> {
        Ok(BUFFERED_BYTES)
    }

    fn streams_body(&self, head: &Request) -> bool {
        // If the body were buffered, the client of a bidirectional call, such as reflection, would
        // get no response until the body timed out.
        is_grpc(&head.headers)
    }

    async fn handle(&self, request: Request) -> Response {
        if is_grpc(&request.headers) && request.path().starts_with("/clusterkit.v1.Cluster/") {
            // The application will never serve this path, so the client must not wait for a service
            // to be set.
            let mut response = Response::typed(200, "application/grpc", Bytes::new());
            set_grpc_status(
                &mut response.headers,
                "12",
                "gRPC is off on this \
                node",
            ); // UNIMPLEMENTED
            return response;
        }
        if !request.headers.contains_key(FORWARDED)
            && let Some(source) =
                event_source::EventSource::of(&request.exact_method, &request.headers)
        {
            let (head, body) = source.retry().into_parts();
            return Response {
                headers: head.headers,
                ..Response::text(200, body)
            };
        }
        let response = self.refuse(503, "the application on this node has set no service yet");
        response.header("retry-after", "1").header(UNSEEN, "1")
    }
}

/// The endpoints of a node as a service, for the application's own server. Nodes do not reach each
/// other through it: they must use the cluster port.
#[derive(Clone)]
pub struct Endpoints {
    api: Arc<dyn Handler>,
    closing: Closing,
}

impl fmt::Debug for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoints").finish_non_exhaustive()
    }
}

impl Endpoints {
    /// Returns the endpoints of `api`. Watches and event streams end when `closing` is cancelled.
    #[must_use]
    pub fn new(api: impl Handler, closing: CancellationToken) -> Self {
        Self {
            api: Arc::new(api),
            closing: Closing(closing),
        }
    }

    async fn respond<B>(self, method: Method, request: HyperRequest<B>) -> Response
    where
        B: Body,
        B::Error: Into<BodyError>,
    {
        let (head, body) = request.into_parts();
        // The application's server does not identify the caller.
        let caller = Caller {
            address: SocketAddr::from(([0; 4], 0)),
            proof: Proof::Anonymous,
        };
        let mut request = Request::begin(method, head, caller, self.closing);
        let limit = match self.api.accept(&request) {
            Ok(limit) => limit,
            Err(refusal) => return *refusal,
        };
        request.body = match Limited::new(body, limit).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => {
                let message = format!("the body is larger than {limit} bytes");
                return self.api.refuse(413, &message);
            }
            Err(_) => return self.api.refuse(400, "the body ended early"),
        };
        self.api.handle(request).await
    }
}

impl<B> Service<HyperRequest<B>> for Endpoints
where
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<BodyError>,
{
    type Response = HyperResponse<UnsyncBoxBody<Bytes, io::Error>>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HyperRequest<B>) -> Self::Future {
        let endpoints = self.clone();
        let closing = self.closing.0.clone();
        async move {
            let method = Method::from_hyper(request.method());
            let response = endpoints.respond(method, request).await;
            Ok(finish(method, response, &closing).map(BodyExt::boxed_unsync))
        }
        .boxed()
    }
}

/// Returns the response for a rejected request: an error document, or a gRPC status.
#[must_use]
pub fn refusal(is_grpc: bool, problem: &Problem) -> HyperResponse<WholeBody> {
    if is_grpc {
        return grpc_refusal(problem);
    }
    let document = serde_json::to_vec(problem).unwrap_or_default();
    let mut response = HyperResponse::new(Full::from(document).boxed_unsync());
    *response.status_mut() =
        StatusCode::from_u16(problem.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if matches!(problem.status(), 429 | 503) {
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    mark_refusal(problem.status(), headers, true);
    response
}

fn grpc_refusal(problem: &Problem) -> HyperResponse<WholeBody> {
    let status = match problem.code {
        ProblemCode::BodyTooLarge | ProblemCode::TooMany => "8", // RESOURCE_EXHAUSTED
        ProblemCode::StaleRoute | ProblemCode::NotReady => "14", // UNAVAILABLE: nothing was done.
        _ => "2",                                                // UNKNOWN
    };
    let mut response = HyperResponse::new(Full::default().boxed_unsync());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(EPOCH, HeaderValue::from(problem.epoch.value()));
    set_grpc_status(headers, status, &problem.message);
    response
}

fn set_grpc_status(fields: &mut HeaderMap, status: &'static str, message: &str) {
    fields.insert("grpc-status", HeaderValue::from_static(status));
    let message = utf8_percent_encode(message, NOT_IN_STATUS).to_string();
    if let Ok(message) = HeaderValue::try_from(message) {
        fields.insert("grpc-message", message);
    }
}
