//! [`Replication::discard`]: the only way to replace or delete the data of a replica. Its
//! [`Reason`] decides whether the data is set aside first, and whether that is an alarm.
//! `partitions::install` then changes the WAL and the store.
//!
//! The content of another cluster's WAL is never loaded as replicas: `engine::foreign` sets it
//! aside first.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit::internal::LocalFinding;

use crate::net::envelope::{Request, Response};
use crate::partitions::Partitions;
use crate::partitions::fetched::FetchedSnapshot;
use crate::persist::aside::{ADVICE, Aside};
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::replication::Replication;
use crate::store::StoreError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The backoff after a replica could not be set aside. Each attempt may write most of the replica.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

const CANNOT_SET_ASIDE: &str =
    "a replica that has diverged could not be set aside: add space, or move the files aside-* away";

/// Why the data of a replica is given up.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reason {
    /// The partition no longer needs a replica on this node.
    MovedAway,
    /// This replica is outside the ISR, and cannot catch up from the primary's log.
    CatchUp,
    /// This replica is to be the primary, and another member has a newer log.
    Reconciliation,
    /// This replica has halted or drifted, and an in-sync peer has applied more of the same log.
    Skip,
    /// The state of this replica differs from the primary's.
    Diverged,
    /// An operator restores a backup.
    Restore,
    /// An operator restores a backup, but the store may still reject the snapshot, and the old data
    /// must then be brought back.
    UncheckedRestore,
    /// The node has left a history that the cluster has lost.
    LostHistory,
}

/// A replica whose data may now be discarded. It stays as it is until it is replaced or deleted
/// through this value.
#[must_use]
pub(crate) struct Discarded<'a> {
    partitions: &'a Arc<Partitions>,
    partition: PartitionId,
    /// The file that has the data during an unchecked restore.
    safety_copy: Option<String>,
}

impl Discarded<'_> {
    /// Replaces the replica by `data`, if `is_due` still holds under its lock. Once that has begun,
    /// dropping the future does not stop it.
    pub(crate) async fn replace(
        &self,
        data: FetchedSnapshot,
        is_due: impl FnOnce(&ReplicaState) -> bool,
    ) -> Result<(), StoreError> {
        self.partitions
            .install_snapshot(self.partition, data, is_due)
            .await
    }

    /// As [`Self::replace`], but leaves the replica empty.
    pub(crate) async fn delete(&self, is_due: impl FnOnce() -> bool) -> Result<(), StoreError> {
        self.replace(FetchedSnapshot::default(), |_| is_due()).await
    }

    /// Deletes what [`Reason::UncheckedRestore`] has set aside.
    pub(crate) async fn remove_safety_copy(self) {
        self.partitions.remove_aside(self.safety_copy).await;
    }
}

impl Replication {
    /// Gives up the data of `partition` on this node, after saving what `reason` requires. After an
    /// error, the data must be kept.
    pub(crate) async fn discard(
        &self,
        partition: PartitionId,
        reason: Reason,
    ) -> Result<Discarded<'_>, StoreError> {
        let partitions = &self.partitions;
        let has = |write: fn(&ReplicaState) -> Option<Position>| {
            partitions
                .peek(partition, |local| write(&local.replica))
                .flatten()
                .is_some()
        };
        let mut safety_copy = None;
        match reason {
            // The cluster may have continued without writes that this replica has.
            Reason::MovedAway | Reason::CatchUp => self.salvage(partition).await?,
            // By log matching, the replacement has every acknowledged write of this replica.
            Reason::Reconciliation | Reason::Skip => {}
            // The replica has the same log as the primary, but the primary may be the one whose
            // state is wrong.
            Reason::Diverged => {
                let saved = partitions.set_aside(partition, Aside::Diverged).await;
                saved.inspect_err(|_| self.host.warn(CANNOT_SET_ASIDE))?;
            }
            // The operator has asked to overwrite the data.
            Reason::Restore => {}
            // The safety copy goes to a file, because a crash would lose a copy in memory.
            Reason::UncheckedRestore => {
                if has(ReplicaState::last_write) {
                    safety_copy = partitions.set_aside(partition, Aside::Unique).await?;
                }
            }
            // No primary can tell what is lost, and the node has raised the alarm already.
            Reason::LostHistory => {
                if has(ReplicaState::last_logged_write) {
                    partitions.set_aside_with_tail(partition).await?;
                }
            }
        }
        Ok(Discarded {
            partitions,
            partition,
            safety_copy,
        })
    }

    /// Sets the replica aside, with an alarm, if it has committed writes that the cluster may have
    /// lost.
    async fn salvage(&self, partition: PartitionId) -> Result<(), StoreError> {
        let node = self.host.node();
        let loss = self.host.view().last_loss(partition);
        let takeover = self.host.view().last_takeover(partition);
        let last_write = self.partitions.peek(partition, |local| {
            // Without a loss, an uncommitted write that the primary lacks was never acknowledged.
            let is_before_loss =
                |write: &Position| loss.is_some_and(|loss| write.epoch < loss.epoch);
            let replica = &local.replica;
            let applied = match replica.last_write() {
                // A snapshot may end with the no-op entry of a primary that was alone, which its
                // successor lacks.
                Some(write) if Some(write.epoch) < takeover && !is_before_loss(&write) => {
                    replica.last_known_write()
                }
                write => write,
            };
            let write = replica
                .last_logged_write()
                .filter(is_before_loss)
                .or(applied);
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
                tracing::error!(%partition, %position, file, "set a replica aside whose writes \
                    the cluster may have lost");
                String::from(ADVICE)
            }
            Ok(None) => String::from("it has no WAL, and discards them"),
            Err(error) => format!(
                "its replicas stay out of sync until it can set them aside ({}): add space, or \
                 move the files aside-* away",
                describe(&**error)
            ),
        };
        let text = format!(
            "{} had writes that the cluster may have lost: {outcome}",
            node.node_id()
        );
        let alarm = LocalFinding::alarm(AlarmKind::DataLoss, text, 0);
        self.host.handle().report("discarded writes", [alarm]);
        self.host
            .handle()
            .alarm_committed(AlarmKind::DataLoss)
            .await;
        if saved.is_err() {
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        saved.map(drop)
    }

    /// Sets the replica aside if its unapplied entries may be lost writes, and returns once a
    /// primary may truncate the log of `partition`. After an error, the log must be kept.
    pub(super) async fn salvage_tail(&self, partition: PartitionId) -> Result<(), StoreError> {
        let has_tail = self.partitions.peek(partition, |local| {
            local.replica.unapplied().next().is_some()
        });
        if has_tail == Some(true) && self.host.view().last_loss(partition).is_some() {
            self.salvage(partition).await?;
        }
        Ok(())
    }

    /// Returns whether the history of `partition` lacks the write at `position`, or may lack it
    /// after a known loss.
    async fn may_be_lost(
        &self,
        partition: PartitionId,
        position: Position,
    ) -> Result<bool, StoreError> {
        let view = self.host.view();
        let is_overwritten = view
            .last_restore()
            .is_some_and(|restore| position.epoch < restore.epoch);
        if is_overwritten || self.host.awaits_restore() {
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
