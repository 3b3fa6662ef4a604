//! [`Compactor`]: compacts the WAL on a thread of its own, so that writes do not wait for it.
//!
//! The compacted file gets a snapshot of one partition after the other, and meanwhile every new
//! record too. A snapshot supersedes all earlier records of its partition in that file, so the
//! entries after the snapshot are then submitted again. The file replaces the WAL when it has all
//! partitions. `persist::compacted` writes the file.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::id::PartitionId;
use clusterkit_base::tasks::run_on_thread;

use crate::host::Host;
use crate::machine::Machine;
use crate::machine::adapter::AnyStore;
use crate::machine::pages::{Purpose, UnreadableSnapshot};
use crate::partitions::Partitions;
use crate::partitions::local::LocalPartition;
use crate::persist::compacted::{Start, unless_panic};
use crate::persist::record::{Change, Layout};
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::store::StoreError;
use crate::store::buffer::WriteBuffer;

/// A durable store is asked to fsync if the WAL would otherwise have to keep more than this many
/// bytes of a partition's log.
const UNSYNCED_MAX_BYTES: usize = 64 << 10;

/// The resubmitted entries of several partitions are batched into one record, up to this size in
/// bytes. The compaction cannot write during the fsync of a record, so a separate record for each
/// partition would delay it by one fsync per partition.
const STAGED_MAX_BYTES: usize = 256 << 10;

/// A routine compaction rests after each stretch of work. All replicas compact at about the same
/// time, and writes would queue up behind their use of processors and disks.
const WORK_PERIOD: Duration = Duration::from_millis(5);
const REST_PERIOD: Duration = Duration::from_millis(50);

/// The shortest pause between two calls of [`Store::reclaim_space`](crate::Store::reclaim_space).
const RECLAIM_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Compactor {
    machine: Arc<Machine>,
    disk: Arc<Disk>,
    host: Arc<Host>,
    partitions: Arc<Partitions>,
}

