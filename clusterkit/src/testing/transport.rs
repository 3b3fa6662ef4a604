//! [`check_transport`]: the conformance suite for peer transports.
//!
//! This file has the order of the rules, and the checks that stop nodes. `transport/requests.rs`
//! has the other checks, and `transport/node.rs` the nodes on which they run.

mod node;
mod receiver;
mod requests;

use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::RaftId;
use clusterkit_http::transport::PeerTransport;
use futures_util::future::{try_join, try_join_all};
use tokio::time::{interval, timeout};

use super::{LIMIT, ReservedPort};
use node::{Checked, Node, Pair, found};
use receiver::Order;

/// The pause between attempts, while a transport notices that a node has started or stopped.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

const CANCELLATION: &str = "a cancelled request does not affect later ones";
const OWN_RESPONSES: &str = "concurrent requests get their own responses";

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

/// Checks a peer transport: a [`PeerTransport`], or your own
/// [`CustomTransport`](crate::transport::CustomTransport).
///
/// `new` is called for each start of a node, and its transports must reach each other. The
/// addresses are free ports of `127.0.0.1`. Three nodes exchange every kind of request, in seeded
/// random sizes and orders. The suite holds 68 requests at once, and cancels others. It lets a
/// receiver refuse, fail, crash, restart and change its address. It sends requests and responses of
/// 64 MiB, and snapshots of 129 MiB.
///
/// A run takes at least 6 s, and needs about 1 GB of memory and a limit of 1,024 open files. The
/// suite cannot break or slow down the medium, so test separately that a request on a lost
/// connection is reported as [`TransportError::Interrupted`], and that a large transfer does not
/// delay heartbeats.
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
    // Each part of the suite has new nodes, so that it never uses a connection to a stopped node.
    // The costly parts come last.
    let ports = [(); 10].map(|()| ReservedPort::any());
    let [unused, addresses @ ..] = ports.each_ref().map(ReservedPort::address);
    check_delivery(start(&mut new, &addresses[..3]).await?).await?;
    check_restarts(start(&mut new, &addresses[3..6]).await?, &mut new, &unused).await?;
    check_capacity(start(&mut new, &addresses[6..]).await?).await
}

async fn start(
    new: &mut impl FnMut() -> PeerTransport,
    addresses: &[String],
) -> Result<[Node; 3], TransportViolation> {
    let rule = "a node can listen";
    Ok([
        check(rule, Node::start(new(), RaftId(1), &addresses[0])).await?,
        check(rule, Node::start(new(), RaftId(2), &addresses[1])).await?,
        check(rule, Node::start(new(), RaftId(3), &addresses[2])).await?,
    ])
}

async fn check_delivery(nodes: [Node; 3]) -> Result<(), TransportViolation> {
    let pair = nodes[0].to(&nodes[1]);
    let rule = "every kind of request gets its response";
    check(rule, requests::every_kind(pair)).await?;
    let rule = "the errors of the receiver keep their class";
    check(rule, requests::receiver_errors(pair)).await?;
    let rule = "a slow request does not block a heartbeat";
    check(rule, requests::slow(pair, 1)).await?;
    check(CANCELLATION, requests::late_responses(pair)).await?;
    check(OWN_RESPONSES, requests::random(&nodes, 0)).await?;
    let rule = "only the node applies timeouts";
    check(rule, requests::long_poll(pair)).await?;
    check_no_duplicate(&nodes).await?;
    check("equal requests are each delivered", requests::equal(pair)).await
}

async fn check_restarts(
    [sender, receiver, other]: [Node; 3],
    new: &mut impl FnMut() -> PeerTransport,
    unused: &str,
) -> Result<(), TransportViolation> {
    let moving = "a member is reachable at a new address";
    // From here on, the transport may have connections to reuse.
    for node in [&receiver, &other] {
        check(
            moving,
            sender.to(node).round_trip(RpcKind::Propose, Bytes::new()),
        )
        .await?;
    }
    let rule = "an address without a node is unreachable";
    check(rule, unreachable(&sender, unused)).await?;

    let no_retry = "a request that was delivered is neither retried nor reported as unreachable";
    let restarted = check(no_retry, crash(&sender, receiver, new())).await?;
    let rule = "a restarted node is reachable";
    check(rule, reconnect(sender.to(&restarted))).await?;
    check(rule, reconnect(restarted.to(&sender))).await?;
    // Check this after the reconnection, because a transport may send its queued requests only
    // then.
    check(no_retry, async { lacks(&restarted, &crashing_body()) }).await?;

    other.receiver.crash().await;
    let rule = "a stopped node becomes unreachable";
    check(rule, eventually(|| unreachable(&sender, &other.address))).await?;
    let moved = check(moving, Node::start(new(), other.member, unused)).await?;
    check(moving, reconnect(sender.to(&moved))).await?;
    let rule = "a request that was reported as unreachable is never delivered";
    check(rule, async { lacks(&moved, &Order::Echo.with(unused)) }).await
}

