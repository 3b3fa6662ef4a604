//! Changes the target of a running move: transfers that the new target needs continue, others are
//! cancelled.
//!
//! No data is copied twice. If the new target needs further replicas, the current members stay
//! until this move ends. A later move creates the missing replicas, within the concurrency limits.

use alloc::vec::Vec;

use super::moves::what;
use crate::collections::SharedSort as _;
use crate::event::{ChangeStage, Role};
use crate::id::{PartitionId, RaftId};
use crate::partition::{Joining, Migration, Partition, Stage};
use crate::state::ClusterState;
use crate::state::change::Change;

impl ClusterState {
    /// Changes the running move of `id`, if any, to the target `row`. Transfers to nodes in `row`
    /// continue under their stages, the others are cancelled. If no transfer continues, the move
    /// ends.
    pub(in crate::state) fn retarget(
        &mut self,
        id: PartitionId,
        row: &[RaftId],
        change: &mut Change,
    ) {
        let Stage::Syncing(old) = &self.partitions[id.index()].stage else {
            return;
        };
        let fits = |joining: &&Joining| row.contains(&joining.node) && self.is_live(joining.node);
        let joining: Vec<Joining> = old.joining.iter().filter(fits).copied().collect();
        if joining.is_empty() {
            self.end_move(id, change);
            return;
        }
        let mut partition = self.partitions[id.index()].clone();
        let target = self.within_reach(&partition, row, &joining);
        let Stage::Syncing(old) = core::mem::take(&mut partition.stage) else {
            return;
        };
        if target == old.target && joining.len() == old.joining.len() {
            return;
        }
        let mut leaving = old.leaving;
        for dropped in &old.joining {
            let goes_on = joining.iter().any(|kept| kept.node == dropped.node);
            if !goes_on && self.is_live(dropped.node) {
                leaving.push(dropped.node);
            }
        }
        if joining.len() < old.joining.len() {
            partition.epoch = self.epoch_with_same_primary(id, change);
            change.published = true;
        }
        let stage = change.stage();
        let told = what(
            ChangeStage::Reverted,
            stage,
            Role::None,
            old.reason,
            partition.primary,
        );
        for &node in &leaving {
            change.emit_partition(id, &partition, node, told);
        }
        partition.stage = Stage::Syncing(Migration {
            id: stage,
            target,
            joining,
            leaving,
            reason: old.reason,
        });
        self.partitions[id.index()] = partition;
    }

    /// Cancels the transfers to joining nodes that are down, and continues the running move of `id`
    /// with the others. Cancels the whole move if all joining nodes are live or none is.
    pub(in crate::state) fn cut_short(&mut self, id: PartitionId, change: &mut Change) {
        let Stage::Syncing(migration) = &self.partitions[id.index()].stage else {
            return;
        };
        let copies = migration.joining.iter();
        let live = copies.filter(|joining| self.is_live(joining.node)).count();
        if live == 0 || live == migration.joining.len() {
            self.cancel_move(id, change);
            return;
        }
        let target = migration.target.clone();
        self.retarget(id, &target, change);
        self.plan_again(id, &target);
    }

    /// Returns the row nearest to `row` that needs no transfers except those to `joining`. For each
    /// missing replica a current member stays, preferably the primary.
    fn within_reach(
        &self,
        partition: &Partition,
        row: &[RaftId],
        joining: &[Joining],
    ) -> Vec<RaftId> {
        let here = |node: &RaftId| {
            partition.is_member(*node) || joining.iter().any(|joining| joining.node == *node)
        };
        let mut target: Vec<RaftId> = row.iter().copied().filter(here).collect();
        let mut others: Vec<RaftId> = partition.members().collect();
        others.retain(|node| !row.contains(node));
        others.order_by_key(|&node| {
            let serves = partition.is_in_sync(node) && self.is_live(node);
            (partition.primary != Some(node), !serves)
        });
        target.extend(others.into_iter().take(row.len() - target.len()));
        let primary = target
            .iter()
            .position(|&node| partition.primary == Some(node));
        if let Some(at) = primary.filter(|_| target.first() != row.first()) {
            // The preferred primary has no replica yet, so the current primary stays.
            target[..=at].rotate_right(1);
        }
        target
    }
}
