//! Operator commands about load. `planning/balancer.rs` takes the samples.

use std::sync::Arc;

use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{NodeId, PartitionId};
use clusterkit_core::load::Balancing;
use clusterkit_core::load::rules::manual_step;

use crate::admin::Admin;
use crate::error::NodeError;

impl Admin<'_> {
    /// Sets how the cluster balances by load: a [`BalanceMode`](crate::load::BalanceMode), or all
    /// settings. From then on, [`Options::balance`](crate::Options::balance) is ignored.
    ///
    /// # Errors
    /// [`NodeError`] when a setting is outside its limits, or a node is too old.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn set_balancing(self, balancing: impl Into<Balancing>) -> Result<(), NodeError> {
        let setting = self
            .node
            .inner
            .balancer
            .set_balancing(balancing.into(), self.operator);
        Ok(setting.await.map(drop)?)
    }

    /// Starts to make `to` the primary of `partition`. If `to` has no replica of the partition, the
    /// current primary's replica moves to it. For an hour, neither a plan nor the balancer moves
    /// the partition, except to repair or drain it.
    ///
    /// # Errors
    /// [`NodeError`] when there is no such node, when it cannot take the partition, or while other
    /// moves are in progress.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn move_partition(
        self,
        partition: PartitionId,
        to: &NodeId,
    ) -> Result<(), NodeError> {
        let inner = &self.node.inner;
        inner.raft.control().read_barrier().await?;
        let to = inner.planner.find(to)?.raft_id;
        let state = Arc::clone(&inner.view().state);
        let step = manual_step(&state, partition, None, to).map_err(ProposeError::Rejected)?;
        if let Some(step) = step {
            let command = state.load_plan(vec![step], inner.clock.wall());
            inner.raft.propose_for(self.operator, command).await?;
        }
        Ok(())
    }
}
