//! Requests and responses of the client, as types of this crate.

use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::net::Expect;
use http_body_util::{BodyExt, Full};
use hyper::HeaderMap;
use hyper::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::HttpError;
use super::connection::Message;
use crate::Method;
use crate::api::{Problem, ProblemCode};
use crate::headers::{NO_EFFECT, UNSEEN};
use crate::trace;

/// The default timeout of a request.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(5);
/// The largest body that is decoded as a [`Problem`].
const PROBLEM_MAX_BYTES: usize = 64 << 10;
/// If an error body is not an error document, at most this many of its bytes become the message of
/// a [`Problem`].
const MESSAGE_MAX_BYTES: usize = 300;

/// A request for [`super::HttpClient`].
#[derive(Clone, Debug)]
#[must_use]
pub struct HttpRequest {
    method: Method,
    target: String,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
    deadline: Duration,
    response_limit: Option<usize>,
    expect: Expect,
}

impl HttpRequest {
    /// Creates a request with a deadline of 5 s. `target` is the path and the query, and begins
    /// with `/`.
    pub fn new(method: Method, target: impl Into<String>) -> Self {
        Self {
            method,
            target: target.into(),
            headers: Vec::new(),
            body: Bytes::new(),
            deadline: DEADLINE_DEFAULT,
            response_limit: None,
            expect: Expect::Any,
        }
    }

    /// Creates a `GET` request for `target`.
    pub fn get(target: impl Into<String>) -> Self {
        Self::new(Method::Get, target)
    }

    /// Creates a `POST` request for `target`.
    pub fn post(target: impl Into<String>) -> Self {
        Self::new(Method::Post, target)
    }

    /// Adds a header.
    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Adds a header, unless the request has one of this name.
    pub fn header_unless_set(self, name: &'static str, value: String) -> Self {
        if self
            .headers
            .iter()
            .any(|header| header.0.eq_ignore_ascii_case(name))
        {
            self
        } else {
            self.header(name, value)
        }
    }

    /// Sets the body.
    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Sets the body to `document` as JSON. If `document` cannot be serialized, the body is empty
    /// and the server refuses it. The documents of this crate can always be serialized.
    pub fn json_body<T: Serialize>(self, document: &T) -> Self {
        let body = serde_json::to_vec(document).unwrap_or_default();
        self.header("content-type", "application/json").body(body)
    }

    /// Sets the timeout for connecting, sending and receiving the whole response.
    pub fn timeout(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets the maximum response size for this request. Overrides the client's limit.
    pub fn response_limit_bytes(mut self, limit: usize) -> Self {
        self.response_limit = Some(limit);
        self
    }

    /// Sets the identity that the server must have. Plain TCP cannot check it. Default
    /// [`Expect::Any`]. The request is sent only on a connection that was opened with the same
    /// expectation.
    pub fn expecting(mut self, expect: Expect) -> Self {
        self.expect = expect;
        self
    }

    pub(super) fn deadline(&self) -> Duration {
        self.deadline
    }

    pub(super) fn response_limit(&self) -> Option<usize> {
        self.response_limit
    }

    pub(super) fn expect(&self) -> Expect {
        self.expect
    }

    /// Encodes this RPC into the `frames` of a link. `heads` are the request heads that were
    /// already sent on that link. Returns the id of the RPC, or `None` if the RPC does not fit on
    /// the link.
    #[cfg(feature = "server")]
    pub(super) fn frame(
        &self,
        frames: &mut crate::link::Frames,
        heads: &mut Vec<Self>,
    ) -> Option<u32> {
        use crate::link::{HEAD_BYTES, Kind, RPC_BODY_BYTES, RPC_IDS};
        let is_same = |other: &Self| {
            (other.method, &other.target, &other.headers)
                == (self.method, &self.target, &self.headers)
        };
        if let Some((id, _)) = RPC_IDS.zip(&*heads).find(|(_, head)| is_same(head)) {
            frames.raw(Kind::Repeat, id, &self.body);
            return Some(id);
        }
        let id = RPC_IDS.clone().nth(heads.len())?;
        heads.push(self.clone().body(Bytes::new()));
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            headers.append(*name, HeaderValue::from_bytes(value.as_bytes()).ok()?);
        }
        let method = self.method.as_str();
        let target = self.target.as_str();
        if frames.request(
            id,
            method,
            target,
            &headers,
            &self.body,
            HEAD_BYTES + RPC_BODY_BYTES,
        ) {
            Some(id)
        } else {
            None
        }
    }

