//! [`PlanRequest`]: the input of a placement, and the command that proposes the result.
//!
//! `coordinator.rs` decides when a new plan is needed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::full_disks::spare_full_nodes;
use super::home_primaries::restore_primaries;
use super::kept_primaries::keep_primaries;
use super::node_index::NodeIndex;
use super::paused_balance::keep_members;
use super::primary_zones::fall_back_by_zone;
use crate::collections::CollectTree as _;
use crate::command::Command;
use crate::event::PlanTrigger;
use crate::id::{Epoch, LogIndex, PartitionId, RaftId};
use crate::node::Node;
use crate::partition::{Joining, Partition, Stage};
use crate::pause::Work;
use crate::placement::{
    Availability, MinimalMove, NO_NODE, NodeShare, Placement, PlacementError, PlacementInput,
    PlacementNode, PlacementStrategy, Rows, VerifyError, shares, verify,
};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// A placement to compute and propose.
#[derive(Debug)]
pub struct PlanRequest {
    /// The input for the strategy.
    pub input: PlacementInput,
    /// The node for each node index of the input.
    pub members: Vec<RaftId>,
    /// The epoch of the state that the plan is computed on.
    pub base: Epoch,
    /// The log index of the last change to the set of nodes that may be primary.
    pub eligibility_changed_at: LogIndex,
    /// A digest of the nodes and settings that the plan depends on.
    pub basis: u64,
    /// Why a new plan is needed.
    pub trigger: PlanTrigger,
    /// The node that caused the plan, if one did.
    pub trigger_node: Option<RaftId>,
    /// The time for which the plan is computed. Past failures of nodes count less as they age, so
    /// the plan carries this time into the Raft log.
    pub at: UnixMillis,
}

/// Returns the request for a placement of `state` at the time `at`, `None` when no live node takes
/// data.
///
/// Depends only on its arguments, so every node that applies the plan can build the same request.
#[must_use]
pub fn plan_request(state: &ClusterState, basis: u64, at: UnixMillis) -> Option<PlanRequest> {
    let mut nodes = Vec::new();
    // If no node may be primary, ignore this restriction: the partitions still need primaries.
    let any_eligible = state.nodes().any(|node| state.may_be_primary(node.raft_id));
    let best_rank = state.best_zone_rank(at);
    let domain = state.failure_domains();
    for node in state.nodes() {
        let rank = state.zone_rank(node.raft_id, at);
        let fit = state.may_be_primary(node.raft_id) || !any_eligible;
        let reluctance = state.primary_share_halvings(node.raft_id, at);
        let is_nearly_full = state.is_nearly_full(node.raft_id);
        let mut node = placement_node(node).with_zone(domain(node));
        node.is_nearly_full = is_nearly_full;
        let may_be_primary = node.may_be_primary && fit;
        node.fallback_rank = (may_be_primary && rank > best_rank).then_some(rank);
        nodes.push(
            node.with_may_be_primary(may_be_primary && rank <= best_rank)
                .with_reluctance(reluctance),
        );
    }
    if !state
        .nodes()
        .any(|node| node.takes_data() && node.status.is_live())
    {
        return None;
    }
    let node_index = NodeIndex::of(state);
    let mut current = Rows::new();
    for partition in state.partitions() {
        let may_stall = |joining: &Joining| !joining.synced && state.is_nearly_full(joining.node);
        match &partition.stage {
            // A move under way counts as completed, unless its target may lack the space.
            Stage::Syncing(migration) if !migration.joining.iter().any(may_stall) => {
                node_index.push(&mut current, migration.target.iter().copied());
            }
            Stage::Syncing(_) | Stage::Stable | Stage::Cleanup { .. } => {
                node_index.push_members(&mut current, partition, |_| true);
            }
        }
    }
    let mut home = Rows::new();
    for mut row in state.home() {
        node_index.push_with_primary(&mut home, row.next(), row);
    }
    let mut frozen = Vec::new();
    let paused = state.paused_partitions().into_iter().map(|(held, _)| held);
    for held in paused.chain(state.pinned(at)) {
        frozen.resize(frozen.len().max(held.index() + 1), false);
        frozen[held.index()] = true;
    }
    let (trigger, trigger_node) = trigger(state);
    let config = state.config();
    let input = PlacementInput::new(config.partition_count, config.replication_factor, nodes);
    let mut input = input.with_current(current).with_home(home);
    input.policy.keep_members = state.is_paused(Work::Balance);
    let position = |node: &Option<RaftId>| node.and_then(|id| node_index.position(id));
    let preferred = state.preferred_primaries().iter();
    input.preferred = preferred
        .map(|primary| position(primary).unwrap_or(NO_NODE))
        .collect();
    Some(PlanRequest {
        input: input.with_frozen(frozen),
        members: node_index.0,
        base: state.epoch(),
        eligibility_changed_at: state.eligibility_changed_at(),
        basis,
        trigger,
        trigger_node,
        at,
    })
}

