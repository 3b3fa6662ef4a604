//! The task that drives core's `Member`.
//!
//! `Member` is a sans-IO state machine that decides everything: when to send a heartbeat, which
//! node to admit, what to propose. This task feeds it inputs and executes its outputs. Other
//! threads read the view that it publishes. The tasks of the other parts run beside it.

pub(crate) mod hooks;
mod notices;
pub(crate) mod watchdog;

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock::{SLEEP_MAX, SuspendDetector};
use clusterkit_base::tasks::{Ended, TaskSet};
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::command::Command;
use clusterkit_core::control::{ProposeError, View};
use clusterkit_core::detector::LocalHealth;
use clusterkit_core::id::RaftId;
use clusterkit_core::lease::{LeadershipProof, Ownership};
use clusterkit_core::member::message::{HeartbeatReply, JoinReply, Refusal};
use clusterkit_core::member::{
    CorrelationId, Input, Member, MemberView, NoReply, Note, Output, Participation, PeerReply,
    PeerRequest, Receiver, RequestId, Time,
};
use clusterkit_core::notice::{Impact, Notice};
use clusterkit_core::text::describe;
use clusterkit_core::time::Instant;
use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};
use tracing::{Instrument as _, Span};

use crate::member::codec::{decode, encode};
use crate::member::control::names;
use crate::member::handle::Message;
use crate::member::local::Phase;
use crate::member::versions::VersionedJoin;
use crate::node::inner::Inner;
use crate::telemetry::metrics::LastHeartbeats;

/// How many waiting messages are read before the next decision.
const MESSAGES_PER_TURN: usize = 64;

/// Timeout of one attempt to give up leadership because of a disk fault.
const ABDICATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest time between two warnings that this node is starved.
const STARVED_WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Drives `member` until the node stops or Raft fails.
pub(crate) async fn run(inner: Arc<Inner>, member: Member, inbox: mpsc::Receiver<Message>) {
    if let Some(raft) = inner.raft.control().raft() {
        let member = Arc::clone(&inner.member);
        let clock = Arc::clone(&inner.clock);
        raft.set_grace(move || member.local_health().grace(clock.now()));
    }
    tokio::select! {
        () = Driver::new(&inner, member, inbox).run() => {}
        reason = inner.raft.control().failed() => {
            tracing::error!(
                %reason,
                "the control plane of this node has failed: the node stops serving"
            );
            inner.local.fail(format!("the control plane has failed: {reason}"));
        }
        () = inner.deaths.keep_process_record() => {}
        () = inner.watch_raft_disk() => {}
        () = Box::pin(inner.clocks.compare_clocks()) => {}
        () = Box::pin(inner.alarms.publish(&inner.raft, inner.local.spec.incarnation,
            inner.settings.application.clone(), &*inner.clock)) => {}
        () = Box::pin(inner.release_notices()) => {}
        () = Box::pin(inner.contact.check_while_silent()) => {}
        () = Box::pin(inner.relays.maintain_routes()) => {}
        () = Box::pin(inner.balancer.balance_load()) => {}
        () = Box::pin(inner.slow_nodes.measure_distances()) => {}
        () = Box::pin(inner.slow_nodes.report_delays()) => {}
        () = Box::pin(inner.slow_nodes.detect_outliers()) => {}
        () = Box::pin(inner.apply_options()) => {}
        () = inner.abdicate_on_disk_fault() => {}
        () = inner.local.stop.cancelled() => {}
    }
    // Reset the local health, so that a driver that has ended is not considered to be scheduled
    // late.
    *inner.member.local_health() = LocalHealth::default();
}

struct Driver<'a> {
    inner: &'a Arc<Inner>,
    member: Member,
    inbox: mpsc::Receiver<Message>,
    /// The version of the last view that the member has seen.
    version: u64,
    work: TaskSet<Option<Input>>,
    /// Requests of other nodes that have no response yet.
    pending_requests: BTreeMap<RequestId, oneshot::Sender<PeerReply>>,
    next_request: u64,
    /// Senders of inputs that have not taken effect yet.
    pending_acks: Vec<oneshot::Sender<()>>,
    wakes_at: Instant,
    heartbeats: LastHeartbeats,
    /// The highest number of a granted lease request. A leader whose leadership is not confirmed
    /// repeats the same number.
    last_grant: Option<u64>,
    /// The time until which an early election may be in preparation. No other early election starts
    /// before then.
    suspects_until: Instant,
    /// The last proposal that may change primaries without a handover.
    failover: Option<CorrelationId>,
    /// When the lease was last renewed. `None` after a hint that the leader is dead.
    renewed_at: Option<Instant>,
    /// The earliest time for another warning that this node is starved.
    warns_from: Instant,
}

