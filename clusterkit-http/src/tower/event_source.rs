//! Keeps a browser's `EventSource` alive while a node cannot serve its stream.

use hyper::Response;
use hyper::header::{
    ACCEPT, ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL,
    CONTENT_TYPE, HeaderMap, HeaderValue, ORIGIN,
};

/// The request of a browser's `EventSource`, which reconnects after the end of a stream, but never
/// after an error status.
#[derive(Debug)]
pub struct EventSource {
    origin: Option<HeaderValue>,
}

impl EventSource {
    /// Recognises such a request by the headers that every browser sends with it.
    #[must_use]
    pub fn of(method: &hyper::Method, headers: &HeaderMap) -> Option<Self> {
        let is_browser = method == hyper::Method::GET
            && headers.get(ACCEPT)? == "text/event-stream"
            && headers.get(CACHE_CONTROL)? == "no-cache";
        if is_browser {
            Some(Self {
                origin: headers.get(ORIGIN).cloned(),
            })
        } else {
            None
        }
    }

    /// Returns a stream without events, which replaces a node's temporary refusal.
    #[must_use]
    pub fn retry(self) -> Response<&'static str> {
        // The body has no empty line, because a client may reset its `Last-Event-ID` at an empty
        // line.
        let mut response = Response::new(": the node cannot serve this stream now\n");
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(origin) = self.origin {
            // A failed CORS check would also stop the `EventSource` from reconnecting. Allowing any
            // origin is safe, because this response reveals nothing.
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(
                ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }
        response
    }
}
