//! [`ClockCheck`]: the task that compares the wall clock of this node with those of the other
//! members. `rt/cluster_clock.rs` decides whose time is valid. The same messages carry the
//! [`Periods`].

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::clock::Clock;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport as _};
use clusterkit_core::alarm::{Alarm, AlarmKind};
use clusterkit_core::control::View;
use clusterkit_core::id::RaftId;
use clusterkit_core::node::Node;
use clusterkit_core::time::{Instant, UnixMillis};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::config::options::Settings;
use crate::member::alarms::OwnAlarms;
use crate::member::codec::{decode, encode, write_message};
use crate::member::delays::Delays;
use crate::member::handle::MemberHandle;
use crate::member::local::LocalNode;
use crate::member::parts::SharedParts;
use crate::member::peer_addresses::Routes;
use crate::member::periods::{PeriodTable, Periods};
use crate::member::raft::RaftHandle;
use crate::member::round_trips::RoundTrips;
use crate::ownership::lease::OwnershipManager;
use crate::rt::cluster_clock::ClusterClock;
use crate::rt::cluster_clock::{Offset, Reading, is_guess, vote};

/// The name under which members exchange these messages. The request is the sender's [`Periods`].
pub(crate) const PROTOCOL: &str = "clusterkit-clock-1";

/// How often the node checks whether its clock has jumped, and compares a clock that is in doubt.
const TICK: Duration = Duration::from_millis(250);

/// How often the node compares a clock that was right at the last check. Each time, it asks the
/// next member in turn.
const INTERVAL: Duration = Duration::from_secs(5);

/// A response that takes longer than this says too little about the other node's clock.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// How long a node that could only guess the time waits for further members. Members that restart
/// together return within this time.
const GUESS_DELAY: Duration = Duration::from_secs(1);

/// How many members are asked about a clock that is in doubt. One confirmation is enough.
const WITNESSES: usize = 4;

/// The maximum number of members that vote on the time. Once two clocks have disagreed, all members
/// vote up to this limit, because machines that share a time source go wrong together.
const VOTERS_MAX: usize = 32;

#[derive(Serialize, Deserialize)]
pub(crate) struct ClockReply {
    system: UnixMillis,
    cluster: Option<UnixMillis>,
    periods: Periods,
}

type Readings = Vec<Option<Reading>>;

/// The comparison of clocks, and what its messages show about the other members.
pub(crate) struct ClockCheck {
    pub(crate) periods: PeriodTable,
    pub(crate) round_trips: RoundTrips,
    settings: Arc<Settings>,
    clock: Arc<dyn Clock>,
    local: Arc<LocalNode>,
    raft: Arc<RaftHandle>,
    transport: Arc<Routes>,
    alarms: Arc<OwnAlarms>,
    member: Arc<MemberHandle>,
    cluster_clock: Arc<ClusterClock>,
    ownership: Arc<OwnershipManager>,
    delays: Arc<Delays>,
}

impl ClockCheck {
    pub(crate) fn new(
        shared: &SharedParts,
        cluster_clock: &Arc<ClusterClock>,
        ownership: &Arc<OwnershipManager>,
        delays: &Arc<Delays>,
    ) -> Self {
        let settings = &shared.settings;
        let own = Periods {
            lock_grace: settings.lock_grace,
            request_ids: settings.request_id_window,
        };
        Self {
            periods: PeriodTable::new(own),
            round_trips: RoundTrips::new(settings.timing.raft_heartbeat),
            settings: Arc::clone(&shared.settings),
            clock: Arc::clone(&shared.clock),
            local: Arc::clone(&shared.local),
            raft: Arc::clone(&shared.raft),
            transport: Arc::clone(&shared.transport),
            alarms: Arc::clone(&shared.alarms),
            member: Arc::clone(&shared.member),
            cluster_clock: Arc::clone(cluster_clock),
            ownership: Arc::clone(ownership),
            delays: Arc::clone(delays),
        }
    }

