//! What an application reports about in-sync replica sets (ISR): lost replicas, unreachable ones, and that it enforces
//! `min_in_sync`, after which the state machine tracks eligible replicas.

use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{Epoch, LogIndex, PartitionId, RaftId};
use clusterkit_core::level::ELIGIBLE_REPLICAS;
use clusterkit_core::member::Input;

use crate::error::NodeError;
use crate::node::ClusterKit;
use crate::ownership::lease::OwnershipManager;

impl ClusterKit {
    /// Declares that the application neither acknowledges nor exposes a write while fewer members of its partition are
    /// in sync than [`min_in_sync`](crate::Options::min_in_sync). `clusterkit-replica` does so by itself.
    ///
    /// A replica whose failure takes a partition below that minimum then has every acknowledged write. If the remaining
    /// replicas lose their data, it takes over without a [`PartitionLost`](crate::PartitionLost). The status reports
    /// partitions below the minimum as unavailable. The declaration holds for the whole cluster, and cannot be
    /// withdrawn.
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
                .raft
                .propose(Command::EnforceMinInSync { at })
                .await?;
        }
        Ok(())
    }
}

impl OwnershipManager {
    /// Reports replicas that this node, their primary, cannot reach.
    pub(crate) async fn report_unreached(
        &self,
        copies: Vec<(PartitionId, Epoch, RaftId)>,
    ) -> Result<LogIndex, NodeError> {
        let report = Command::Lagging {
            reporter: self.raft.control().raft_id(),
            incarnation: self.local.spec.incarnation,
            copies,
            lost: false,
            at: self.clock.wall(),
        };
        Ok(self.raft.propose(report).await?.index)
    }

    /// Reports that this node's replicas of `partitions` are lost. Returns the log index of the report.
    pub(crate) async fn report_lost(
        &self,
        partitions: &[PartitionId],
    ) -> Result<LogIndex, NodeError> {
        let control = self.raft.control();
        let by = control.raft_id();
        let mut view = control.view();
        loop {
            let copies = partitions.iter().filter_map(|&id| {
                let partition = view.state.partition(id)?;
                Some((id, partition.epoch, by))
            });
            let copies: Vec<_> = copies.collect();
            let lost = copies.iter().map(|&(id, epoch, _)| (id, epoch));
            self.member.tell(Input::Lost(lost.collect())).await;
            let report = Command::Lagging {
                reporter: by,
                incarnation: self.local.spec.incarnation,
                copies,
                lost: true,
                at: self.clock.wall(),
            };
            match self.raft.propose(report).await {
                Ok(applied) => return Ok(applied.index),
                // This node has not applied the whole log yet.
                Err(ProposeError::Rejected(Rejected::StaleReport { .. })) => {
                    view = control.changed(view.version).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
