//! Admission: how the leader handles a join request, from a new node or from a new process of a
//! member.
//!
//! The leader first calls the node back at the address that it announced, so no node becomes a
//! member that the others cannot reach. Then it makes sure that no earlier process of the node
//! still runs.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

use super::joining::Greeting;
use super::message::{JoinReply, JoinRequest, Refusal};
use super::parts::{Candidate, Purpose, Step};
use super::{
    IDENTIFY_LIMIT, Member, NoReply, Output, PeerReply, PeerRequest, Receiver, RequestId, Time,
};
use crate::command::{Applied, Command, Rejected};
use crate::control::ProposeError;
use crate::id::{Incarnation, LogIndex, RaftId};
use crate::lease::Farewell;
use crate::node::{Node, NodeSpec, NodeStatus};
use crate::planted;
use crate::time::Instant;

/// The maximum number of nodes that one leader admits concurrently. Further nodes are told to
/// retry.
const AT_ONCE: usize = 64;

impl Member {
    /// Handles a node that asks for admission.
    pub(super) fn admit(&mut self, id: RequestId, request: JoinRequest, time: Time) {
        if let Some(reply) = self.refuse_at_once(&request) {
            return self.answer_join(id, reply);
        }
        let address = Arc::from(request.spec.peer_address());
        let to = match request.spec.key {
            Some(key) => Receiver::Holder(address, key),
            None => Receiver::Address(address),
        };
        let candidate = Candidate {
            request: Box::new(request),
            waits_for: Step::CallBack,
        };
        self.admissions.open.insert(id, candidate);
        self.identify(id, to, time.now);
    }

    fn refuse_at_once(&self, request: &JoinRequest) -> Option<JoinReply> {
        let Some(cluster) = self.state.cluster() else {
            return Some(later("the cluster is not bootstrapped yet"));
        };
        if let Some(mismatch) = request.wanted.mismatch(cluster, self.state.config()) {
            return Some(refused(Refusal::Mismatch, &mismatch));
        }
        if !self.leadership.is_leader {
            let leader = self.leadership.leader.and_then(|id| self.state.node(id));
            let leader = leader.map(|node| self.addresses.peer(node).address.to_string());
            return Some(JoinReply::NotLeader { leader });
        }
        if self.admissions.is_closed {
            let why = "this node is abandoning its new cluster to join another one";
            return Some(later(why));
        }
        if let Some(node) = request.member
            && self.state.node(node).is_none()
            && self.state.applied().0 >= node.0
        {
            // The key of a former member is no longer trusted, so the node cannot be called back.
            return Some(self.dismiss(node, &Rejected::UnknownNode { node }));
        }
        let is_busy = self.admissions.open.len() >= AT_ONCE;
        is_busy.then(|| later("the leader is admitting many other nodes"))
    }

    fn identify(&mut self, id: RequestId, to: Receiver, now: Instant) {
        let purpose = Purpose::Admit { id, down: None };
        self.send(purpose, to, PeerRequest::Identify, now, IDENTIFY_LIMIT);
    }

    fn answer_join(&mut self, id: RequestId, reply: JoinReply) {
        let body = PeerReply::Join(reply);
        self.outputs.push_back(Output::Answer { id, body });
    }

    /// Handles the response, or the lack of one, to an `Identify` request that was sent for the
    /// candidate `id`.
    pub(super) fn candidate_answered(
        &mut self,
        id: RequestId,
        reply: Result<PeerReply, NoReply>,
        time: Time,
    ) {
        let Some(candidate) = self.admissions.open.remove(&id) else {
            return;
        };
        let who = match reply {
            Ok(PeerReply::Identify(who)) => Ok(who),
            Ok(_) => Err(String::from("unexpected response type")),
            Err(NoReply::Silent(reason) | NoReply::Foreign(reason)) => Err(reason),
        };
        let Candidate { request, waits_for } = candidate;
        let spec = &request.spec;
        let next = match waits_for {
            Step::CallBack => match self.verify(spec, who) {
                Ok(()) => self.look_for_original(id, &request, time),
                Err(refusal) => Err(refusal),
            },
            Step::Original(known) => match who {
                Ok(who)
                    if who.from.disk == spec.disk && who.from.incarnation != spec.incarnation =>
                {
                    Err(copied(spec, &known.address))
                }
                _ => self.judge(id, &request, None, time),
            },
            Step::Holder(holder) => match who {
                Ok(who) if who.from.disk == holder.disk => Err(in_use(&holder)),
                Ok(who) if who.from.disk == spec.disk => self.replace(id, &holder, time),
                _ => Err(later(&format_args!(
                    "node id `{}` belongs to a member at {} that is not marked down yet",
                    holder.id, holder.address
                ))),
            },
            other => Ok(other),
        };
        self.advance_admission(id, request, next);
    }

