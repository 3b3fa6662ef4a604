//! Requests and responses of the server, as types of this crate.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use clusterkit_base::net::Caller;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Uri};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::Method;
use crate::api::Problem;
use crate::query::Query;

/// A request. Its body has been read, unless the handler [streams](super::Handler::streams_body)
/// it.
#[derive(Clone)]
pub struct Request {
    pub(crate) method: Method,
    /// The exact method, even if `method` is [`Method::Other`].
    #[cfg(feature = "tower")]
    pub(crate) exact_method: hyper::Method,
    /// Set if the connection can be upgraded.
    pub(crate) upgrade: Option<OnUpgrade>,
    pub(crate) target: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// A streamed body, until the handler takes it from one of the clones of this request.
    pub(crate) streamed: Option<Arc<Mutex<Option<BodyStream>>>>,
    pub(crate) caller: Caller,
    pub(crate) closing: Closing,
}

type BodyStream = UnsyncBoxBody<Bytes, io::Error>;

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Bodies and headers may contain secrets, which must not be logged.
        f.debug_struct("Request")
            .field("method", &self.method)
            .field("path", &self.path())
            .field("body_bytes", &self.body.len())
            .finish_non_exhaustive()
    }
}

impl Request {
    /// Returns the request with this head, before its body has arrived.
    pub(crate) fn begin(method: Method, mut head: Parts, caller: Caller, closing: Closing) -> Self {
        // HTTP/2 has the host in the `:authority` pseudo-header instead.
        if let Some(authority) = head.uri.authority()
            && !head.headers.contains_key(HOST)
            && let Ok(host) = HeaderValue::from_str(authority.as_str())
        {
            head.headers.insert(HOST, host);
        }
        Self {
            method,
            #[cfg(feature = "tower")]
            exact_method: head.method,
            upgrade: head.extensions.remove(),
            target: head.uri,
            headers: head.headers,
            body: Bytes::new(),
            streamed: None,
            caller,
            closing,
        }
    }

    /// Returns the method.
    #[must_use]
    pub const fn method(&self) -> Method {
        self.method
    }

    /// Returns the path, which is still escaped.
    #[must_use]
    pub fn path(&self) -> &str {
        self.target.path()
    }

    /// Returns the parameters of the query.
    #[must_use]
    pub fn query(&self) -> Query<'_> {
        Query::new(self.target.query().unwrap_or_default())
    }

    /// Returns the first header `name`, if it is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the query as it was sent.
    #[must_use]
    pub fn raw_query(&self) -> Option<&str> {
        self.target.query()
    }

    /// Returns the first header `name`, whatever its bytes are.
    #[must_use]
    pub fn header_bytes(&self, name: &str) -> Option<&[u8]> {
        Some(self.headers.get(name)?.as_bytes())
    }

    /// Replaces all headers `name` by one with `value`. Without a valid value, only removes them.
    pub fn replace_header(&mut self, name: &'static str, value: Option<String>) {
        self.headers.remove(name);
        if let Some(Ok(value)) = value.map(HeaderValue::try_from) {
            self.headers.insert(name, value);
        }
    }

    /// Makes `span` continue the trace of the sender.
    pub fn continue_trace(&self, span: &tracing::Span) {
        crate::trace::adopt(span, &self.headers);
    }

    /// Returns a copy that keeps neither the body nor the upgrade of this request alive.
    #[must_use]
    pub fn head(&self) -> Self {
        Self {
            body: Bytes::new(),
            streamed: None,
            upgrade: None,
            ..self.clone()
        }
    }

    /// Returns the body. It is empty if the handler streams it.
    #[must_use]
    pub const fn body(&self) -> &Bytes {
        &self.body
    }

    /// Returns the body in chunks. If the handler [streams](super::Handler::streams_body) it, the
    /// sender can continue only as fast as they are consumed.
    ///
    /// The stream ends with an error if the body exceeds its limit
    /// ([`io::ErrorKind::FileTooLarge`]), if the connection breaks, or if a streamed body was taken
    /// before.
    pub fn body_stream(&self) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin + use<> {
        self.take_body().into_data_stream()
    }

    /// Like [`Self::body_stream`], with the length and the trailers.
    pub(crate) fn take_body(&self) -> BodyStream {
        let Some(streamed) = &self.streamed else {
            let whole = Full::new(self.body.clone());
            return whole.map_err(|never| match never {}).boxed_unsync();
        };
        let mut streamed = streamed.lock().unwrap_or_else(PoisonError::into_inner);
        let taken = || io::Error::other("the body of the request was taken before");
        let failing = || StreamBody::new(stream::iter([Err(taken())])).boxed_unsync();
        streamed.take().unwrap_or_else(failing)
    }

    /// Returns the remote end of the connection.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns a signal for the shutdown of the server. A handler that waits for something should
    /// also watch this signal.
    #[must_use]
    pub fn closing(&self) -> Closing {
        self.closing.clone()
    }
}

