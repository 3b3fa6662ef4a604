//! Refused connections: a hint that lets the detector report a node down as soon as its heartbeat
//! timeout expires, without waiting for the window.
//!
//! A refusal proves nothing, because a firewall or a proxy can cause one too. So the heartbeat
//! timeout and the sightings apply as for any other node. The window has only two purposes: it
//! collects nodes that fail together, and it waits for a node that is slow but alive. Neither is
//! needed if every node whose heartbeats are late refuses connections.

use super::{Detector, Tracked};
use crate::id::RaftId;
use crate::time::Instant;

/// A node is late when it has been silent for the heartbeat timeout divided by this number.
const LATE_PART: u32 = 3;

impl Detector {
    /// Returns whether a heartbeat of `node` has arrived at `at` or later.
    pub(crate) fn is_heard_since(&self, node: RaftId, at: Instant) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|tracked| tracked.last_heard >= at)
    }

    /// Records that `node` has refused a connection. The node's next heartbeat clears this mark.
    pub(crate) fn handle_refused(&mut self, node: RaftId) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.refuses = true;
        }
    }

    /// Returns whether the heartbeats of `node` are late, so that the leader should probe it.
    pub(crate) fn is_late(&self, node: RaftId, now: Instant) -> bool {
        let tracked = self.nodes.get(&node);
        self.leading != Some(node)
            && tracked.is_some_and(|tracked| {
                let silence = now.saturating_since(tracked.last_heard);
                !tracked.down_in_log && silence >= self.config.patience() / LATE_PART
            })
    }

    /// Returns whether the nodes `due` need no window: they refuse connections, and no other node
    /// is late.
    pub(super) fn needs_no_window(&self, due: &[RaftId], now: Instant) -> bool {
        let is_open =
            |(id, node): &(&RaftId, &Tracked)| node.issued_at.is_none() && self.is_late(**id, now);
        let refuses = |id: &RaftId| self.nodes.get(id).is_some_and(|node| node.refuses);
        let mut open = self.nodes.iter().filter(is_open);
        !due.is_empty() && due.iter().all(refuses) && open.all(|(id, _)| due.contains(id))
    }
}
