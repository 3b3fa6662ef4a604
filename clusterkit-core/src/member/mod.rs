//! [`Member`]: the membership protocol of one process.
//!
//! Sans-IO. The driver passes every [`Input`] to [`Member::handle`]. Then it calls [`Member::poll`]
//! and executes each [`Output`], until [`Output::Wait`] says that there is nothing left to do. The
//! embedded node and the simulator run the same state machine.
//!
//! [`joining`] runs first: it discovers the cluster. [`floor`] then raises a cluster of an older
//! release. A `Member` starts when the Raft log is open. It announces its process (`announce`),
//! sends heartbeats to the leader and renews its lease (`heartbeat`), and probes other members
//! (`probe`). As the leader it also decides what to propose (`leader`) and admits nodes
//! (`admission`). [`departure`] has the steps of a graceful shutdown.
//!
//! # The driver's contract
//! 1. [`Output::Publish`] takes effect before any later output. A heartbeat tells the leader which
//!    state this node has applied, so no thread may still use an older one.
//! 2. The driver sends a request at most once, and no earlier than it gets the output, because a
//!    lease is counted from the time of that output.
//! 3. The driver neither retries nor forwards a command of [`Output::Propose`]: only the leadership
//!    that made a decision may commit it.
//! 4. The response to a request of [`Output::Send`] may be delayed, duplicated or lost. Every other
//!    output with a correlation id gets exactly one response.
//! 5. The driver acknowledges [`Output::EndWork`] with [`Input::WorkEnded`] when no work runs under
//!    these ownerships any more. Until then, no other node can become their owner while this one
//!    has a lease. Work must also end with its ownership token.
//! 6. The driver reads the clock first and [`Input::Proof`] second, so that a proof never seems
//!    more recent than it is.

mod addresses;
mod admission;
mod announce;
pub mod departure;
pub mod floor;
mod heartbeat;
mod io;
mod join_client;
pub mod joining;
mod leader;
pub mod message;
mod pace;
mod parts;
mod probe;
mod reachability;
mod stragglers;
mod terms;
#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::command::Applied;
use crate::control::{Leadership, ProposeError};
use crate::coordinator::Coordinator;
use crate::detector::LocalHealth;
use crate::health::{Health, HealthReport};
use crate::id::{Incarnation, RaftId};
use crate::lease::Lease;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};
use message::{Heartbeat, HeartbeatReply, Probe, ProbeReply, Refusal};
use parts::{Admissions, Announcing, Leading, Probing, Purpose, Reporting};
use stragglers::LAG_LEASES;

pub use crate::model::clocks::Time;
pub use addresses::Addresses;
pub use io::{
    CorrelationId, GREET_EVERY, GREET_MISSING_EVERY, IDENTIFY_LIMIT, Input, MemberSettings,
    MemberView, Note, Output, Participation, PeerReply, PeerRequest, RETURN_LIMIT, Receiver,
    RequestId,
};
pub use join_client::{ANSWER_LIMIT, Admission, Ask, JoinClient, NoReply, ROUND_PAUSE};

/// The membership state machine of one process.
#[derive(Debug)]
pub struct Member {
    settings: MemberSettings,
    status: Participation,
    refused: Option<(Refusal, String)>,
    is_settled: bool,
    has_external_log: bool,
    state: Arc<ClusterState>,
    leadership: Leadership,
    health: HealthReport,
    addresses: Addresses,
    coordinator: Coordinator,
    lease: Lease,
    /// The wall clock of the machine, if [`Time::wall`] is a corrected one.
    system_wall: Option<UnixMillis>,
    has_owned: bool,
    announcing: Announcing,
    reporting: Reporting,
    probing: Probing,
    leading: Leading,
    admissions: Admissions,
    /// The pending requests, each with its deadline.
    correlation_ids: BTreeMap<CorrelationId, (Instant, Purpose)>,
    next_correlation_id: u64,
    outputs: VecDeque<Output>,
    /// Whether the view that other threads see has changed.
    is_news: bool,
    /// Tracks how late the driver calls this state machine after [`Output::Wait`].
    local_health: LocalHealth,
}