    /// Lets the candidate wait for its next step, or responds to its join request.
    fn advance_admission(
        &mut self,
        id: RequestId,
        request: Box<JoinRequest>,
        next: Result<Step, JoinReply>,
    ) {
        match next {
            Ok(waits_for) => {
                let candidate = Candidate { request, waits_for };
                self.admissions.open.insert(id, candidate);
            }
            Err(reply) => self.answer_join(id, reply),
        }
    }

    /// Checks that the candidate itself responded at the address that it announced.
    fn verify(&self, spec: &NodeSpec, who: Result<Box<Greeting>, String>) -> Result<(), JoinReply> {
        let id = &spec.id;
        let address = spec.peer_address();
        let unverified = |reason: String| refused(Refusal::Unverified, &reason);
        let who = who.map_err(|error| {
            unverified(format!(
                "node `{id}` announced {address}, but no node answers there: {error}"
            ))
        })?;
        let from = &who.from;
        if who.cluster.is_some() && who.cluster != self.state.cluster() {
            return Err(unverified(format!(
                "node `{id}` at {address} is in another cluster"
            )));
        }
        if from.disk != spec.disk || from.node != spec.id {
            return Err(unverified(format!(
                "node `{id}` announced {address}, but node `{}` answers there",
                from.node
            )));
        }
        if from.incarnation != spec.incarnation {
            return Err(copied(spec, address));
        }
        Ok(())
    }

    /// If the member announces a new address, checks whether its process in the replicated state
    /// still responds at the old address. In that case, one of the two processes runs on a copy of
    /// the data directory.
    fn look_for_original(
        &mut self,
        id: RequestId,
        request: &JoinRequest,
        time: Time,
    ) -> Result<Step, JoinReply> {
        let spec = &request.spec;
        let known = request.member.and_then(|node| self.state.node(node));
        let known = known.map(|node| self.addresses.peer(node));
        let known = known.filter(|known| {
            let is_elsewhere = *known.address != *spec.peer_address();
            is_elsewhere && known.incarnation != spec.incarnation
        });
        planted!(RunCopies => let known = None);
        match known {
            Some(known) => {
                let to = Receiver::Address(Arc::clone(&known.address));
                self.identify(id, to, time.now);
                Ok(Step::Original(known))
            }
            None => self.judge(id, request, None, time),
        }
    }

