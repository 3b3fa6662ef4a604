//! [`check_transport`]: the conformance suite for peer transports. `transport/receiver.rs` has the node that it calls.

mod receiver;

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::text::describe;
use clusterkit_http::net::TcpNetwork;
use clusterkit_http::transport::PeerTransport;
use clusterkit_raft::transport::{PeerAddress, RpcKind, Transport, TransportError};
use futures_util::future::{try_join, try_join_all};
use tokio::time::{interval, timeout};

use super::{LIMIT, ReservedPort};
use crate::config::options::validate::check_peer_transport;
use crate::member::peer_addresses::Routes;
use receiver::{CLUSTER, MEMBER, Order, Receiver, echo};

/// The size of a large body: above the default message limit of gRPC and of common message buses.
const LARGE_BYTES: usize = 5 << 20;

/// A transport has violated its contract.
#[derive(Debug, thiserror::Error)]
#[error("the transport violates the rule \"{rule}\": {found}")]
#[non_exhaustive]
pub struct TransportViolation {
    /// The rule.
    pub rule: &'static str,
    /// What happened instead.
    pub found: String,
}

/// The result of one check: what was found, if it has failed.
type Checked = Result<(), String>;

/// Checks a peer transport: a [`PeerTransport`], or your own [`CustomTransport`](crate::transport::CustomTransport).
///
/// `new` is called for each start of a node, and its transports must reach each other. The addresses are free ports of
/// `127.0.0.1`. The suite sends every kind of request, large bodies and concurrent requests. It lets the receiver
/// refuse, fail, stall, crash and restart, and cancels a request. It cannot break the medium itself, so test separately
/// that a request on a lost connection is reported as [`TransportError::Interrupted`].
///
/// # Errors
/// The first rule that the transport violates. A check that hangs fails after a minute.
///
/// # Panics
/// When the system has no free port.
///
/// # Cancel safety
/// Dropping the future stops the nodes of the suite.
pub async fn check_transport<T: Into<PeerTransport>>(
    mut new: impl FnMut() -> T,
) -> Result<(), TransportViolation> {
    let mut new = || new().into();
    let [own_port, port, unused_port] = [(); 3].map(|()| ReservedPort::any());
    let own = new();
    let starting = async {
        check_peer_transport(&own, false).map_err(|error| error.to_string())?;
        // A transport may need its own address for responses.
        let own = Receiver::start(&own, &own_port.address()).await?;
        Ok((own, Receiver::start(&new(), &port.address()).await?))
    };
    let (_own, receiver) = check("a node can listen", starting).await?;
    let sender = Sender {
        routes: Routes::new(&own, &TcpNetwork::shared()),
        to: PeerAddress::member(MEMBER, port.address()),
    };
    sender.routes.identify(CLUSTER, RaftId(2));

    let rule = "every kind of request gets its response";
    check(rule, sender.every_kind()).await?;
    check("large bodies arrive unchanged", sender.large_bodies()).await?;
    let rule = "concurrent requests get their own responses";
    check(rule, sender.concurrent_requests()).await?;
    let rule = "the errors of the receiver keep their class";
    check(rule, sender.receiver_errors(&receiver)).await?;
    let rule = "a slow request does not block a heartbeat";
    check(rule, sender.slow_requests(&receiver)).await?;
    let rule = "a cancelled request does not affect later ones";
    check(rule, sender.cancelled_request(&receiver)).await?;
    let rule = "an address without a node is unreachable";
    check(rule, sender.unused_address(unused_port.address())).await?;
    let rule = "a request is delivered at most once";
    check(rule, async { receiver.has_no_duplicate() }).await?;
    let rule = "a request that was delivered is neither retried nor reported as unreachable";
    let _restarted = check(rule, sender.crash(receiver, new())).await?;
    check("a restarted node is reachable", sender.recover()).await
}

async fn check<T>(
    rule: &'static str,
    step: impl Future<Output = Result<T, String>>,
) -> Result<T, TransportViolation> {
    let result = timeout(LIMIT, Box::pin(step)).await;
    let result = result.unwrap_or_else(|_| Err(format!("no result within {LIMIT:?}")));
    result.map_err(|found| TransportViolation { rule, found })
}

/// The sending node. No two of its requests have the same kind and body, so that the receiver can detect duplicates.
struct Sender {
    routes: Routes,
    to: PeerAddress,
}

impl Sender {
    async fn send(&self, kind: RpcKind, body: Bytes) -> Result<Bytes, TransportError> {
        self.routes.send(&self.to, kind, body).await
    }

    /// Sends `body`, and compares the response with its [`echo`].
    async fn round_trip(&self, kind: RpcKind, body: Bytes) -> Checked {
        let (size, expected) = (body.len(), echo(kind, &body));
        match self.send(kind, body).await {
            Ok(response) if response == expected => Ok(()),
            other => Err(found(format_args!("`{kind}` with {size} bytes"), &other)),
        }
    }

