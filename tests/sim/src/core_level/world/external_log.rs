//! An idealised external log, such as etcd: what differs from the Raft log of `consensus`.
//!
//! Every process reads and writes the log itself, over a link that fails independently of the links
//! to its peers. The log confirms a leader without any peer, and any member can lead, even one that
//! is marked down.
//!
//! The model allows more than the etcd engine does: a leader that reaches only the log stays the
//! leader, and its proposals may overtake each other. Nodes still start as they do on Raft, and the
//! log never loses an entry.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::id::LogIndex;
use clusterkit_sim::internal::LOG;

use super::World;
use super::agenda::{Answer, Purpose, Slot, What};
use super::consensus::PROPOSAL_TIMEOUT;
use super::log::Proposal;

/// Time after which a lost request is sent again.
const RETRY_AFTER: Duration = Duration::from_millis(300);

impl World {
    /// Returns true if `slot` can talk to the external log.
    pub(crate) fn reaches_log(&self, slot: Slot) -> bool {
        let place = (slot, self.process(slot).zone);
        self.now >= self.log.paused_until
            && self.net.reaches(place, LOG)
            && self.net.reaches(LOG, place)
    }

    /// Returns true if the process of `slot` is a member that has not said goodbye.
    pub(crate) fn is_candidate(&self, slot: Slot) -> bool {
        let process = self.process(slot);
        let state = &self.log.state;
        let node = process.disk.raft_id.and_then(|id| state.node(id));
        process.member.is_some()
            && node.is_some_and(|node| {
                node.incarnation != process.disk.incarnation
                    || !state.has_said_goodbye(node.raft_id)
            })
    }

    /// Returns true if a node that has applied the external log up to the index `applied` lacks an
    /// entry that is older than a lease.
    pub(crate) fn is_straggler(&self, applied: LogIndex) -> bool {
        let lacked = self.log.committed_at.get(&LogIndex(applied.0 + 1));
        lacked.is_some_and(|&at| at + self.settings.detector.lease < self.now)
    }

    /// Sends `proposal` to the external log. Returns its delay, or `None` if it never arrives.
    pub(crate) fn send_to_log(&mut self, proposal: &mut Proposal) -> Option<Duration> {
        let open = &self.process(proposal.from).leader_history.open;
        if let Command::MarkDown { nodes, .. } = &proposal.command
            && let Purpose::Member(correlation_id) = proposal.purpose
            && let Some(fresh) = open.get(&correlation_id)
        {
            let repeats = nodes.iter().filter(|node| !fresh.contains(node));
            proposal.repeats = repeats.copied().collect();
        }
        if self.reaches_log(proposal.from) {
            return Some(self.net.deliver().0.unwrap_or(RETRY_AFTER));
        }
        let purpose = std::mem::replace(&mut proposal.purpose, Purpose::None);
        let rng = &mut self.log.rng;
        let late = rng.duration(Duration::ZERO..=PROPOSAL_TIMEOUT * 3);
        // The connection is refused, or the request is lost, or it may arrive after the proposer
        // has given up.
        let (result, after, delay) = match rng.below(3) {
            0 => (Answer::NoLeader, RETRY_AFTER, None),
            1 => (Answer::Unknown, PROPOSAL_TIMEOUT, None),
            _ => (Answer::Unknown, PROPOSAL_TIMEOUT, Some(late)),
        };
        self.plan(proposal.from, after, What::Answer { purpose, result });
        delay
    }

    /// Traces, once per term, each situation of `leader` that Raft does not allow.
    pub(crate) fn trace_situation(&mut self, leader: Slot) {
        let members = self.log.voters();
        let is_peer = |slot: &Slot| *slot != leader && self.is_awake(*slot);
        let peers: Vec<Slot> = members.iter().copied().filter(is_peer).collect();
        let reached = peers
            .iter()
            .filter(|&&peer| self.talks(leader, peer))
            .count();
        let is_log_reached = peers.iter().any(|&peer| self.reaches_log(peer));
        let situation = if !self.reaches_log(leader) {
            match (is_log_reached, reached == peers.len()) {
                (true, true) => "leader-without-log",
                (false, _) if self.now < self.log.paused_until => "log-outage",
                _ => return,
            }
        } else if reached == 0 && !peers.is_empty() {
            "confirmed-without-peers"
        } else if (peers.len() + 1) * 2 <= members.len() {
            "confirmed-in-minority"
        } else if peers.iter().any(|&peer| !self.reaches_log(peer)) && reached == peers.len() {
            "member-without-log"
        } else {
            return;
        };
        let term = self.log.term;
        if self.log.situations.insert((term, situation)) {
            self.trace.step(self.now, situation, &[term], || {
                format!("n{leader} in term {term}")
            });
        }
    }
}
