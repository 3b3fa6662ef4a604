//! The checks of requests between running nodes. `../transport.rs` names the rule of each.
//!
//! Except in [`equal`], no two requests have the same kind and the same first bytes, so that a
//! receiver can detect duplicates.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::{ClusterId, RaftId};
use futures_util::TryStreamExt;
use futures_util::future::{try_join, try_join_all};
use futures_util::stream::FuturesUnordered;
use tokio::task::yield_now;
use tokio::time::sleep;

use super::node::{Checked, Node, Pair, found};
use super::receiver::{CLUSTER, Order, is_pattern, pattern};

/// The number of seeds for [`random`].
pub(super) const SEEDS: u64 = 6;

/// The largest messages. Each entry has a kind for a large request, a kind for a large response,
/// and their size. The first size is the limit of the transport contract. A snapshot of the
/// contract's 1 GiB would need several times that in memory, so the second size only exceeds the
/// usual limits.
///
/// The 64 MiB response is tested with `Join`, which does not use a link. On a link, the 64 MiB
/// would include the head of the response.
pub(super) const LARGEST: [(RpcKind, RpcKind, usize); 2] = [
    (RpcKind::Append, RpcKind::Join, 64 << 20),
    (RpcKind::Snapshot, RpcKind::FollowSnapshot, 129 << 20),
];

/// More than a socket buffers, and above the default message limit of gRPC and of common message
/// buses.
const LARGE_BYTES: usize = 5 << 20;

/// Longer than the usual default timeout of 5 s, and far below the node's 30 s.
const LONG_POLL: Duration = Duration::from_secs(6);

/// The number of requests that are in flight together.
const CONCURRENT: usize = 16;

pub(super) async fn every_kind(pair: Pair<'_>) -> Checked {
    let every_byte = Vec::from_iter(0..=u8::MAX);
    for &kind in RpcKind::ALL {
        pair.round_trip(kind, Bytes::new()).await?;
        pair.round_trip(kind, Order::Echo.with(&every_byte)).await?;
    }
    for padding in ["\0\0\0\0", " \r\n\r\n"] {
        pair.round_trip(RpcKind::Append, Order::Echo.with(padding))
            .await?;
    }
    Ok(())
}

pub(super) async fn receiver_errors(pair: Pair<'_>) -> Checked {
    let kind = RpcKind::Vote;
    let routes = &pair.from.routes;
    let is_refused = |what: &str, result| match result {
        Err(TransportError::Refused { .. }) => Ok(()),
        other => Err(found(what, &other)),
    };
    let result = pair.send(kind, Order::Refuse.with("")).await;
    is_refused("a refused request", result)?;
    match pair.send(kind, Order::Fail.with("")).await {
        Err(TransportError::Remote { .. }) => {}
        other => return Err(found("a failed request", &other)),
    }
    let body = Order::Echo.with("misdirected");
    let other_member = PeerAddress::member(RaftId(7), &pair.to.address);
    let result = routes.send(&other_member, kind, body.clone()).await;
    is_refused("a request for another member", result)?;
    routes.identify(ClusterId::from_bytes([2; 16]), pair.from.member);
    let result = pair.send(kind, body.clone()).await;
    routes.identify(CLUSTER, pair.from.member);
    is_refused("a request from another cluster", result)?;
    match pair.to.receiver.deliveries(kind, &body) {
        0 => Ok(()),
        _ => Err(String::from("a misdirected request was handled")),
    }
}

/// Sends a heartbeat while the receiver holds `per_kind` requests of every kind.
pub(super) async fn slow(pair: Pair<'_>, per_kind: usize) -> Checked {
    let mut held = Vec::new();
    let calls = FuturesUnordered::new();
    for number in 0..per_kind {
        for &kind in RpcKind::ALL {
            let body = Order::Stall.with(format!("slow {number} of {per_kind}"));
            calls.push(pair.round_trip(kind, body.clone()));
            held.push((kind, body));
        }
    }
    let heartbeat = async {
        for (kind, body) in &held {
            pair.to.receiver.received(*kind, body).await;
        }
        let heartbeat = Order::Echo.with(format!("overtaking {per_kind}"));
        pair.round_trip(RpcKind::Heartbeat, heartbeat).await?;
        for (_, body) in &held {
            pair.to.receiver.release(body);
        }
        Ok(())
    };
    try_join(calls.try_collect::<()>(), heartbeat)
        .await
        .map(drop)
}

/// Lets the response to a cancelled request arrive before the next request, and then while the next
/// one waits.
pub(super) async fn late_responses(pair: Pair<'_>) -> Checked {
    for kind in [RpcKind::Append, RpcKind::Program, RpcKind::Snapshot] {
        let stalling = |name: &str| Order::Stall.with(format!("{name} {kind}"));
        let respond = |name: &'static str| async move {
            pair.to.receiver.release(&stalling(name));
            pair.round_trip(kind, Order::Echo.with(name)).await
        };
        pair.cancel(kind, &stalling("early")).await?;
        respond("early").await?;
        pair.cancel(kind, &stalling("late")).await?;
        pair.hold(kind, stalling("next"), respond("late")).await?;
    }
    Ok(())
}

