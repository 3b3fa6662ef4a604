//! [`Relays`]: finds relays around broken links, and sends messages through them. Forwarding,
//! replication and the messages of the agent share these routes.
//!
//! Both ends of a broken link stay up as long as the leader reaches them, so a path between them
//! exists. A request that fails or is slow starts a search for a relay. The direct link is
//! preferred, and is probed until it works again.
//!
//! The target has to trust the relay about who the sender is, so each
//! [`Answerer`](crate::options::Answerer) declares whether it accepts relayed messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock::Clock;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport as _, TransportError};
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::control::View;
use clusterkit_core::id::RaftId;
use clusterkit_core::notice::Notice;
use clusterkit_core::planted;
use clusterkit_core::time::UnixMillis;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesOrdered;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::member::codec::{decode, encode, write_message};
use crate::member::local::LocalNode;
use crate::member::parts::SharedParts;
use crate::member::peer_addresses::Routes;
use crate::member::raft::RaftHandle;
use crate::peers::messenger::Messenger;
use crate::peers::messenger::RpcError;
use crate::telemetry::notices::Notices;

pub(crate) const PROTOCOL: &str = "clusterkit-relay-1";
const KIND: RpcKind = RpcKind::Program;

/// How long a request may take before its route is probed.
const SUSPECT_AFTER: Duration = Duration::from_millis(400);

/// How long a probe may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// How many members are tried as relays in one round.
const CANDIDATES: usize = 3;

/// How many broken links of one node the status names.
const SHOWN_MAX: usize = 4;

#[derive(Serialize, Deserialize)]
pub(crate) enum RelayRequest {
    Ping,
    /// Asks whether the receiver can reach the given member.
    Probe(RaftId),
    /// Sent to the relay, which responds with an [`Outcome`].
    Relay {
        to: RaftId,
        protocol: String,
        message: Bytes,
        timeout: Duration,
    },
    /// Sent by the relay to the target.
    Relayed {
        from: RaftId,
        protocol: String,
        message: Bytes,
    },
}

/// The result of the second hop, from the relay to the target. If a failure were returned as an
/// error of the first hop, the sender could not tell whether the message was delivered.
#[derive(Serialize, Deserialize)]
pub(crate) enum Outcome {
    Answered(Bytes),
    NotDelivered(String),
    Unanswered(String),
}

#[derive(Clone, Copy, Debug)]
struct Route {
    through: RaftId,
    since: UnixMillis,
}

/// Tracks the relays: the third members through which this node reaches other members while the
/// direct links are broken.
pub(crate) struct Relays {
    /// The route to each member that is not reached directly.
    routes: watch::Sender<BTreeMap<RaftId, Route>>,
    /// The members whose routes are to be probed.
    suspected: watch::Sender<BTreeSet<RaftId>>,
    clock: Arc<dyn Clock>,
    local: Arc<LocalNode>,
    raft: Arc<RaftHandle>,
    transport: Arc<Routes>,
    notices: Arc<Notices>,
    messenger: Arc<Messenger>,
}

impl Relays {
    pub(crate) fn new(shared: &SharedParts, messenger: &Arc<Messenger>) -> Self {
        Self {
            routes: watch::Sender::default(),
            suspected: watch::Sender::default(),
            clock: Arc::clone(&shared.clock),
            local: Arc::clone(&shared.local),
            raft: Arc::clone(&shared.raft),
            transport: Arc::clone(&shared.transport),
            notices: Arc::clone(&shared.notices),
            messenger: Arc::clone(messenger),
        }
    }

    /// Returns the relay for `to`, `None` for the direct link.
    pub(crate) fn get(&self, to: RaftId) -> Option<RaftId> {
        Some(self.routes.borrow().get(&to)?.through)
    }

    pub(crate) fn suspect(&self, member: RaftId) {
        self.suspected
            .send_if_modified(|suspected| suspected.insert(member));
    }

    /// Suspects the route to `member` if a request has `waited` too long for its response.
    pub(crate) fn suspect_after(&self, member: RaftId, waited: Duration) {
        if waited >= SUSPECT_AFTER {
            self.suspect(member);
        }
    }

    /// Runs concurrently with a request to `to` over `relay`. Completes when that route has proven
    /// broken, and another route works.
    pub(crate) async fn bypassed(&self, to: RaftId, relay: Option<RaftId>) {
        sleep(SUSPECT_AFTER).await;
        self.suspect(to);
        let mut routes = self.routes.subscribe();
        // A relay keeps working when the direct link is repaired, so only a different relay ends
        // this wait. The sender lives as long as `self`.
        drop(
            routes
                .wait_for(|routes| {
                    routes
                        .get(&to)
                        .is_some_and(|route| Some(route.through) != relay)
                })
                .await,
        );
    }

    /// Sends `message` to the member `to`, through a relay while the link is broken.
    pub(crate) async fn ask(
        &self,
        to: RaftId,
        protocol: &str,
        message: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        let send = |relay: Option<RaftId>| async move {
            let Some(relay) = relay else {
                return self.messenger.ask(to, protocol, &message, timeout).await;
            };
            let protocol = protocol.to_owned();
            let request = encode(
                KIND,
                &RelayRequest::Relay {
                    to,
                    protocol,
                    message,
                    timeout,
                },
            );
            match decode(
                KIND,
                &self
                    .messenger
                    .ask(relay, PROTOCOL, &request, timeout)
                    .await?,
            ) {
                Ok(Outcome::Answered(response)) => Ok(response),
                Ok(Outcome::NotDelivered(reason)) => Err(RpcError::NotDelivered(reason)),
                Ok(Outcome::Unanswered(reason)) => Err(RpcError::Unanswered(reason)),
                Err(error) => Err(RpcError::Unanswered(error.to_string())),
            }
        };
        self.on_route(to, send).await
    }

