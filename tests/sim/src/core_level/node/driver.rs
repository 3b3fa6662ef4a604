//! The driver of one process: it feeds every input to its [`Member`], and carries out the member's
//! outputs.
//!
//! The embedded node drives the same state machine. Probes are idealised: the response is decided
//! when the probe is sent, so only the response is an event.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::control::{Leadership, ProposeError};
use clusterkit_core::coordinator::{Coordinator, PlanRequest};
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::lease::{LeadershipProof, LeaseTiming};
use clusterkit_core::member::message::{HeartbeatReply, JoinReply, JoinRequest, Refusal, Wanted};
use clusterkit_core::member::{
    Ask, CorrelationId, Input, JoinClient, Member, MemberSettings, NoReply, Note, Output,
    Participation, PeerReply, PeerRequest, ROUND_PAUSE, Receiver, RequestId, Time,
};
use clusterkit_core::placement::{MinimalMove, Placement};
use clusterkit_core::time::{Instant, UnixMillis};
use clusterkit_sim::Checker;

use super::parts::LeaderHistory;
use super::process::Phase;
use crate::core_level::faults::cloned_disk::RESTART_PAUSE;
use crate::core_level::oracles::violation::{Broken, Check, ensure};
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Answer, Asker, Event, Purpose, Question, Slot, What};
use crate::core_level::world::join_tokens::Keys;

/// Time for computing a placement.
const PLACING: RangeInclusive<Duration> = Duration::from_micros(50)..=Duration::from_millis(5);
/// The interval at which a deposed leader that is cut off checks whether it can learn that it was
/// deposed.
const DEPOSED_RETRY: Duration = Duration::from_millis(250);
/// The time until a connection error is noticed.
const AT_ONCE: Duration = Duration::from_millis(1);
/// The share of probes that are refused, in permille of the probes that reach no process.
const REFUSED_PERMILLE: u32 = 300;

impl World {
    pub(crate) fn time_of(&self, slot: Slot) -> Time {
        let clock = &self.process(slot).clock;
        let now = clock.monotonic(self.now);
        let wall = clock.wall(self.now);
        Time { now, wall }
    }

    /// Lets the process of `slot` take part in the cluster of the run, if it belongs to it. Before
    /// the process knows that the cluster is settled, it only admits other nodes.
    pub(crate) fn begin_member(&mut self, slot: Slot) -> Check {
        let process = self.process(slot);
        let is_ours =
            process.disk.cluster.is_some() && process.disk.cluster == self.log.state.cluster();
        if !is_ours || process.member.is_some() {
            return Ok(());
        }
        self.process_mut(slot).member = self.new_member(slot);
        let health = self.process(slot).report.clone();
        self.tell(slot, Input::Health(health))?;
        self.show(slot)
    }

    /// Creates the `Member` of the process of `slot`. Returns `None` if the process belongs to no
    /// cluster.
    pub(crate) fn new_member(&self, slot: Slot) -> Option<Box<Member>> {
        let process = self.process(slot);
        let (cluster, me) = process.disk.cluster.zip(process.disk.raft_id)?;
        let detector = self.settings.detector;
        let now = self.time_of(slot).now;
        let search = process.search.as_ref();
        let settings = MemberSettings {
            cluster,
            me,
            spec: process.spec(),
            wanted: Wanted::default(),
            farewell: process.disk.last_farewell(),
            timing: LeaseTiming {
                heartbeat: self.settings.pulse,
                lease: detector.lease,
                drift_margin: detector.drift_margin,
            },
            seeds: search.map_or_default(|search| search.joining.members_met(now)),
        };
        let mut coordinator = Coordinator::new(detector)
            .expect("invariant: the simulator draws settings within their limits");
        coordinator.expect(self.settings.expected);
        let coordinator = coordinator.with_process(process.disk.incarnation);
        let member = Member::new(settings, coordinator);
        Some(Box::new(member.with_external_log(self.log.is_external)))
    }

    /// Passes the applied state and the known leader to the member.
    pub(crate) fn show(&mut self, slot: Slot) -> Check {
        self.hear_of_leader(slot);
        let process = self.process(slot);
        let state = Arc::clone(&process.view);
        let leadership = match (process.leads, process.follows) {
            (Some(term), _) => Leadership {
                leader: process.disk.raft_id,
                is_leader: true,
                term,
                since: UnixMillis(0),
            },
            (None, Some((leader, term))) => Leadership {
                leader: Some(leader),
                is_leader: false,
                term,
                since: UnixMillis(0),
            },
            (None, None) => Leadership::default(),
        };
        if leadership.is_leader {
            let voters = self.log.voters().iter();
            let voters = voters.filter_map(|&voter| self.process(voter).disk.raft_id);
            let voters = Some(voters.collect());
            let time = self.time_of(slot);
            if let Some(member) = &mut self.process_mut(slot).member {
                member.handle(Input::Successors(voters), time);
            }
        }
        self.tell(slot, Input::State { state, leadership })
    }

