//! Sets all replicas aside at the start, if they are from another cluster, or from a history that the cluster has lost.
//!
//! Two histories use the same positions for different entries, so `replication/salvage.rs` cannot tell them apart.

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit::alarm::AlarmKind;
use clusterkit::{ClusterKit, PartitionId};

use crate::engine::Engine;
use crate::machine::chunks::Chunks;
use crate::machine::pages::Purpose;
use crate::persist::aside::{ADVICE, set_aside};
use crate::persist::restore::{apply_tail, expect_empty};
use crate::persist::writer::Disk;
use crate::protocol::ReplicaState;
use crate::store::StoreError;

impl Engine {
    /// After an error, the node must not run.
    pub(super) async fn set_foreign_data_aside(
        &self,
        node: &ClusterKit,
        disk: &Disk,
        replicas: &mut BTreeMap<PartitionId, ReplicaState>,
    ) -> Result<(), StoreError> {
        let (directory, count) = (disk.directory(), node.topology().partition_count());
        let has_diverged = directory.open(ClusterKit::DIVERGED_FILE)?.is_some();
        let is_other_cluster = disk.cluster().as_deref() != Some(&node.cluster().id);
        let what = if is_other_cluster {
            self.machine
                .call_store(move |machine| expect_empty(machine, (0..count).map(PartitionId)))
                .await?;
            "the data of another cluster"
        } else if has_diverged {
            "writes that the cluster may have lost"
        } else {
            return Ok(());
        };
        let mut discarded = Vec::new();
        for (&partition, replica) in &mut *replicas {
            let is_discarded = is_other_cluster || !holds(node, partition);
            discarded.extend(is_discarded.then_some(partition));
            if self.machine.is_damaged(partition) {
                continue;
            }
            let (directory, mut taken) = (Arc::clone(directory), std::mem::take(replica));
            let writing = self.machine.call_store(move |machine| {
                // After a crash, the last acknowledged writes are in the tail.
                if is_discarded {
                    apply_tail(machine, partition, &mut taken)?;
                }
                if taken.last_write().is_some() {
                    let chunks = Chunks::new(machine.snapshot(
                        partition,
                        Purpose::Backup,
                        Some(count),
                        &[],
                    ))?;
                    set_aside(
                        &*directory,
                        partition,
                        taken.applied(),
                        taken.time(),
                        chunks,
                    )?;
                }
                Ok(taken)
            });
            *replica = writing
                .await
                .map_err(|error| format!("cannot set {what} aside: {error}"))?;
            if replica.last_write().is_some() {
                let text = format!("{} had {what}: {ADVICE}", node.node_id());
                node.raise_alarm(AlarmKind::DataLoss, &text, 0);
            }
        }
        // After the deletion, no restart would raise the alarm again.
        node.alarm_committed(AlarmKind::DataLoss).await;
        if has_diverged {
            // A replica that stayed could catch up from an equal position of the other history.
            disk.discard(&discarded).await?;
            for partition in &discarded {
                replicas.remove(partition);
            }
            directory.remove(ClusterKit::DIVERGED_FILE)?;
            directory.sync()?;
        }
        Ok(())
    }
}

/// Returns whether the cluster counts on the replica that `node` has of `partition`.
fn holds(node: &ClusterKit, partition: PartitionId) -> bool {
    let state = &node.log_view().state;
    let found = state
        .partition(partition)
        .zip(state.node_by_id(node.node_id().as_str()));
    found.is_some_and(|(record, me)| record.is_in_sync(me.raft_id) || record.is_behind(me.raft_id))
}
