//! [`Receiver`]: the real server of a node, with its checks of peers, in front of a handler that
//! does what each request orders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::transport::{PeerError, PeerHandler, RpcKind};
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::security::Proof;
use clusterkit_core::text::describe;
use clusterkit_http::server::{RunningServer, Server, ServerLimits};
use clusterkit_http::transport::{PeerEndpoint, PeerTransport};
use tokio::sync::watch;

use crate::service::bind::add_inbox;

pub(super) const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);

/// The receiver tells requests apart by their kind and this many bytes of their body.
const HEAD_BYTES: usize = 64;

/// What the receiver does with a request. It is the first byte of the body.
#[derive(Clone, Copy)]
pub(super) enum Order {
    /// Respond with [`echo`].
    Echo,
    /// Respond like `Echo`, but only after [`Receiver::release`].
    Stall,
    Refuse,
    Fail,
    /// Respond with the length of the payload, if that is a [`pattern`].
    Measure,
    /// Respond with a [`pattern`]. The payload is its length.
    Produce,
}

impl Order {
    /// Returns the body of a request with this order.
    pub(super) fn with(self, payload: impl AsRef<[u8]>) -> Bytes {
        [&[self as u8], payload.as_ref()].concat().into()
    }

    fn is_in(self, body: &[u8]) -> bool {
        body.first() == Some(&(self as u8))
    }
}

/// Returns the response of `member` to a request: its id, the kind and the body, or nothing for an
/// empty body.
pub(super) fn echo(member: RaftId, kind: RpcKind, body: &[u8]) -> Bytes {
    if body.is_empty() {
        return Bytes::new();
    }
    [format!("{member} {kind}").as_bytes(), body]
        .concat()
        .into()
}

/// The period of a [`pattern`]. It is a prime, so that swapped chunks change a body.
const PERIOD: u8 = 251;

pub(super) fn pattern(length: usize) -> Bytes {
    let period = Vec::from_iter(0..PERIOD);
    Bytes::from(period.repeat(length.div_ceil(period.len()))).slice(..length)
}

pub(super) fn is_pattern(bytes: &[u8]) -> bool {
    let periods = pattern(usize::from(PERIOD) << 8);
    bytes
        .chunks(periods.len())
        .all(|chunk| periods.starts_with(chunk))
}

type RequestKey = (RpcKind, Vec<u8>);

fn key(kind: RpcKind, body: &[u8]) -> RequestKey {
    (kind, body[..body.len().min(HEAD_BYTES)].to_vec())
}

pub(super) struct Receiver {
    server: RunningServer,
    script: Script,
}

impl Receiver {
    pub(super) async fn start(
        transport: &PeerTransport,
        member: RaftId,
        address: &str,
    ) -> Result<Self, String> {
        let server = Server::bind(address)
            .await
            .map_err(|error| describe(&error))?;
        let server = add_inbox(server, transport, address).await;
        let server = server.map_err(|error| describe(&error))?;
        let script = Script {
            member,
            received: watch::Sender::default(),
            released: watch::Sender::default(),
        };
        let endpoint = PeerEndpoint::new(CLUSTER, member, Arc::new(script.clone()));
        let server = server.serve(Arc::new(endpoint), ServerLimits::default());
        Ok(Self { server, script })
    }

    /// Waits until the handler has got this request.
    pub(super) async fn received(&self, kind: RpcKind, body: &Bytes) {
        let mut received = self.script.received.subscribe();
        let request = key(kind, body);
        // `self` has the sender, so the channel stays open.
        let _ = received.wait_for(|all| all.contains_key(&request)).await;
    }

    /// Returns how often the handler has got this request.
    pub(super) fn deliveries(&self, kind: RpcKind, body: &Bytes) -> usize {
        let all = self.script.received.borrow();
        all.get(&key(kind, body)).copied().unwrap_or(0)
    }

    pub(super) fn has_no_duplicate(&self) -> Result<(), String> {
        let all = self.script.received.borrow();
        match all.iter().find(|(_, count)| **count > 1) {
            Some(((kind, _), count)) => {
                Err(format!("a `{kind}` request was handled {count} times"))
            }
            None => Ok(()),
        }
    }

    /// Lets the stalled requests with `body` continue.
    pub(super) fn release(&self, body: &Bytes) {
        self.script
            .released
            .send_if_modified(|all| all.insert(body.clone()));
    }

    /// Closes all connections, without responses.
    pub(super) async fn crash(self) {
        self.server.shutdown(Duration::ZERO).await;
    }
}

#[derive(Clone)]
struct Script {
    member: RaftId,
    /// Counts the requests that have a body. A transport may send empty requests of its own, as
    /// gRPC does on a new connection.
    received: watch::Sender<BTreeMap<RequestKey, usize>>,
    released: watch::Sender<BTreeSet<Bytes>>,
}

#[async_trait]
impl PeerHandler for Script {
    async fn handle(&self, _: &Proof, kind: RpcKind, body: Bytes) -> Result<Bytes, PeerError> {
        if !body.is_empty() {
            self.received
                .send_modify(|all| *all.entry(key(kind, &body)).or_default() += 1);
        }
        if Order::Stall.is_in(&body) {
            let mut released = self.released.subscribe();
            let _ = released.wait_for(|all| all.contains(&body)).await;
        }
        let text = String::from("as ordered");
        if Order::Refuse.is_in(&body) {
            Err(PeerError::Refused { reason: text })
        } else if Order::Fail.is_in(&body) {
            Err(PeerError::Unavailable { detail: text })
        } else if Order::Measure.is_in(&body) {
            if is_pattern(&body[1..]) {
                Ok((body.len() - 1).to_string().into())
            } else {
                let detail = String::from("the body has changed");
                Err(PeerError::Malformed { kind, detail })
            }
        } else if Order::Produce.is_in(&body) {
            Ok(pattern(
                String::from_utf8_lossy(&body[1..]).parse().unwrap_or(0),
            ))
        } else {
            Ok(echo(self.member, kind, &body))
        }
    }
}