    /// Lets `slot` learn who the leader is, if the log reaches it. Returns true if its known leader
    /// or term has changed.
    fn hear_of_leader(&mut self, slot: Slot) -> bool {
        let leader = self.log.leader.filter(|&leader| leader != slot);
        let Some(leader) = leader.filter(|_| self.receives_log(slot)) else {
            return false;
        };
        let known = self.process(leader).disk.raft_id;
        let known = known.map(|leader| (leader, self.log.term));
        let follows = &mut self.process_mut(slot).follows;
        std::mem::replace(follows, known) != known
    }

    /// Passes `input` to the member of `slot`, if there is one.
    pub(crate) fn tell(&mut self, slot: Slot, input: Input) -> Check {
        self.end_jobs_without_lease(slot);
        let time = self.time_of(slot);
        if matches!(input, Input::Request { .. }) {
            self.confirm_leadership(slot, time);
        }
        if let Some(member) = &mut self.process_mut(slot).member {
            member.handle(input, time);
            return self.poll_outputs(slot);
        }
        Ok(())
    }

    /// Wakes the member of `slot` at the time that it requested.
    pub(crate) fn wake(&mut self, slot: Slot) -> Check {
        let now = self.now;
        // Only the latest planned wake-up counts.
        if self.process(slot).wakes_at.is_none_or(|at| at > now) {
            return Ok(());
        }
        self.process_mut(slot).wakes_at = None;
        self.end_jobs_without_lease(slot);
        if self.hear_of_leader(slot) {
            return self.show(slot);
        }
        self.confirm_leadership(slot, self.time_of(slot));
        self.poll_outputs(slot)
    }

    /// Carries out what the member of `slot` asks for, until it has nothing to do.
    pub(crate) fn poll_outputs(&mut self, slot: Slot) -> Check {
        let time = self.time_of(slot);
        let lease = |world: &Self| {
            let member = world.process(slot).member.as_ref();
            member.map(|member| (member.lease().is_live(time.now), member.lease().fence()))
        };
        let before = lease(self);
        while let Some(member) = &mut self.process_mut(slot).member {
            match member.poll(time) {
                Output::Wait(at) => {
                    self.sleep(slot, at, time.now);
                    self.check_reverted(slot)?;
                    break;
                }
                output => self.execute(slot, output)?,
            }
        }
        self.follow_status(slot)?;
        // A lease that is only extended creates no new token, so check the tokens only if its
        // liveness or its fence has changed.
        if lease(self) != before {
            return self.check_tokens_soon();
        }
        Ok(())
    }

    fn sleep(&mut self, slot: Slot, until: Instant, local: Instant) {
        let now = self.now;
        let pulse = self.settings.pulse;
        let process = self.process_mut(slot);
        if until == Instant::FAR_FUTURE {
            process.wakes_at = None;
            return;
        }
        let span = until.saturating_since(local);
        let mut at = process.clock.after(now, span) + Duration::from_nanos(1);
        if process.late_until > now {
            at += pulse * 5 / 4;
        }
        if process.wakes_at != Some(at) {
            process.wakes_at = Some(at);
            let life = process.life;
            let what = What::Wake;
            self.agenda.plan(at, Event::Process { slot, life, what });
        }
    }

