//! The label that this node keeps in the program's store, and lost copies.
//!
//! With the label, the node checks whether the store still has the data that the cluster expects.
//! `clusterkit_core::store` defines it; `clusterkit_core::state` decides what happens if it does not
//! fit.

use std::io;

use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::control::{ControlPlane, ProposeError};
use clusterkit_core::id::{Epoch, LogIndex, PartitionId, RaftId};
use clusterkit_core::member::Input;
use clusterkit_core::store::{Label, StoreSpec};
use clusterkit_raft::storage::Identity;

use crate::config::options::Settings;
use crate::error::{NodeError, StartError};
use crate::member::inner::Inner;

/// Renews the label in the program's store for the process of `identity`. Returns the description
/// of the store for the cluster, or `None` if the program has set no store.
pub(crate) async fn renew(
    settings: &Settings,
    identity: &Identity,
) -> Result<Option<StoreSpec>, StartError> {
    let Some(store) = settings.store.clone() else {
        return Ok(None);
    };
    let (disk, start) = (identity.disk, identity.incarnation.count);
    let renewed = settings.environment.execution.run(move || {
        let found = store.read_label().map_err(|error| ("read", error))?;
        // A text that no node has written counts as no label.
        let found = found.and_then(|text| text.parse().ok());
        let label = Label::next(found, disk, start);
        let written = store.write_label(&label.to_string());
        written.map_err(|error| ("written", error))?;
        Ok::<_, (&'static str, io::Error)>(label.spec())
    });
    let failed = |doing, source| StartError::Store { doing, source };
    match renewed.await {
        Ok(Ok(spec)) => Ok(Some(spec)),
        Ok(Err((doing, error))) => Err(failed(doing, Box::new(error))),
        Err(panicked) => Err(failed("renewed", panicked.into())),
    }
}

impl Inner {
    /// Reports copies on other members that this node does not reach as their primary.
    pub(crate) async fn report_unreached(
        &self,
        copies: Vec<(PartitionId, Epoch, RaftId)>,
    ) -> Result<LogIndex, NodeError> {
        let report = Command::Lagging {
            reporter: self.member_control().raft_id(),
            incarnation: self.spec.incarnation,
            copies,
            lost: false,
            at: self.clock.wall(),
        };
        Ok(self.propose(report).await?.index)
    }

    /// Reports to the cluster that the copies of `partitions` on this node are lost. Returns the index of
    /// the report in the log.
    pub(crate) async fn report_lost(
        &self,
        partitions: &[PartitionId],
    ) -> Result<LogIndex, NodeError> {
        let control = self.member_control();
        let by = control.raft_id();
        let mut view = control.view();
        loop {
            let copies = partitions.iter().filter_map(|&id| {
                let partition = view.state.partition(id)?;
                Some((id, partition.epoch, by))
            });
            let copies: Vec<_> = copies.collect();
            let lost = copies.iter().map(|&(id, epoch, _)| (id, epoch));
            self.tell_member(Input::Lost(lost.collect())).await;
            let report = Command::Lagging {
                reporter: by,
                incarnation: self.spec.incarnation,
                copies,
                lost: true,
                at: self.clock.wall(),
            };
            match self.propose(report).await {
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
