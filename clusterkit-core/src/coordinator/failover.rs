//! Chooses new primaries for partitions whose primary is lost, with the placement strategy.

use alloc::vec::Vec;

use super::node_index::NodeIndex;
use super::placement_node;
use crate::id::{PartitionId, RaftId};
use crate::placement::{PlacementInput, PlacementStrategy, Rows};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// Returns the new primaries for the partitions whose primary is `node`, if `node` is to be primary
/// of nothing. `strategy` chooses among live, in-sync nodes that may be primary at `at`, and
/// prefers nodes that failed less often.
#[must_use]
pub fn promotions_without(
    strategy: &dyn PlacementStrategy,
    state: &ClusterState,
    node: RaftId,
    at: UnixMillis,
) -> Vec<(PartitionId, RaftId)> {
    let fit = |id: RaftId| id != node && state.may_be_primary(id);
    promotions(strategy, state, &[node], at, &fit)
}

/// Returns the new primary of each partition whose primary is in `down` and that has another live copy.
pub(super) fn promotions(
    strategy: &dyn PlacementStrategy,
    state: &ClusterState,
    down: &[RaftId],
    at: UnixMillis,
    is_fit: &dyn Fn(RaftId) -> bool,
) -> Vec<(PartitionId, RaftId)> {
    let stays = |node: RaftId| state.is_live(node) && !down.contains(&node);
    let live: Vec<bool> = state.nodes().map(|node| stays(node.raft_id)).collect();
    let node_index = NodeIndex::of(state);
    let mut rows = Rows::new();
    for partition in state.partitions() {
        // A copy that is behind cannot be promoted.
        node_index.push_members(&mut rows, partition, |id| !partition.is_behind(id));
    }
    let config = state.config();
    let placed = state.nodes().map(|node| {
        let may_be_primary = is_fit(node.raft_id);
        let reluctance = state.primary_share_halvings(node.raft_id, at);
        let node = placement_node(node);
        let may_be_primary = may_be_primary && node.may_be_primary;
        node.with_may_be_primary(may_be_primary)
            .with_reluctance(reluctance)
    });
    let placed = placed.collect();
    let (count, factor) = (config.partition_count, config.replication_factor);
    let input = PlacementInput::new(count, factor, placed).with_current(rows);
    let Ok(answer) = strategy.failover(&input, &live) else {
        // Without a promotion from here, the state promotes the first in-sync replica.
        return Vec::new();
    };
    let mut promotions = Vec::new();
    for (id, partition) in state.partitions_by_id() {
        let orphaned = partition.primary.is_some_and(|it| down.contains(&it));
        let successor = answer.rows.primary(id.index());
        let successor = successor.and_then(|at| node_index.0.get(usize::from(at)));
        if let Some(&successor) = successor.filter(|_| orphaned) {
            promotions.push((id, successor));
        }
    }
    promotions
}