    fn execute(&mut self, slot: Slot, output: Output) -> Check {
        match output {
            Output::Answer { id, body } => self.answer(slot, id, &body),
            Output::Send {
                correlation_id,
                to,
                body,
                ..
            } => {
                let to = match to {
                    Receiver::Member(id) => self.home_of(id).map(Asker::from),
                    Receiver::Address(address) | Receiver::Holder(address, _) => self.at(&address),
                };
                if let PeerRequest::Heartbeat(report) = &body {
                    self.check_released(slot, report.lease.released)?;
                }
                self.send_request(slot, to, Some(correlation_id), &body);
            }
            Output::Propose {
                correlation_id,
                command,
                term,
            } => {
                let fresh = self.check_decision(slot, &command)?;
                self.process_mut(slot)
                    .leader_history
                    .open
                    .insert(correlation_id, fresh);
                self.propose_as_leader(slot, term, command, Purpose::Member(correlation_id));
            }
            Output::Place {
                correlation_id,
                request,
            } => {
                let planned = (0..request.input.partition_count).map(PartitionId);
                let planned = planned.filter(|id| !request.input.is_frozen(id.index()));
                self.check_protected(slot, "a plan", planned)?;
                let placement = certified(&request)?;
                let plan = Some(request.command(&placement));
                let takes = self.rng.duration(PLACING);
                self.plan_input(
                    slot,
                    takes,
                    Input::Placed {
                        correlation_id,
                        plan,
                    },
                );
            }
            Output::EndWork(lost) => {
                let ended = self.cut_off(slot, lost);
                let time = self.time_of(slot);
                if let Some(member) = &mut self.process_mut(slot).member {
                    member.handle(Input::WorkEnded(ended), time);
                }
            }
            Output::Transfer {
                correlation_id, to, ..
            } => {
                let mut successors: Vec<Slot> =
                    to.iter().filter_map(|&id| self.home_of(id)).collect();
                if to.is_empty() {
                    successors = self.log.voters().to_vec();
                    // An external log does not ask the successor.
                    let is_able = |other| self.log.is_external || self.can_lead(other);
                    successors.retain(|&other| other != slot && is_able(other));
                }
                if !successors.is_empty() {
                    self.yield_to(slot, successors);
                }
                self.plan_input(slot, DEPOSED_RETRY, Input::Transferred(correlation_id));
            }
            Output::Note(Note::NotAnnounced(_)) if self.process(slot).was_copied => {
                // A process on a copied directory was announced for this node. The operator
                // restarts this process, and then it detects that its directory is outdated.
                self.bounce(slot, RESTART_PAUSE);
            }
            Output::Publish | Output::Note(_) | Output::Wait(_) => {}
        }
        Ok(())
    }

    fn plan_input(&mut self, slot: Slot, after: Duration, input: Input) {
        self.plan(slot, after, What::Input(Box::new(input)));
    }

    /// Sends a request to `to`, if the network delivers it.
    fn send_request(
        &mut self,
        slot: Slot,
        to: Option<Asker>,
        correlation_id: Option<CorrelationId>,
        body: &PeerRequest,
    ) {
        let Some(to) = to else {
            // The connection is refused.
            let reply = Err(NoReply::Silent(String::from("no process answers there")));
            let life = self.process(slot).life;
            self.deliver_reply(slot, life, correlation_id, AT_ONCE, reply);
            return;
        };
        let is_own = to.slot == slot;
        match body {
            PeerRequest::Probe(_) | PeerRequest::Identify => {
                let way = self.probe_takes();
                let back = self.probe_takes();
                let (Some(way), Some(back)) = (way, back) else {
                    return;
                };
                let is_cut = !(is_own || self.talks(slot, to.slot));
                if let PeerRequest::Probe(probe) = body
                    && (is_cut || !self.process(to.slot).running)
                    && self.refusals_rng.chance(REFUSED_PERMILLE)
                {
                    // A firewall in front of a running process refuses like a machine whose process
                    // has died.
                    self.plan(slot, way + back, What::Refused(probe.target));
                }
                if !self.is_awake(to.slot) || is_cut {
                    return;
                }
                let reply = match body {
                    PeerRequest::Probe(probe) => {
                        let now = self.time_of(to.slot).now;
                        let member = self.process(to.slot).member.as_ref();
                        let answer = member.map(|member| member.answer_probe(probe, now));
                        match answer {
                            Some(Ok(reply)) => PeerReply::Probe(reply),
                            _ => PeerReply::Unavailable(String::from("not a member")),
                        }
                    }
                    _ => PeerReply::Identify(self.greeting(to, None, None)),
                };
                let life = self.process(slot).life;
                self.deliver_reply(slot, life, correlation_id, way + back, Ok(reply));
            }
            PeerRequest::Heartbeat(_) | PeerRequest::Join(_) => {
                if to.is_twin || !(is_own || self.reaches(slot, to.slot)) {
                    return;
                }
                let (first, again) = self.net.deliver();
                let life = self.process(slot).life;
                for after in first.into_iter().chain(again) {
                    let question = Question {
                        from: slot,
                        life,
                        correlation_id,
                        body: body.clone(),
                    };
                    self.plan(to.slot, after, What::Request(Box::new(question)));
                }
            }
        }
    }

    /// Returns the time for one direction of a probe, or `None` if the message is lost.
    fn probe_takes(&mut self) -> Option<Duration> {
        self.net.deliver_by(&mut self.probes_rng).0
    }

