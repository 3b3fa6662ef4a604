//! [`Shared`]: what all connections of a server have in common, whatever their protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use hyper::header::{CONNECTION, CONTENT_LENGTH, HeaderValue};
use hyper::server::conn::http1;
use hyper::{HeaderMap, StatusCode};
use tokio_util::sync::CancellationToken;

use crate::Method;
use crate::headers::{NO_EFFECT, UNSEEN};
use crate::server::body::{ApplicationBody, ResponseBody};
use crate::server::budget::Budget;
use crate::server::handler::{Handler, ServerLimits};
use crate::server::message::{Content, Request, Response};

/// Timeout for receiving a request body, or the next data of a streamed one.
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a rejected request may continue to send its body.
pub(super) const REJECTED_BODY_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Shared {
    pub(super) handler: Arc<dyn Handler>,
    pub(super) limits: ServerLimits,
    pub(super) closing: CancellationToken,
    pub(super) http: http1::Builder,
    pub(super) budget: Budget,
    /// A logical clock that counts requests, to find the longest-idle connection.
    pub(super) clock: Arc<AtomicU64>,
    pub(super) parked: super::parked::Parked,
}

impl Shared {
    pub(super) fn panicked(&self, address: SocketAddr, method: Method) -> Response {
        tracing::error!(%address, %method, "a request handler panicked");
        let message = "the handler of this request panicked, this is a bug";
        self.handler.refuse(500, message)
    }

    pub(super) fn too_large(&self, head: &Request, limit: usize) -> Response {
        let message = format!("the body is larger than {limit} bytes");
        self.handler.refuse_body(head, 413, &message)
    }
}

/// Converts `response` to hyper's type. Endless streams end when shutdown begins.
pub(crate) fn finish(
    method: Method,
    response: Response,
    closing: &CancellationToken,
) -> hyper::Response<ResponseBody> {
    let Response {
        status,
        mut headers,
        content,
    } = response;
    mark_refusal(status, &mut headers, true);
    let body = match content {
        Content::Whole(body) if method == Method::Head => {
            headers.insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
            ResponseBody::whole(Bytes::new())
        }
        _ if method == Method::Head => ResponseBody::whole(Bytes::new()),
        Content::Whole(body) => ResponseBody::whole(body),
        Content::Body(body) => {
            ResponseBody::Application(ApplicationBody::new(body, closing.clone()))
        }
        #[cfg(feature = "tower")]
        Content::Tunnel(_) => ResponseBody::whole(Bytes::new()),
        Content::Stream(parts) => {
            let closed = closing.clone().cancelled_owned();
            ResponseBody::Stream(parts.take_until(closed).boxed())
        }
    };
    let mut converted = hyper::Response::new(body);
    *converted.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    *converted.headers_mut() = headers;
    converted
}

/// Sets [`NO_EFFECT`] on a response with status 429 or 503 that lacks it. `is_own` is false for a
/// relayed response, which may be a proxy's.
pub(crate) fn mark_refusal(status: u16, headers: &mut HeaderMap, is_own: bool) {
    if matches!(status, 429 | 503) {
        let value = HeaderValue::from_static(if is_own { "1" } else { "0" });
        headers.entry(NO_EFFECT).or_insert(value);
    }
}

/// Returns the 503 response for a client whose connection only got a reserved slot.
pub(super) fn overloaded() -> Box<Response> {
    let response = Response::text(503, "this node is at its connection limit\n");
    Box::new(
        response
            .header("retry-after", "1")
            .header(UNSEEN, "1")
            .closing(),
    )
}

impl Response {
    /// Closes the connection after this response, because the rest of the request was not read.
    pub(super) fn closing(mut self) -> Self {
        self.headers
            .insert(CONNECTION, HeaderValue::from_static("close"));
        self
    }
}