/// A signal that the server has begun its graceful shutdown.
#[derive(Clone, Debug)]
pub struct Closing(pub(crate) CancellationToken);

impl Closing {
    /// Resolves when shutdown begins.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn closed(&self) {
        self.0.cancelled().await;
    }

    /// Returns whether shutdown has begun.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.is_cancelled()
    }
}

pub(crate) enum Content {
    Whole(Bytes),
    /// An endless stream. It ends when the server shuts down.
    Stream(BoxStream<'static, Bytes>),
    /// A body that is sent to its end, even during shutdown. An error aborts the connection, so
    /// that the client does not mistake the response for complete.
    #[cfg_attr(
        not(feature = "tower"),
        allow(dead_code, reason = "only application services have such responses")
    )]
    Body(UnsyncBoxBody<Bytes, io::Error>),
    /// The upgraded connection that follows a response with status 101.
    #[cfg(feature = "tower")]
    Tunnel(super::tunnel::Tunnel),
}

/// A response.
pub struct Response {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) content: Content,
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Response")
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}

impl Response {
    /// Creates a response without a body.
    #[must_use]
    pub fn empty(status: u16) -> Self {
        Self {
            status,
            headers: HeaderMap::new(),
            content: Content::Whole(Bytes::new()),
        }
    }

    /// Creates a response with raw bytes.
    #[must_use]
    pub fn binary(status: u16, body: impl Into<Bytes>) -> Self {
        Self::typed(status, "application/octet-stream", body.into())
    }

    /// Creates a response with plain text.
    #[must_use]
    pub fn text(status: u16, body: impl Into<String>) -> Self {
        Self::typed(
            status,
            "text/plain; charset=utf-8",
            Bytes::from(body.into()),
        )
    }

    /// Creates a response with `document` as JSON. Creates an empty response with status 500 if
    /// `document` cannot be serialized. The documents of this crate can always be serialized.
    #[must_use]
    pub fn json<T: Serialize>(status: u16, document: &T) -> Self {
        match serde_json::to_vec(document) {
            Ok(body) => Self::typed(status, "application/json", Bytes::from(body)),
            Err(_) => Self::empty(500),
        }
    }

    /// Creates the response that reports `problem`.
    #[must_use]
    pub fn problem(problem: &Problem) -> Self {
        let response = Self::json(problem.status(), problem);
        match problem.status() {
            429 | 503 => response.header("retry-after", "1"),
            _ => response,
        }
    }

    /// Creates a response with JSON that is already serialized.
    #[must_use]
    pub fn json_bytes(status: u16, body: impl Into<Bytes>) -> Self {
        Self::typed(status, "application/json", body.into())
    }

    /// Creates a response that sends each of `parts` as soon as it is available. It ends when the
    /// server stops.
    #[must_use]
    pub fn stream(
        status: u16,
        content_type: &'static str,
        parts: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Self {
        let mut response = Self::empty(status).header("content-type", content_type);
        response.content = Content::Stream(parts.boxed());
        response
    }

    /// Creates a response with a body of type `content_type`.
    #[must_use]
    pub fn typed(status: u16, content_type: &'static str, body: Bytes) -> Self {
        let mut headers = HeaderMap::with_capacity(2);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        Self {
            status,
            headers,
            content: Content::Whole(body),
        }
    }

    /// Sets a header. Does nothing if `value` is not allowed in a header.
    ///
    /// # Panics
    /// If `name` is not a header name in lowercase.
    #[must_use]
    pub fn header(mut self, name: &'static str, value: impl AsRef<str>) -> Self {
        if let Ok(value) = HeaderValue::from_bytes(value.as_ref().as_bytes()) {
            self.headers.insert(HeaderName::from_static(name), value);
        }
        self
    }

    /// Returns the status.
    #[must_use]
    pub const fn status(&self) -> u16 {
        self.status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_may_have_any_text_but_control_characters() {
        let response = Response::empty(200).header("name", "José");
        let response = response.header("lines", "a\r\nb");
        assert_eq!(response.headers["name"], "José");
        assert!(!response.headers.contains_key("lines"));
    }
}