    pub(super) fn build(self, address: &str) -> Result<Message, HttpError> {
        if self.method == Method::Other {
            return Err(HttpError::Invalid {
                field: "method",
                value: self.method.to_string(),
                limit: "GET, HEAD, POST, PUT or DELETE",
            });
        }
        let mut headers = HeaderMap::with_capacity(self.headers.len() + 2);
        trace::inject(&mut headers);
        let host = if address.starts_with(':') {
            format!("localhost{address}")
        } else {
            address.to_owned()
        };
        let host = HeaderValue::try_from(host).map_err(|_| HttpError::Invalid {
            field: "address",
            value: address.to_owned(),
            limit: "host:port in printable ASCII",
        })?;
        headers.insert(HOST, host);
        for (name, value) in self.headers {
            let refused = || HttpError::Invalid {
                field: name,
                value: value.clone(),
                limit: "a header without control characters",
            };
            let field = HeaderName::from_lowercase(name.as_bytes()).map_err(|_| refused())?;
            let content = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| refused())?;
            headers.append(field, content);
        }
        // Hyper limits a URI to this length.
        if self.target.len() >= usize::from(u16::MAX) {
            return Err(HttpError::Invalid {
                field: "target",
                value: format!("{} bytes long", self.target.len()),
                limit: "a path, with its key, of at most 65534 bytes",
            });
        }
        let uri = hyper::Uri::try_from(&self.target).map_err(|_| HttpError::Invalid {
            field: "target",
            value: self.target.clone(),
            limit: "a path with escaped characters",
        })?;
        if !self.body.is_empty() && !headers.contains_key(CONTENT_TYPE) {
            headers.insert(
                CONTENT_TYPE,
                HeaderValue::from_static("application/octet-stream"),
            );
        }
        let body = Full::new(self.body).map_err(|never| match never {});
        let mut message = hyper::Request::new(body.boxed_unsync());
        *message.method_mut() = self.method.to_hyper();
        *message.uri_mut() = uri;
        *message.headers_mut() = headers;
        Ok(message)
    }
}

/// A response with its complete body.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    status: u16,
    pub(crate) headers: HeaderMap,
    body: Bytes,
}

impl HttpResponse {
    pub(crate) fn new(status: u16, headers: HeaderMap, body: Bytes) -> Self {
        Self {
            status,
            headers,
            body,
        }
    }

    /// Returns the HTTP status.
    #[must_use]
    pub const fn status(&self) -> u16 {
        self.status
    }

    /// Returns whether the status is 2xx.
    #[must_use]
    pub const fn is_success(&self) -> bool {
        matches!(self.status, 200..=299)
    }

    /// Returns the first header `name`, if it is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the body.
    #[must_use]
    pub const fn body(&self) -> &Bytes {
        &self.body
    }

    /// Returns the body by value.
    #[must_use]
    pub fn into_body(self) -> Bytes {
        self.body
    }

    /// Returns the error document in the body, if there is one.
    #[must_use]
    pub fn problem(&self) -> Option<Problem> {
        if self.is_success() || self.body.len() > PROBLEM_MAX_BYTES {
            return None;
        }
        serde_json::from_slice(&self.body).ok()
    }

    /// Decodes the body as JSON. The error contains `address`.
    ///
    /// # Errors
    /// [`HttpError::Protocol`] if the body is not the expected document.
    pub fn json<T: DeserializeOwned>(&self, address: &str) -> Result<T, HttpError> {
        serde_json::from_slice(&self.body).map_err(|error| HttpError::protocol(address, error))
    }

    /// Returns the response unchanged if its status is 2xx. The error contains `address`.
    ///
    /// # Errors
    /// [`HttpError::Status`] for any other status.
    pub fn require_success(self, address: &str) -> Result<Self, HttpError> {
        if self.is_success() {
            return Ok(self);
        }
        Err(HttpError::Status {
            address: address.to_owned(),
            status: self.status,
            problem: self.refusal().or_else(|| self.problem()).map(Box::new),
        })
    }

    /// Returns the reason why the request had no effect. Returns `None` unless the status is 429 or
    /// 503, and a header or the error document shows that the response comes from a node.
    pub(crate) fn refusal(&self) -> Option<Problem> {
        let code = match self.status {
            429 => ProblemCode::TooMany,
            503 => ProblemCode::NotReady,
            _ => return None,
        };
        // An application behind an agent may relay the error document of another request.
        let is_denied = self.header(NO_EFFECT) == Some("0");
        let document = self
            .problem()
            .filter(|problem| !is_denied && matches!(problem.code.status(), 429 | 503));
        let is_marked = [NO_EFFECT, UNSEEN]
            .iter()
            .any(|name| self.header(name) == Some("1"));
        document.or_else(|| {
            let text =
                String::from_utf8_lossy(&self.body[..self.body.len().min(MESSAGE_MAX_BYTES)]);
            let message = match text.trim() {
                "" => "the request had no effect",
                text => text,
            };
            is_marked.then(|| Problem::new(code, message))
        })
    }
}
