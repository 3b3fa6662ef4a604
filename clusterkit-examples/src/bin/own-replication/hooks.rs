//! All hooks. The first one moves and deletes data; the others only inform, and show what they
//! receive.

use async_trait::async_trait;
use clusterkit::event::{
    ChangeStage, Event, NodeJoined, NodeLeft, NodeRejoined, PartitionLost, RebalanceCompleted,
    RebalanceStarted,
};
use clusterkit::hooks::{EventsMissed, HealthChange, HookResult, PartitionChange, Subscriber};
use tracing::{error, info, warn};

use crate::replication::Service;

#[async_trait]
impl Subscriber for Service {
    /// The cluster waits for `Ok`, and calls this hook again after an error.
    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        if !change.local {
            return Ok(());
        }
        match change.stage {
            ChangeStage::Syncing => self.copy(&change).await?,
            // Writes run under `guard`, so they have ended, and every replica has them.
            ChangeStage::Releasing => {}
            // `OwnerLayer` follows the topology by itself.
            ChangeStage::Switched => {}
            ChangeStage::Cleanup | ChangeStage::Reverted => {
                self.storage.delete(change.partition).await?;
            }
        }
        Ok(())
    }

    /// Deletes nothing: `Cleanup` follows for stale replicas, and `Syncing` for those that are
    /// behind.
    async fn on_node_rejoin(&self, rejoined: Event<NodeRejoined>) -> HookResult {
        info!(node = %rejoined.node.id, offline = ?rejoined.offline_for(), "node rejoined");
        Ok(())
    }

    async fn on_node_join(&self, joined: Event<NodeJoined>) -> HookResult {
        info!(node = %joined.node.id, nodes = joined.cluster_size, "node joined");
        Ok(())
    }

    async fn on_node_leave(&self, left: Event<NodeLeft>) -> HookResult {
        info!(node = %left.node.id, reason = ?left.reason, "node left");
        Ok(())
    }

    async fn on_rebalance_start(&self, started: Event<RebalanceStarted>) -> HookResult {
        info!(partitions = started.partitions_to_move, "rebalance started");
        Ok(())
    }

    async fn on_rebalance_complete(&self, completed: Event<RebalanceCompleted>) -> HookResult {
        info!(partitions = completed.partitions_moved, "rebalance ended");
        Ok(())
    }

    async fn on_health_change(&self, health: Event<HealthChange>) -> HookResult {
        info!(status = ?health.status, unhealthy = health.unhealthy, "health changed");
        Ok(())
    }

    async fn on_partition_lost(&self, lost: Event<PartitionLost>) -> HookResult {
        error!(partition = %lost.partition, "the last in-sync replica is lost: restore it from a \
            backup");
        Ok(())
    }

    async fn on_events_missed(&self, missed: EventsMissed) -> HookResult {
        warn!(?missed, "events about nodes were dropped");
        Ok(())
    }
}
