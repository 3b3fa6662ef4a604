//! How a process announces itself to the cluster of which its node is a member.
//!
//! The leader proposes its own announcement. Every other process sends a request to the leader, and
//! learns the leader's address from any other node.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::floor;
use super::join_client::{ANSWER_LIMIT, Ask, NoReply};
use super::message::{JoinReply, JoinRequest, Refusal};
use super::parts::Purpose;
use super::{Member, Note, Output, Participation, PeerReply, PeerRequest, Receiver, Time};
use crate::collections::{CollectTree as _, SharedSort as _};
use crate::command::{Applied, Command};
use crate::control::ProposeError;
use crate::id::LogIndex;
use crate::level::FLOOR;
use crate::time::Instant;

impl Member {
    /// Announces this process until it appears in the replicated state. Returns when to call this
    /// method next.
    pub(super) fn announce(&mut self, time: Time) -> Instant {
        if self.status != Participation::Announcing || !self.is_settled {
            return Instant::FAR_FUTURE;
        }
        if self.is_known() && self.state.feature_level() < FLOOR {
            // Only the leader of an older release admits a process below the floor.
            let reason = floor::too_old(&self.state, "the leader");
            self.refused(Refusal::OlderFeatureLevel, reason);
            return time.now;
        }
        if self.is_known() {
            self.status = Participation::Member;
            self.is_news = true;
            return time.now;
        }
        if self.leadership.is_leader {
            return self.announce_as_leader(time);
        }
        self.announcing.since.get_or_insert(time.now);
        if self.announcing.client.is_between_rounds() {
            let targets = self.known_addresses();
            self.announcing.client.find(targets);
        }
        match self.announcing.client.next(time.now) {
            Ask::Send(address) => {
                let request = PeerRequest::Join(Box::new(JoinRequest {
                    spec: self.settings.spec.clone(),
                    member: Some(self.settings.me),
                    farewell: self.settings.farewell,
                    wanted: self.settings.wanted.clone(),
                    catches_up: self.state.applied() < self.announcing.admitted_at,
                }));
                let to = Receiver::Address(address);
                self.send(Purpose::Ask, to, request, time.now, ANSWER_LIMIT);
                time.now
            }
            Ask::Await => Instant::FAR_FUTURE,
            Ask::Wait(until) => until,
        }
    }

    /// Returns whether this process has been trying to announce itself for a long time, and either
    /// it reached no leader or no leader could call it back.
    pub(super) fn is_cut_from_leader(&self, now: Instant) -> bool {
        let limit = self.settings.timing.wait() * 2;
        let refusal = self.refused.as_ref().map(|(refusal, _)| *refusal);
        self.status == Participation::Announcing
            && self
                .announcing
                .since
                .is_some_and(|since| now >= since + limit)
            && matches!(refusal, None | Some(Refusal::Unverified))
            && self.announcing.admitted_at == LogIndex::default()
    }

    /// Returns whether the state shows this very process as live.
    fn is_known(&self) -> bool {
        let spec = &self.settings.spec;
        let known = self.state.node(self.settings.me);
        known.is_some_and(|node| {
            node.status.is_live()
                && node.incarnation == spec.incarnation
                && node.address == spec.address
        })
    }

    fn announce_as_leader(&mut self, time: Time) -> Instant {
        if self.announcing.proposes {
            return Instant::FAR_FUTURE;
        }
        if time.now < self.announcing.again_at {
            return self.announcing.again_at;
        }
        let node = self.settings.me;
        let spec = self.settings.spec.clone();
        let at = time.wall;
        self.note_return(node, spec.incarnation, self.settings.farewell, time);
        self.announcing.again_at = time.now + self.settings.timing.heartbeat;
        if self.may_judge(node) {
            self.announcing.proposes = true;
            let announce = Command::Announce { node, spec, at };
            self.propose(Purpose::Announce, announce);
        }
        self.announcing.again_at
    }

    /// Handles the result of the proposal with which this leader announced itself.
    pub(super) fn announce_answered(
        &mut self,
        result: &Result<Applied, ProposeError>,
        now: Instant,
    ) {
        self.announcing.proposes = false;
        self.announcing.again_at = now + self.settings.timing.heartbeat;
        if let Err(ProposeError::Rejected(rejected)) = result {
            let refusal = Refusal::of(rejected).unwrap_or(Refusal::Other);
            self.refused(refusal, rejected.to_string());
        }
    }

    /// Handles the response, or the lack of one, to the request that announces this process.
    pub(super) fn asked(&mut self, reply: Result<PeerReply, NoReply>, now: Instant) {
        if let Ok(PeerReply::Join(JoinReply::Admitted { at, .. })) = &reply {
            self.announcing.admitted_at = self.announcing.admitted_at.max(*at);
        }
        let reply = match reply {
            Ok(PeerReply::Join(reply)) => Ok(reply),
            Ok(_) => Err(NoReply::Silent("unexpected response type".into())),
            Err(error) => Err(error),
        };
        // Once admitted, the process waits until its own state shows the admission. It repeats the
        // request if that takes too long.
        if let Some(Err((refusal, reason))) = self.announcing.client.handle(reply, now) {
            self.refused(refusal, reason);
        }
    }

    fn refused(&mut self, refusal: Refusal, reason: String) {
        if self.status != Participation::Announcing {
            return;
        }
        let is_final = matches!(
            refusal,
            Refusal::Removed | Refusal::Dismissed | Refusal::OlderFeatureLevel
        );
        if is_final {
            return self.end(Participation::Refused(refusal, reason));
        }
        let note = Note::NotAnnounced(reason.clone());
        self.outputs.push_back(Output::Note(note));
        self.refused = Some((refusal, reason));
        self.is_news = true;
    }

    /// Returns the addresses of other nodes: the leader, the members in the log, and the seeds.
    fn known_addresses(&self) -> Vec<Arc<str>> {
        let me = self.settings.me;
        let own: Arc<str> = Arc::from(self.settings.spec.peer_address());
        let mut seen: BTreeSet<_> = [own].into_iter().collect_tree();
        let others = self.state.nodes().filter(|node| node.raft_id != me);
        let mut others: Vec<_> = others.collect();
        others.order_by_key(|node| Some(node.raft_id) != self.leadership.leader);
        let members = others
            .into_iter()
            .map(|node| self.addresses.peer(node).address);
        let all = members.chain(self.settings.seeds.iter().cloned());
        all.filter(|address| seen.insert(Arc::clone(address)))
            .collect()
    }
}
