//! Compacts the WAL on a thread of its own, so that writes do not wait for it.
//!
//! The compacted file gets a snapshot of one partition after the other, and meanwhile every new record too. A snapshot
//! discards what the file has of its partition, so the entries after it are then submitted again. The file replaces the
//! WAL when it has all partitions.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use clusterkit::{PartitionId, UnixMillis, describe};

use crate::engine::tasks::run_on_thread;
use crate::engine::{Engine, LocalPartition};
use crate::machine::adapter::AnyStore;
use crate::machine::pages::Purpose;
use crate::persist::record::{Change, Layout, encode};
use crate::persist::wal::SYNC_BYTES;
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::store::{PAGE_BYTES, Snapshot, StoreError};

/// A durable store is asked to fsync if the WAL would otherwise keep more of a partition's log, in bytes.
const UNSYNCED_MAX_BYTES: usize = 64 << 10;

/// The shortest pause between two calls of [`Store::reclaim_space`](crate::Store::reclaim_space).
const RECLAIM_PAUSE: Duration = Duration::from_secs(1);

const CANCELLED: &str = "the compaction was cancelled";

/// Where the log of a partition starts in the compacted file, and the data that no store has kept.
struct Start {
    position: Position,
    time: UnixMillis,
    layout: Layout,
    /// Whether the stores of all states have kept their data.
    is_all_kept: bool,
    snapshot: Option<Box<dyn Snapshot>>,
}

impl Engine {
    /// Runs each compaction that the writer asks for.
    pub(crate) async fn compact_when_due(self: Arc<Self>, disk: Arc<Disk>) {
        let (execution, shared) = (self.execution, Arc::clone(&disk));
        let compacting = async move {
            loop {
                shared.compaction_due.notified().await;
                shared.end_compaction(self.compact(&shared).await);
            }
        };
        let ended = run_on_thread::<()>(execution, "clusterkit-compaction", compacting).await;
        disk.end_compaction(ended.map(|()| false).map_err(StoreError::from));
    }

    /// Lets the store compact its own files while the disk is full, for at most half of the time.
    pub(crate) async fn reclaim_when_full(self: Arc<Self>, disk: Arc<Disk>) {
        let mut has_warned = false;
        loop {
            disk.space_needed.notified().await;
            let begun = self.now();
            let reclaim =
                |it: &Arc<Self>| it.machine.stores().try_for_each(AnyStore::reclaim_space);
            let reclaimed = self.call_store(reclaim).await;
            if let (Err(error), false) = (&reclaimed, has_warned) {
                tracing::warn!(%error, "the store could not reclaim the space of deleted data; retrying");
            }
            has_warned = reclaimed.is_err();
            tokio::time::sleep(self.now().saturating_since(begun).max(RECLAIM_PAUSE)).await;
        }
    }

    /// Runs one compaction. Returns whether it is complete.
    async fn compact(self: &Arc<Self>, disk: &Disk) -> Result<bool, StoreError> {
        disk.begin_compaction()?;
        if let Err(error) = self.fill_compacted(disk).await {
            disk.wal().cancel_compaction(&describe(&*error))?;
        }
        let is_complete = disk.wal().finish_compaction()?;
        disk.latency().await;
        Ok(is_complete)
    }

    async fn fill_compacted(self: &Arc<Self>, disk: &Disk) -> Result<(), StoreError> {
        let (mut starts, mut unsynced) = (Vec::new(), 0);
        for partition in self.partitions() {
            let copied = self.copy_partition(disk, partition, &mut unsynced).await;
            let seq = copied.map_err(|it| format!("no snapshot of partition {partition}: {it}"))?;
            starts.push((partition, seq));
        }
        // Until the entries in a snapshot are committed, followers may need them from the current file.
        loop {
            let measured = disk.measured.notified();
            starts.retain(|&(partition, seq)| {
                self.peek(partition, |local| local.replica.is_applied_uncommitted(seq))
                    == Some(true)
            });
            if starts.is_empty() || !disk.wal().is_compacting() {
                break;
            }
            measured.await;
        }
        self.write_checkpoints();
        self.flushed().await?;
        Ok(disk.wal().sync_compacted()?)
    }

    /// Gives the compacted file all that it needs of `partition`. Returns the last entry in the snapshot.
    async fn copy_partition(
        self: &Arc<Self>,
        disk: &Disk,
        partition: PartitionId,
        unsynced: &mut usize,
    ) -> Result<u64, StoreError> {
        let locks = self.locks(partition)?;
        let _replacing = locks.replacing.lock().await;
        let data = locks.data.read().await;
        let start = unless_panic(|| self.choose_start(disk, partition));
        drop(data);
        let written = match start {
            Ok(Some(start)) => write_start(disk, partition, start, unsynced).await,
            Ok(None) => return Ok(0),
            Err(error) => Err(error),
        };
        self.update(partition, |local| {
            if let Ok(seq) = written {
                local.replica.persist_again_after(seq);
                disk.submit(partition, &mut local.replica, None);
            }
            local.replica.retain_log_after(None);
        });
        written
    }