async fn check_capacity(nodes: [Node; 3]) -> Result<(), TransportViolation> {
    let pair = nodes[0].to(&nodes[1]);
    let large = "large bodies arrive unchanged";
    check(large, requests::interleaved(pair)).await?;
    let rule = "a request that is cancelled in transit does not affect later ones";
    check(rule, requests::cancelled_in_transit(pair)).await?;
    check(CANCELLATION, requests::many_cancelled(pair)).await?;
    let rule = "slow requests do not block each other";
    check(rule, requests::slow(pair, 4)).await?;
    check(OWN_RESPONSES, requests::overtaken(pair)).await?;
    for seed in 1..requests::SEEDS {
        check(OWN_RESPONSES, requests::random(&nodes, seed)).await?;
    }
    for (request, response, bytes) in requests::LARGEST {
        check(large, requests::large_request(pair, request, bytes)).await?;
        check(large, requests::large_response(pair, response, bytes)).await?;
    }
    check_no_duplicate(&nodes).await
}

async fn check_no_duplicate(nodes: &[Node]) -> Result<(), TransportViolation> {
    let checked = nodes
        .iter()
        .try_for_each(|node| node.receiver.has_no_duplicate());
    check("a request is delivered at most once", async { checked }).await
}

async fn check<T>(
    rule: &'static str,
    step: impl Future<Output = Result<T, String>>,
) -> Result<T, TransportViolation> {
    let result = timeout(LIMIT, Box::pin(step)).await;
    let result = result.unwrap_or_else(|_| Err(format!("no result within {LIMIT:?}")));
    result.map_err(|found| TransportViolation { rule, found })
}

async fn unreachable(sender: &Node, address: &str) -> Checked {
    let to = PeerAddress::seed(address);
    let body = Order::Echo.with(address);
    match sender.routes.send(&to, RpcKind::Propose, body).await {
        Err(TransportError::Unreachable { .. }) => Ok(()),
        other => Err(found("the request", &other)),
    }
}

fn crashing_body() -> Bytes {
    Order::Stall.with("crash")
}

/// Restarts `node` with `transport` while it handles a request of each kind. If the transport
/// retried such a request, the retry would succeed or find no node, and either result fails the
/// check.
async fn crash(sender: &Node, node: Node, transport: PeerTransport) -> Result<Node, String> {
    let to = &node.peer_address();
    let body = &crashing_body();
    let requests = RpcKind::ALL.iter().map(|&kind| async move {
        match sender.routes.send(to, kind, body.clone()).await {
            Err(error) if !error.had_no_effect() => Ok(()),
            other => Err(found(
                format_args!("`{kind}`, whose receiver crashed,"),
                &other,
            )),
        }
    });
    let restart = async {
        for &kind in RpcKind::ALL {
            node.receiver.received(kind, body).await;
        }
        node.receiver.crash().await;
        drop(node.routes);
        let restarted = Node::start(transport, node.member, &to.address).await?;
        restarted.receiver.release(body);
        Ok(restarted)
    };
    Ok(try_join(try_join_all(requests), restart).await?.1)
}

/// Retries a request of each kind until it succeeds. The first requests may fail on old
/// connections, and each kind may have a connection of its own.
async fn reconnect(pair: Pair<'_>) -> Checked {
    for &kind in RpcKind::ALL {
        eventually(|| pair.round_trip(kind, Bytes::new())).await?;
    }
    Ok(())
}

/// Repeats `attempt` until it succeeds. Gives up just before [`check`] would, in order to report
/// the last failure.
async fn eventually<F: Future<Output = Checked>>(attempt: impl Fn() -> F) -> Checked {
    let mut ticks = interval(RETRY_INTERVAL);
    let deadline = ticks.tick().await + LIMIT - Duration::from_secs(1);
    loop {
        let result = attempt().await;
        if result.is_ok() || ticks.tick().await > deadline {
            return result;
        }
    }
}

fn lacks(node: &Node, body: &Bytes) -> Checked {
    match RpcKind::ALL
        .iter()
        .find(|&&kind| node.receiver.deliveries(kind, body) > 0)
    {
        Some(kind) => Err(format!("`{kind}` reached a node that started later")),
        None => Ok(()),
    }
}