impl<'a> Driver<'a> {
    fn new(inner: &'a Arc<Inner>, member: Member, inbox: mpsc::Receiver<Message>) -> Self {
        Self {
            inner,
            member,
            inbox,
            version: 0,
            work: TaskSet::new(),
            pending_requests: BTreeMap::new(),
            next_request: 0,
            pending_acks: Vec::new(),
            wakes_at: Instant::ZERO,
            heartbeats: LastHeartbeats::default(),
            last_grant: None,
            suspects_until: Instant::ZERO,
            failover: None,
            renewed_at: None,
            warns_from: Instant::ZERO,
        }
    }

    async fn run(mut self) {
        let control = self.inner.raft.control().clone();
        let mut health = self.inner.health.subscribe();
        health.mark_changed();
        let mut suspends = SuspendDetector::default();
        let tolerance = self.inner.settings.timing.leases.drift_margin / 2;
        loop {
            let left = self.wakes_at.saturating_since(self.inner.clock.now());
            let mut message = None;
            let mut done = None;
            let mut report = None;
            tokio::select! {
                received = self.inbox.recv() => message = received,
                Some(ended) = self.work.join_next() => done = Some(ended),
                _ = control.changed_for(self.version, None) => {}
                Ok(()) = health.changed() => report = Some(health.borrow_and_update().report()),
                () = tokio::time::sleep(left.min(SLEEP_MAX)) => {}
            }
            // Read the clock before the proof of leadership, so that the proof never seems more
            // recent than it is.
            let time = self.inner.time();
            self.member
                .set_system_wall(self.inner.cluster_clock.system.wall());
            let resumed_at = suspends.resumed_at(time.now, tolerance);
            if let Some(proof) = self.inner.proof(time.now)
                && proof.begun_at >= resumed_at
            {
                self.member.handle(Input::Proof(proof), time);
            }
            self.take_view(&control.view(), time);
            if let Some(report) = report {
                self.member.handle(Input::Health(report), time);
            }
            if let Some(Ended::Done(Some(input))) = done {
                if let Input::Replied {
                    reply: Ok(answer), ..
                } = &input
                {
                    self.note_reply(answer, time.now);
                }
                if matches!(&input, Input::Proposed { correlation_id, result: Ok(_) }
                    if self.failover == Some(*correlation_id))
                {
                    self.confirm_leadership();
                }
                self.member.handle(input, time);
            }
            // Queued heartbeats are handled before the failure detector runs.
            let mut read = 0;
            while let Some(next) = message.take() {
                self.take(next, time);
                read += 1;
                if read < MESSAGES_PER_TURN {
                    message = self.inbox.try_recv().ok();
                }
            }
            self.poll_outputs(time);
            self.publish_local_health(time.now);
            if self.inner.recovery.take_obsolete_order() {
                let inner = Arc::clone(self.inner);
                self.work.spawn(async move {
                    inner.recovery.cancel().await;
                    None
                });
            }
        }
    }

    /// Tells the other tasks, an external log and the operator how late this task is scheduled.
    fn publish_local_health(&mut self, now: Instant) {
        let health = self.member.local_health();
        *self.inner.member.local_health() = health;
        let grace = health.grace(now);
        if let Some(log) = self.inner.raft.control().external()
            && self.renewed_at.is_some_and(|at| now < at + grace)
        {
            // The election timeout of the engine begins only when the grace period has passed.
            log.leader_responded(true);
        }
        if now >= self.warns_from && self.inner.is_starved() {
            self.warns_from = now + STARVED_WARN_INTERVAL;
            tracing::warn!(
                ?grace,
                "this node is starved of CPU: its threads are scheduled late, so requests are \
                 slow and its lease may lapse; it waits for other nodes longer by the grace"
            );
        }
    }

    /// Asks a quorum to confirm this leader now, instead of with the next Raft heartbeat. The fence
    /// of a new primary waits for a confirmation round that began after its promotion was applied.
    fn confirm_leadership(&mut self) {
        let control = self.inner.raft.control().clone();
        if control.raft().is_some() {
            self.work.spawn(async move {
                // If the barrier fails, the next Raft heartbeat serves as the confirmation round.
                let _ = control.read_barrier().await;
                None
            });
        }
    }

