//! Lets an application declare that it enforces `min_in_sync`. The state machine then tracks eligible replicas.

use clusterkit_core::command::Command;
use clusterkit_core::level::ELIGIBLE_REPLICAS;

use crate::error::NodeError;
use crate::node::ClusterKit;

impl ClusterKit {
    /// Declares that the application neither acknowledges nor exposes a write while fewer members of its partition are in
    /// sync than [`min_in_sync`](crate::Options::min_in_sync). `clusterkit-replica` does so by itself.
    ///
    /// A replica whose failure takes a partition below that minimum then has every acknowledged write. If the remaining
    /// replicas lose their data, it takes over without a [`PartitionLost`](crate::PartitionLost). The status reports
    /// partitions below the minimum as unavailable. The declaration holds for the whole cluster, and cannot be withdrawn.
    ///
    /// Waits until the cluster has reached feature level 5.
    ///
    /// # Errors
    /// [`NodeError::Propose`] when Raft has no quorum: call it again.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn enforce_min_in_sync(&self) -> Result<(), NodeError> {
        let mut view = self.log_view();
        while view.state.feature_level() < ELIGIBLE_REPLICAS {
            view = self.log_changed(view.version).await;
        }
        if !view.state.enforces_min_in_sync() {
            let at = self.wall();
            self.inner()
                .propose(Command::EnforceMinInSync { at })
                .await?;
        }
        Ok(())
    }
}