    /// Chooses the start of `partition`, and retains its log from there on. Returns `None` for an empty replica.
    fn choose_start(
        self: &Arc<Self>,
        disk: &Disk,
        partition: PartitionId,
    ) -> Result<Option<Start>, StoreError> {
        let state = self.update(partition, |local| {
            if local.replica.quorum().is_some() {
                let quorum = Change::Quorum(partition, local.replica.quorum());
                disk.submit(partition, &mut local.replica, Some(quorum));
            }
            (local.replica.last() != Position::START).then_some(local.is_restoring)
        });
        match state.flatten() {
            None => return Ok(None),
            Some(true) => return Err("the store has failed".into()),
            Some(false) => {}
        }
        let (mut kept, mut states, mut starts) = (Vec::new(), Vec::new(), Vec::new());
        for (index, state) in self.machine.used() {
            if let Some((position, start)) = self.find_kept(&*state.store, partition)? {
                kept.push((state.name.clone(), position));
                states.push(index);
                starts.push(start);
            }
        }
        let retain = |local: &mut LocalPartition| {
            let applied = local.replica.applied();
            local.replica.retain_log_after(Some(applied.seq));
            (applied, local.replica.time())
        };
        let start = |(pages_at, time)| Start {
            position: starts.into_iter().min().unwrap_or(pages_at),
            time,
            is_all_kept: states.len() == self.machine.used().count(),
            layout: Layout { pages_at, kept },
            snapshot: (pages_at != Position::START)
                .then(|| self.snapshot(partition, Purpose::Compaction, &states)),
        };
        Ok(self.between_operations(partition, retain, start))
    }

    /// Returns the position that `store` has kept, and that after which it needs the log. `None`: it needs a snapshot.
    fn find_kept(
        self: &Arc<Self>,
        store: &dyn AnyStore,
        partition: PartitionId,
    ) -> Result<Option<(Position, Position)>, StoreError> {
        if let Some(found) = self.retain_for(store, partition, UNSYNCED_MAX_BYTES) {
            return Ok(Some(found));
        }
        store.sync(partition)?;
        if let Some(found) = self.retain_for(store, partition, usize::MAX) {
            return Ok(Some(found));
        }
        // A no-op may have pushed `kept` out of the log, and the next operation brings it back. Until then, a snapshot of
        // such a store could be larger than memory.
        if store.keeps_snapshots() {
            let kept = self.between_operations(partition, |_| (), |()| store.kept(partition));
            let is_behind = self.peek(partition, |it| it.replica.last() > it.replica.applied());
            if kept.flatten().is_some() && is_behind == Some(true) {
                return Err("the position of the store is not in the log yet".into());
            }
        }
        Ok(None)
    }

    /// As [`Self::find_kept`], if the log that `store` needs has at most `max_bytes`. Retains that log.
    fn retain_for(
        self: &Arc<Self>,
        store: &dyn AnyStore,
        partition: PartitionId,
        max_bytes: usize,
    ) -> Option<(Position, Position)> {
        let kept = self.between_operations(partition, |_| (), |()| store.kept(partition))??;
        let start = self.peek(partition, |local| {
            let replica = &mut local.replica;
            let is_usable = replica.log_contains(kept) && kept <= replica.applied();
            let start = if is_usable && replica.applied_bytes_after(kept.seq) <= max_bytes {
                kept
            } else if self.has_level() && store.ends_at(partition, kept) {
                // The later entries are no-ops, or belong to other states.
                replica.applied()
            } else {
                return None;
            };
            replica.retain_log_after(Some(start.seq));
            Some(start)
        });
        Some((kept, start??))
    }
}

/// Reads the snapshot of `start`, and writes it to the compacted file. Returns its last entry.
async fn write_start(
    disk: &Disk,
    partition: PartitionId,
    mut start: Start,
    unsynced: &mut usize,
) -> Result<u64, StoreError> {
    let (position, mut pages) = (start.position, Vec::new());
    if let Some(mut snapshot) = start.snapshot {
        while let Some(page) = unless_panic(|| snapshot.next_page(PAGE_BYTES))? {
            pages.push(page);
        }
    }
    if start.is_all_kept && pages.is_empty() {
        // Earlier builds can read this form.
        start.layout.pages_at = position;
    }
    let at = (partition, position, start.time);
    let change = Change::snapshot(at, start.layout, pages, Change::Again);
    let mut left = change.size();
    if !disk.space().can_compact(partition, left) {
        return Err(format!("the disk has no space for its {left} bytes").into());
    }
    disk.space().snapshotted(partition, left);
    let writing = async {
        let mut frame = disk.wal().reserve(&encode(&[change])?)?.ok_or(CANCELLED)?;
        while let written @ 1.. = frame.write_chunk()? {
            disk.record_copied(written.min(left));
            left = left.saturating_sub(written);
            *unsynced += written;
            if *unsynced >= SYNC_BYTES {
                *unsynced = 0;
                disk.wal().sync_compacted()?;
            }
            disk.latency().await;
            // A cancellation point.
            tokio::task::yield_now().await;
            if !disk.wal().is_compacting() {
                return Err(StoreError::from(CANCELLED));
            }
        }
        Ok(position.seq)
    };
    let written = writing.await;
    disk.record_copied(left);
    written
}

/// A panic of the application must not end the thread.
fn unless_panic<T>(call: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| Err("the application panicked".into()))
}