    /// Records that the leader is alive, if `reply` is from it.
    fn note_reply(&mut self, reply: &PeerReply, now: Instant) {
        let control = self.inner.raft.control();
        let grant = match reply {
            PeerReply::Heartbeat(HeartbeatReply::Counted { grant, .. }) => {
                if let Some(leader) = control.view().leadership.leader {
                    self.heartbeats.note(leader, now);
                }
                grant.map(|grant| grant.number)
            }
            PeerReply::Heartbeat(HeartbeatReply::Unknown)
            | PeerReply::Join(JoinReply::Admitted { .. } | JoinReply::Later { .. }) => None,
            _ => return,
        };
        if let Some(log) = control.external() {
            log.leader_responded(grant > self.last_grant);
        }
        if grant > self.last_grant {
            self.last_grant = grant;
            self.renewed_at = Some(now);
        }
    }

    fn take_view(&mut self, view: &Arc<View>, time: Time) {
        if view.version == self.version {
            return;
        }
        self.version = view.version;
        if let Some(me) = view.state.node(self.inner.raft.control().raft_id()) {
            self.inner.discovery.check_incarnation(me.incarnation);
        }
        let state = Arc::clone(&view.state);
        let leadership = view.leadership;
        let mut nodes = state.nodes();
        if leadership.is_leader && nodes.any(|node| state.hands_over_leadership(node.raft_id)) {
            // The successors are needed only while a node hands over its roles.
            let successors = self.inner.raft.control().successors();
            self.member.handle(Input::Successors(successors), time);
        }
        drop(nodes);
        if leadership.is_leader && state.live_slow_node().is_some() {
            self.inner.slow_nodes.start_rounds();
        }
        self.member.handle(Input::State { state, leadership }, time);
    }

    fn take(&mut self, message: Message, time: Time) {
        match message {
            Message::Input(input, done) => {
                self.member.handle(*input, time);
                self.pending_acks.push(done);
            }
            Message::Request(body, response) => {
                if let PeerRequest::Heartbeat(report) = &body {
                    self.heartbeats.note(report.node, time.now);
                }
                self.next_request += 1;
                let id = RequestId(self.next_request);
                self.pending_requests.insert(id, response);
                self.member.handle(Input::Request { id, body }, time);
            }
            Message::Death(node, process) => {
                self.member.handle_death(node, process, time);
                self.suspect(node, time.now);
            }
            Message::Refused(node) => {
                self.member.handle_refused_connection(node);
                self.suspect(node, time.now);
            }
        }
    }

    /// Starts an early election if `node` is the Raft leader.
    fn suspect(&mut self, node: RaftId, now: Instant) {
        if now < self.suspects_until || self.inner.view().leadership.leader != Some(node) {
            return;
        }
        self.renewed_at = None;
        self.suspects_until = now + self.inner.settings.timing.election.0;
        if let Some(raft) = self.inner.raft.control().raft().cloned() {
            self.work.spawn(async move {
                raft.suspect_leader(node).await;
                None
            });
        }
    }

    /// Executes the outputs of the member until it has none.
    fn poll_outputs(&mut self, time: Time) {
        let view = self.inner.view();
        let copies = self.inner.copies.take();
        if !copies.is_empty() {
            self.member.handle(Input::Copies(copies), time);
        }
        loop {
            match self.member.poll(time) {
                Output::Wait(at) => {
                    self.wakes_at = at;
                    break;
                }
                output => self.execute(output, &view),
            }
        }
        for done in self.pending_acks.drain(..) {
            // The sender may have stopped waiting.
            let _ = done.send(());
        }
    }