    /// Passes a request to the member of `slot`.
    pub(crate) fn take_request(&mut self, slot: Slot, question: Question) -> Check {
        if self.process(slot).member.is_none() {
            if let (PeerRequest::Join(_), Some(cluster)) =
                (&question.body, self.process(slot).disk.cluster)
                && question.correlation_id.is_none()
                && self.process(question.from).life == question.life
            {
                self.ask_founder(question, cluster);
            }
            return Ok(());
        }
        self.requests += 1;
        let id = RequestId(self.requests);
        let body = question.body.clone();
        self.questions.insert(id, question);
        self.tell(slot, Input::Request { id, body })
    }

    pub(crate) fn answer(&mut self, slot: Slot, id: RequestId, body: &PeerReply) {
        let Some(question) = self.questions.remove(&id) else {
            return;
        };
        if let (
            PeerRequest::Heartbeat(report),
            PeerReply::Heartbeat(HeartbeatReply::Counted { .. }),
        ) = (&question.body, body)
        {
            self.note_heartbeat(slot, report);
        }
        let Question {
            from,
            life,
            correlation_id,
            ..
        } = question;
        if from != slot && !self.reaches(slot, from) {
            return;
        }
        let (first, again) = self.net.deliver();
        for after in first.into_iter().chain(again) {
            self.deliver_reply(from, life, correlation_id, after, Ok(body.clone()));
        }
    }

    /// Plans the arrival of a response at the process `life` of `slot`.
    fn deliver_reply(
        &mut self,
        slot: Slot,
        life: u32,
        correlation_id: Option<CorrelationId>,
        after: Duration,
        reply: Result<PeerReply, NoReply>,
    ) {
        let what = match correlation_id {
            Some(correlation_id) => What::Input(Box::new(Input::Replied {
                correlation_id,
                reply,
            })),
            None => What::Admission(Box::new(match reply {
                Ok(PeerReply::Join(reply)) => Ok(reply),
                Ok(_) => return,
                Err(error) => Err(error),
            })),
        };
        let event = Event::Process { slot, life, what };
        self.agenda.plan(self.now + after, event);
    }

    /// Requests admission to the process's first cluster, through the members at these addresses.
    pub(crate) fn seek_admission(&mut self, slot: Slot, through: Vec<Arc<str>>) {
        let asking = JoinClient::new(through, ROUND_PAUSE.1);
        self.process_mut(slot).asking = Some(asking);
        self.ask_on(slot);
    }

    fn ask_on(&mut self, slot: Slot) {
        let now = self.time_of(slot).now;
        let token = self.keys.as_ref().map(Keys::token);
        let process = self.process_mut(slot);
        let Some(Ask::Send(address)) = process.asking.as_mut().map(|asking| asking.next(now))
        else {
            return;
        };
        let mut spec = process.spec();
        spec.token = token;
        let mut request = JoinRequest::new(spec);
        request.wanted.cluster = process.disk.cluster;
        let to = self.at(&address);
        let request = PeerRequest::Join(Box::new(request));
        self.send_request(slot, to, None, &request);
    }

    /// Handles the response to a process that asks for admission to its first cluster.
    pub(crate) fn admission_answered(
        &mut self,
        slot: Slot,
        reply: Result<JoinReply, NoReply>,
    ) -> Check {
        let now = self.time_of(slot).now;
        let process = self.process_mut(slot);
        let Some(asking) = process
            .asking
            .as_mut()
            .filter(|_| process.phase == Phase::Looking)
        else {
            return Ok(());
        };
        match asking.handle(reply, now) {
            Some(Ok((cluster, raft_id))) => return self.take_part(slot, cluster, raft_id),
            Some(Err((Refusal::OlderFeatureLevel, _))) => self.replace_build(slot),
            Some(Err((Refusal::Token, _))) => self.make_token(),
            Some(Err(_)) => {}
            None => self.ask_on(slot),
        }
        Ok(())
    }

    /// Passes the result of a proposal to the member.
    pub(crate) fn proposal_answered(
        &mut self,
        slot: Slot,
        correlation_id: CorrelationId,
        result: Answer,
    ) -> Check {
        self.process_mut(slot)
            .leader_history
            .close(correlation_id, &result);
        let result = match result {
            Answer::Applied(applied) => Ok(*applied),
            Answer::Rejected(rejected) => Err(ProposeError::Rejected(*rejected)),
            Answer::NoLeader => Err(ProposeError::NotLeading { term: 0 }),
            Answer::Unknown => Err(ProposeError::Unknown {
                reason: String::from("no answer came"),
            }),
        };
        self.tell(
            slot,
            Input::Proposed {
                correlation_id,
                result,
            },
        )
    }