/// Cancels 128 requests. This exhausts a pool of up to 128 slots if a cancelled request keeps its
/// slot.
pub(super) async fn many_cancelled(pair: Pair<'_>) -> Checked {
    for number in 0..128 {
        let body = Order::Stall.with(format!("cancelled {number}"));
        pair.cancel(RpcKind::Append, &body).await?;
        pair.to.receiver.release(&body);
    }
    pair.round_trip(RpcKind::Append, Order::Echo.with("after cancelling"))
        .await
}

/// Holds one request while 256 others overtake it, so that a request id of one byte would repeat.
pub(super) async fn overtaken(pair: Pair<'_>) -> Checked {
    let kind = RpcKind::Program;
    let send = |number| pair.round_trip(kind, Order::Echo.with(format!("passing {number}")));
    let others = async {
        for first in (0..256).step_by(CONCURRENT) {
            try_join_all((first..first + CONCURRENT).map(send)).await?;
        }
        Ok(())
    };
    pair.hold(kind, Order::Stall.with("overtaken"), others)
        .await
}

/// Sends requests of random kinds and sizes between all nodes at once, and lets them complete in a
/// random order.
pub(super) async fn random(nodes: &[Node; 3], seed: u64) -> Checked {
    let mut held = Vec::new();
    let mut calls = Vec::new();
    for step in 0..CONCURRENT {
        let draw = |what: &str, below: usize| {
            let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((seed, step, what));
            usize::try_from(hash % below as u64).expect("invariant: it is below a usize")
        };
        let from = draw("sender", 3);
        let pair = nodes[from].to(&nodes[(from + 1 + draw("receiver", 2)) % 3]);
        let kind = RpcKind::ALL[draw("kind", RpcKind::ALL.len())];
        let padding = pattern(draw("size", 2 << draw("magnitude", 15)));
        let name = format!("seed {seed}, step {step}: ");
        let body = Order::Stall.with([name.as_bytes(), &padding].concat());
        held.insert(draw("turn", step + 1), (pair.to, kind, body.clone()));
        calls.push(async move {
            pair.round_trip(kind, body)
                .await
                .map_err(|found| name + &found)
        });
    }
    let release = async {
        for (node, kind, body) in &held {
            node.receiver.received(*kind, body).await;
        }
        for (node, _, body) in &held {
            node.receiver.release(body);
            yield_now().await;
        }
        Ok(())
    };
    try_join(try_join_all(calls), release).await.map(drop)
}

pub(super) async fn long_poll(pair: Pair<'_>) -> Checked {
    let hold = |kind: RpcKind| {
        pair.hold(kind, Order::Stall.with(format!("long {kind}")), async {
            sleep(LONG_POLL).await;
            Ok(())
        })
    };
    let kinds = [
        RpcKind::Follow,
        RpcKind::Propose,
        RpcKind::Program,
        RpcKind::Snapshot,
    ];
    try_join_all(kinds.map(hold)).await.map(drop)
}

/// Sends the same frame twice at once, and then again.
pub(super) async fn equal(pair: Pair<'_>) -> Checked {
    for kind in [RpcKind::Heartbeat, RpcKind::Program] {
        let body = Order::Echo.with("equal");
        let send = || pair.round_trip(kind, body.clone());
        try_join(send(), send()).await?;
        send().await?;
        let count = pair.to.receiver.deliveries(kind, &body);
        if count != 3 {
            return Err(format!("{count} of 3 `{kind}` requests were handled"));
        }
    }
    Ok(())
}

/// Sends large bodies at once, whose chunks a transport may mix up.
pub(super) async fn interleaved(pair: Pair<'_>) -> Checked {
    let body = Order::Echo.with(pattern(LARGE_BYTES));
    let kinds = [
        RpcKind::Append,
        RpcKind::Propose,
        RpcKind::Follow,
        RpcKind::Program,
    ];
    try_join_all(kinds.map(|kind| pair.round_trip(kind, body.clone())))
        .await
        .map(drop)
}

/// Drops large requests soon after their start, which may leave a part of a frame on a connection.
pub(super) async fn cancelled_in_transit(pair: Pair<'_>) -> Checked {
    let kind = RpcKind::Append;
    for polls in [1, 2, 8] {
        let body = Order::Echo.with([&[polls][..], &pattern(LARGE_BYTES)].concat());
        let soon = async {
            for _ in 1..polls {
                yield_now().await;
            }
        };
        tokio::select! {
            biased;
            result = pair.round_trip(kind, body) => result?,
            () = soon => {}
        }
        pair.round_trip(kind, Order::Echo.with(format!("after {polls} polls")))
            .await?;
    }
    Ok(())
}

pub(super) async fn large_request(pair: Pair<'_>, kind: RpcKind, bytes: usize) -> Checked {
    // The order takes one byte.
    let body = Order::Measure.with(pattern(bytes - 1));
    match pair.send(kind, body).await {
        Ok(measured) if measured == (bytes - 1).to_string() => Ok(()),
        Ok(_) => Err(format!(
            "`{kind}` with {bytes} bytes arrived with another length"
        )),
        failed => Err(found(format_args!("`{kind}` with {bytes} bytes"), &failed)),
    }
}

pub(super) async fn large_response(pair: Pair<'_>, kind: RpcKind, bytes: usize) -> Checked {
    match pair
        .send(kind, Order::Produce.with(bytes.to_string()))
        .await
    {
        Ok(response) if response.len() == bytes && is_pattern(&response) => Ok(()),
        other => Err(found(
            format_args!("`{kind}` expected {bytes} bytes, but"),
            &other,
        )),
    }
}