    /// Proposes the candidate if that is safe now. For a restarted member, the leader must first
    /// know which other nodes are running; it waits for that until the deadline `until`.
    fn judge(
        &mut self,
        id: RequestId,
        request: &JoinRequest,
        until: Option<Instant>,
        time: Time,
    ) -> Result<Step, JoinReply> {
        if !self.leadership.is_leader {
            return Err(later("this node is no longer the leader"));
        }
        let spec = request.spec.clone();
        let at = time.wall;
        let Some(node) = request.member else {
            return self.find_holder(id, spec, time);
        };
        let known = self.state.node(node);
        if request.catches_up && known.is_some_and(|known| known.incarnation == spec.incarnation) {
            // The process is catching up and sends no heartbeats yet. If it was marked down
            // meanwhile, another announcement would mark it up, and its silence would soon mark it
            // down again. So record a sighting instead: the process has responded to the callback,
            // and catching up on a large state may take longer than the heartbeat timeout.
            self.saw(node, spec.incarnation, time.now, time.now);
            return Err(JoinReply::Admitted {
                cluster: self.settings.cluster,
                raft_id: node,
                at: LogIndex(0),
            });
        }
        self.note_return(node, spec.incarnation, request.farewell, time);
        let timing = self.settings.timing;
        let until = until.unwrap_or_else(|| time.now + timing.wait());
        if self.may_judge(node) {
            self.saw_announcement(node, spec.incarnation, time.now);
            let announce = Command::Announce { node, spec, at };
            self.propose(Purpose::Admit { id, down: None }, announce);
            return Ok(Step::Commit);
        }
        if time.now >= until {
            let why = "some members have sent no heartbeat since this leader was elected";
            return Err(later(why));
        }
        let again_at = time.now + timing.heartbeat;
        Ok(Step::Judgement { again_at, until })
    }

    /// Counts an announcement as a sighting. The process sends its first heartbeat only after it
    /// has applied its announcement from the Raft log, and the heartbeat timeout of its predecessor
    /// may be about to expire.
    fn saw_announcement(&mut self, node: RaftId, process: Incarnation, now: Instant) {
        planted!(AnnouncedIsSilent => return);
        self.saw(node, process, now, now);
    }