    /// Acts on the status of the member.
    fn follow_status(&mut self, slot: Slot) -> Check {
        let Some(member) = &self.process(slot).member else {
            return Ok(());
        };
        match member.status().clone() {
            Participation::Announcing => {}
            Participation::Member => {
                let now = self.now;
                let process = self.process_mut(slot);
                if process.phase == Phase::Announcing {
                    process.phase = Phase::Member;
                    process.member_since = now;
                    process.disk.write_record();
                    self.spread_to(slot);
                }
            }
            Participation::Left => self.leave(slot),
            Participation::Superseded => self.bounce(slot, RESTART_PAUSE),
            Participation::Refused(Refusal::OlderFeatureLevel, _) => self.replace_build(slot),
            Participation::Refused(Refusal::Dismissed, _) => {
                // The node was never active, so its process joins as a new node.
                self.kill(slot);
                let disk = &mut self.process_mut(slot).disk;
                disk.raft_id = None;
                disk.settled = false;
                disk.cursor = None;
                self.boot(slot);
            }
            Participation::Refused(..) => self.leave(slot),
        }
        Ok(())
    }

    pub(crate) fn learn_elected(&mut self, slot: Slot, term: u64) -> Check {
        if self.log.leader != Some(slot) || self.log.term != term {
            return Ok(());
        }
        if !self.receives_log(slot) {
            self.plan(slot, DEPOSED_RETRY, What::Elected { term });
            return Ok(());
        }
        // A new leader has applied everything that was committed before its election.
        self.catch_up(slot)?;
        let process = self.process_mut(slot);
        process.leads = Some(term);
        process.leader_history = LeaderHistory::default();
        self.show(slot)
    }

    pub(crate) fn learn_deposed(&mut self, slot: Slot, term: u64) -> Check {
        let now = self.now;
        if self.process(slot).leads != Some(term) {
            return Ok(());
        }
        if !self.reaches_quorum(slot) {
            // While cut off, it still believes that it is the leader.
            self.plan(slot, DEPOSED_RETRY, What::Deposed { term });
            return Ok(());
        }
        let process = self.process_mut(slot);
        process.leads = None;
        process.member_since = now;
        self.show(slot)
    }

    /// Ends the leadership of `slot`, if it is the leader. One of `successors` takes over, if one
    /// can.
    fn yield_to(&mut self, slot: Slot, successors: Vec<Slot>) {
        let truly =
            self.log.leader == Some(slot) && self.process(slot).leads == Some(self.log.term);
        if truly {
            self.log.successors = successors;
            self.depose(Duration::ZERO);
        }
    }

    /// Lets a quorum confirm the leadership of `slot`, if it is the leader and reaches one. Then
    /// passes the newest confirmation to the member.
    pub(crate) fn confirm_leadership(&mut self, slot: Slot, time: Time) {
        let leads = self.process(slot).leads;
        if leads.is_none() {
            return;
        }
        let truly = self.log.leader == Some(slot) && leads == Some(self.log.term);
        if truly && self.log.is_external {
            self.trace_situation(slot);
        }
        if truly && self.can_lead(slot) {
            // Report a start time for the confirmation round that is not later than the real one,
            // even on a clock that runs fast.
            let took = Duration::ZERO..=Duration::from_millis(60);
            let begun_at = time.now - self.rng.duration(took) * 2;
            let term = self.log.term;
            let process = self.process_mut(slot);
            process.confirmed = process.confirmed.max(Some((term, begun_at)));
        }
        let process = self.process_mut(slot);
        if let (Some((term, begun_at)), Some(member)) = (process.confirmed, &mut process.member) {
            let proof = LeadershipProof { term, begun_at };
            member.handle(Input::Proof(proof), time);
        }
    }

    /// Returns the slot and the `life` of the process of the member `id`, if that process is
    /// running.
    pub(crate) fn runs_as(&self, id: RaftId) -> Option<(Slot, u32)> {
        let home = self.home_of(id)?;
        let process = self.process(home);
        process.running.then_some((home, process.life))
    }
}

/// Computes the placement for `request`, and checks that its certificate holds.
pub(crate) fn certified(request: &PlanRequest) -> Result<Placement, Broken> {
    let computed = request.compute(&MinimalMove::default());
    Checker::APlanIsMade.ran();
    let (placement, refuted) = computed.map_err(|error| Broken {
        rule: Checker::APlanIsMade.name(),
        detail: error.to_string(),
    })?;
    ensure(refuted.is_none(), Checker::CertificatesHold, || {
        format!("{refuted:?} for {:?}", request.input)
    })?;
    Ok(placement)
}
