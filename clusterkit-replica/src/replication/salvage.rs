//! The check before a replica is replaced or deleted: if it has committed writes that the cluster has lost, they are set
//! aside first, with an alarm.

use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::{PartitionId, describe};
use clusterkit_core::level::ALARMS;

use crate::net::envelope::{Request, Response};
use crate::persist::aside::ADVICE;
use crate::position::Position;
use crate::replication::Replication;
use crate::store::StoreError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The backoff after a replica could not be set aside. Each attempt may write most of it.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

impl Replication {
    /// Returns once the replica of `partition` may be discarded. After an error, it must stay.
    pub(crate) async fn salvage(&self, partition: PartitionId) -> Result<(), StoreError> {
        let node = self.host.node();
        let loss = self.host.view().last_loss(partition);
        let last_write = self.partitions.peek(partition, |local| {
            // Without a loss, an uncommitted write that the primary lacks was never acknowledged.
            let is_before_loss =
                |write: &Position| loss.is_some_and(|loss| write.epoch < loss.epoch);
            let write = local
                .replica
                .last_logged_write()
                .filter(is_before_loss)
                .or_else(|| local.replica.last_write());
            write.filter(|write| write.has_primary() && !local.condition().needs_snapshot())
        });
        let Some(position) = last_write.flatten() else {
            return Ok(());
        };
        if !self.may_be_lost(partition, position).await? {
            return Ok(());
        }
        let saved = self.partitions.set_aside_with_tail(partition).await;
        let outcome = match &saved {
            Ok(Some(file)) => {
                tracing::error!(%partition, %position, file, "set a replica aside whose writes the cluster may have lost");
                String::from(ADVICE)
            }
            Ok(None) => String::from("it has no WAL, and discards them"),
            Err(error) => format!(
                "its replicas stay out of sync until it can set them aside ({}): add space, or move the files aside-* away",
                describe(&**error)
            ),
        };
        let text = format!(
            "{} had writes that the cluster may have lost: {outcome}",
            node.node_id()
        );
        self.host.raise_alarm(AlarmKind::DataLoss, &text, 0);
        self.host.alarm_committed(AlarmKind::DataLoss).await;
        if saved.is_err() {
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        saved.map(drop)
    }

    /// Returns once a primary may truncate the log of `partition`. After an error, it must stay.
    pub(super) async fn salvage_tail(&self, partition: PartitionId) -> Result<(), StoreError> {
        let has_tail = self.partitions.peek(partition, |local| {
            local.replica.unapplied().next().is_some()
        });
        if has_tail == Some(true) && self.host.view().last_loss(partition).is_some() {
            self.salvage(partition).await?;
        }
        Ok(())
    }

    /// Returns whether the history of `partition` lacks the write at `position`, or may lack it after a known loss.
    async fn may_be_lost(
        &self,
        partition: PartitionId,
        position: Position,
    ) -> Result<bool, StoreError> {
        let view = self.host.view();
        let is_overwritten = view
            .last_restore()
            .is_some_and(|restore| position.epoch < restore.epoch);
        if !view.has_level(ALARMS) || is_overwritten || self.host.awaits_restore() {
            return Ok(false);
        }
        let record = view
            .partition(partition)
            .ok_or("there is no such partition")?;
        let primary = record.primary().ok_or("the partition has no primary")?;
        let request = Request::HasPassed(partition, record.epoch(), position);
        // Thousands of replicas may be due at once.
        let _slot = self.fetch_slot().await?;
        match self
            .peers
            .request(primary, &request, REQUEST_TIMEOUT)
            .await?
        {
            Response::HasPassed(Some(has_passed)) => Ok(!has_passed),
            Response::HasPassed(None) => Ok(view
                .last_loss(partition)
                .is_some_and(|loss| position.epoch < loss.epoch)),
            other => Err(format!("unexpected response: {other:?}").into()),
        }
    }
}