impl Member {
    /// Returns the state machine of a process that has opened its Raft log. The `coordinator` makes
    /// the decisions while this node is the leader.
    #[must_use]
    pub fn new(settings: MemberSettings, coordinator: Coordinator) -> Self {
        let timing = settings.timing;
        let lease = Lease::new(settings.me, settings.spec.incarnation, timing.lease);
        Self {
            status: Participation::Announcing,
            refused: None,
            is_settled: false,
            has_external_log: false,
            state: Arc::default(),
            leadership: Leadership::default(),
            health: HealthReport::default(),
            addresses: Addresses::default(),
            coordinator,
            lease,
            system_wall: None,
            has_owned: false,
            announcing: Announcing::new(&timing),
            reporting: Reporting::new(timing.heartbeat),
            probing: Probing::default(),
            leading: Leading::default(),
            admissions: Admissions::default(),
            correlation_ids: BTreeMap::new(),
            next_correlation_id: 0,
            outputs: VecDeque::new(),
            is_news: true,
            local_health: LocalHealth::default(),
            settings,
        }
    }

    /// Declares whether the log is kept by an external control plane. Such a control plane confirms
    /// a leader without any peer, and transfers the leadership without a response from the
    /// successor. Default `false`.
    #[must_use]
    pub const fn with_external_log(mut self, is_external: bool) -> Self {
        self.has_external_log = is_external;
        self.coordinator.has_voters = !is_external;
        self
    }

    /// Sets the wall-clock reading that the lease uses to detect a suspend while the next inputs
    /// are handled.
    pub const fn set_system_wall(&mut self, wall: UnixMillis) {
        self.system_wall = Some(wall);
    }

    /// Handles an input. Call [`Self::poll`] afterwards.
    pub fn handle(&mut self, input: Input, time: Time) {
        self.wake(time.now);
        match input {
            Input::State { state, leadership } => self.take_state(state, leadership, time),
            Input::Proof(proof) => {
                self.coordinator.handle_proof(proof, time.now);
                self.check_reachability(proof, time.now);
                let lease = self.settings.timing.lease;
                self.leading.stragglers.confirmed(proof.begun_at, lease);
            }
            Input::Successors(successors) => self.coordinator.handle_successors(successors),
            Input::Found(peer) => {
                self.addresses.find(&peer, &self.state);
            }
            Input::Settled => self.is_settled = true,
            Input::Admits(admits) => self.admissions.set_open(admits),
            Input::Health(health) => {
                self.is_news |= health.health == Health::Down;
                self.health = health;
            }
            Input::Copies(copies) => self.reporting.note_copies(copies),
            Input::Lost(copies) => {
                for (partition, epoch) in copies {
                    self.lease.lose(partition, epoch);
                }
                self.is_news = true;
            }
            Input::WorkEnded(ownerships) => self.lease.work_ended(&ownerships),
            Input::EndLease => {
                self.lease.end();
                self.is_news = true;
            }
            Input::Request { id, body } => self.take_request(id, body, time),
            Input::Replied {
                correlation_id,
                reply,
            } => self.take_reply(correlation_id, reply, time),
            Input::Proposed {
                correlation_id,
                result,
            } => self.proposed(correlation_id, result, time),
            Input::Placed {
                correlation_id,
                plan,
            } => {
                if self.correlation_ids.remove(&correlation_id).is_some() {
                    self.leading.placed(plan);
                }
            }
            Input::Transferred(correlation_id) => {
                if self.correlation_ids.remove(&correlation_id).is_some() {
                    self.leading.transferred();
                }
            }
        }
    }