    fn execute(&mut self, output: Output, view: &View) {
        let inner = Arc::clone(self.inner);
        match output {
            Output::Publish => inner.publish(self.member.view()),
            Output::Answer { id, body } => {
                if let Some(response) = self.pending_requests.remove(&id) {
                    // The requester may have timed out.
                    let _ = response.send(body);
                }
            }
            Output::Send {
                correlation_id,
                to,
                body,
                limit,
            } => {
                let peer = match to {
                    Receiver::Address(address) => PeerAddress::seed(&*address),
                    Receiver::Holder(address, key) => PeerAddress::holder(key, &*address),
                    Receiver::Member(id) => match view.state.node(id) {
                        Some(node) => PeerAddress::member(id, node.peer_address()),
                        None => return,
                    },
                };
                self.work(async move {
                    let reply = inner.request(&peer, body, limit).await;
                    Input::Replied {
                        correlation_id,
                        reply,
                    }
                });
            }
            Output::Propose {
                correlation_id,
                command,
                term,
            } => self.propose(correlation_id, command, term, view),
            Output::Place {
                correlation_id,
                request,
            } => self.work(async move {
                let placed = inner.planner.compute(*request).await;
                if let Err(error) = &placed {
                    tracing::error!(%error, "could not compute a plan");
                }
                let plan = placed.ok();
                let plan = plan.map(|(request, placement)| request.command(&placement));
                Input::Placed {
                    correlation_id,
                    plan,
                }
            }),
            Output::Transfer {
                correlation_id,
                to,
                limit,
            } => self.work(async move {
                inner.transfer_leadership(&to, limit).await;
                Input::Transferred(correlation_id)
            }),
            Output::EndWork(lost) => {
                let (running, ended) = lost
                    .into_iter()
                    .partition(|ownership| inner.ownership.guards.runs(ownership));
                let running: Vec<Ownership> = running;
                let time = inner.time();
                self.member.handle(Input::WorkEnded(ended), time);
                if !running.is_empty() {
                    self.work(async move {
                        inner.ownership.guards.ended_here(&running).await;
                        inner.ownership.outlast_promises(&running).await;
                        Input::WorkEnded(running)
                    });
                }
            }
            Output::Note(note) => {
                if note == Note::LeadsNoMore {
                    self.heartbeats.clear();
                }
                if matches!(note, Note::Leads(_) | Note::LeadsNoMore) {
                    inner.balancer.leadership_changed();
                    show_unheard(&[], view, &inner);
                }
                if let Note::SeenByOthers(nodes) = &note {
                    show_unheard(nodes, view, &inner);
                }
                log(&note, view, self.inner);
            }
            Output::Wait(_) => {}
        }
    }

    /// Proposes a decision that this leader took in the term `term`.
    fn propose(&mut self, correlation_id: CorrelationId, command: Command, term: u64, view: &View) {
        let inner = Arc::clone(self.inner);
        if matches!(command, Command::MarkDown { .. } | Command::Announce { .. }) {
            self.failover = Some(correlation_id);
        }
        let failed = self.heartbeats.of_failed(&command, &view.state);
        let span = match &command {
            Command::MarkDown { nodes, .. } => {
                tracing::info_span!("failover", nodes = names(view, nodes))
            }
            _ => Span::none(),
        };
        let proposing = async move {
            let result = inner.raft.propose_as_leader(term, command).await;
            match &result {
                Ok(applied) if applied.refused.is_empty() => {}
                Ok(answer) => {
                    tracing::debug!(refused = ?answer.refused, "some stages had already ended")
                }
                Err(error) => tracing::debug!(%error, "a proposal of the leader failed"),
            }
            if result.is_ok() {
                inner.measured.failed_over(&failed, inner.clock.now());
            }
            Input::Proposed {
                correlation_id,
                result,
            }
        };
        self.work(proposing.instrument(span));
    }

    /// Runs `work` concurrently with this task. Its result becomes an input.
    fn work(&mut self, work: impl Future<Output = Input> + Send + 'static) {
        let work = AssertUnwindSafe(work).catch_unwind();
        self.work.spawn(async move { work.await.ok() });
    }
}

/// Returns whether the machine at the other end has refused the connection.
fn is_connection_refused(error: &TransportError) -> bool {
    let first: &(dyn Error + 'static) = error;
    let causes = std::iter::successors(Some(first), |&error| error.source());
    let mut causes = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused)
}

/// Shows a notice about the `nodes` that get no lease from this leader, although they are running.
fn show_unheard(nodes: &[RaftId], view: &View, inner: &Inner) {
    let notice = if !nodes.is_empty() {
        let text = format!(
            "{} leads, but gets no heartbeats from {}, which other nodes reach",
            inner.local.spec.id,
            names(view, nodes)
        );
        let limit = inner
            .settings
            .timing
            .detector
            .seen_by_others_limit
            .as_secs();
        Some(
            Notice::new("link", text)
                .with_impact(Impact::Degraded)
                .since(inner.clock.wall())
                .with_next(format!(
                    "repair the link; meanwhile another node takes the leadership, or the \
                     primaries fail over after {limit} s"
                )),
        )
    } else {
        None
    };
    inner.notices.set("heartbeats", notice);
}

