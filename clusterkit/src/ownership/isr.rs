//! What an application reports about in-sync replica sets (ISR): lost replicas and unreachable
//! ones.

use clusterkit_base::clock::Clock as _;
use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{Epoch, LogIndex, PartitionId, RaftId};
use clusterkit_core::member::Input;

use crate::error::NodeError;
use crate::ownership::lease::OwnershipManager;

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

    /// Reports that this node's replicas of `partitions` are lost. Returns the log index of the
    /// report.
    pub(crate) async fn report_lost(
        &self,
        partitions: &[PartitionId],
    ) -> Result<LogIndex, NodeError> {
        // Only the report for delegated partitions has to wait for promised deadlines, so the other
        // partitions are reported separately.
        let (delegated, others): (Vec<_>, Vec<_>) = partitions
            .iter()
            .partition(|partition| self.guards.is_delegated(**partition));
        if delegated.is_empty() || others.is_empty() {
            return self.propose_lost(partitions).await;
        }
        let (first, second) =
            tokio::try_join!(self.propose_lost(&delegated), self.propose_lost(&others))?;
        Ok(first.max(second))
    }

    async fn propose_lost(&self, partitions: &[PartitionId]) -> Result<LogIndex, NodeError> {
        let control = self.raft.control();
        let by = control.raft_id();
        let mut view = control.view();
        loop {
            let copies = partitions.iter().filter_map(|&id| {
                let partition = view.state.partition(id)?;
                Some((id, partition.epoch, by))
            });
            let copies: Vec<_> = copies.collect();
            let lost = Vec::from_iter(copies.iter().map(|&(id, epoch, _)| (id, epoch)));
            self.member.tell(Input::Lost(lost.clone())).await;
            // Wait before the report. After the report, this wait would hold the fence back, and so
            // delay every new owner in the cluster.
            self.outlast_promises(&lost).await;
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