    /// Handles the proof that `process` of `node` is dead, which the driver has authenticated: see
    /// [`DeathNotice`](crate::lease::DeathNotice). Call [`Self::poll`] afterwards.
    pub fn handle_death(&mut self, node: RaftId, process: Incarnation, time: Time) {
        let known = self.state.node(node);
        if known.is_some_and(|known| known.status.is_live() && known.incarnation == process) {
            self.coordinator.handle_death(node, process, time.now);
            self.leading.wake();
        }
    }

    /// Handles the hint that `node` has refused a connection. The node may be alive, so the leader
    /// still waits for its lease to expire.
    pub fn handle_refused_connection(&mut self, node: RaftId) {
        self.coordinator.handle_refused_connection(node);
    }

    /// Returns the next action.
    #[must_use]
    pub fn poll(&mut self, time: Time) -> Output {
        self.wake(time.now);
        let mut next = Instant::FAR_FUTURE;
        if self.outputs.is_empty() && self.runs() {
            next = next.min(self.give_up(time));
            next = next.min(self.announce(time));
            next = next.min(self.heartbeat(time));
            next = next.min(self.probe(time));
            next = next.min(self.admit_waiting(time));
            next = next.min(self.lead(time));
        }
        if core::mem::take(&mut self.is_news) {
            return Output::Publish;
        }
        self.outputs.pop_front().unwrap_or_else(|| {
            self.local_health.sleep_until(next.max(time.now));
            Output::Wait(next)
        })
    }

    /// Returns what other threads may see.
    #[must_use]
    pub fn view(&self) -> MemberView {
        let copies = if self.leadership.is_leader {
            self.coordinator.copies()
        } else {
            self.reporting.others_copies()
        };
        MemberView {
            status: self.status.clone(),
            refused: self.refused.clone(),
            lease: self.lease.view().clone(),
            has_owned: self.has_owned,
            protected: self.coordinator.protected(),
            copies: Arc::clone(copies),
        }
    }

    /// Returns the state on which this leader made its last decision.
    #[must_use]
    pub const fn decided_on(&self) -> &Arc<ClusterState> {
        &self.leading.decided_on
    }

    /// Returns when this leader made its last decision.
    #[must_use]
    pub const fn decided_at(&self) -> Instant {
        self.leading.decided_at
    }

    /// Returns the status of this process.
    #[must_use]
    pub const fn status(&self) -> &Participation {
        &self.status
    }

    /// Returns how late the driver calls this state machine.
    #[must_use]
    pub const fn local_health(&self) -> LocalHealth {
        self.local_health
    }

    /// Returns the lease of this process.
    #[must_use]
    pub const fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Handles a probe. It succeeds only while the node works normally: it is a member, its
    /// application does not report it as down, and it keeps sending heartbeats. So if others see a
    /// node whose heartbeats the leader misses, the link has failed, not the node.
    ///
    /// # Errors
    /// The reason why the probe fails.
    pub fn answer_probe(&self, probe: &Probe, now: Instant) -> Result<ProbeReply, String> {
        let node = self.settings.me;
        // A node that is cut off from the leader responds too: the sighting makes the leader
        // transfer its leadership to a member that this node reaches.
        let is_cut_off = self.is_cut_from_leader(now);
        if self.status != Participation::Member && !is_cut_off {
            return Err("this node is not a member".into());
        }
        if node != probe.target {
            let target = probe.target;
            return Err(alloc::format!(
                "the probe is for member {target}, this is {node}"
            ));
        }
        if self.health.health == Health::Down {
            return Err("the application reports this node as down".into());
        }
        if !is_cut_off && self.reporting.is_late(now, self.settings.timing.wait()) {
            return Err("the heartbeats of this node are overdue".into());
        }
        let incarnation = self.incarnation();
        Ok(ProbeReply { node, incarnation })
    }

    const fn incarnation(&self) -> Incarnation {
        self.settings.spec.incarnation
    }

