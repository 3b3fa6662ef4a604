//! Graceful shutdowns: the nodes are expected back, and no data moves.
//!
//! A process first announces its stop and later says goodbye. Both records end when the next process of the
//! node starts. Restarts announced by an operator are in `intents.rs`; [`crate::member::departure`] has the
//! order of the steps.

use alloc::sync::Arc;

use super::ClusterState;
use super::change::Change;
use crate::command::Rejected;
use crate::event::ChangeReason;
use crate::id::{Incarnation, PartitionId, RaftId};
use crate::node::{Drain, Node, NodeStatus};
use crate::planted;
use crate::time::UnixMillis;

impl ClusterState {
    /// Tells whether the last process of `node` has announced its stop. The node is expected back and gets no
    /// primaries until its next process starts.
    #[must_use]
    pub fn is_stopping(&self, node: RaftId) -> bool {
        self.stops.contains_key(&node)
    }

    /// Tells whether the last process of `node` has said goodbye and issues no more ownership tokens. Only the
    /// next process can bring the node back.
    #[must_use]
    pub fn has_said_goodbye(&self, node: RaftId) -> bool {
        self.stops.get(&node) == Some(&true)
    }

    /// Tells whether `node` hands its roles over: its process stops, or an operator has announced a
    /// handover or a restart.
    #[must_use]
    pub fn hands_over_primaries(&self, node: RaftId) -> bool {
        self.stops.contains_key(&node) || self.intents.contains_key(&node)
    }

    /// Returns until when the request to stop of the last process of `node` is valid, if it has made one.
    ///
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    #[must_use]
    pub fn stop_request(&self, node: RaftId) -> Option<UnixMillis> {
        self.application_report(node)?.stop_request
    }

    /// Tells whether `node` has declared that it does not return after its process has ended.
    pub(crate) fn is_ephemeral(&self, node: RaftId) -> bool {
        self.application_report(node)
            .is_some_and(|report| report.is_ephemeral)
    }

    /// Tells whether the cluster waits for `node` when it is down.
    pub(crate) fn is_expected_back(&self, node: &Node) -> bool {
        !node.evicted && node.drain != Drain::Leave && !self.is_ephemeral(node.raft_id)
    }

    /// Returns the down nodes that the cluster waits for.
    pub(crate) fn awaited_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes()
            .filter(|node| node.status == NodeStatus::Down && self.is_expected_back(node))
    }

    pub(super) fn begin_stop(
        &mut self,
        node: RaftId,
        incarnation: Incarnation,
        promotions: &[(PartitionId, RaftId)],
        change: &mut Change,
    ) -> Result<(), Rejected> {
        self.check_process(node, incarnation)?;
        change.node = Some(node);
        if !self.is_stopping(node) {
            self.stops.insert(node, false);
            self.eligibility_changed(change);
        }
        self.hand_over(node, promotions, (ChangeReason::Manual, true), change);
        Ok(())
    }

    pub(super) fn goodbye(
        &mut self,
        node: RaftId,
        incarnation: Incarnation,
        promotions: &[(PartitionId, RaftId)],
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let checked = self.check_process(node, incarnation);
        planted!(BelieveLateGoodbye => let checked = Ok(()));
        checked?;
        self.member(node)?;
        change.node = Some(node);
        self.stops.insert(node, true);
        self.mark_down(&[node], promotions, change);
        Ok(())
    }

    /// Ends the announced stop of `node` because its next process has started.
    pub(super) fn end_stop(&mut self, node: RaftId, change: &Change) {
        if self.stops.remove(&node).is_some() {
            // The node may become primary again.
            self.eligibility_changed(change);
        }
    }
}
