//! A leader that no other member can connect to transfers its leadership.
//!
//! A node whose name does not resolve yet can win an election, because it opens the connections for
//! that itself. No heartbeat reaches it then, so it would mark all other nodes down.

use alloc::vec::Vec;

use super::Member;
use super::parts::Reachability;
use crate::lease::LeadershipProof;
use crate::time::Instant;

impl Member {
    /// Transfers the leadership, once per term, if a quorum has followed for half a lease without
    /// sending any request.
    pub(super) fn check_reachability(&mut self, proof: LeadershipProof, now: Instant) {
        if !self.leadership.is_leader || proof.term != self.leadership.term {
            return;
        }
        // Requests go to the address in the replicated state. If this leader's address has changed,
        // only the leader itself can announce the new address.
        let known = self.state.node(self.settings.me);
        if known.is_none_or(|node| node.peer_address() != self.settings.spec.peer_address()) {
            return;
        }
        let timeout = self.settings.timing.lease / 2 + self.local_health.grace(now);
        match self.leading.reachability {
            Reachability::Unknown => {
                self.leading.reachability = Reachability::Doubtful(proof.begun_at);
            }
            Reachability::Doubtful(since) if proof.begun_at >= since + timeout => {
                self.leading.reachability = Reachability::Decided;
                let live = self.state.nodes().filter(|node| node.status.is_live());
                let others = live
                    .map(|node| node.raft_id)
                    .filter(|id| *id != self.settings.me);
                let others: Vec<_> = others.collect();
                // With two nodes, the leader alone is the quorum, so the other node may be dead.
                if others.len() >= 2 {
                    self.hand_over(others);
                }
            }
            Reachability::Doubtful(_) | Reachability::Decided => {}
        }
    }
}