    /// Runs `send` with the relay for `to`. Fails as soon as a better route is found.
    pub(crate) async fn on_route<F>(
        &self,
        to: RaftId,
        send: impl FnOnce(Option<RaftId>) -> F,
    ) -> Result<Bytes, RpcError>
    where
        F: Future<Output = Result<Bytes, RpcError>>,
    {
        let relay = self.get(to);
        tokio::select! {
            biased;
            response = send(relay) => response.inspect_err(|_| self.suspect(to)),
            () = self.bypassed(to, relay) => Err(RpcError::Unanswered("the route has \
                changed".into())),
        }
    }

    /// Forwards `request` to the member `to`.
    pub(crate) async fn relay(
        &self,
        to: RaftId,
        request: &RelayRequest,
        timeout: Duration,
    ) -> Outcome {
        match self
            .messenger
            .ask(to, PROTOCOL, &encode(KIND, request), timeout)
            .await
        {
            Ok(response) => Outcome::Answered(response),
            Err(RpcError::NotDelivered(reason)) => Outcome::NotDelivered(reason),
            Err(RpcError::Unanswered(reason)) => Outcome::Unanswered(reason),
        }
    }

    /// Returns whether the direct link to `to` works.
    pub(crate) async fn reaches(&self, to: RaftId) -> bool {
        let Some((me, node)) = self
            .local
            .raft_id()
            .zip(self.raft.view().state.node(to).cloned())
        else {
            return false;
        };
        let peer = PeerAddress::member(to, node.peer_address());
        let ping = write_message(me, PROTOCOL, &encode(KIND, &RelayRequest::Ping));
        // A refusal also shows that the link works.
        let response = timeout(PROBE_TIMEOUT, self.transport.send(&peer, KIND, ping)).await;
        matches!(response, Ok(Ok(_) | Err(TransportError::Refused { .. })))
    }

    /// Probes the suspected routes, and the routes that go through relays. Never returns.
    pub(crate) async fn maintain_routes(&self) {
        for round in 0..usize::MAX {
            drop(
                self.suspected
                    .subscribe()
                    .wait_for(|suspected| !suspected.is_empty())
                    .await,
            );
            let suspected = self.suspected.send_replace(BTreeSet::new());
            join_all(suspected.into_iter().map(|to| self.revise_route(to, round))).await;
            self.show_routes();
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn revise_route(&self, to: RaftId, round: usize) {
        let view = self.raft.view();
        let known = self.get(to);
        let can_relay = view.state.is_live(to) && self.local.raft_id() != Some(to);
        let mut relay = None;
        if can_relay && !self.reaches(to).await {
            relay = self.find_relay(&view, to, round).await;
        }
        // The member may have been paused or restarting during the first probe.
        if relay.is_some()
            && known.is_none()
            && timeout(SUSPECT_AFTER, self.reaches(to)).await == Ok(true)
        {
            return;
        }
        if relay.is_some() {
            self.suspect(to);
        }
        if relay == known {
            return;
        }
        let peer = view.state.name_of(to);
        let since = self.clock.wall();
        self.routes.send_modify(|routes| match relay {
            Some(through) => {
                tracing::warn!(
                    peer,
                    through = view.state.name_of(through),
                    "cannot reach a member directly; relaying"
                );
                routes.entry(to).or_insert(Route { through, since }).through = through;
            }
            None => {
                tracing::info!(peer, "no longer relaying to a member");
                routes.remove(&to);
            }
        });
    }

    /// Returns a member that this node reaches, and that reaches `to`.
    async fn find_relay(&self, view: &View, to: RaftId, round: usize) -> Option<RaftId> {
        let me = self.local.raft_id();
        let known = self.get(to);
        let leader = view.leadership.leader;
        let others = view
            .state
            .nodes()
            .filter(|node| node.raft_id != to && Some(node.raft_id) != me);
        let mut candidates = Vec::from_iter(others.filter(|node| node.status.is_live()));
        let turn = round.checked_rem(candidates.len())?;
        candidates.rotate_left(turn);
        candidates.order_by_key(|node| (Some(node.raft_id) != known, Some(node.raft_id) != leader));
        let probe = &encode(KIND, &RelayRequest::Probe(to));
        let mut probes = FuturesOrdered::new();
        for node in candidates.into_iter().take(CANDIDATES) {
            let relay = node.raft_id;
            probes.push_back(async move {
                let response = self
                    .messenger
                    .ask(relay, PROTOCOL, probe, PROBE_TIMEOUT)
                    .await;
                let works =
                    response.is_ok_and(|response| matches!(decode(KIND, &response), Ok(true)));
                works.then_some(relay)
            });
        }
        probes.filter_map(std::future::ready).next().await
    }

    fn show_routes(&self) {
        let view = self.raft.view();
        let routes = self.routes.borrow().clone();
        planted!(NoticeStays if routes.is_empty() => return);
        let notices = routes.into_iter().take(SHOWN_MAX).map(|(to, route)| {
            let [to, through] = [to, route.through].map(|node| view.state.name_of(node));
            let text = format!(
                "{} cannot reach {to}, and relays through {through}",
                self.local.spec.id
            );
            Notice::new("link", text)
                .since(route.since)
                .with_next("repair the link")
        });
        self.notices.set("links", notices);
    }
}
