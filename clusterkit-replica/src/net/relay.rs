//! Sends requests to other members: directly, or through a third member while the link is broken.
//!
//! Two replicas that cannot reach each other may both be needed: for `min_in_sync`, or because only one of them has an
//! operation that a quorum acknowledged. Both are up as long as the Raft leader reaches them, so a path exists. A
//! request that fails or is slow starts a search for one. The direct link is preferred, and probed until it works
//! again.
//!
//! The target trusts the relay about who the sender is. A member is trusted with the data anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::{ClusterKit, RaftId};
use clusterkit_core::level::ELIGIBLE_REPLICAS;
use clusterkit_raft::codec;
use futures_util::future::{join, join_all};
use tokio::sync::watch;

use crate::host::view::ClusterView;
use crate::net::envelope::{PROTOCOL, Request, Response};

/// How long a request may take before its route is probed.
const SUSPECT_AFTER: Duration = Duration::from_millis(400);

/// How long a probe may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// How many members are tried as relays in one round.
const CANDIDATES: usize = 3;

/// How long a relay waits for the target.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// The routes from this node to the other members.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// The relay for each member that is not reached directly.
    relays: watch::Sender<BTreeMap<RaftId, RaftId>>,
    /// The members whose routes are to be probed.
    suspected: watch::Sender<BTreeSet<RaftId>>,
}

impl Routes {
    /// Sends `request` to the member `to`. Fails as soon as a better route is found: the caller repeats it.
    pub(crate) async fn send(
        &self,
        node: &ClusterKit,
        to: RaftId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, String> {
        let relay = self.relays.borrow().get(&to).copied();
        let response = send(node, to, relay, encode(request)?, timeout);
        let rerouted = async {
            tokio::time::sleep(SUSPECT_AFTER).await;
            self.suspect(to);
            let mut relays = self.relays.subscribe();
            // The sender lives as long as `self`.
            drop(relays.wait_for(|it| it.get(&to) != relay.as_ref()).await);
        };
        let response = tokio::select! {
            biased;
            response = response => response.inspect_err(|_| self.suspect(to))?,
            () = rerouted => return Err("the route has changed".into()),
        };
        codec::decode_own(PROTOCOL, &response).map_err(|error| error.to_string())
    }

    fn suspect(&self, member: RaftId) {
        self.suspected.send_if_modified(|it| it.insert(member));
    }

    /// Probes the suspected routes, and those through relays.
    pub(crate) async fn maintain(&self, node: &ClusterKit) {
        for round in 0.. {
            drop(
                self.suspected
                    .subscribe()
                    .wait_for(|it| !it.is_empty())
                    .await,
            );
            let suspected = self.suspected.send_replace(BTreeSet::new());
            join_all(suspected.into_iter().map(|to| self.probe(node, to, round))).await;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    async fn probe(&self, node: &ClusterKit, to: RaftId, round: usize) {
        let view = ClusterView::of(node);
        let known = self.relays.borrow().get(&to).copied();
        let live = view.live_peers().into_iter().map(|peer| peer.raft_id);
        let mut candidates: Vec<RaftId> = live.filter(|peer| *peer != to).collect();
        let turn = round.checked_rem(candidates.len()).unwrap_or(0);
        candidates.rotate_left(turn);
        candidates.sort_by_key(|it| (Some(*it) != known, Some(*it) != view.leader()));
        candidates.truncate(CANDIDATES);
        let works = async |relay| {
            let Ok(probe) = encode(&Request::Intact(Vec::new())) else {
                return false;
            };
            send(node, to, relay, probe, PROBE_TIMEOUT).await.is_ok()
        };
        let mut relay = None;
        // Builds below this feature level do not relay.
        if view.is_live(to) && view.has_level(ELIGIBLE_REPLICAS) {
            let relayed = join_all(candidates.iter().map(|&it| works(Some(it))));
            let (is_direct, relayed) = join(works(None), relayed).await;
            let first = relayed.into_iter().position(|works| works && !is_direct);
            relay = first.map(|at| candidates[at]);
        }
        if relay.is_some() {
            self.suspect(to);
        }
        if relay == known {
            return;
        }
        let peer = view.name_of(to);
        match relay {
            Some(relay) => {
                let through = view.name_of(relay);
                tracing::warn!(peer, through, "cannot reach a replica directly; relaying");
                self.relays.send_modify(|it| _ = it.insert(to, relay));
            }
            None => {
                tracing::info!(peer, "no longer relaying to a replica");
                self.relays.send_modify(|it| _ = it.remove(&to));
            }
        }
    }
}

/// Forwards the encoded `request` of the member `from` to `to`, and returns the encoded response.
pub(crate) async fn forward(
    node: &ClusterKit,
    (from, to): (RaftId, RaftId),
    request: Bytes,
) -> Result<Bytes, String> {
    let relayed = encode(&Request::Relayed { from, request })?;
    send(node, to, None, relayed, RELAY_TIMEOUT).await
}

async fn send(
    node: &ClusterKit,
    to: RaftId,
    relay: Option<RaftId>,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, String> {
    let (next, request) = match relay {
        Some(relay) => (relay, encode(&Request::Relay { to, request })?),
        None => (to, request),
    };
    let response = node.ask(next, PROTOCOL, request, timeout).await;
    response.map_err(|error| error.to_string())
}

fn encode(request: &Request) -> Result<Bytes, String> {
    let encoded = codec::encode(PROTOCOL, request);
    encoded.map(Bytes::from).map_err(|error| error.to_string())
}