    const fn runs(&self) -> bool {
        matches!(
            self.status,
            Participation::Announcing | Participation::Member
        )
    }

    /// Records the scheduling delay if this process wakes up much later than it requested.
    fn wake(&mut self, now: Instant) {
        self.reporting.woke(self.local_health.wake(now));
    }

    /// Returns the timeout of a heartbeat or a probe. The grace extends the timeout to at most one
    /// lease, because a later response is of no use.
    fn response_timeout(&self, now: Instant) -> Duration {
        let timing = self.settings.timing;
        let usual = timing.heartbeat * io::ANSWER_INTERVALS;
        usual.max(timing.lease.min(usual + self.local_health.grace(now)))
    }

    fn take_state(&mut self, state: Arc<ClusterState>, leadership: Leadership, time: Time) {
        let led = self.leadership.is_leader.then_some(self.leadership.term);
        self.state = state;
        self.leadership = leadership;
        let lost = self.lease.observe(&self.state);
        if !lost.is_empty() {
            self.outputs.push_back(Output::EndWork(lost));
        }
        self.addresses.catch_up(&self.state);
        let me = self.settings.me;
        let leading = leadership.is_leader.then_some(me);
        self.coordinator
            .handle_leadership(leading, leadership.term, time.now);
        let leads = leadership.is_leader.then_some(leadership.term);
        if led != leads {
            let fence = self.lease.fence();
            self.coordinator.leases().handle_earlier_fence(fence);
            let before = core::mem::take(&mut self.leading);
            for (correlation_id, _) in before.held {
                let term = led.unwrap_or_default();
                self.proposed(correlation_id, Err(ProposeError::NotLeading { term }), time);
            }
            // Ignore late results for the decisions of an earlier leadership.
            self.correlation_ids
                .retain(|_, (_, purpose)| !purpose.is_decision());
            self.is_news = true;
            let note = leads.map_or(Note::LeadsNoMore, Note::Leads);
            self.outputs.push_back(Output::Note(note));
        }
        self.leading.take_news();
        self.follow_terms(time.now);
        match self.state.node(me) {
            // The replicated state names a later process of this node, so this process gets no
            // tokens any more.
            Some(node) if node.incarnation > self.incarnation() => {
                self.end(Participation::Superseded)
            }
            None if self.state.applied().0 >= me.0 => self.end(Participation::Left),
            _ => {}
        }
    }

    fn end(&mut self, status: Participation) {
        if self.runs() {
            self.status = status;
            self.is_news = true;
        }
    }

    fn take_request(&mut self, id: RequestId, body: PeerRequest, time: Time) {
        self.leading.reachability = parts::Reachability::Decided;
        let body = match body {
            PeerRequest::Join(request) => return self.admit(id, *request, time),
            PeerRequest::Heartbeat(report) => PeerReply::Heartbeat(self.hear(&report, time)),
            PeerRequest::Probe(probe) => match self.answer_probe(&probe, time.now) {
                Ok(reply) => PeerReply::Probe(reply),
                Err(reason) => PeerReply::Unavailable(reason),
            },
            PeerRequest::Identify => {
                PeerReply::Unavailable("a member does not handle this request".into())
            }
        };
        self.outputs.push_back(Output::Answer { id, body });
    }

    /// Handles a heartbeat.
    fn hear(&mut self, report: &Heartbeat, time: Time) -> HeartbeatReply {
        if !self.leadership.is_leader {
            let is_removed = self.state.node(report.node).is_none()
                && self.state.node_record(report.node).is_some();
            return if is_removed {
                HeartbeatReply::Removed
            } else {
                HeartbeatReply::NotLeader
            };
        }
        let committed = self.state.applied();
        let timeout = self.settings.timing.lease * LAG_LEASES + self.local_health.grace(time.now);
        let is_cut_off = self.has_external_log
            && self
                .leading
                .stragglers
                .is_cut_off(report.node, report.applied, committed, timeout);
        let down = if is_cut_off {
            let mut down = report.clone();
            down.health.health = Health::Down;
            down.health.reason = Arc::from("it does not receive the log of the control plane");
            Some(down)
        } else {
            None
        };
        let report = down.as_ref().unwrap_or(report);
        // The leader acts on a death notice once it has heard from all other nodes.
        let is_awaited = self.coordinator.has_pending_death(&self.state, time.now);
        let (reply, is_news) = self.coordinator.handle_report(report, &self.state, time);
        if is_news || is_awaited {
            self.leading.wake();
        }
        reply
    }

