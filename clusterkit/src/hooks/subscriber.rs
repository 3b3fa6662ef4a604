//! The trait behind hooks, which an application can implement instead of passing closures.
//!
//! `clusterkit_core::hooks` decides when and how often the methods are called; the payloads are in
//! `payload`.

use async_trait::async_trait;
use clusterkit_core::event::{
    Event, NodeJoined, NodeLeft, NodeRejoined, PartitionLost, RebalanceCompleted, RebalanceStarted,
};
use clusterkit_core::hooks::{EventsMissed, HookKind};

use super::HookResult;
use super::payload::{HealthChange, PartitionChange};

/// Receives committed events. By default, every method does nothing.
///
/// # Ordering
/// Calls about one partition never overlap, and follow the order of the Raft log. The same holds
/// for the calls about nodes and the cluster. A call of [`Self::on_node_rejoin`] ends before any
/// later call about a partition of that node begins. On the returning node itself, it ends before
/// any later call about any partition begins.
///
/// # Errors
/// An error or a panic is logged and counted. Only [`Self::on_partition_change`] is retried.
#[async_trait]
pub trait Subscriber: Send + Sync + 'static {
    /// Returns whether the method for `hook` does anything. If not, the node does not call it. A
    /// subscriber that does not handle [`HookKind::PartitionChange`] has nothing to copy, so its
    /// node is in sync at once. The result must be constant.
    fn handles(&self, hook: HookKind) -> bool {
        let _ = hook;
        true
    }

    /// Returns whether [`Self::on_partition_change`] needs more than the changes that this node has
    /// to acknowledge.
    #[doc(hidden)] // for clusterkit-replica
    fn observes_partitions(&self) -> bool {
        true
    }

    /// Returns whether the application copies and deletes data as the calls of
    /// [`Self::on_partition_change`] direct, rather than by a protocol with rules of its own.
    #[doc(hidden)] // for clusterkit-replica and the agent
    fn moves_data(&self) -> bool {
        self.handles(HookKind::PartitionChange)
    }

    /// A partition entered another stage or changed its primary.
    ///
    /// The result is an acknowledgement when [`PartitionChange::local`] is set and the stage
    /// requires one:
    ///
    /// - `Ok` to [`ChangeStage::Syncing`]: this node has every write of the partition. For a long
    ///   copy, the application can acknowledge later ([`PartitionChange::later`]).
    /// - `Ok` to [`ChangeStage::Releasing`]: the work of this node as primary has ended. The node
    ///   calls the method after all work under [`ClusterKit::guard`](crate::ClusterKit::guard) and
    ///   [`run_while_owned`](crate::ClusterKit::run_while_owned), so an application without other
    ///   work just returns.
    /// - `Ok` to [`ChangeStage::Cleanup`] and [`ChangeStage::Reverted`]: this node has deleted its
    ///   replica.
    ///
    /// After an error or a panic, the node retries while the stage is open, with a backoff from 100
    /// ms to 5 s, plus jitter.
    ///
    /// # Cancel safety
    /// The future of a local `Syncing` or `Releasing` is dropped when its stage ends first: the
    /// change was cancelled or timed out, or this node was marked down. The application may keep or
    /// delete the data that it has copied; a later stage begins with a new call. Other futures are
    /// dropped only at shutdown.
    ///
    /// [`ChangeStage::Syncing`]: clusterkit_core::event::ChangeStage::Syncing
    /// [`ChangeStage::Releasing`]: clusterkit_core::event::ChangeStage::Releasing
    /// [`ChangeStage::Cleanup`]: clusterkit_core::event::ChangeStage::Cleanup
    /// [`ChangeStage::Reverted`]: clusterkit_core::event::ChangeStage::Reverted
    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        let _ = change;
        Ok(())
    }

    /// A node has become active for the first time. The call times out after one minute, like all
    /// calls below.
    async fn on_node_join(&self, joined: Event<NodeJoined>) -> HookResult {
        let _ = joined;
        Ok(())
    }

    /// A known node has returned.
    async fn on_node_rejoin(&self, rejoined: Event<NodeRejoined>) -> HookResult {
        let _ = rejoined;
        Ok(())
    }

    /// A node was marked down or has left.
    async fn on_node_leave(&self, left: Event<NodeLeft>) -> HookResult {
        let _ = left;
        Ok(())
    }

    /// A rebalance has started.
    async fn on_rebalance_start(&self, started: Event<RebalanceStarted>) -> HookResult {
        let _ = started;
        Ok(())
    }

    /// A rebalance has ended.
    async fn on_rebalance_complete(&self, completed: Event<RebalanceCompleted>) -> HookResult {
        let _ = completed;
        Ok(())
    }

    /// The health of the cluster changed.
    async fn on_health_change(&self, change: Event<HealthChange>) -> HookResult {
        let _ = change;
        Ok(())
    }

    /// The last in-sync replica of a partition is permanently lost, and acknowledged writes may be
    /// lost with it. The partition continues with the stale replica on
    /// [`recovered_from`](PartitionLost::recovered_from), or starts empty.
    async fn on_partition_lost(&self, lost: Event<PartitionLost>) -> HookResult {
        let _ = lost;
        Ok(())
    }

    /// Events about nodes or the cluster were dropped before their hooks could be called on this
    /// node. Changes of partitions are not lost: [`Self::on_partition_change`] is called with the
    /// current state of each partition concerned.
    async fn on_events_missed(&self, missed: EventsMissed) -> HookResult {
        let _ = missed;
        Ok(())
    }
}