/// Returns how many replicas each node should hold without outages and pauses. Nodes that take no
/// data are left out. Changes only with the topology.
#[must_use]
pub fn fair_shares(state: &ClusterState) -> BTreeMap<RaftId, NodeShare> {
    let Some(request) = plan_request(state, state.plan_basis(), state.planned_at()) else {
        return BTreeMap::new();
    };
    let held = 0..request.input.frozen.len();
    let shares = shares(&request.input.undisturbed(held));
    let shares = shares.map_or_else(|_| Vec::new(), |shares| shares.nodes);
    let members = request.members.into_iter().zip(shares);
    members
        .filter_map(|(node, share)| Some((node, share?)))
        .collect_tree()
}

impl PlanRequest {
    /// Computes the placement with `strategy` and verifies its certificate.
    ///
    /// All plans are verified here: strategies do not verify their own results.
    ///
    /// If the certificate is wrong, the result is replaced by a placement that is valid by
    /// construction, and the error is returned with it. A placement without a certificate is
    /// returned as it is; the state checks its rows when it applies the plan.
    ///
    /// # Errors
    /// [`PlacementError`] when the input is beyond a limit of the strategy.
    pub fn compute(
        &self,
        strategy: &dyn PlacementStrategy,
    ) -> Result<(Placement, Option<VerifyError>), PlacementError> {
        compute(&self.input, strategy)
    }

    /// Returns substitutes for empty partitions whose placed nodes are all down: the live nodes
    /// with the fewest partitions. Such a partition has no data to copy, so it need not wait for
    /// its nodes.
    fn stand_ins(&self, placement: &Placement) -> BTreeMap<usize, u16> {
        let nodes = &self.input.nodes;
        let is_live = |node: u16| {
            let record = nodes.get(usize::from(node));
            record.is_some_and(|record| {
                (record.may_be_primary || record.fallback_rank.is_some()) && record.is_eligible()
            })
        };
        let rows = &placement.rows;
        let unserved = |&partition: &usize| {
            let empty = self.input.current.members(partition).next().is_none();
            empty && !rows.row(partition).is_empty() && !rows.members(partition).any(is_live)
        };
        let mut stand_ins: BTreeMap<usize, u16> = (0..rows.len())
            .filter(unserved)
            .map(|partition| (partition, 0))
            .collect_tree();
        if stand_ins.is_empty() {
            return stand_ins;
        }
        let live = (0u16..).take(nodes.len()).filter(|&node| is_live(node));
        let mut given: BTreeMap<u16, usize> = live.map(|node| (node, 0)).collect_tree();
        for node in (0..rows.len()).flat_map(|partition| rows.members(partition)) {
            if let Some(given) = given.get_mut(&node) {
                *given += 1;
            }
        }
        stand_ins.retain(|_, stand_in| {
            let least = given.iter_mut().min_by_key(|(_, given)| **given);
            least.is_some_and(|(&node, given)| {
                *stand_in = node;
                *given += 1;
                true
            })
        });
        stand_ins
    }

    /// Returns the command that proposes `placement`.
    #[must_use]
    pub fn command(&self, placement: &Placement) -> Command {
        let mut targets = Vec::new();
        let stand_ins = self.stand_ins(placement);
        // Frozen partitions are left out of the plan, whatever the strategy returned for them.
        let free = (0..placement.rows.len()).filter(|&partition| !self.input.is_frozen(partition));
        for partition in free {
            let mut row = placement.rows.row(partition).to_vec();
            if let Some(&stand_in) = stand_ins.get(&partition) {
                row.insert(0, stand_in);
                row.pop();
            }
            let named = row
                .iter()
                .filter_map(|&node| self.members.get(usize::from(node)));
            let row: Vec<RaftId> = named.copied().collect();
            if !row.is_empty() {
                targets.push((PartitionId::from_index(partition), row));
            }
        }
        Command::Plan {
            base: self.base,
            eligibility_changed_at: self.eligibility_changed_at,
            trigger: self.trigger,
            trigger_node: self.trigger_node,
            basis: self.basis,
            targets,
            at: self.at,
            by: None,
        }
    }
}

