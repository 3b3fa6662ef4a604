//! Decides when a leader transfers Raft leadership: when other members reach a node whose
//! heartbeats it does not receive, or when its own node stops or hands its roles over.
//!
//! A node that cannot reach the leader gets no lease, so its primaries accept no writes although
//! the node is healthy. Another leader avoids that outage. A node that an operator hands over or
//! restarts should not be the leader either: when it stops, the cluster has no leader until the
//! next election.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::Coordinator;
use super::decision::Attempt;
use crate::detector::{Liveness, Verdicts};
use crate::id::RaftId;
use crate::node::Node;
use crate::planted;
use crate::state::ClusterState;
use crate::time::Instant;

/// How long a leader waits for its successor before it requests the transfer of leadership again.
const ASKS_AGAIN: Duration = Duration::from_secs(2);

/// How often the leader checks whether a successor has been heard, and whether the new primaries
/// can get ownership tokens.
const LOOKS_AGAIN: Duration = Duration::from_millis(10);

impl Coordinator {
    /// Returns the healthy members that can take over Raft leadership while this process stops or
    /// leaves, or while a handover or restart of this node is pending. Also returns when to call
    /// again. Usually empty.
    ///
    /// A new leader cannot confirm a new ownership before the leases of earlier leaders are over.
    /// Therefore this leader first waits until its own work as primary has ended and the new
    /// primaries can get their tokens, for half a lease at most.
    ///
    /// Observers cannot lead. Nodes that stop or hand their own roles over are left out too: they
    /// would pass leadership on at once. So are nodes without a heartbeat in this term: each
    /// election restarts the failure detector, which would never find such a node dead.
    pub(super) fn handover_successors(
        &mut self,
        state: &ClusterState,
        now: Instant,
    ) -> (Vec<RaftId>, Instant) {
        let stays = (Vec::new(), Instant::FAR_FUTURE);
        let Some(me) = self.detector.leading() else {
            return stays;
        };
        // A leaving leader hands over early: after its removal, a successor would wait for its
        // lease.
        let may_lead = !state.hands_over_leadership(me);
        // A stop that an earlier process announced does not concern this one.
        if may_lead || self.unannounced(state).is_some() {
            self.role_handover_at = None;
            self.tokens_due = None;
            return stays;
        }
        let again = self.role_handover_at.map(|at| at + ASKS_AGAIN);
        if let Some(again) = again.filter(|&again| now < again) {
            return (Vec::new(), again);
        }
        let can_lead = |node: RaftId| {
            let successors = self.successors.as_ref();
            node != me && successors.is_none_or(|successors| successors.contains(&node))
        };
        let fit = |node: &&Arc<Node>| {
            let heard = self.detector.liveness(node.raft_id, now) == Some(Liveness::Up);
            can_lead(node.raft_id) && heard && may_succeed(state, node.raft_id)
        };
        let mut successors: Vec<RaftId> =
            state.nodes().filter(fit).map(|node| node.raft_id).collect();
        if successors.is_empty() {
            return stays;
        }
        successors.retain(|node| {
            planted!(SuccessorIsUnheard => return true);
            self.has_heard(*node)
        });
        if successors.is_empty() {
            return (Vec::new(), now + LOOKS_AGAIN);
        }
        let patience = self.detector.config().lease / 2;
        let tokens_due = *self.tokens_due.get_or_insert(now + patience);
        let works = state
            .handovers()
            .any(|(_, handover)| handover.primary == me);
        if now < tokens_due && (works || !self.leases.owners_can_prove(state, now)) {
            return (Vec::new(), tokens_due.min(now + LOOKS_AGAIN));
        }
        self.role_handover_at = Some(now);
        (successors, now + ASKS_AGAIN)
    }

    /// Returns the nodes that should lead instead of this process, best first, because they hear
    /// nodes that it does not hear. Usually empty.
    pub(super) fn better_leaders(
        &mut self,
        state: &ClusterState,
        verdicts: &Verdicts,
        now: Instant,
    ) -> Vec<RaftId> {
        // A new leader counts every node as up for a lease, so only a heartbeat shows that the link
        // works.
        let mended = self.attempts.keys().copied();
        let mended = mended.filter(|node| {
            self.has_heard(*node) && self.detector.liveness(*node, now) == Some(Liveness::Up)
                || state.node(*node).is_none()
        });
        for node in Vec::from_iter(mended) {
            self.attempts.remove(&node);
        }
        let rests = self.next_handover_at();
        if rests.is_some_and(|until| now < until) {
            return Vec::new();
        }
        let fit = |&id: &RaftId| may_succeed(state, id) && !verdicts.seen_by_others.contains(&id);
        let mut successors: Vec<RaftId> = verdicts.hearers.iter().copied().filter(fit).collect();
        let term = self.leases.term();
        for node in verdicts
            .seen_by_others
            .iter()
            .filter_map(|id| state.node(*id))
        {
            let attempt = Attempt {
                process: node.incarnation,
                successors: successors.clone(),
                term,
            };
            if !successors.is_empty() {
                self.attempts.insert(node.raft_id, attempt);
            }
        }
        for stranded in &verdicts.stranded {
            // If the leadership has come back to this process, the earlier successors cannot hear
            // some node either. Another transfer to them would only exchange one unreachable node
            // for another.
            let has_failed = |successor: &RaftId| {
                self.attempts.get(&stranded.node).is_some_and(|attempt| {
                    attempt.process == stranded.process
                        && attempt.term != term
                        && attempt.successors.contains(successor)
                })
            };
            let hearers = Vec::from_iter(stranded.hearers.iter().copied().filter(fit));
            if successors.is_empty() && !hearers.iter().all(has_failed) {
                successors.clone_from(&hearers);
                let attempt = Attempt {
                    process: stranded.process,
                    successors: hearers,
                    term,
                };
                self.attempts.insert(stranded.node, attempt);
            }
        }
        if !successors.is_empty() {
            self.silence_handover_at = Some(now);
        }
        successors
    }

    /// Returns the time before which this process does not hand leadership over again because of
    /// silent nodes.
    ///
    /// The pause is longer than `seen_by_others_limit`. If every possible leader misses some node,
    /// leadership passes through each of them once, and then one of them marks its silent nodes
    /// down.
    fn next_handover_at(&self) -> Option<Instant> {
        let limit: Duration = self.detector.config().seen_by_others_limit;
        self.silence_handover_at.map(|at| at + limit * 2)
    }
}

/// Returns whether `node` is live, and would not pass the leadership on at once.
fn may_succeed(state: &ClusterState, node: RaftId) -> bool {
    state.is_live(node) && !state.hands_over_leadership(node)
}
