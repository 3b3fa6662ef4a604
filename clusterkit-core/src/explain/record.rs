//! [`PlanRecord`]: the input and the result of a plan, to be stored, replayed and explained.
//!
//! `answer.rs` explains it, `preview.rs` lists its changes.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::cause::Condition;
use crate::coordinator::PlanRequest;
use crate::event::PlanTrigger;
use crate::id::{Epoch, NodeId, PartitionId, PlanId, RaftId};
use crate::partition::Stage;
use crate::pause::Work;
use crate::placement::{
    Placement, PlacementError, PlacementInput, PlacementNode, PlacementStrategy, Verified,
    VerifyError, verify,
};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// The input and the result of a plan.
///
/// A pure value: the same record gives the same explanations on every node. Its size grows with the
/// number of partitions (about 20 bytes each at replication factor 3), so code that keeps records
/// must limit their number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlanRecord {
    /// The id of the plan in the Raft log; `None` for a plan that was only computed.
    pub plan: Option<PlanId>,
    /// The epoch the plan was computed on.
    pub epoch: Epoch,
    /// The digest of the state that the plan was computed from: [`ClusterState::plan_basis`].
    pub basis: u64,
    /// When the plan was computed.
    pub at: UnixMillis,
    /// The kind of change that caused the plan.
    pub trigger: PlanTrigger,
    /// The node that caused the plan, if one did.
    pub trigger_node: Option<NodeId>,
    /// The name of the strategy; empty if it is not known.
    pub strategy: String,
    /// The input of the strategy.
    pub input: PlacementInput,
    /// The result of the strategy.
    pub placement: Placement,
    /// Facts about each node that placement does not use, in the order of
    /// [`PlacementInput::nodes`].
    pub nodes: Vec<RecordedNode>,
    /// The partitions that were moving when the plan was computed, in order.
    pub moving: Vec<PartitionId>,
    /// The partitions whose moves in the active plan had not started, in order.
    pub waiting: Vec<PartitionId>,
    /// The partitions that did not move because an operator had paused that kind of work, in order.
    pub paused: Vec<(PartitionId, Work)>,
    /// How many partitions may move at once.
    pub moves_in_flight: u32,
    /// How many replicas one node may receive concurrently, and how many it may send concurrently.
    pub moves_per_node: u32,
}

/// Facts about a node that placement does not use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordedNode {
    /// The id of the node in the control plane.
    pub member: RaftId,
    /// The membership state of the node when the plan was computed.
    pub condition: Condition,
}

impl PlanRecord {
    /// Records the result of `strategy` for `request`, which was built from `state`.
    #[must_use]
    pub fn new(
        state: &ClusterState,
        request: &PlanRequest,
        placement: Placement,
        strategy: &str,
    ) -> Self {
        let name = |id: RaftId| state.node_record(id).map(|node| node.id.clone());
        let gone = Condition::GONE;
        let nodes = request.members.iter().map(|&member| RecordedNode {
            member,
            condition: state.node(member).map_or(gone, |node| Condition::of(node)),
        });
        let moving = state
            .partitions_by_id()
            .filter(|(_, partition)| matches!(partition.stage, Stage::Syncing(_)));
        let waiting = state.plan().into_iter().flat_map(|plan| {
            let open = plan.targets.keys();
            open.copied().filter(|&id| {
                let partition = state.partition(id);
                partition.is_some_and(|partition| !matches!(partition.stage, Stage::Syncing(_)))
            })
        });
        Self {
            plan: None,
            epoch: request.base,
            basis: request.basis,
            at: request.at,
            trigger: request.trigger,
            trigger_node: request.trigger_node.and_then(name),
            strategy: String::from(strategy),
            input: request.input.clone(),
            placement,
            nodes: nodes.collect(),
            moving: moving.map(|(id, _)| id).collect(),
            waiting: waiting.collect(),
            paused: state.paused_partitions(),
            moves_in_flight: state.config().moves_in_flight,
            moves_per_node: state.config().moves_per_node,
        }
    }

    /// Computes the placement again with `strategy`.
    ///
    /// The result equals [`Self::placement`] if `strategy` is the one that computed the plan. It
    /// differs if the strategy's original result failed verification, because the record then
    /// contains the systematic layout.
    ///
    /// # Errors
    /// [`PlacementError`] when the input is beyond a limit of the strategy.
    pub fn replay(&self, strategy: &dyn PlacementStrategy) -> Result<Placement, PlacementError> {
        strategy.place(&self.input)
    }

    /// Checks the certificate again.
    ///
    /// # Errors
    /// [`VerifyError`] naming the first rule that does not hold.
    pub fn verify(&self) -> Result<Verified, VerifyError> {
        verify(&self.input, &self.placement)
    }

    /// Returns whether the plan changes the members or the primary of `partition`.
    #[must_use]
    pub fn changes(&self, partition: PartitionId) -> bool {
        let at = partition.index();
        let before = &self.input.current;
        let after = &self.placement.rows;
        before.primary(at) != after.primary(at)
            || before.members(at).count() != after.members(at).count()
            || after.members(at).any(|node| !before.contains(at, node))
    }

    /// Returns whether some new replicas wait for absent nodes, because no other node can take
    /// them.
    pub(super) fn awaits(&self) -> bool {
        let before = &self.input.current;
        let after = &self.placement.rows;
        let absent = |&node: &u16| {
            let record = self.input.nodes.get(usize::from(node));
            record.is_some_and(PlacementNode::is_absent)
        };
        let proof = self.placement.certificate.as_ref();
        let new = |row: usize| {
            let mut absent = after.members(row).filter(absent);
            absent.any(|node| !before.contains(row, node))
        };
        proof.map_or_else(|| (0..after.len()).any(new), |proof| proof.awaits)
    }

    pub(super) fn find(&self, node: &NodeId) -> Option<usize> {
        self.input.nodes.iter().position(|known| known.id == *node)
    }

    /// Returns the paused kind of work that keeps `partition` from moving.
    pub(super) fn paused(&self, partition: PartitionId) -> Option<Work> {
        let found = self.paused.binary_search_by_key(&partition, |&(id, _)| id);
        Some(self.paused.get(found.ok()?)?.1)
    }

    /// Returns how many partitions do not move because of each paused kind of work.
    pub(super) fn paused_work(&self) -> impl Iterator<Item = (Work, u32)> + '_ {
        let counted = Work::ALL.iter().map(|&work| {
            let held = self.paused.iter().filter(|(_, held)| *held == work);
            (work, u32::try_from(held.count()).unwrap_or(u32::MAX))
        });
        counted.filter(|&(_, partitions)| partitions > 0)
    }

    /// Tells whether the node at `at` is down and expected back.
    pub(super) fn is_awaited(&self, at: usize) -> bool {
        let is_down = |node: &RecordedNode| node.condition.is_down();
        self.nodes.get(at).is_some_and(is_down) && self.cause(at).is_none()
    }

    /// Returns why the node at `at` takes no data, or `None` if it takes data.
    pub(super) fn cause(&self, at: usize) -> Option<super::Cause> {
        let node = self.input.nodes.get(at)?;
        let told = self.nodes.get(at)?.condition.cause(node.weight);
        if node.is_eligible() {
            None
        } else {
            Some(told.unwrap_or(match node.weight {
                0 => super::Cause::WeightZero,
                _ => super::Cause::Draining,
            }))
        }
    }
}
