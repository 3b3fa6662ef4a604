//! [`Discovery`]: greets the seeds, the members saved in the data directory, and the nodes that
//! those name.
//!
//! `clusterkit_core::member::joining` evaluates the responses; `lifecycle/start/` acts on its
//! decisions. A running node repeats the search while it knows no leader, so that members find each
//! other even if all their addresses have changed.

mod missing;
mod rejoin;
mod second_cluster;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock::Clock;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::collections::{CollectTree as _, SharedSort as _};
use clusterkit_core::control::View;
use clusterkit_core::member::joining::{ClusterSearch, Greeting, KNOWN_MAX, Peer, SearchState};
use clusterkit_core::member::{GREET_EVERY, IDENTIFY_LIMIT, Input, ROUND_PAUSE};
use clusterkit_core::node::Node;
use clusterkit_core::text::describe;
use clusterkit_core::time::Instant;
use futures_util::future::join_all;

use crate::config::address::HostPort;
use crate::config::options::Settings;
use crate::discovery::rejoin::RejoinState;
use crate::member::codec::{decode, encode};
use crate::member::handle::MemberHandle;
use crate::member::local::{LocalNode, Phase};
use crate::member::peer_addresses::Routes;
use crate::member::raft::RaftHandle;
use crate::security::credentials::Credentials;
use crate::telemetry::notices::Notices;

/// The minimum interval between two updates of the list of members.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// How often the name of each member is resolved, if the cluster is small enough for
/// [`NAMES_PER_TICK`].
const REFRESH_NAMES_EVERY: Duration = Duration::from_secs(30);

/// The interval between two rounds of DNS lookups.
const NAMES_TICK: Duration = Duration::from_secs(1);

/// The maximum number of lookups in one round.
const NAMES_PER_TICK: usize = 4;

/// Finds the other members, and tracks their addresses.
pub(crate) struct Discovery {
    search: Mutex<ClusterSearch>,
    rejoin_state: Mutex<RejoinState>,
    settings: Arc<Settings>,
    clock: Arc<dyn Clock>,
    local: Arc<LocalNode>,
    raft: Arc<RaftHandle>,
    member: Arc<MemberHandle>,
    transport: Arc<Routes>,
    /// The keys of the members are saved together with their addresses.
    credentials: Option<Arc<Credentials>>,
    pub(crate) notices: Arc<Notices>,
}

/// Maintains contact with the other members until the node stops.
pub(crate) async fn run(discovery: Arc<Discovery>) {
    tokio::select! {
        () = discovery.maintain_contact() => {}
        () = discovery.greet_missing() => {}
        () = discovery.refresh_names() => {}
        () = discovery.local.stop.cancelled() => {}
    }
}

/// The reason why an `Identify` request failed.
#[derive(Debug)]
pub(crate) struct IdentifyError {
    pub(crate) reason: String,
    /// Whether a node is reachable there, but one side rejects the other.
    is_refusal: bool,
}

fn is_refusal(error: &TransportError) -> bool {
    let mut cause: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(error) = cause {
        let denied = error.downcast_ref::<io::Error>();
        if denied.is_some_and(|io_error| io_error.kind() == io::ErrorKind::PermissionDenied) {
            return true;
        }
        cause = error.source();
    }
    matches!(error, TransportError::Refused { .. })
}

impl Discovery {
    pub(crate) fn new(
        search: ClusterSearch,
        settings: Arc<Settings>,
        local: Arc<LocalNode>,
        raft: Arc<RaftHandle>,
        member: Arc<MemberHandle>,
        transport: Arc<Routes>,
        credentials: Option<Arc<Credentials>>,
    ) -> Self {
        Self {
            search: Mutex::new(search),
            rejoin_state: Mutex::new(RejoinState::new(&local)),
            clock: Arc::clone(&settings.environment.clock),
            settings,
            local,
            raft,
            member,
            transport,
            credentials,
            notices: Arc::default(),
        }
    }

    /// Returns the state of the search for a cluster. Never hold the guard across an await.
    pub(crate) fn search(&self) -> MutexGuard<'_, ClusterSearch> {
        self.search.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends an `Identify` request to `peer`. `request` describes this node, and may be empty.
    pub(crate) async fn identify_with(
        &self,
        peer: &PeerAddress,
        request: Bytes,
        limit: Duration,
    ) -> Result<Greeting, IdentifyError> {
        let kind = RpcKind::Identify;
        match tokio::time::timeout(limit, self.transport.send(peer, kind, request)).await {
            Ok(Ok(response)) => decode(kind, &response)
                .inspect(|greeting| self.check_response(greeting))
                .map_err(|error| IdentifyError {
                    reason: error.to_string(),
                    is_refusal: false,
                }),
            Ok(Err(error)) => Err(IdentifyError {
                reason: describe(&error),
                is_refusal: is_refusal(&error),
            }),
            Err(_) => Err(IdentifyError {
                reason: format!("{} did not respond within {limit:?}", peer.address),
                is_refusal: false,
            }),
        }
    }

