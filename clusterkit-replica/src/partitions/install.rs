//! Replaces a replica by a snapshot, or deletes it: [`Partitions::add_page`] collects the pages,
//! and [`Partitions::install_snapshot`] switches to them atomically.
//!
//! The WAL changes before the store. After a crash, the store gets the pages again: from the WAL,
//! or from a spool file if it keeps snapshots (`persist::spool`).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use clusterkit::id::PartitionId;
use tokio::sync::oneshot;

use crate::machine::pages::{Purpose, is_unlogged};
use crate::machine::{Machine, MissingState};
use crate::partitions::Partitions;
use crate::partitions::fetched::FetchedSnapshot;
use crate::partitions::local::LocalPartition;
use crate::persist::record::{Change, Layout};
use crate::persist::spool::Spool;
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::store::StoreError;

/// The backoff after the store has rejected a snapshot. Each attempt writes the whole snapshot to
/// the disk.
const RESTORE_BACKOFF: Duration = Duration::from_secs(2);

pub(crate) const NOT_NEEDED: &str = "the replica is no longer needed";

impl Partitions {
    /// Adds the next page to `data`, whose position is already set. After an error, `data` must be
    /// discarded.
    pub(crate) async fn add_page(
        &self,
        partition: PartitionId,
        data: &mut FetchedSnapshot,
        page: Bytes,
    ) -> Result<(), StoreError> {
        let state = self.machine.state_of(&page).inspect_err(|error| {
            if error.is::<MissingState>() {
                self.machine.fail(error.to_string());
            }
        });
        let keeper = state?.filter(|index| self.machine.states[*index].store.keeps_snapshots());
        let Some((disk, keeper)) = self.disk.as_ref().zip(keeper) else {
            if is_unlogged(&page) {
                data.unlogged.push(page);
            } else {
                data.pages.push(page);
            }
            return Ok(());
        };
        data.spooled.insert(keeper);
        let spools = Arc::clone(disk.spools());
        let spool = data.spool.take();
        let position = data.position;
        let adding = self.machine.call_store(move |_| {
            let mut spool = spool.map_or_else(|| spools.create(partition, position), Ok)?;
            spool.add_page(page)?;
            Ok(spool)
        });
        data.spool = Some(adding.await?);
        Ok(())
    }

    /// Completes `data` after its last page.
    pub(crate) async fn finish_pages(
        &self,
        mut data: FetchedSnapshot,
    ) -> Result<FetchedSnapshot, StoreError> {
        if let Some(mut spool) = data.spool.take() {
            let finishing = self
                .machine
                .call_store(move |_| Ok(spool.finish().map(|()| spool)?));
            data.spool = Some(finishing.await?);
        }
        Ok(data)
    }

    /// Copies the data of this replica into a snapshot that is labelled with `position`. Also
    /// returns the position at which the copy was taken.
    pub(crate) async fn copy_replica(
        self: &Arc<Self>,
        partition: PartitionId,
        position: Position,
    ) -> Result<(FetchedSnapshot, Position), StoreError> {
        let snapshot = self
            .open_snapshot(partition, Purpose::Backup, (), |_| Ok(()))
            .await?;
        let mut copy = FetchedSnapshot::empty_at(position, snapshot.time);
        let mut chunks = snapshot.chunks;
        let mut page = BytesMut::new();
        loop {
            let chunk;
            (chunk, chunks) = self
                .machine
                .call_store(move |_| Ok((chunks.next_chunk()?, chunks)))
                .await?;
            page.extend_from_slice(&chunk.bytes);
            if chunk.ends_page {
                self.add_page(partition, &mut copy, page.split().freeze())
                    .await?;
            }
            if chunk.is_last {
                return Ok((self.finish_pages(copy).await?, snapshot.position));
            }
        }
    }

    /// Replaces the replica of `partition` by `data`, if `is_due` still holds. Only
    /// `replication::discard` calls it.
    pub(crate) async fn install_snapshot(
        self: &Arc<Self>,
        partition: PartitionId,
        mut data: FetchedSnapshot,
        is_due: impl FnOnce(&ReplicaState) -> bool,
    ) -> Result<(), StoreError> {
        let locks = self.locks(partition)?;
        let replacing = Arc::clone(&locks.replacing).lock_owned().await;
        let exclusive = Arc::clone(&locks.data).write_owned().await;
        let begun = self.update(partition, |local| {
            if is_due(&local.replica) {
                self.reset_to_snapshot(partition, local, &mut data);
                Some(())
            } else {
                None
            }
        });
        begun.flatten().ok_or(NOT_NEEDED)?;
        let partitions = Arc::clone(self);
        let (done, result) = oneshot::channel();
        self.host.tasks.spawn(async move {
            let restored = partitions.restore_snapshot(partition, data).await;
            drop((exclusive, replacing));
            drop(done.send(restored));
        });
        let restored = result.await?;
        if let Err(error) = &restored {
            tracing::warn!(%partition, %error, "could not restore a snapshot; retrying in \
                {RESTORE_BACKOFF:?}");
            tokio::time::sleep(RESTORE_BACKOFF).await;
        }
        restored
    }