    pub(crate) fn handle_request(&self, from: RaftId, periods: Periods) -> ClockReply {
        if let Some(control) = self.raft.try_control() {
            self.periods.record(from, periods, &control.view().state);
        }
        ClockReply {
            system: self.cluster_clock.system.wall(),
            cluster: self.cluster_clock.is_checked().then(|| self.clock.wall()),
            periods: self.periods.own,
        }
    }

    /// Keeps the time of this node in agreement with the time of the cluster. Never returns.
    pub(crate) async fn compare_clocks(&self) {
        let clock = &self.cluster_clock;
        let control = self.raft.control();
        let mut due = Instant::ZERO;
        let mut turn = 0;
        let mut members = 0;
        let mut guess_at = None;
        loop {
            let view = self.raft.view();
            let was_checked = clock.is_checked();
            let is_right = clock
                .anchor()
                .is_some_and(|anchor| anchor.agrees(clock.reading().system));
            // A node that was alone has followed its own clock so far.
            let before = std::mem::replace(&mut members, view.state.nodes().len());
            let has_grown = before < members && before < WITNESSES;
            let can_compare = clock.anchor().is_some() || members > 1;
            let is_in_doubt = !was_checked || has_grown || (!is_right && can_compare);
            if view.state.node(control.raft_id()).is_some()
                && (is_in_doubt || self.clock.now() >= due)
            {
                turn += 1;
                let others = self.others_in_turn(&view, turn);
                let is_disputed = !is_right && clock.anchor().is_some();
                if let Some(results) = self.consult(&others, is_in_doubt, is_disputed).await {
                    self.vote_on_time(&view, results, &mut guess_at);
                }
                due = self.clock.now() + INTERVAL;
            }
            self.report_clock();
            let version = view.version;
            drop(view);
            if !clock.is_checked() {
                let heartbeat = self.settings.timing.leases.heartbeat;
                let _ = timeout(heartbeat, control.changed_for(version, None)).await;
                continue;
            }
            if !was_checked {
                // Wake the tasks that wait for an ownership token, because no token is issued
                // before the clock is checked.
                self.member.changes.send_replace(());
            }
            sleep(TICK).await;
        }
    }

    /// Returns the live members to ask, beginning with the one whose `turn` it is.
    fn others_in_turn(&self, view: &View, turn: usize) -> Vec<Arc<Node>> {
        let me = self.raft.control().raft_id();
        let others = view
            .state
            .nodes()
            .filter(|node| node.raft_id != me && node.status.is_live());
        let mut others = Vec::from_iter(others.cloned());
        let first = others.partition_point(|node| node.raft_id < me) + turn;
        let first = first.checked_rem(others.len()).unwrap_or(0);
        others.rotate_left(first);
        // Spread the sample over all members, because nodes that have joined together are the most
        // likely to share a time source.
        let stride = others.len().div_ceil(VOTERS_MAX).max(1);
        others.into_iter().step_by(stride).collect()
    }

    /// Asks as few of `others` as necessary, and asks more of them the more the clock is in doubt.
    /// Returns their readings, or `None` if they confirm the clock of this machine.
    async fn consult(
        &self,
        others: &[Arc<Node>],
        is_in_doubt: bool,
        is_disputed: bool,
    ) -> Option<Readings> {
        let rounds: &[usize] = match (is_disputed, is_in_doubt) {
            (true, _) => &[],
            (false, true) => &[WITNESSES],
            (false, false) => &[1, WITNESSES],
        };
        for &count in rounds {
            let results = self
                .ask_for_time(&others[..count.min(others.len())], 1)
                .await?;
            let own = self.cluster_clock.reading().system;
            if results
                .iter()
                .flatten()
                .any(|reading| !own.agrees(reading.system))
            {
                break;
            }
            if count == WITNESSES {
                return Some(results);
            }
        }
        self.ask_for_time(others, others.len().div_ceil(2)).await
    }