    /// Identifies the node at `address`, without describing this node.
    pub(crate) async fn identify(&self, address: &str) -> Result<Greeting, String> {
        let peer = PeerAddress::seed(address);
        let response = self.identify_with(&peer, Bytes::new(), IDENTIFY_LIMIT);
        response.await.map_err(|error| error.reason)
    }

    /// Records the sender of an `Identify` request.
    pub(crate) async fn handle_greeting(&self, request: &Greeting) {
        self.search().handle_question(request, self.clock.now());
        self.learn(request).await;
    }

    /// Greets all seeds and other known nodes except those in `skip`, each with the timeout
    /// `limit`. Returns the addresses that failed, with the reason.
    pub(crate) async fn greet_all(
        &self,
        limit: Duration,
        skip: &BTreeSet<Arc<str>>,
    ) -> BTreeMap<Arc<str>, String> {
        let (seeds, may_be_more) = self.seeds_now(limit).await;
        let now = self.clock.now();
        let mut targets = self.search().begin_round(&seeds, may_be_more, now);
        targets.retain(|address| !skip.contains(address));
        let asked = targets.into_iter().map(|address| async move {
            let request = encode(RpcKind::Identify, &self.greeting(Some(&address), None));
            // If this directory is a copy, the process on the original gets a longer timeout,
            // because the two processes must never both run.
            let is_original = self.search().is_original(&address);
            let limit = if is_original { IDENTIFY_LIMIT } else { limit };
            let peer = PeerAddress::seed(&*address);
            let response = self.identify_with(&peer, request.clone(), limit).await;
            if let Err(IdentifyError {
                reason,
                is_refusal: true,
            }) = &response
            {
                Box::pin(self.greet_with_token(&peer, request, reason)).await;
            }
            (address, response)
        });
        let mut unreachable = BTreeMap::new();
        for (address, response) in join_all(asked).await {
            match response {
                Ok(greeting) => {
                    let received_at = self.clock.now();
                    self.search()
                        .handle_answer(&address, &greeting, now, received_at);
                    self.learn(&greeting).await;
                }
                Err(IdentifyError { reason, is_refusal }) => {
                    if is_refusal {
                        self.search().handle_refusal(reason.clone());
                    }
                    unreachable.insert(address, reason);
                }
            }
        }
        unreachable
    }

    /// Returns the current addresses of the seeds, and whether one of the seeds is a host name that
    /// may later resolve to further nodes.
    async fn seeds_now(&self, limit: Duration) -> (Vec<Arc<str>>, bool) {
        let network = &self.settings.environment.network;
        let mut addresses = Vec::new();
        let mut may_be_more = false;
        for seed in &self.settings.seeds {
            let is_address = seed.host.parse::<IpAddr>().is_ok();
            let found = if is_address {
                Vec::new()
            } else {
                let found = tokio::time::timeout(limit, network.resolve(&seed.host)).await;
                found.ok().and_then(Result::ok).unwrap_or_default()
            };
            // `localhost` is one node. So is a host name with one address of each family.
            let is_local = !found.is_empty() && found.iter().all(IpAddr::is_loopback);
            may_be_more |= !is_address && !is_local;
            let is_wanted = |ip: &&IpAddr| ip.is_ipv4() || !found.iter().any(IpAddr::is_ipv4);
            let hosts: BTreeSet<&IpAddr> = found.iter().filter(is_wanted).collect_tree();
            if hosts.is_empty() {
                addresses.push(Arc::from(seed.to_string()));
            }
            addresses.extend(hosts.into_iter().map(|ip| {
                let host = ip.to_string();
                let port = seed.port;
                Arc::from(HostPort { host, port }.to_string())
            }));
        }
        (addresses, may_be_more)
    }

    /// Describes this node and the members that it knows. The record of the requester comes first.
    pub(crate) fn greeting(&self, to: Option<&str>, request: Option<&Greeting>) -> Greeting {
        let mut greeting = self.search().greet(to, self.clock.now());
        greeting.is_stopping = self.local.stopping.is_cancelled();
        if let Some(control) = self.raft.try_control() {
            let view = control.view();
            greeting.generation = view.state.generation();
            greeting.cluster_level = view.state.feature_level();
            greeting.oldest_join = self.oldest_join();
            let mut known = self.members(&view);
            let requester = request.map(|request| request.from.disk);
            known.order_by_key(|peer| Some(peer.disk) != requester);
            known.truncate(KNOWN_MAX);
            greeting.knows = known;
        }
        greeting
    }

    /// Returns all members and their addresses, including this node.
    fn members(&self, view: &View) -> Vec<Peer> {
        let nodes = view.state.nodes();
        nodes.map(|node| self.transport.peer(node)).collect()
    }

