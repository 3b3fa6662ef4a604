//! The first step of [`ByOwner`](super::ByOwner): finds out who has sent a request, and how its
//! bodies may be treated. `owner.rs` then serves the request, or `forward.rs` forwards it.

use clusterkit_core::id::PartitionId;
use clusterkit_core::time::Instant;
use clusterkit_http::api::ProblemCode;
use clusterkit_http::headers::CALLER;
use clusterkit_http::tower::rules::{self, HEAD_MAX_BYTES};
use clusterkit_http::tower::{Body, WholeBody, is_grpc, proxy};
use http::request::Parts;
use http::{Response, StatusCode};

use super::origin::OnClusterPort;
use super::{BODY_MAX_BYTES, FORWARDED_NAME, OwnerLayer, RELAY_NAME, client_address};

/// A request with a key.
pub(super) struct Classified {
    pub(super) key: Vec<u8>,
    pub(super) partition: PartitionId,
    pub(super) sender: Sender,
    pub(super) arrived_at: Instant,
    pub(super) body: BodyKind,
    pub(super) is_grpc: bool,
    /// Whether the client can tell an aborted response of unknown length from a complete one.
    pub(super) can_abort: bool,
}

/// Who has sent a request to this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    Client,
    /// A node that believes this node to be the owner.
    Forwarder,
    /// A node that cannot reach the owner. This node makes one attempt, and the sender does the
    /// retries.
    RelayUser,
}

/// What is known about the length of a request's body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyKind {
    /// The body has at most [`BODY_MAX_BYTES`].
    Bounded,
    /// The body may exceed that limit, and the service does not accept longer bodies.
    NeedsLimit,
    /// The body may exceed that limit, and the service accepts any length.
    Stream,
}

impl Sender {
    /// If the sender is a client, appends it to the header `Forwarded`, as a forwarding node does.
    /// So the last element is never one that the client has supplied.
    pub(super) fn record(self, head: &mut Parts) {
        if self == Self::Client {
            proxy::append_forwarded(head, client_address(head));
        }
    }
}

impl OwnerLayer {
    /// Returns who has sent `head`, and removes the headers that the application must not see.
    pub(super) fn identify_sender(&self, head: &mut Parts) -> Sender {
        rules::clean_request(&mut head.headers);
        let is_forwarded = self.is_forwarded(head);
        if !is_forwarded {
            head.headers.remove(&FORWARDED_NAME);
            // Only the cluster port knows the token of a client.
            if head.extensions.get::<OnClusterPort<()>>().is_none() {
                head.headers.remove(CALLER);
            }
        }
        match head.headers.remove(&RELAY_NAME) {
            _ if !is_forwarded => Sender::Client,
            None => Sender::Forwarder,
            Some(_) => Sender::RelayUser,
        }
    }

    /// Finds the key of a request, and classifies its body. Returns `None` for a request without a
    /// key. `responds_with_axum` says whether the inner service responds with axum's body type.
    pub(super) fn classify(
        &self,
        head: &Parts,
        body: &impl Body,
        sender: Sender,
        responds_with_axum: bool,
    ) -> Option<Classified> {
        let arrived_at = self.node.now();
        let key = (self.key)(head)?;
        let is_grpc = is_grpc(&head.headers);
        let body = match body.size_hint().upper() {
            Some(bytes) if bytes <= BODY_MAX_BYTES as u64 => BodyKind::Bounded,
            _ if self.limits_bodies() && sender == Sender::Client && !is_grpc => {
                BodyKind::NeedsLimit
            }
            _ => BodyKind::Stream,
        };
        Some(Classified {
            partition: self.node.partition(&key),
            key,
            sender,
            arrived_at,
            body,
            is_grpc,
            can_abort: self.unwinds || is_grpc || responds_with_axum,
        })
    }

    /// Returns the response to a client's request that is too large to be forwarded. The owner
    /// refuses it too.
    pub(super) fn refuse_oversized(
        &self,
        request: &Classified,
        head: &Parts,
        body_bytes: u64,
    ) -> Option<Response<WholeBody>> {
        if request.sender != Sender::Client {
            return None;
        }
        let head_bytes = rules::head_bytes(head);
        if head_bytes > HEAD_MAX_BYTES {
            let message = format!(
                "the target and the headers have {head_bytes} bytes, the limit is {HEAD_MAX_BYTES}"
            );
            let mut response = self.refuse(request.is_grpc, ProblemCode::BadRequest, &message);
            if !request.is_grpc {
                *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            }
            return Some(response);
        }
        if request.body == BodyKind::NeedsLimit && body_bytes > BODY_MAX_BYTES as u64 {
            let message = format!(
                "the body has {body_bytes} bytes, the limit of `ClusterKit::serve` is \
                 {BODY_MAX_BYTES}: `serve_streaming` has none"
            );
            Some(self.refuse(false, ProblemCode::BodyTooLarge, &message))
        } else {
            None
        }
    }
}
