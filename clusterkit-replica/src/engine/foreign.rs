//! Sets all replicas aside at the start, if they are from another cluster, or from a history that
//! the cluster has lost.
//!
//! Two histories use the same positions for different entries, so `replication/discard.rs` cannot
//! tell them apart. A replica of the lost history moves to epoch 0, which no primary has. Then no
//! log continues that replica, and every other replica counts as newer, but it still serves a
//! partition that has no other replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit::alarm::AlarmKind;
use clusterkit::id::PartitionId;
use clusterkit::internal::LocalFinding;

use crate::engine::Engine;
use crate::host::DIVERGED_FILE;
use crate::machine::chunks::Chunks;
use crate::machine::pages::Purpose;
use crate::partitions::fetched::FetchedSnapshot;
use crate::persist::aside::{ADVICE, Aside, set_aside};
use crate::persist::restore::{apply_tail, expect_empty};
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::replication::discard::Reason;
use crate::store::StoreError;

impl Engine {
    /// Sets `replicas` aside if the WAL is from another cluster. After an error, the node must not
    /// run.
    pub(super) async fn set_other_cluster_aside(
        &self,
        disk: &Arc<Disk>,
        replicas: &mut BTreeMap<PartitionId, ReplicaState>,
    ) -> Result<(), StoreError> {
        let node = self.host.node();
        if disk.cluster().as_deref() == Some(&node.cluster().id) {
            return Ok(());
        }
        let count = node.topology().partition_count();
        self.machine
            .call_store(move |machine| expect_empty(machine, (0..count).map(PartitionId)))
            .await?;
        for (partition, mut replica) in std::mem::take(replicas) {
            if replica.last_logged_write().is_none() {
                continue;
            }
            let disk = Arc::clone(disk);
            let writing = self.machine.call_store(move |machine| {
                // After a crash, the last acknowledged writes are in the tail.
                apply_tail(machine, &disk, partition, &mut replica)?;
                let chunks = Chunks::new(machine.snapshot(partition, Purpose::Aside, count, &[]))?;
                set_aside(
                    &**disk.directory(),
                    partition,
                    replica.applied(),
                    replica.time(),
                    chunks,
                    Aside::Unique,
                )
            });
            writing.await.map_err(|error| {
                format!("cannot set the data of another cluster aside: {error}")
            })?;
            let text = format!(
                "{} had the data of another cluster: {ADVICE}",
                node.node_id()
            );
            let alarm = LocalFinding::alarm(AlarmKind::DataLoss, text, 0);
            self.host.handle().report("foreign data", [alarm]);
        }
        // Wait until the alarm is committed, because no restart would raise it again after the data
        // is deleted.
        self.host
            .handle()
            .alarm_committed(AlarmKind::DataLoss)
            .await;
        Ok(())
    }

    /// Sets the replicas aside if the node has left a lost history, and has raised the alarm for
    /// it. Call this before any peer or hook sees the replicas. After an error, the node must not
    /// run.
    pub(super) async fn set_lost_history_aside(&self, disk: &Disk) -> Result<(), StoreError> {
        let directory = disk.directory();
        if directory.open(DIVERGED_FILE)?.is_none() {
            return Ok(());
        }
        for partition in self.partitions.ids() {
            // An error for a damaged replica is ignored, because only a snapshot can replace that
            // replica anyway.
            if let Err(error) = self.move_to_epoch_zero(partition).await
                && !self.machine.is_damaged(partition)
            {
                return Err(format!(
                    "cannot set partition {partition} aside, whose writes the cluster may have \
                     lost: {error}"
                )
                .into());
            }
        }
        directory.remove(DIVERGED_FILE)?;
        Ok(directory.sync()?)
    }

    async fn move_to_epoch_zero(&self, partition: PartitionId) -> Result<(), StoreError> {
        let partitions = &self.partitions;
        let found = partitions.peek(partition, |local| {
            (local.replica.last(), local.replica.last_logged_write())
        });
        // The replica may be empty, or an earlier start has moved it.
        let Some((last, write)) = found.filter(|(last, _)| last.has_primary()) else {
            return Ok(());
        };
        let discarded = self
            .replication
            .discard(partition, Reason::LostHistory)
            .await?;
        let mut copy = FetchedSnapshot::default();
        if write.is_some() {
            let position = Position {
                seq: last.seq,
                ..Position::START
            };
            (copy, _) = partitions.copy_replica(partition, position).await?;
        }
        discarded.replace(copy, |_| true).await
    }
}