    /// Records the addresses at which members of this cluster are reachable.
    async fn learn(&self, greeting: &Greeting) {
        self.check_greeting(greeting);
        let is_member = matches!(greeting.standing, SearchState::Member { .. });
        let Some(control) = self.raft.try_control() else {
            return;
        };
        if !is_member || greeting.cluster != self.local.cluster() {
            return;
        }
        let view = control.view();
        for peer in greeting.knows.iter().chain([&greeting.from]) {
            if peer.raft_id != self.local.raft_id() && self.transport.find(peer, &view.state) {
                self.member.tell(Input::Found(peer.clone())).await;
            }
        }
    }

    /// Looks for the other members while this node knows no leader. While it knows one, keeps the
    /// list of members up to date.
    pub(crate) async fn maintain_contact(&self) {
        let mut backoff = ROUND_PAUSE.0;
        let mut greets_at = self.clock.now() + GREET_EVERY;
        loop {
            let view = self.raft.view();
            let has_leader =
                view.leadership.leader.is_some() && self.local.phase() >= Phase::Member;
            if !has_leader {
                self.greet_all(IDENTIFY_LIMIT, &BTreeSet::new()).await;
                self.stop_if_excluded();
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(ROUND_PAUSE.1);
                continue;
            }
            backoff = ROUND_PAUSE.0;
            self.transport.catch_up(&view.state);
            self.save_members(&view).await;
            tokio::time::sleep(UPDATE_INTERVAL_MIN).await;
            let changed = self.raft.control().changed(view.version);
            let left = greets_at.saturating_since(self.clock.now());
            // The greetings are also sent when no time is left, because a state that changes all
            // the time would keep the timeout from expiring.
            if tokio::time::timeout(left, changed).await.is_err() || left.is_zero() {
                let mut members: Vec<_> = view.state.nodes().collect();
                members.order_by_key(|node| node.status.is_live());
                let address = |node: &Arc<Node>| self.transport.peer(node).address;
                let known = members.iter().copied().take(KNOWN_MAX).map(address);
                self.search().look_at(known.collect());
                // A node without a vote never forgets its leader. If it has no lease, its state may
                // come from an abandoned history, so it greets the live members too.
                let is_current = self.has_lease();
                let live = members
                    .into_iter()
                    .filter(|node| is_current && node.status.is_live());
                self.greet_all(IDENTIFY_LIMIT, &live.map(address).collect_tree())
                    .await;
                self.stop_if_excluded();
                greets_at = self.clock.now() + GREET_EVERY;
            }
        }
    }

    /// Resolves the names of all members in turn. So the DNS cache of the network also has the
    /// addresses of members to which this node first connects during a DNS outage, such as the next
    /// leader.
    async fn refresh_names(&self) {
        let network = &self.settings.environment.network;
        let mut due: BTreeMap<String, Instant> = BTreeMap::new();
        loop {
            let view = self.raft.view();
            let now = self.clock.now();
            let addresses = view
                .state
                .nodes()
                .flat_map(|node| [&*node.address, node.peer_address()]);
            due = addresses
                .filter_map(|address| HostPort::parse("address", address).ok())
                .filter(|address| address.host.parse::<IpAddr>().is_err())
                .map(|address| {
                    let at = due.get(&address.host).copied();
                    (address.host, at.unwrap_or_default())
                })
                .collect_tree();
            drop(view);
            let mut names: Vec<_> = due.iter_mut().filter(|(_, at)| **at <= now).collect();
            names.order_by_key(|(_, at)| **at);
            for (name, at) in names.into_iter().take(NAMES_PER_TICK) {
                *at = match tokio::time::timeout(NAMES_TICK, network.resolve(name)).await {
                    Ok(Ok(_)) => now + REFRESH_NAMES_EVERY,
                    _ => now + NAMES_TICK,
                };
            }
            tokio::time::sleep(NAMES_TICK).await;
        }
    }

    /// Saves the list of members, so that the next process on this directory finds them.
    async fn save_members(&self, view: &View) {
        let mut members = self.members(view);
        members.order_by_key(|peer| peer.disk != self.local.spec.disk);
        members.truncate(KNOWN_MAX);
        let mut identity = self.local.identity();
        if identity.members == members || identity.raft_id.is_none() {
            return;
        }
        identity.members = members;
        self.local.set_identity(identity.clone());
        let storage = Arc::clone(&self.local.storage);
        let execution = self.settings.environment.execution;
        let credentials = self.credentials.clone();
        let state = Arc::clone(&view.state);
        let saving = execution.run(move || {
            if let Some(credentials) = &credentials {
                credentials.remember_members(&state)?;
            }
            identity.save(&*storage)
        });
        let saved = saving.await;
        if !matches!(saved, Ok(Ok(()))) {
            tracing::warn!(
                ?saved,
                "could not save the list of members in the data directory"
            );
        }
    }
}
