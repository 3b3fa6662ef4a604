//! The rules for which headers pass between a client and an application. `OwnerLayer` and the agent
//! both apply these rules, on every node, so that the result of a request does not depend on the
//! node that the client has reached.

use clusterkit_base::input;
use hyper::body::Body;
use hyper::header::{
    AUTHORIZATION, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING,
};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};

pub use super::event_source::EventSource;
use super::fields;
use crate::headers::{
    CLUSTER, EPOCH, FORWARDED, FROM, FROM_NODE, NO_EFFECT, OWNER, TO, UNSEEN, WIRE,
};
use crate::link;
use crate::server::mark_refusal;
use crate::server::tunnel::is_upgrade;

/// The maximum size of the head of a request with a key. It is 1 KiB below the limit of the cluster
/// port, which leaves room for the headers that a forwarding node adds.
pub const HEAD_MAX_BYTES: usize = 63 << 10;

/// The request headers that only the agent on the owner may set for the application, or that
/// concern only nodes.
const SET_BY_NODES: [&str; 6] = [
    "x-clusterkit-partition",
    "x-clusterkit-fencing-token",
    "x-clusterkit-hook",
    "x-clusterkit-key",
    "x-clusterkit-probe",
    FORWARDED,
];

/// A response extension which marks that a node created the response, not the application. Only
/// such a response may claim that no handler has seen the request.
#[derive(Clone, Copy, Debug)]
pub struct FromNode;

/// Removes from an arriving request the headers that concern only its connection, and the headers
/// that only nodes may send to each other. Call this before looking for the key, which must not
/// come from a header that the application will not get.
pub fn clean_request(headers: &mut HeaderMap) {
    fields::remove_connection_options(headers, is_upgrade(headers));
    remove_where(headers, |name| {
        [CLUSTER, FROM, FROM_NODE, TO, WIRE, link::TICKET].contains(&name)
    });
}

/// Removes from a request what an application in another process must not get: the cluster's
/// tokens, and any headers that the application would believe its agent had set.
pub fn clean_foreign_request(headers: &mut HeaderMap) {
    remove_where(headers, |name| {
        SET_BY_NODES.iter().any(|reserved| reads_as(name, reserved))
            || (reads_as(name, "x-forwarded-for") && name != "x-forwarded-for")
    });
    let lines = headers.get_all(AUTHORIZATION).iter();
    if lines
        .filter_map(|line| input::bearer(line.to_str().ok()?))
        .any(|token| token.starts_with("ck1_"))
    {
        headers.remove(AUTHORIZATION);
    }
}

/// Returns whether a server may interpret the header `name` as the header `other`. CGI and WSGI
/// read `_` as `-`, and PHP also reads `.` as `-`.
#[must_use]
pub fn reads_as(name: &str, other: &str) -> bool {
    let fold = |byte| {
        if matches!(byte, b'_' | b'.') {
            b'-'
        } else {
            byte
        }
    };
    name.len() == other.len() && name.bytes().map(fold).eq(other.bytes().map(fold))
}

/// Returns the approximate size of `head` in HTTP/1.1, in bytes.
#[must_use]
pub fn head_bytes(head: &Parts) -> usize {
    let lines = head
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + ": \r\n".len() + value.len());
    let target = head.uri.path_and_query();
    target.map_or(0, |target| target.as_str().len()) + lines.sum::<usize>()
}

/// Returns whether a client has sent `body` without announcing its length. The application then
/// gets it in chunks, even if a node has received all of it.
pub fn is_chunked(headers: &HeaderMap, body: &impl Body) -> bool {
    let has_length = || body.size_hint().exact().is_some() || headers.contains_key(CONTENT_LENGTH);
    !body.is_end_stream() && (headers.contains_key(TRANSFER_ENCODING) || !has_length())
}

/// Replaces the hop-by-hop headers of a request with the headers for the next connection, which is
/// HTTP/1.1.
pub fn prepare_hop(headers: &mut HeaderMap, keeps_upgrade: bool, is_chunked: bool) {
    fields::remove_hop_by_hop(headers, keeps_upgrade);
    if is_chunked {
        headers.remove(CONTENT_LENGTH);
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
}

/// Removes from a handler's response the headers that would instruct a forwarding node. The handler
/// may have copied them from the response to a request of its own.
pub fn clean_response<B>(response: &mut Response<B>) {
    if response.extensions().get::<FromNode>().is_none() {
        remove_where(response.headers_mut(), |name| {
            [UNSEEN, link::TICKET, fields::PACKED].contains(&name)
        });
    }
}

/// Cleans the response of an application in another process. That application may know nothing of
/// ClusterKit, so its status 429 or 503 promises nothing unless it sets `x-clusterkit-no-effect`
/// itself.
pub fn clean_foreign_response<B>(response: &mut Response<B>) {
    let status = response.status();
    if status == StatusCode::MISDIRECTED_REQUEST && response.headers().contains_key(UNSEEN) {
        // The application is relaying the refusal of another request. With status 421, clients
        // would retry this request.
        *response.status_mut() = StatusCode::BAD_GATEWAY;
    }
    let headers = response.headers_mut();
    fields::remove_hop_by_hop(headers, status == StatusCode::SWITCHING_PROTOCOLS);
    clean_foreign_fields(headers);
    mark_refusal(status.as_u16(), headers, false);
}

/// Removes the headers or trailers that would make a client retry from the response of an
/// application in another process. The application's own promise that the request had no effect is
/// kept.
pub fn clean_foreign_fields(fields: &mut HeaderMap) {
    let is_relayed = fields.keys().any(|name| name.as_str() == UNSEEN);
    remove_where(fields, |name| {
        [UNSEEN, OWNER, EPOCH].contains(&name) || (is_relayed && name == NO_EFFECT)
    });
}

fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    let unwanted = headers.keys().filter(|name| is_unwanted(name.as_str()));
    for name in Vec::<HeaderName>::from_iter(unwanted.cloned()) {
        headers.remove(name);
    }
}