fn log(note: &Note, view: &View, inner: &Inner) {
    match note {
        Note::Leads(term) => {
            inner.measured.leads();
            tracing::info!(term, "this node leads the cluster");
        }
        Note::LeadsNoMore => tracing::info!("this node is no longer the leader"),
        Note::Protected(true) => {
            tracing::warn!("protected mode: too many nodes are down, so no data is copied");
        }
        Note::Protected(false) => {
            tracing::info!("protected mode has ended: data is copied again");
        }
        Note::SeenByOthers(nodes) if nodes.is_empty() => {
            tracing::info!("heartbeats from all reachable members restored");
        }
        Note::SeenByOthers(nodes) => tracing::warn!(
            nodes = names(view, nodes),
            "no heartbeats reach this leader, but other members still reach the node"
        ),
        Note::DownAlthoughSeen(nodes) => tracing::warn!(
            nodes = names(view, nodes),
            limit = ?inner.settings.timing.detector.seen_by_others_limit,
            "other members still reach the node, but no leader has received its heartbeats within \
             the timeout"
        ),
        Note::Returning(node, delay) => tracing::info!(
            node = names(view, &[*node]),
            after = ?delay,
            "the node is flapping: it is marked up once it has been \
             reachable for this long"
        ),
        Note::HandsOver {
            own_roles: true, ..
        } => tracing::info!("transferring leadership: this node hands over its roles"),
        Note::HandsOver { to, .. } => tracing::warn!(
            to = names(view, to),
            "transferring leadership to a member that can reach the missing nodes"
        ),
        Note::NotAnnounced(reason) => {
            tracing::info!(%reason, "could not announce this start yet");
        }
    }
}

impl Inner {
    /// Reads the clocks.
    pub(crate) fn time(&self) -> Time {
        let now = self.clock.now();
        let wall = self.clock.wall();
        Time { now, wall }
    }

    /// Returns whether this node has recently been scheduled much too late.
    pub(crate) fn is_starved(&self) -> bool {
        let now = self.clock.now();
        self.member.local_health().is_starved(now) || self.run_queue.is_starved(now)
    }

    /// Publishes the member's view for other threads, and updates the phase of this node.
    fn publish(&self, view: MemberView) {
        let phase = match &view.status {
            Participation::Announcing => Phase::Announcing,
            Participation::Member => Phase::Member,
            Participation::Left => Phase::Left,
            // The other process continues the membership, so the Raft log must stay.
            Participation::Superseded => Phase::Stopped,
            Participation::Refused(..) => Phase::Left,
        };
        if self.local.phase() < phase {
            match &view.status {
                Participation::Announcing | Participation::Member => {}
                Participation::Left => tracing::warn!("this node is no longer a member"),
                Participation::Superseded => {
                    tracing::error!("a newer process of this node is running: stopping this one");
                }
                Participation::Refused(Refusal::OlderFeatureLevel, reason) => tracing::error!(
                    %reason,
                    "the feature level of this node does not fit the cluster"
                ),
                Participation::Refused(_, reason) => {
                    tracing::error!(%reason, "this node is no longer a member");
                }
            }
        }
        self.member.published.store(Some(Arc::new(view)));
        self.local.set_phase(phase);
        self.member.changes.send_replace(());
    }

    /// Returns the latest proof that this node is the leader, or `None`. The caller reads `now`
    /// before the call, so that the confirmed round never seems to begin later than it did.
    fn proof(&self, now: Instant) -> Option<LeadershipProof> {
        let confirmed = self.raft.control().confirmed()?;
        Some(LeadershipProof {
            term: confirmed.term,
            begun_at: now - confirmed.begun_ago,
        })
    }