/// Computes the placement of `input` as [`PlanRequest::compute`] does.
pub(crate) fn compute(
    input: &PlacementInput,
    strategy: &dyn PlacementStrategy,
) -> Result<(Placement, Option<VerifyError>), PlacementError> {
    let (placement, refuted) = checked(input, strategy)?;
    let mut placement = if input.policy.keep_members {
        keep_members(input, placement)
    } else {
        placement
    };
    if input.nodes.iter().any(|node| node.is_nearly_full) {
        placement = spare_full_nodes(input, placement);
    }
    if !input.policy.keep_members {
        placement = if input.preferred.is_empty() {
            restore_primaries(input, placement)
        } else {
            keep_primaries(input, placement)
        };
    }
    if input.nodes.iter().any(|node| node.fallback_rank.is_some()) {
        placement = fall_back_by_zone(input, placement);
    }
    Ok((placement, refuted))
}

fn checked(
    input: &PlacementInput,
    strategy: &dyn PlacementStrategy,
) -> Result<(Placement, Option<VerifyError>), PlacementError> {
    let placement = strategy.place(input)?;
    if placement.certificate.is_none() {
        return Ok((placement, None));
    }
    let Err(refuted) = verify(input, &placement) else {
        return Ok((placement, None));
    };
    let mut without_search = input.clone();
    without_search.policy.work_limit = Some(0);
    let placement = MinimalMove::default().place(&without_search)?;
    Ok((placement, Some(refuted)))
}

pub(super) fn placement_node(node: &Node) -> PlacementNode {
    let availability = match (node.takes_data(), node.status.is_live()) {
        (true, true) => Availability::Eligible,
        // The node is expected back: it keeps its replicas and gets no new ones.
        (true, false) => Availability::Absent,
        (false, _) => Availability::Draining,
    };
    PlacementNode::new(node.id.clone())
        .with_weight(node.weight)
        .with_zone(node.zone.clone())
        .with_availability(availability)
        .with_may_be_primary(node.status.is_live())
}

fn trigger(state: &ClusterState) -> (PlanTrigger, Option<RaftId>) {
    if !state.is_placed() {
        return (PlanTrigger::Bootstrap, None);
    }
    let mut holders = BTreeSet::new();
    holders.extend(state.partitions().iter().flat_map(Partition::involved));
    let holds = |node: &&Arc<Node>| holders.contains(&node.raft_id);
    let find = |test: &dyn Fn(&Node) -> bool| {
        state
            .nodes()
            .filter(holds)
            .find(|node| test(node))
            .map(|node| node.raft_id)
    };
    let drains = |node: &Node| state.departure(node).is_drained() && !state.is_paused(Work::Drain);
    if let Some(node) = find(&drains) {
        return (PlanTrigger::NodeLeave, Some(node));
    }
    if let Some(node) =
        find(&|node| state.departure(node).is_evicted() && !state.is_paused(Work::Repair))
    {
        return (PlanTrigger::Repair, Some(node));
    }
    let empty = |node: &&Arc<Node>| node.takes_data() && !holds(node);
    match state.nodes().filter(empty).last() {
        Some(node) => (PlanTrigger::NodeJoin, Some(node.raft_id)),
        None => (PlanTrigger::Rebalance, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A strategy that changes its rows after it made the certificate.
    #[derive(Debug)]
    struct Liar;

    impl PlacementStrategy for Liar {
        fn name(&self) -> &'static str {
            "liar"
        }

        fn place(&self, input: &PlacementInput) -> Result<Placement, PlacementError> {
            let mut placement = MinimalMove::default().place(input)?;
            let mut rows = Rows::new();
            for row in placement.rows.iter() {
                rows.push(&row[..1]);
            }
            placement.rows = rows;
            Ok(placement)
        }

        fn failover(
            &self,
            input: &PlacementInput,
            live: &[bool],
        ) -> Result<Placement, PlacementError> {
            MinimalMove::default().failover(input, live)
        }
    }

    #[test]
    fn a_placement_with_a_wrong_certificate_is_never_proposed() {
        let nodes =
            ["a", "b", "c", "d"].map(|id| PlacementNode::new(crate::id::NodeId::new(id).unwrap()));
        let request = PlanRequest {
            input: PlacementInput::new(16, 3, nodes.to_vec()),
            members: alloc::vec![RaftId(1), RaftId(5), RaftId(6), RaftId(7)],
            base: Epoch(1),
            eligibility_changed_at: LogIndex(0),
            basis: 1,
            trigger: PlanTrigger::Bootstrap,
            trigger_node: None,
            at: UnixMillis(1),
        };
        let (honest, refuted) = request.compute(&MinimalMove::default()).unwrap();
        assert_eq!((refuted, honest.flags.fallback), (None, false));
        let (replaced, refuted) = request.compute(&Liar).unwrap();
        assert!(refuted.is_some());
        assert!(replaced.flags.fallback);
        assert!(replaced.rows.iter().all(|row| row.len() == 3));
    }
}