    /// Checks again the candidates that wait until this leader knows which members are running.
    /// Returns the time of the next check.
    pub(super) fn admit_waiting(&mut self, time: Time) -> Instant {
        let again_at = |candidate: &Candidate| match candidate.waits_for {
            Step::Judgement { again_at, .. } => again_at,
            _ => Instant::FAR_FUTURE,
        };
        let waiting = self.admissions.open.iter();
        let due = waiting.filter(|(_, candidate)| again_at(candidate) <= time.now);
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            if let Some(Candidate { request, waits_for }) = self.admissions.open.remove(&id)
                && let Step::Judgement { until, .. } = waits_for
            {
                let next = self.judge(id, &request, Some(until), time);
                self.advance_admission(id, request, next);
            }
        }
        let next = self.admissions.open.values().map(again_at).min();
        next.unwrap_or(Instant::FAR_FUTURE)
    }

    /// Records on the leader that a later process of a node is running, together with the farewell
    /// of the previous process.
    pub(super) fn note_return(
        &mut self,
        node: RaftId,
        incarnation: Incarnation,
        farewell: Option<Farewell>,
        time: Time,
    ) {
        let state = &self.state;
        let coordinator = &mut self.coordinator;
        if coordinator.handle_new_process(node, incarnation, farewell, state, time.now) {
            self.leading.wake();
        }
    }

    /// Returns whether a restart of `node` may be committed now. If `node` is live in the
    /// replicated state, the restart moves its roles to other nodes, so the leader must first know
    /// which nodes are running.
    pub(super) fn may_judge(&self, node: RaftId) -> bool {
        let state = &self.state;
        let me = self.settings.me;
        !state.is_live(node) || self.coordinator.has_heard_all_except(state, node, me)
    }

    /// Finds the member that has the id of the candidate. Proposes the candidate if there is no
    /// such member, or if the cluster has marked that member down.
    fn find_holder(
        &mut self,
        id: RequestId,
        spec: NodeSpec,
        time: Time,
    ) -> Result<Step, JoinReply> {
        let holder = self.state.node_by_id(spec.id.as_str());
        let holder = holder.filter(|holder| holder.disk != spec.disk).cloned();
        match holder {
            Some(holder) if holder.status != NodeStatus::Down => {
                let address = self.addresses.peer(&holder).address;
                self.identify(id, Receiver::Address(address), time.now);
                Ok(Step::Holder(holder))
            }
            holder => {
                let replaces = holder.map(|holder| holder.raft_id);
                Ok(self.propose_join(id, spec, replaces, time))
            }
        }
    }

    fn propose_join(
        &mut self,
        id: RequestId,
        node: NodeSpec,
        replaces: Option<RaftId>,
        time: Time,
    ) -> Step {
        let at = time.wall;
        let join = Command::Join { node, replaces, at };
        self.propose(Purpose::Admit { id, down: None }, join);
        Step::Commit
    }

    /// Marks `holder` down: the candidate responds at the holder's address, so the holder's process
    /// has ended or is cut off. The holder gets no new lease, and its current lease must expire
    /// first.
    fn replace(&mut self, id: RequestId, holder: &Node, time: Time) -> Result<Step, JoinReply> {
        let node = holder.raft_id;
        let nodes = vec![holder.raft_id];
        let leases = self.coordinator.leases();
        leases.stop_renewing(&nodes, time.now);
        if !leases.may_commit_down(node, time.now) {
            return Err(later(&format_args!(
                "node id `{}` belonged to a process whose lease may still be live",
                holder.id
            )));
        }
        let down = Command::MarkDown {
            nodes,
            promotions: Vec::new(),
            at: time.wall,
        };
        let purpose = Purpose::Admit {
            id,
            down: Some(node),
        };
        self.propose(purpose, down);
        Ok(Step::HolderDown(node))
    }

    /// Returns the response for `node`, which is no longer a member.
    fn dismiss(&self, node: RaftId, unknown: &Rejected) -> JoinReply {
        if self.state.may_join_again(node) {
            refused(Refusal::Dismissed, unknown)
        } else {
            refused(Refusal::Removed, unknown)
        }
    }

    /// Handles the result of the proposal for the candidate `id`.
    pub(super) fn admission_answered(
        &mut self,
        id: RequestId,
        result: Result<Applied, ProposeError>,
        time: Time,
    ) {
        let Some(candidate) = self.admissions.open.remove(&id) else {
            return;
        };
        let Candidate { request, waits_for } = candidate;
        if let (Step::HolderDown(holder), Ok(_)) = (&waits_for, &result) {
            let next = self.propose_join(id, request.spec.clone(), Some(*holder), time);
            return self.advance_admission(id, request, Ok(next));
        }
        let cluster = self.settings.cluster;
        let reply = match result {
            Ok(applied) => match applied.node {
                Some(raft_id) => JoinReply::Admitted {
                    cluster,
                    raft_id,
                    at: applied.index,
                },
                None => later("no member id was assigned"),
            },
            // The candidate has responded at this address, so the node that had the address before
            // is no longer running and will be marked down.
            Err(ProposeError::Rejected(taken @ Rejected::AddressInUse { .. }))
                if request.spec.peer_address.is_none() =>
            {
                later(&taken)
            }
            Err(ProposeError::Rejected(unknown @ Rejected::UnknownNode { node })) => {
                self.dismiss(node, &unknown)
            }
            Err(ProposeError::Rejected(rejected)) => reject(&rejected),
            Err(error) => later(&error),
        };
        self.answer_join(id, reply);
    }
}

/// Returns the refusal for the case that another process of the node responds at `address`.
fn copied(spec: &NodeSpec, address: &str) -> JoinReply {
    let reason = format!(
        "another process of node `{}` is running at {address}: one of the two runs on a copy of \
         the data directory",
        spec.id
    );
    refused(Refusal::NodeIdInUse, &reason)
}

fn in_use(holder: &Node) -> JoinReply {
    let reason = Rejected::NodeIdInUse {
        id: holder.id.clone(),
        holder: holder.raft_id,
        address: Arc::clone(&holder.address),
        status: holder.status,
    };
    refused(Refusal::NodeIdInUse, &reason)
}

fn refused(refusal: Refusal, reason: &(impl ToString + ?Sized)) -> JoinReply {
    let reason = reason.to_string();
    JoinReply::Refused { refusal, reason }
}

fn later(reason: &(impl ToString + ?Sized)) -> JoinReply {
    let reason = reason.to_string();
    JoinReply::Later { reason }
}

fn reject(rejected: &Rejected) -> JoinReply {
    match Refusal::of(rejected) {
        Some(refusal) => refused(refusal, rejected),
        None => later(rejected),
    }
}