    async fn every_kind(&self) -> Checked {
        let every_byte: Vec<u8> = (0..=u8::MAX).collect();
        for &kind in RpcKind::ALL {
            self.round_trip(kind, Bytes::new()).await?;
            self.round_trip(kind, Order::Echo.with(&every_byte)).await?;
        }
        Ok(())
    }

    async fn large_bodies(&self) -> Checked {
        // The period is a prime, so that swapped chunks change the body.
        let period: Vec<u8> = (0..251).collect();
        let body = Order::Echo.with(period.repeat(LARGE_BYTES / period.len()));
        for kind in [
            RpcKind::Append,
            RpcKind::Snapshot,
            RpcKind::FollowSnapshot,
            RpcKind::Program,
        ] {
            self.round_trip(kind, body.clone()).await?;
        }
        Ok(())
    }

    async fn concurrent_requests(&self) -> Checked {
        let kinds = [RpcKind::Append, RpcKind::Program].into_iter().cycle();
        let send = |(kind, number): (_, u8)| self.round_trip(kind, Order::Echo.with([number]));
        try_join_all(kinds.zip(0..32).map(send)).await.map(drop)
    }

    async fn receiver_errors(&self, receiver: &Receiver) -> Checked {
        let kind = RpcKind::Vote;
        let is_refused = |what: &str, result| match result {
            Err(TransportError::Refused { .. }) => Ok(()),
            other => Err(found(what, &other)),
        };
        is_refused(
            "a refused request",
            self.send(kind, Order::Refuse.with("")).await,
        )?;
        match self.send(kind, Order::Fail.with("")).await {
            Err(TransportError::Remote { .. }) => {}
            other => return Err(found("a failed request", &other)),
        }
        let body = Order::Echo.with("misdirected");
        let other_member = PeerAddress::member(RaftId(7), &self.to.address);
        let result = self.routes.send(&other_member, kind, body.clone()).await;
        is_refused("a request for another member", result)?;
        self.routes
            .identify(ClusterId::from_bytes([2; 16]), RaftId(2));
        let result = self.send(kind, body.clone()).await;
        self.routes.identify(CLUSTER, RaftId(2));
        is_refused("a request from another cluster", result)?;
        match receiver.has_received(kind, &body) {
            true => Err(String::from("a misdirected request was handled")),
            false => Ok(()),
        }
    }

    async fn slow_requests(&self, receiver: &Receiver) -> Checked {
        let body = Order::Stall.with("slow");
        let slow = RpcKind::ALL.iter();
        let slow = try_join_all(slow.map(|&kind| self.round_trip(kind, body.clone())));
        let heartbeat = async {
            for &kind in RpcKind::ALL {
                receiver.received(kind, &body).await;
            }
            let heartbeat = Order::Echo.with("overtaking");
            self.round_trip(RpcKind::Heartbeat, heartbeat).await?;
            receiver.release(&body);
            Ok(())
        };
        try_join(slow, heartbeat).await.map(drop)
    }

    async fn cancelled_request(&self, receiver: &Receiver) -> Checked {
        for kind in [RpcKind::Append, RpcKind::Program] {
            let body = Order::Stall.with(kind.as_str());
            tokio::select! {
                result = self.send(kind, body.clone()) => return Err(found("a stalled request", &result)),
                () = receiver.received(kind, &body) => receiver.release(&body),
            }
            for later in ["first", "second"] {
                self.round_trip(kind, Order::Echo.with(later)).await?;
            }
        }
        Ok(())
    }

    async fn unused_address(&self, address: String) -> Checked {
        let to = PeerAddress::member(MEMBER, address);
        match self.routes.send(&to, RpcKind::Vote, Bytes::new()).await {
            Err(TransportError::Unreachable { .. }) => Ok(()),
            other => Err(found("the request", &other)),
        }
    }

    /// Restarts the receiver with `transport` while it handles a request. A retry would succeed, or find no node.
    async fn crash(
        &self,
        receiver: Receiver,
        transport: PeerTransport,
    ) -> Result<Receiver, String> {
        let (kind, body) = (RpcKind::Propose, Order::Stall.with("crash"));
        let request = async {
            match self.send(kind, body.clone()).await {
                Err(error) if !error.had_no_effect() => Ok(()),
                other => Err(found("a request whose receiver crashed", &other)),
            }
        };
        let restart = async {
            receiver.received(kind, &body).await;
            receiver.crash().await;
            let restarted = Receiver::start(&transport, &self.to.address).await?;
            restarted.release(&body);
            Ok(restarted)
        };
        Ok(try_join(request, restart).await?.1)
    }

    /// The first requests may fail on connections to the crashed node.
    async fn recover(&self) -> Checked {
        let mut ticks = interval(Duration::from_millis(20));
        while self
            .round_trip(RpcKind::Propose, Bytes::new())
            .await
            .is_err()
        {
            ticks.tick().await;
        }
        Ok(())
    }
}

/// Describes the unexpected `result` of `request`.
fn found(request: impl Display, result: &Result<Bytes, TransportError>) -> String {
    match result {
        Ok(body) => format!(
            "{request} got an unexpected response of {} bytes",
            body.len()
        ),
        Err(error) => format!("{request} ended with: {}", describe(error)),
    }
}
