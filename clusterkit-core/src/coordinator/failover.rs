//! Chooses new primaries for partitions whose primary is lost, with the placement strategy.

use alloc::vec::Vec;

use super::node_index::NodeIndex;
use super::placement_node;
use crate::id::{PartitionId, RaftId};
use crate::partition::Partition;
use crate::placement::{PlacementInput, PlacementStrategy, Rows};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// Returns the new primaries for the partitions whose primary is `node`, for when `node` must give
/// up all of them. `strategy` chooses among live, in-sync nodes that may be primary at `at`, and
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

/// Returns the new primary of each partition whose primary is in `down` and that has another live
/// replica.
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
    let is_orphan = |partition: &Partition| {
        partition
            .primary
            .is_some_and(|primary| down.contains(&primary))
    };
    // A strategy promotes the nodes with the fewest primaries. When the balancer is on, those nodes
    // have the hottest primaries, so the strategy is shown only the partitions that have lost their
    // primary.
    let is_shown =
        |(_, partition): &(_, &Partition)| is_orphan(partition) || !state.balancing().is_on();
    let shown: Vec<_> = state.partitions_by_id().filter(is_shown).collect();
    let mut rows = Rows::new();
    for (_, partition) in &shown {
        let best_rank = if state.primary_zones().is_empty() {
            None
        } else {
            let able = partition
                .in_sync()
                .filter(|&id| stays(id) && state.may_be_primary(id));
            able.map(|id| state.zone_rank(id, at)).min()
        };
        let is_preferred = |id| {
            partition.primary == Some(id)
                || best_rank.is_none_or(|best| state.zone_rank(id, at) <= best)
        };
        // A replica that is behind cannot be promoted.
        node_index.push_members(&mut rows, partition, |id| {
            !partition.is_behind(id) && is_preferred(id)
        });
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
    let count = u32::try_from(shown.len()).unwrap_or(0);
    let factor = config.replication_factor;
    let input = PlacementInput::new(count, factor, placed).with_current(rows);
    let Ok(answer) = strategy.failover(&input, &live) else {
        // Without a promotion from here, the state promotes the first in-sync replica.
        return Vec::new();
    };
    let mut promotions = Vec::new();
    for (row, (id, partition)) in shown.into_iter().enumerate() {
        let successor = answer.rows.primary(row);
        let successor = successor.and_then(|at| node_index.0.get(usize::from(at)));
        if let Some(&successor) = successor.filter(|_| is_orphan(partition)) {
            promotions.push((id, successor));
        }
    }
    promotions
}
