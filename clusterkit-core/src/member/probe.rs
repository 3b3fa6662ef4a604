//! Indirect probes: each member probes a few others, and tells the leader in its heartbeats which
//! nodes it has seen.
//!
//! [`Mesh`] decides which node probes which. The detector evaluates the sightings: the leader does
//! not mark a node down whose heartbeats it misses, but that other members reach.
//!
//! The leader itself probes the nodes that are joining. They are members from their admission on,
//! but can send heartbeats only when they have opened their Raft log and caught up with it, which
//! may take long.
//!
//! The leader also probes the nodes whose heartbeats are late. After a network partition, a node
//! may still send heartbeats to an earlier leader, and the members that probe it may be on the
//! other side. A dead process refuses the connection.
//!
//! The other members probe the nodes that are down, less often. A node that responds may only lack
//! the link to the leader.

use alloc::vec::Vec;

use super::message::{Probe, Sighting};
use super::pace::Urgency;
use super::parts::Purpose;
use super::{
    IDENTIFY_LIMIT, Member, NoReply, Participation, PeerReply, PeerRequest, Receiver, Time,
};
use crate::detector::Mesh;
use crate::id::{Incarnation, RaftId};
use crate::node::NodeStatus;
use crate::time::Instant;

impl Member {
    /// Probes other nodes once per interval. Returns when to do so next.
    pub(super) fn probe(&mut self, time: Time) -> Instant {
        if self.status != Participation::Member {
            return Instant::FAR_FUTURE;
        }
        if time.now < self.probing.due {
            return self.probing.due;
        }
        let interval = self.settings.timing.heartbeat;
        // Schedule the next probes together with the next heartbeat, so that an idle node wakes
        // once for both.
        let left = self.reporting.pace.left(Urgency::None, time.now);
        self.probing.due = time.now + if left.is_zero() { interval } else { left };
        let asked_at = time.now;
        for target in self.targets(time.now) {
            if !self.probing.waiting.insert(target) {
                continue;
            }
            let purpose = Purpose::Probe { target, asked_at };
            let joining = self.state.node(target);
            if let Some(node) = joining.filter(|node| node.status == NodeStatus::Joining) {
                // A joining node does not respond to probes yet.
                let to = Receiver::Address(self.addresses.peer(node).address);
                self.send(purpose, to, PeerRequest::Identify, asked_at, IDENTIFY_LIMIT);
            } else {
                let limit = self.response_timeout(time.now);
                let request = PeerRequest::Probe(Probe { target });
                let to = Receiver::Member(target);
                self.send(purpose, to, request, asked_at, limit);
            }
        }
        self.probing.due
    }

    fn targets(&mut self, now: Instant) -> Vec<RaftId> {
        let me = self.settings.me;
        if self.leadership.is_leader {
            let nodes = self.state.nodes().filter(|node| node.raft_id != me);
            let is_late = |node: RaftId| self.coordinator.is_late(node, now);
            let asked =
                nodes.filter(|node| node.status == NodeStatus::Joining || is_late(node.raft_id));
            return asked.map(|node| node.raft_id).collect();
        }
        let epoch = self.state.epoch();
        let leader = self.leadership.leader;
        let mut targets = match &self.probing.targets {
            Some((known, of, targets)) if (*known, *of) == (epoch, leader) => targets.clone(),
            _ => {
                let targets: Vec<RaftId> = Mesh::of(&self.state, leader).targets(me).collect();
                self.probing.targets = Some((epoch, leader, targets.clone()));
                targets
            }
        };
        let down = self.state.nodes();
        let down = down.filter(|node| node.status == NodeStatus::Down && node.raft_id != me);
        let mut down = down.map(|node| node.raft_id).peekable();
        if now >= self.probing.down_due && down.peek().is_some() {
            // A sighting must be renewed before it expires.
            self.probing.down_due = now + self.settings.timing.lease / 2;
            let mesh = Mesh::of(&self.state, leader);
            targets.extend(down.filter(|node| mesh.probers_of_absent(*node).any(|by| by == me)));
        }
        targets
    }

    /// Handles the response to a probe, or the lack of one.
    pub(super) fn probe_answered(
        &mut self,
        target: RaftId,
        asked_at: Instant,
        reply: Result<PeerReply, NoReply>,
        time: Time,
    ) {
        let now = time.now;
        self.probing.waiting.remove(&target);
        match reply {
            Ok(PeerReply::Probe(reply)) if reply.node == target => {
                if self.leadership.is_leader {
                    self.saw(target, reply.incarnation, asked_at, now);
                } else {
                    let seen = (reply.incarnation, asked_at);
                    self.probing.seen.insert(target, seen);
                }
            }
            Ok(PeerReply::Identify(who)) if self.leadership.is_leader => {
                let who = who.from;
                let node = self.state.node(target);
                if node.is_some_and(|node| node.disk == who.disk)
                    && who.raft_id.is_none_or(|id| id == target)
                {
                    self.saw(target, who.incarnation, asked_at, now);
                }
            }
            // In a secured cluster, a removed member can neither probe nor follow the log, and the
            // leader that it knows may be gone. So send a heartbeat to the target: the response
            // tells this node if it was removed.
            Err(NoReply::Foreign(_))
                if self.status == Participation::Member && self.state.is_live(target) =>
            {
                self.send_report(target, time)
            }
            _ => {}
        }
    }

    /// Tells the detector that this leader has reached `node` itself.
    pub(super) fn saw(
        &mut self,
        node: RaftId,
        process: Incarnation,
        asked_at: Instant,
        now: Instant,
    ) {
        let me = self.settings.me;
        let age = now.saturating_since(asked_at);
        // The node may have been removed since.
        let _ = self
            .coordinator
            .handle_sighting(me, node, process, age, now);
    }

    /// Returns the sightings that are still valid, and drops the expired ones.
    pub(super) fn sightings(&mut self, now: Instant) -> Vec<Sighting> {
        let patience = self.settings.timing.wait();
        let age = |asked_at: Instant| now.saturating_since(asked_at);
        let seen = &mut self.probing.seen;
        seen.retain(|_, &mut (_, asked_at)| age(asked_at) < patience);
        let sighting = |(&node, &(incarnation, asked_at)): (&RaftId, &(Incarnation, Instant))| {
            let age = age(asked_at);
            Sighting {
                node,
                incarnation,
                age,
            }
        };
        seen.iter().map(sighting).collect()
    }
}