impl Compactor {
    pub(crate) fn new(
        machine: &Arc<Machine>,
        disk: &Arc<Disk>,
        host: &Arc<Host>,
        partitions: &Arc<Partitions>,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine: Arc::clone(machine),
            disk: Arc::clone(disk),
            host: Arc::clone(host),
            partitions: Arc::clone(partitions),
        })
    }

    /// Runs each compaction that the writer asks for.
    pub(crate) async fn compact_when_due(self: Arc<Self>) {
        let execution = self.host.execution;
        let disk = Arc::clone(&self.disk);
        let compacting = async move {
            loop {
                self.disk.compaction_due().await;
                let is_complete = self.disk.compact(self.fill_compacted()).await;
                self.disk.end_compaction(is_complete);
            }
        };
        let ended = run_on_thread::<()>(execution, "clusterkit-compaction", compacting).await;
        disk.end_compaction(ended.map(|()| false).map_err(StoreError::from));
    }

    /// Lets the store compact its own files while the disk is full, for at most half of the time.
    pub(crate) async fn reclaim_when_full(self: Arc<Self>) {
        let mut has_warned = false;
        loop {
            self.disk.space_needed().await;
            self.partitions.request_flush();
            let begun = self.host.now();
            let reclaim =
                |machine: &Machine| machine.stores().try_for_each(AnyStore::reclaim_space);
            let reclaimed = self.machine.call_store(reclaim).await;
            if let (Err(error), false) = (&reclaimed, has_warned) {
                tracing::warn!(%error, "the store could not reclaim the space of deleted data; \
                    retrying");
            }
            has_warned = reclaimed.is_err();
            tokio::time::sleep(self.host.now().saturating_since(begun).max(RECLAIM_PAUSE)).await;
        }
    }

    async fn fill_compacted(&self) -> Result<(), StoreError> {
        let mut starts = Vec::new();
        let mut unsynced = 0;
        let mut staged = 0;
        let mut rested_at = self.host.now();
        for partition in self.partitions.ids() {
            if self.host.now() >= rested_at + WORK_PERIOD
                && self.disk.space().is_compaction_routine()
            {
                tokio::time::sleep(REST_PERIOD).await;
                rested_at = self.host.now();
            }
            let copied = self
                .copy_partition(partition, &mut unsynced, &mut staged)
                .await;
            if copied
                .as_ref()
                .is_err_and(|error| error.is::<UnreadableSnapshot>())
            {
                self.host.warn(
                    "the application cannot read its own snapshot back, so the WAL grows and \
                     backups fail: the log output has the reason",
                );
            }
            let seq =
                copied.map_err(|error| format!("no snapshot of partition {partition}: {error}"))?;
            starts.push((partition, seq));
            if staged >= STAGED_MAX_BYTES {
                staged = 0;
                self.disk.wake();
            }
        }
        self.disk.wake();
        // Until the entries in a snapshot are committed, followers may need them from the current
        // file.
        loop {
            let measured = self.disk.measured();
            starts.retain(|&(partition, seq)| {
                self.partitions
                    .peek(partition, |local| local.replica.is_applied_uncommitted(seq))
                    == Some(true)
            });
            if starts.is_empty() || !self.disk.is_compacting() {
                break;
            }
            measured.await;
        }
        self.partitions.write_checkpoints();
        self.partitions.flushed().await
    }

    /// Gives the compacted file everything that it needs of `partition`. Returns the sequence
    /// number of the last entry in the snapshot. Increases `staged` by the size of the entries that
    /// now wait for the writer.
    async fn copy_partition(
        &self,
        partition: PartitionId,
        unsynced: &mut usize,
        staged: &mut usize,
    ) -> Result<u64, StoreError> {
        let locks = self.partitions.locks(partition)?;
        let _replacing = locks.replacing.lock().await;
        let data = locks.data.read().await;
        let lagging = unless_panic(|| Ok(self.retain_for_buffers(partition)));
        drop(data);
        // Flush without holding the lock, so that operations do not wait for the flush.
        let flushing = async {
            for buffer in lagging? {
                self.partitions.flush_buffer(buffer, partition).await?;
            }
            Ok(())
        };
        let flushed = flushing.await;
        let data = locks.data.read().await;
        let start = flushed.and_then(|()| unless_panic(|| self.choose_start(partition)));
        drop(data);
        let written = match start {
            Ok(Some(start)) => self.disk.write_start(partition, start, unsynced).await,
            Ok(None) => {
                self.partitions
                    .peek(partition, |local| local.replica.retain_log_after(None));
                return Ok(0);
            }
            Err(error) => Err(error),
        };
        self.partitions.update(partition, |local| {
            if let Ok(seq) = written {
                let bytes = local.replica.persist_again_after(seq);
                self.disk.stage(partition, &mut local.replica, None);
                *staged += bytes;
                self.disk.space().resubmitted(bytes);
                if let Some(write) = local.replica.last_known_write() {
                    self.disk.stage(
                        partition,
                        &mut local.replica,
                        Some(Change::LastWrite(partition, write)),
                    );
                }
            }
            local.replica.retain_log_after(None);
        });
        written
    }

    /// Returns the write buffers that hold too much unflushed data of `partition`, and retains the
    /// log that will be needed after their flush.
    fn retain_for_buffers(&self, partition: PartitionId) -> Vec<&dyn WriteBuffer> {
        let lagging = Vec::from_iter(self.machine.stores().filter_map(|store| {
            let buffer = store.write_buffer()?;
            let retained = self.retain_for(store, partition, UNSYNCED_MAX_BYTES);
            if retained.is_none() {
                Some(buffer)
            } else {
                None
            }
        }));
        if !lagging.is_empty() {
            self.partitions.peek(partition, |local| {
                local
                    .replica
                    .retain_log_after(Some(local.replica.log_base().seq))
            });
        }
        lagging
    }

    /// Chooses where `partition` starts in the compacted file, and retains its log from there on.
    /// Returns `None` for an empty replica.
    fn choose_start(&self, partition: PartitionId) -> Result<Option<Start>, StoreError> {
        let state = self.partitions.update(partition, |local| {
            if local.replica.quorum().is_some() {
                let quorum = Change::Quorum(partition, local.replica.quorum());
                self.disk.stage(partition, &mut local.replica, Some(quorum));
            }
            if local.replica.last() != Position::START {
                Some(local.condition().is_complete())
            } else {
                None
            }
        });
        match state.flatten() {
            None => return Ok(None),
            Some(false) => return Err("the store has failed".into()),
            Some(true) => {}
        }
        let mut kept = Vec::new();
        let mut states = Vec::new();
        let mut starts = Vec::new();
        for (index, state) in self.machine.used_in(partition) {
            if let Some((position, start)) = self.find_kept(&*state.store, partition)? {
                kept.push((state.name.clone(), position));
                states.push(index);
                starts.push(start);
            }
        }
        let purpose = if self.disk.space().is_last() {
            Purpose::Shutdown
        } else {
            Purpose::Compaction
        };
        // A shutdown keeps the tail of the log, because a node that has stopped earlier would
        // otherwise need a snapshot. But an entry that an operator has skipped must leave the log.
        let keeps_tail = purpose == Purpose::Shutdown && self.machine.skipped.is_empty();
        let retain = |local: &mut LocalPartition| {
            let applied = local.replica.applied();
            let first = if keeps_tail {
                local.replica.log_base()
            } else {
                applied
            };
            local.replica.retain_log_after(Some(first.seq));
            (first, applied, local.replica.time())
        };
        let start = |(first, pages_at, time)| Start {
            position: starts.into_iter().fold(first, Position::min),
            time,
            is_all_kept: states.len() == self.machine.used_in(partition).count(),
            layout: Layout { pages_at, kept },
            snapshot: (pages_at != Position::START)
                .then(|| self.partitions.snapshot(partition, purpose, &states)),
        };
        Ok(self.partitions.between_operations(partition, retain, start))
    }

    /// Returns the position that `store` has made durable, and the position after which it needs
    /// the log. Returns `None` if the store needs a snapshot instead.
    fn find_kept(
        &self,
        store: &dyn AnyStore,
        partition: PartitionId,
    ) -> Result<Option<(Position, Position)>, StoreError> {
        let partitions = &self.partitions;
        let mut max_bytes = UNSYNCED_MAX_BYTES;
        if self.disk.space().is_last() {
            store.sync(partition)?;
            max_bytes = 0;
        } else if store.write_buffer().is_some() {
            // The write buffer was flushed a moment ago, so accept any amount of log.
            max_bytes = usize::MAX;
        }
        if let Some(found) = self.retain_for(store, partition, max_bytes) {
            return Ok(Some(found));
        }
        store.sync(partition)?;
        if let Some(found) = self.retain_for(store, partition, usize::MAX) {
            return Ok(Some(found));
        }
        // A no-op may have pushed `kept` out of the log, and the next operation brings it back.
        // Until then, a snapshot of such a store could be larger than memory.
        if store.keeps_snapshots() {
            let kept = partitions.between_operations(partition, |_| (), |()| store.kept(partition));
            let is_behind = partitions.peek(partition, |local| {
                local.replica.last() > local.replica.applied()
            });
            if kept.transpose()?.flatten().is_some() && is_behind == Some(true) {
                return Err("the position of the store is not in the log yet".into());
            }
        }
        Ok(None)
    }

    /// Like [`Self::find_kept`], but only if the log that `store` needs has at most `max_bytes`.
    /// Retains that log.
    fn retain_for(
        &self,
        store: &dyn AnyStore,
        partition: PartitionId,
        max_bytes: usize,
    ) -> Option<(Position, Position)> {
        let kept = self.partitions.between_operations(
            partition,
            |_| (),
            |()| store.kept(partition).ok().flatten(),
        )??;
        let start = self.partitions.peek(partition, |local| {
            let replica = &mut local.replica;
            let is_usable = replica.log_contains(kept) && kept <= replica.applied();
            let start = if is_usable && replica.applied_bytes_after(kept.seq) <= max_bytes {
                kept
            } else if store.ends_at(partition, kept) {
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