    /// Sends a request to another node.
    pub(crate) async fn request(
        &self,
        to: &PeerAddress,
        body: PeerRequest,
        limit: Duration,
    ) -> Result<PeerReply, NoReply> {
        match body {
            PeerRequest::Heartbeat(report) => {
                let begun_at = self.clock.now();
                let sent = self.send(to, RpcKind::Heartbeat, &*report, limit);
                let reply = sent.await?;
                let took = self.clock.now().saturating_since(begun_at);
                let peer = to.raft_id.map(|id| self.view().state.name_of(id));
                self.measured
                    .heartbeat_acked(&peer.unwrap_or_default(), took);
                Ok(PeerReply::Heartbeat(reply))
            }
            PeerRequest::Probe(probe) => {
                let begun_at = self.clock.now();
                let reply = self.send(to, RpcKind::Probe, &probe, limit).await?;
                let now = self.clock.now();
                if let Some(node) = to.raft_id {
                    self.clocks
                        .round_trips
                        .record(node, now.saturating_since(begun_at), now);
                }
                Ok(PeerReply::Probe(reply))
            }
            PeerRequest::Join(request) => {
                let request = VersionedJoin {
                    request: &request,
                    versions: &self.settings.application.versions,
                };
                let sent = self.send(to, RpcKind::Join, &request, limit);
                sent.await.map(PeerReply::Join)
            }
            PeerRequest::Identify => {
                let who = self.discovery.identify_with(to, Bytes::new(), limit).await;
                who.map(|who| PeerReply::Identify(Box::new(who)))
                    .map_err(|error| NoReply::Silent(error.reason))
            }
        }
    }

    async fn send<R: DeserializeOwned>(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        message: &impl Serialize,
        limit: Duration,
    ) -> Result<R, NoReply> {
        let sent = self.transport.send(to, kind, encode(kind, message));
        match tokio::time::timeout(limit, sent).await {
            Ok(Ok(response)) => {
                decode(kind, &response).map_err(|error| NoReply::Silent(error.to_string()))
            }
            Ok(Err(TransportError::Refused { reason, .. }))
                if matches!(kind, RpcKind::Join | RpcKind::Probe) =>
            {
                // This refusal must not make the start fail, because only this node can tell the
                // second cluster about the first.
                if kind == RpcKind::Join
                    && Box::pin(self.discovery.has_second_cluster_at(&to.address)).await
                {
                    return Err(NoReply::Silent(reason));
                }
                let cluster = self.local.cluster().map(|id| id.to_string());
                Err(NoReply::Foreign(format!(
                    "{} refuses node `{}` of cluster {}: {reason}",
                    to.address,
                    self.local.spec.id,
                    cluster.as_deref().unwrap_or("none"),
                )))
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, kind = kind.as_str(), "a request failed");
                if let Some(node) = to.raft_id.filter(|_| is_connection_refused(&error)) {
                    self.member.post(Message::Refused(node));
                }
                Err(NoReply::Silent(describe(&error)))
            }
            Err(_) => Err(NoReply::Silent(format!("no response within {limit:?}"))),
        }
    }

    async fn transfer_leadership(&self, to: &[RaftId], limit: Duration) {
        let control = self.raft.control();
        let transfer = async {
            match to {
                [] => control.transfer_leadership().await,
                to => control.transfer_leadership_to(to).await,
            }
        };
        match tokio::time::timeout(limit, transfer).await {
            Ok(Ok(())) => {}
            Ok(Err(error @ ProposeError::NotLeading { .. })) => {
                tracing::debug!(%error, "this node is no longer the leader");
            }
            Ok(Err(error)) => tracing::warn!(%error, "no other member took over leadership"),
            Err(_) => tracing::warn!(?limit, "no other member took over leadership in time"),
        }
    }

    /// Keeps the health of this node up to date with stalls of the Raft store. Never returns.
    async fn watch_raft_disk(&self) {
        let Some(raft) = self.raft.control().raft() else {
            return std::future::pending().await;
        };
        for is_stalled in [true, false].into_iter().cycle() {
            raft.wait_stalled(is_stalled).await;
            self.health
                .send_modify(|health| health.raft_stalled = is_stalled);
        }
    }

    /// Transfers Raft leadership to a healthy member while this node cannot write to its disk.
    /// Never returns.
    ///
    /// Core's `Member` cannot make this decision, because it waits for its proposals, which may
    /// need this disk.
    async fn abdicate_on_disk_fault(&self) {
        let control = self.raft.control();
        let mut health = self.health.subscribe();
        while health
            .wait_for(|own_health| own_health.disk_fault().is_some())
            .await
            .is_ok()
        {
            let view = self.view();
            let mut successors = control.successors().unwrap_or_default();
            successors.retain(|node| view.state.may_be_primary(*node));
            if view.leadership.leader == Some(control.raft_id()) && !successors.is_empty() {
                tracing::warn!("transferring Raft leadership: this node cannot write to its disk");
                self.transfer_leadership(&successors, ABDICATE_TIMEOUT)
                    .await;
            }
            tokio::time::sleep(self.settings.timing.election.1).await;
        }
    }
}