    /// Handles the response to a request, or the lack of one.
    fn take_reply(
        &mut self,
        correlation_id: CorrelationId,
        reply: Result<PeerReply, NoReply>,
        time: Time,
    ) {
        let purpose = self
            .correlation_ids
            .remove(&correlation_id)
            .map(|(_, purpose)| purpose);
        match purpose {
            Some(Purpose::Heartbeat { copies_upto }) => {
                self.heartbeat_answered(copies_upto, reply, time)
            }
            Some(Purpose::Probe { target, asked_at }) => {
                self.probe_answered(target, asked_at, reply, time);
            }
            Some(Purpose::Ask) => self.asked(reply, time.now),
            Some(Purpose::Admit { id, .. }) => self.candidate_answered(id, reply, time),
            _ => {}
        }
    }

    /// Fails the requests whose deadline has passed. Returns the next deadline.
    fn give_up(&mut self, time: Time) -> Instant {
        let is_late = |(ends_at, _): &(Instant, Purpose)| *ends_at <= time.now;
        let late = self
            .correlation_ids
            .iter()
            .filter(|(_, open)| is_late(open));
        for correlation_id in late
            .map(|(correlation_id, _)| *correlation_id)
            .collect::<Vec<_>>()
        {
            let reply = Err(NoReply::Silent("the request timed out".into()));
            self.take_reply(correlation_id, reply, time);
        }
        let ends = self.correlation_ids.values().map(|(ends_at, _)| *ends_at);
        ends.min().unwrap_or(Instant::FAR_FUTURE)
    }

    fn proposed(
        &mut self,
        correlation_id: CorrelationId,
        result: Result<Applied, ProposeError>,
        time: Time,
    ) {
        let Some((_, purpose)) = self.correlation_ids.remove(&correlation_id) else {
            return;
        };
        let down = match &purpose {
            Purpose::Decision { down } => down.clone(),
            Purpose::Admit { down, .. } => Vec::from_iter(*down),
            _ => Vec::new(),
        };
        match &result {
            Err(ProposeError::NotLeading { .. }) => self.coordinator.handle_refusal(&down),
            Ok(applied) => self.coordinator.leases().note_down(&down, applied.index),
            Err(_) => {}
        }
        match purpose {
            Purpose::Decision { .. } => self.decision_answered(&down, &result, time.now),
            Purpose::Announce => self.announce_answered(&result, time.now),
            Purpose::Admit { id, .. } => self.admission_answered(id, result, time),
            _ => {}
        }
    }

    fn correlation_id(&mut self, purpose: Purpose) -> CorrelationId {
        self.ticket_until(Instant::FAR_FUTURE, purpose)
    }

    fn ticket_until(&mut self, ends_at: Instant, purpose: Purpose) -> CorrelationId {
        self.next_correlation_id += 1;
        let correlation_id = CorrelationId(self.next_correlation_id);
        self.correlation_ids
            .insert(correlation_id, (ends_at, purpose));
        correlation_id
    }

    fn send(
        &mut self,
        purpose: Purpose,
        to: Receiver,
        body: PeerRequest,
        now: Instant,
        limit: Duration,
    ) {
        let correlation_id = self.ticket_until(now + limit, purpose);
        self.outputs.push_back(Output::Send {
            correlation_id,
            to,
            body,
            limit,
        });
    }
}
