//! Processes that are proven dead: the leader marks their nodes down without waiting for a timeout
//! or a lease.
//!
//! [`crate::lease`] has the proof. Every member keeps the notices that it receives, because the
//! dead process may have been the leader. A refused connection is only a hint for the failure
//! detector.

use alloc::vec::Vec;

use super::Coordinator;
use crate::id::{Epoch, Incarnation, RaftId};
use crate::lease::Farewell;
use crate::state::ClusterState;
use crate::time::Instant;

/// How long a death notice is kept, in lease durations. By then, the failure detector has found the
/// dead node by itself.
const NOTICE_LEASES: u32 = 3;

impl Coordinator {
    /// Records that `process` of `node` is proven dead.
    pub(crate) fn handle_death(&mut self, node: RaftId, process: Incarnation, now: Instant) {
        let kept = self.detector.config().lease * NOTICE_LEASES;
        self.deaths.retain(|_, &mut (_, at)| now < at + kept);
        self.deaths.insert(node, (process, now));
    }

    /// Records that `node` has refused a connection.
    pub(crate) fn handle_refused_connection(&mut self, node: RaftId) {
        self.detector.handle_refused(node);
    }

    /// Returns whether the heartbeats of `node` are late.
    pub(crate) fn is_late(&self, node: RaftId, now: Instant) -> bool {
        self.detector.is_late(node, now)
    }

    /// Returns whether the process that `state` names for `node` is proven dead.
    pub(super) fn is_dead(&self, state: &ClusterState, node: RaftId, now: Instant) -> bool {
        let kept = self.detector.config().lease * NOTICE_LEASES;
        self.deaths.get(&node).is_some_and(|&(process, at)| {
            now < at + kept
                && state
                    .node(node)
                    .is_some_and(|member| member.incarnation == process)
        })
    }

    /// Ends the leases of the dead processes. Returns the nodes to mark down now.
    pub(super) fn end_dead_leases(&mut self, state: &ClusterState, now: Instant) -> Vec<RaftId> {
        let me = self.detector.leading();
        let mut dead: Vec<(RaftId, Incarnation)> = Vec::new();
        for (&node, &(process, _)) in &self.deaths {
            if Some(node) != me && state.is_live(node) && self.is_dead(state, node, now) {
                dead.push((node, process));
            }
        }
        for &(node, incarnation) in &dead {
            let fence = Epoch(0);
            let farewell = Farewell { incarnation, fence };
            self.leases.handle_farewell(node, farewell, state, now);
        }
        // Wait until every live node is accounted for. A node that died at the same time must not
        // be promoted, because that would take the other replicas out of the ISR.
        let Some(noticed) = dead.iter().map(|(node, _)| self.deaths[node].1).max() else {
            return Vec::new();
        };
        let is_known = |node: RaftId| {
            Some(node) == me
                || self.is_dead(state, node, now)
                || (self.has_heard(node) && self.detector.is_heard_since(node, noticed))
        };
        let mut live = state.nodes().filter(|node| node.status.is_live());
        if !live.all(|node| is_known(node.raft_id)) {
            return Vec::new();
        }
        // Skip the nodes whose next process has asked to be announced, because that announcement
        // moves their roles anyway.
        dead.retain(|(node, process)| self.returned.get(node).is_none_or(|next| next <= process));
        dead.into_iter().map(|(node, _)| node).collect()
    }

    /// Returns whether a node that is proven dead is not marked down yet.
    pub(crate) fn has_pending_death(&self, state: &ClusterState, now: Instant) -> bool {
        let mut nodes = self.deaths.keys();
        nodes.any(|&node| state.is_live(node) && self.is_dead(state, node, now))
    }
}