    /// Asks `others` concurrently. Returns `None` as soon as `needed` of them confirm the clock of
    /// this machine.
    async fn ask_for_time(&self, others: &[Arc<Node>], mut needed: usize) -> Option<Readings> {
        let mut requests = FuturesUnordered::new();
        let mut results = Vec::new();
        for node in others {
            requests.push(self.read_clock_of(node));
        }
        while let Some(result) = requests.next().await {
            let own = self.cluster_clock.reading().system;
            if let Some(Reading {
                system,
                cluster: Some(cluster),
            }) = result
                && own.agrees(system)
                && own.agrees(cluster)
            {
                needed -= 1;
            }
            if needed == 0 {
                self.cluster_clock.set_anchor(Some(own));
                return None;
            }
            results.push(result);
        }
        Some(results)
    }

    /// Decides on the time of the cluster from the readings in `results`. `guess_at` is when this
    /// process stops waiting for better readings.
    fn vote_on_time(&self, view: &View, results: Readings, guess_at: &mut Option<Instant>) {
        let clock = &self.cluster_clock;
        let is_alone = results.is_empty();
        let mut readings = vec![clock.reading()];
        readings.extend(results.into_iter().flatten());
        // The lease shows that the state is current, so the other members are down.
        let is_last = is_alone && self.ownership.has_lease();
        let now = self.clock.now();
        if (is_last || readings.len() > 1)
            && readings.len() < view.state.nodes().len()
            && is_guess(&readings)
            && now < *guess_at.get_or_insert(now + GUESS_DELAY)
        {
            return;
        }
        if readings.len() > 1 {
            let reached = view.state.events().next_back().map(|event| event.at);
            clock.set_anchor(vote(
                &readings,
                Offset::of(reached.unwrap_or_default(), now),
            ));
        } else if view.state.nodes().len() == 1 {
            clock.set_anchor(None);
        } else if is_last {
            clock.set_anchor(clock.anchor());
        }
    }

    async fn read_clock_of(&self, node: &Node) -> Option<Reading> {
        let kind = RpcKind::Program;
        let sent = self.clock.now();
        let peer = PeerAddress::member(node.raft_id, node.peer_address());
        let request = write_message(
            self.raft.control().raft_id(),
            PROTOCOL,
            &encode(kind, &self.periods.own),
        );
        let reply = timeout(ROUND_TRIP_MAX, self.transport.send(&peer, kind, request)).await;
        let reply: ClockReply = decode(kind, &reply.ok()?.ok()?).ok()?;
        self.periods
            .record(node.raft_id, reply.periods, &self.raft.view().state);
        // Measure the time despite the timeout, because a timeout does not prevent a pause of the
        // process.
        let took = self.clock.now().saturating_since(sent);
        // Round trips are taken from this request, because probes time out on a very slow network.
        self.round_trips.record(node.raft_id, took, sent + took);
        self.delays.record_round_trip(node, took);
        let offset = |wall| Offset::of(wall, sent + took / 2);
        let reading = Reading {
            system: offset(reply.system),
            cluster: reply.cluster.map(offset),
        };
        if took <= ROUND_TRIP_MAX {
            Some(reading)
        } else {
            None
        }
    }

    fn report_clock(&self) {
        let Some(error_ms) = self.cluster_clock.error_ms() else {
            return self.alarms.clear(AlarmKind::WrongClock);
        };
        // The text leaves out the exact error, which would change the alarm with every comparison.
        let side = if error_ms > 0 { "ahead of" } else { "behind" };
        let text = format!(
            "the clock of {} is more than 2 s {side} the other nodes",
            self.local.spec.id
        );
        self.alarms.raise(Alarm::new(
            AlarmKind::WrongClock,
            &text,
            0,
            self.clock.wall(),
        ));
    }
}