    /// Resets the log to the snapshot `data`, and submits the snapshot to the WAL. The store does
    /// not have the snapshot yet.
    fn reset_to_snapshot(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
        data: &mut FetchedSnapshot,
    ) {
        local.set_restoring(true);
        local.upgraded = None;
        local.torn_by = None;
        if data.keeps_log {
            local.replica.skip_to(data.position);
        } else {
            local.replica.reset_to(data.position);
        }
        local.replica.advance_time(data.time);
        local
            .replica
            .merge_entries(data.position, std::mem::take(&mut data.entries));
        let Some(disk) = &self.disk else { return };
        data.spool.iter_mut().for_each(Spool::retain);
        let name = |state: &usize| self.machine.states[*state].name.clone();
        let layout = Layout {
            pages_at: data.position,
            kept: data
                .spooled
                .iter()
                .map(|state| (name(state), data.position))
                .collect(),
        };
        let change = Change::snapshot(
            partition,
            data.position,
            data.time,
            layout,
            data.pages.clone(),
            Change::Data,
        );
        disk.submit(partition, &mut local.replica, Some(change));
    }

    /// Restores `data` into the store, once the WAL has switched to that snapshot.
    async fn restore_snapshot(
        &self,
        partition: PartitionId,
        mut data: FetchedSnapshot,
    ) -> Result<(), StoreError> {
        self.flushed().await?;
        let spool = data.spool.take().map(|spool| Arc::new(Mutex::new(spool)));
        let restored = self.fill(partition, data, spool.as_ref()).await;
        self.update(partition, |local| match restored {
            Ok(()) => local.set_restoring(false),
            // Reset the replica to empty, because pages that the application cannot read would
            // prevent its next start.
            Err(_) => self.reset_to_snapshot(partition, local, &mut FetchedSnapshot::default()),
        });
        if restored.is_err() {
            self.flushed().await?;
        }
        if let Some(Ok(spool)) = spool.and_then(Arc::into_inner).map(Mutex::into_inner) {
            let deleting = self.machine.call_store(|_| {
                spool.delete();
                Ok(())
            });
            deleting.await?;
        }
        restored
    }

    /// Replaces the data of `partition` in the stores by the pages of `data`, and by those in
    /// `spool`.
    async fn fill(
        &self,
        partition: PartitionId,
        data: FetchedSnapshot,
        spool: Option<&Arc<Mutex<Spool>>>,
    ) -> Result<(), StoreError> {
        let position = data.position;
        self.machine
            .call_store(move |machine| machine.clear(partition, position))
            .await?;
        for page in data.pages.into_iter().chain(data.unlogged) {
            let _filling = self.filling.lock().await;
            self.machine
                .call_store(move |machine| machine.restore(partition, &page))
                .await?;
        }
        let Some(spool) = spool else { return Ok(()) };
        // One call for each page, so that a shutdown need not wait for all of them.
        loop {
            let spool = Arc::clone(spool);
            let restored = self.machine.call_store(move |machine| {
                let page = spool.lock().map_err(|_| "a read panicked")?.next_page()?;
                page.map(|page| machine.restore(partition, &page))
                    .transpose()
            });
            if restored.await?.is_none() {
                break;
            }
        }
        for state in data.spooled {
            let keep = move |machine: &Machine| {
                let store = &machine.states[state].store;
                store.keep_snapshot(partition, position)
            };
            self.machine.call_store(keep).await?;
        }
        Ok(())
    }

    /// Returns whether a replica with a full disk is still needed, because `partition` has too few
    /// in-sync replicas with free space to continue without it.
    fn is_needed(&self, partition: PartitionId) -> bool {
        let view = self.host.view();
        let (_, with_space) = view.full_replicas(partition);
        with_space < view.min_in_sync()
    }

    pub(crate) fn has_space_for_entries(&self, partition: PartitionId, bytes: usize) -> bool {
        self.disk.as_ref().is_none_or(|disk| {
            let accepts = |is_needed| disk.space().accepts_entries(bytes, is_needed);
            accepts(false) || accepts(self.is_needed(partition))
        })
    }

    /// Returns whether the disk has space for `bytes` of `data`, and claims it until `data` is
    /// installed or dropped.
    pub(crate) fn claim_space(
        &self,
        partition: PartitionId,
        data: &mut FetchedSnapshot,
        bytes: usize,
    ) -> bool {
        let disk = self.disk.as_ref();
        data.claim = disk.map(|disk| disk.space().claim_snapshot(partition, bytes));
        self.has_space_for_snapshot(partition, bytes)
    }

    pub(crate) fn has_space_for_snapshot(&self, partition: PartitionId, bytes: usize) -> bool {
        let is_needed = self.is_needed(partition);
        let disk = self.disk.as_ref();
        disk.is_none_or(|disk| disk.space().accepts_snapshot(partition, bytes, is_needed))
    }
}
