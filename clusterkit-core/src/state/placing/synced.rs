//! The reports that a joining node, or a member that was behind, has finished copying a partition.
//! `moves.rs` then switches the move.

use super::moves::what;
use crate::event::{ChangeReason, ChangeStage, Role};
use crate::id::{Epoch, PartitionId, RaftId, StageId};
use crate::partition::Stage;
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::replay::ALARMS;

impl ClusterState {
    pub(in crate::state) fn synced(
        &mut self,
        node: RaftId,
        stages: &[(PartitionId, StageId)],
        change: &mut Change,
    ) {
        for &(id, stage) in stages {
            planted!(AcceptLateAnswer => let stage = self.partition(id).and_then(|partition|
                partition.stage_of(node)).unwrap_or(stage));
            let open = self
                .partition(id)
                .is_some_and(|partition| partition.is_syncing(node, stage));
            if !open || !self.is_live(node) {
                change.refused.push((id, stage));
                continue;
            }
            let partition = &mut self.partitions[id.index()];
            if let Stage::Syncing(migration) = &mut partition.stage {
                for joining in &mut migration.joining {
                    joining.synced |= joining.node == node && joining.stage == stage;
                }
            }
            let before = partition.behind.len();
            partition
                .behind
                .retain(|b| !(b.node == node && b.stage == Some(stage)));
            if partition.behind.len() != before {
                // The member may become primary again, which the last plan could not consider.
                self.primaries_outdated = true;
                let primary = partition.primary;
                let what = what(
                    ChangeStage::Switched,
                    stage,
                    Role::Replica,
                    ChangeReason::NodeJoin,
                    primary,
                );
                change.emit_partition(id, partition, node, what);
                // A slow replica that the partition can spare stays outside the ISR, so the
                // topology does not change.
                let stays_behind = self.leave_isr_if_bypassed(id, node, change);
                change.published |= !stays_behind;
            }
        }
    }

    /// Applies reports about replicas that a primary has admitted: see
    /// [`crate::command::Command::Admitted`].
    pub(in crate::state) fn admitted(
        &mut self,
        node: RaftId,
        stages: &[(PartitionId, StageId, Epoch)],
        change: &mut Change,
    ) {
        for &(id, stage, epoch) in stages {
            let open = self
                .partition(id)
                .filter(|partition| partition.is_syncing(node, stage));
            let current = open.map_or(epoch, |partition| partition.epoch);
            planted!(AdmissionOutlivesPrimary => let current = epoch);
            if current == epoch {
                self.synced(node, &[(id, stage)], change);
                continue;
            }
            change.refused.push((id, stage));
            let is_repeated = self.feature_level >= ALARMS
                && open.is_some_and(|partition| partition.has_synced(node, stage));
            if self.is_live(node) && !is_repeated {
                // The current primary knows of the admission only if the report was applied before
                // its epoch began, so the node must sync again.
                let partition = self.partitions[id.index()].clone();
                self.copy_again(id, partition, node, change);
            }
        }
    }
}
