//! Graceful shutdowns: the nodes are expected back, and no data moves.
//!
//! A process first announces its stop and later says goodbye. Both records end when the next
//! process of the node starts. Restarts announced by an operator are in `intents.rs`;
//! [`crate::member::departure`] has the order of the steps. Decisions read stops and intents
//! through the [`Departure`] of a node.

use alloc::sync::Arc;

use crate::command::Rejected;
use crate::departure::Departure;
use crate::event::ChangeReason;
use crate::id::{Incarnation, PartitionId, RaftId};
use crate::node::{Node, NodeStatus};
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::Change;

impl ClusterState {
    /// Returns whether `node` is going away, and what the cluster may still ask of it.
    #[must_use]
    pub fn departure(&self, node: &Node) -> Departure {
        let id = node.raft_id;
        let stop = self.stops.get(&id).copied();
        Departure::new(node, self.intent(id), stop, self.application_report(id))
    }

    /// Returns the departure of the member `node`.
    #[must_use]
    pub fn departure_of(&self, node: RaftId) -> Option<Departure> {
        self.node(node).map(|node| self.departure(node))
    }

    /// Tells whether the last process of `node` has announced its stop. The node is expected back
    /// and gets no primaries until its next process starts.
    #[must_use]
    pub fn is_stopping(&self, node: RaftId) -> bool {
        self.stops.contains_key(&node)
    }

    /// Tells whether the last process of `node` has said goodbye and issues no more ownership
    /// tokens. Only the next process can bring the node back.
    #[must_use]
    pub fn has_said_goodbye(&self, node: RaftId) -> bool {
        self.stops.get(&node) == Some(&true)
    }

    /// Tells whether `node` hands its roles over: its process stops, or an operator has announced a
    /// handover or a restart.
    #[must_use]
    pub(crate) fn hands_over_primaries(&self, node: RaftId) -> bool {
        self.departure_of(node)
            .is_some_and(|departure| !departure.may_be_primary())
    }

    /// Tells whether `node` transfers the leadership to another node whenever it is the leader.
    #[must_use]
    pub fn hands_over_leadership(&self, node: RaftId) -> bool {
        self.departure_of(node)
            .is_some_and(|departure| !departure.may_lead() || self.is_slow(node))
    }

    /// Tells whether any member hands its primaries over.
    pub(crate) fn is_any_handing_over(&self) -> bool {
        self.nodes()
            .any(|node| !self.departure(node).may_be_primary())
    }

    /// Returns the down nodes that the cluster waits for.
    pub(crate) fn awaited_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes()
            .filter(|node| node.status == NodeStatus::Down && self.departure(node).is_awaited())
    }

    pub(in crate::state) fn begin_stop(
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
        self.hand_over(node, promotions, ChangeReason::Manual, true, change);
        Ok(())
    }

    pub(in crate::state) fn goodbye(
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
