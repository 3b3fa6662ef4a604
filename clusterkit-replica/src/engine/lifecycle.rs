//! Starts an engine: restores its stores from the WAL, starts the node, and spawns the tasks of all
//! parts. Stops it on request, or when its storage fails.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use clusterkit::Options;
use clusterkit::error::StartError;
use clusterkit::id::PartitionId;
use clusterkit::options::Volatile;

use crate::compaction::Compactor;
use crate::engine::Engine;
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::machine::Machine;
use crate::partitions::local::LocalPartition;
use crate::persist::restore::{expect_empty, restore};
use crate::persist::wal::FILE;
use crate::persist::writer::Disk;
use crate::protocol::condition::Flaw;
use crate::protocol::{Mark, ReplicaState};
use crate::store::StoreError;
use crate::store::buffer::WriteBuffer;
use clusterkit_core::collections::CollectTree as _;

impl Engine {
    pub(crate) async fn start(options: Options, machine: Machine) -> Result<Arc<Self>, Error> {
        let settings = options.validate_for_start().map_err(StartError::Config)?;
        settings.check_directory()?;
        let directory = settings.directory();
        let execution = settings.execution();
        let path = directory.path();
        let storage_error = |source: StoreError| StartError::Storage { path, source };
        let partitions = (0..settings.partitions()).map(PartitionId);
        // The WAL is opened before the node starts, because the start may bootstrap a cluster or
        // replace a member.
        let opened = execution.run(move || {
            machine.rely_on_wal();
            let check = |op: &[u8]| {
                machine
                    .check_operation(op)
                    .map_err(|error| error.to_string())
            };
            let (disk, indexed) = Disk::open(&directory, execution, &check)?;
            let unclean = disk.unclean_replicas();
            let replicas = match disk.cluster() {
                Some(_) => restore(&machine, &disk, indexed)?,
                None => expect_empty(&machine, partitions).map(|()| BTreeMap::new())?,
            };
            disk.load_suspects(&machine)?;
            if let Err(error) = disk.load_bases(&machine.bases) {
                tracing::warn!(%error, "could not read the file of bookmarks");
            }
            Ok((machine, disk, replicas, unclean))
        });
        let (machine, disk, mut replicas, unclean) =
            match opened.await.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(opened) => opened,
                Err(error) => return Err(storage_error(error).into()),
            };
        let disk = Arc::new(disk);
        let options = options.store(disk.label()).lasting_file(FILE.into());
        let engine = Arc::new(Self::new(machine, Some(Arc::clone(&disk)), execution));
        engine.start_node(options).await?;
        engine.replication.report_unreadable();
        if let Err(error) = engine.set_other_cluster_aside(&disk, &mut replicas).await {
            engine.host.handle().stop_without_leaving().await;
            disk.close();
            return Err(storage_error(error).into());
        }
        disk.claim(&engine.host.node().cluster().id)
            .await
            .map_err(storage_error)?;
        let is_unclean = |partition| {
            unclean
                .as_ref()
                .is_none_or(|unclean| unclean.contains(&partition))
        };
        engine.begin(replicas, is_unclean).await
    }

    pub(crate) async fn start_in_memory(
        options: Options,
        machine: Machine,
    ) -> Result<Arc<Self>, Error> {
        let settings = options.validate_for_start().map_err(StartError::Config)?;
        let execution = settings.execution();
        let engine = Arc::new(Self::new(machine, None, execution));
        engine.start_node(options.store(Volatile)).await?;
        engine.begin(BTreeMap::new(), |_| false).await
    }

    /// Runs the engine on its node, which has just started, with the `replicas` from the WAL.
    async fn begin(
        self: Arc<Self>,
        replicas: BTreeMap<PartitionId, ReplicaState>,
        is_unclean: impl Fn(PartitionId) -> bool,
    ) -> Result<Arc<Self>, Error> {
        let loaded = self.partitions.load(replicas).await;
        loaded.map_err(Error::Store)?;
        for partition in self
            .partitions
            .ids()
            .filter(|partition| is_unclean(*partition))
        {
            self.partitions
                .peek(partition, |local| local.replica.mark_unclean());
        }
        self.host.metrics.sample(&self.machine);
        self.host.node().register_metrics(self.host.metrics.all());
        if self.machine.is_blocking() {
            self.host.spawn(
                "apply_batches",
                Arc::clone(&self.partitions).apply_batches(),
            );
        }
        if self.partitions.applies_in_parallel() {
            let adding = Arc::clone(&self.partitions).add_threads();
            self.host.spawn_with_messages("add_threads", adding);
        }
        if let Some(disk) = &self.disk {
            self.host
                .spawn("write_wal", Arc::clone(&self).write_wal(Arc::clone(disk)));
            if let Err(source) = self.set_lost_history_aside(disk).await {
                self.host.handle().stop_without_leaving().await;
                self.shutdown().await;
                let path = disk.directory().path();
                return Err(StartError::Storage { path, source }.into());
            }
        }
        self.host.open();
        self.monitor.start_watchdog().map_err(StartError::Runtime)?;
        self.spawn_tasks();
        Ok(self)
    }

    /// The engine's own tasks keep all parts alive until [`Self::shutdown`].
    fn spawn_tasks(self: &Arc<Self>) {
        let owner = Arc::clone(&self.host).own_message_tasks();
        self.host.tasks.spawn(owner);
        let buffer_bytes = self
            .machine
            .write_buffers()
            .map(WriteBuffer::capacity)
            .sum();
        if buffer_bytes > 0 {
            self.host.spawn(
                "flush_buffers",
                Arc::clone(&self.partitions).flush_buffers(),
            );
        }
        if let Some(disk) = &self.disk {
            disk.space().set_buffer_capacity(buffer_bytes);
            disk.space().set_memory(self.machine.memory);
            let compactor = Compactor::new(&self.machine, disk, &self.host, &self.partitions);
            self.host.spawn(
                "compact_when_due",
                Arc::clone(&compactor).compact_when_due(),
            );
            self.host
                .spawn("reclaim_when_full", compactor.reclaim_when_full());
            let warning = Arc::clone(&self.monitor).show_damaged_wal(Arc::clone(disk));
            self.host.spawn("show_damaged_wal", warning);
        }
        self.host
            .spawn("watch_assignments", Arc::clone(self).watch_assignments());
        self.host.spawn_with_messages(
            "tick_primaries",
            Arc::clone(&self.replication).tick_primaries(),
        );
        self.host.spawn(
            "reconcile_logs",
            Arc::clone(&self.replication).reconcile_logs(),
        );
        self.host.spawn(
            "keep_checkpoints",
            Arc::clone(&self.partitions).keep_checkpoints(),
        );
        self.host.spawn(
            "delete_orphans",
            Arc::clone(&self.replication).delete_orphans(),
        );
        self.host
            .spawn("watch_peers", Arc::clone(self).watch_peers());
        self.host.spawn(
            "resolve_halts",
            Arc::clone(&self.replication).resolve_halts(self.disk.clone()),
        );
        self.host.spawn(
            "report_lost_replicas",
            Arc::clone(&self.monitor).report_lost_replicas(),
        );
        self.host
            .spawn("stop_when_failed", Arc::clone(self).stop_when_failed());
        self.host
            .spawn("submit_timers", Arc::clone(self).submit_timers());
        self.host
            .spawn("adopt_for_timers", Arc::clone(self).adopt_for_timers());
        self.host.spawn("expire_ids", Arc::clone(self).expire_ids());
        self.host.spawn(
            "scrub",
            Arc::clone(&self.backups).scrub(Arc::clone(&self.monitor), self.disk.clone()),
        );
        self.host
            .spawn("watch_time", Arc::clone(&self.partitions).watch_time());
        self.host
            .spawn("report_sizes", Arc::clone(&self.monitor).report_sizes());
        self.host
            .spawn("align_replicas", Arc::clone(&self.backups).align_replicas());
        self.host
            .spawn("rebuild_torn", Arc::clone(&self.partitions).rebuild_torn());
        self.host.spawn(
            "decide_suspects",
            Arc::clone(&self.backups).decide_suspects(),
        );
        self.host
            .spawn("decide_doubts", Arc::clone(&self.backups).decide_doubts());
        self.host
            .spawn("watch_refusals", Arc::clone(&self.backups).watch_refusals());
        self.host.spawn(
            "refill_histories",
            Arc::clone(&self.feeds).refill_histories(),
        );
        self.host
            .spawn("hand_over_bases", Arc::clone(&self.feeds).hand_over_bases());
    }

    /// Writes the WAL, and tells the replicas what is durable. Stops the node when the disk fails.
    async fn write_wal(self: Arc<Self>, disk: Arc<Disk>) {
        let partitions = Arc::clone(&self.partitions);
        let on_durable = move |marks: BTreeMap<PartitionId, Mark>| {
            let persisted = |local: &mut LocalPartition, mark| local.replica.handle_persisted(mark);
            partitions.update_each(marks.into_iter(), persisted);
        };
        let host = Arc::clone(&self.host);
        let calls = Arc::clone(&self.machine.calls);
        disk.write_changes(host, calls, on_durable).await;
        // Fail the writes that wait for an fsync which will never complete.
        self.partitions.update_all();
        self.host.handle().stop_without_leaving().await;
    }

    async fn stop_when_failed(self: Arc<Self>) {
        self.machine.failed().await;
        let error = self.machine.failure();
        tracing::error!(error, "the store has failed; stopping this node");
        // Fail the writes that would never be applied.
        self.partitions.update_all();
        self.host.handle().stop_without_leaving().await;
    }

    /// Returns the failure of the store or the WAL that has stopped the node, if there is one.
    pub(crate) fn check_storage(&self) -> io::Result<()> {
        if let Some(error) = self.machine.failure() {
            return Err(io::Error::other(format!("the store has failed: {error}")));
        }
        match self.disk.as_ref().and_then(|disk| disk.failure()) {
            Some(error) => Err(io::Error::other(format!("cannot write the WAL: {error}"))),
            None => Ok(()),
        }
    }

    /// Stops the node, flushes the WAL, and ends all tasks.
    pub(crate) async fn shutdown(&self) {
        self.host.node().shutdown().await;
        let flushing = async {
            self.host.end_message_tasks().await;
            self.replication.handlers_ended().await;
            self.partitions.write_checkpoints();
            self.disk.iter().for_each(|disk| disk.flush_answers());
            self.partitions.flushed().await
        };
        let flushed = tokio::time::timeout(WAIT_TIMEOUT, flushing).await;
        let flushed = flushed.unwrap_or_else(|timeout| Err(timeout.into()));
        if let Err(error) = &flushed {
            tracing::warn!(%error, "could not flush the WAL at shutdown");
        }
        if let Some(disk) = self.disk.as_ref().filter(|_| flushed.is_ok())
            && tokio::time::timeout(WAIT_TIMEOUT, self.compact_last(disk))
                .await
                .is_err()
        {
            tracing::warn!(
                "could not compact the WAL at shutdown in time: the next start replays it"
            );
        }
        self.host.tasks.end().await;
        let _ = tokio::time::timeout(WAIT_TIMEOUT, self.machine.calls_ended()).await;
        if let Some(disk) = &self.disk {
            if flushed.is_ok() {
                self.mark_clean_shutdown(Arc::clone(disk)).await;
            }
            disk.close();
        }
    }

    /// Compacts the WAL, so that the next build of the application replays nothing.
    async fn compact_last(&self, disk: &Disk) {
        // If a quorum write is applied but not committed yet, a compaction would wait for its
        // commit.
        let is_settled = |partition| {
            let mut is_settled = true;
            self.partitions.try_peek(partition, |local| {
                is_settled = !local
                    .replica
                    .is_applied_uncommitted(local.replica.applied().seq);
            });
            is_settled
        };
        let is_due = self.machine.has_applied.swap(false, Ordering::Relaxed)
            && self.machine.failure().is_none();
        if is_due && !disk.space().is_full() && self.partitions.ids().all(is_settled) {
            disk.space().request_last();
        }
        disk.wake();
        loop {
            let measured = disk.measured();
            let is_running = disk.space().awaits_compaction();
            if !is_running || !disk.space().is_last() || disk.failure().is_some() {
                return;
            }
            measured.await;
        }
    }

    async fn mark_clean_shutdown(&self, disk: Arc<Disk>) {
        let is_unclean = |partition: &PartitionId| {
            // A store that hangs may hold the lock.
            let mut is_unclean = true;
            self.partitions.try_peek(*partition, |local| {
                is_unclean = local.condition().has(Flaw::Unclean)
            });
            is_unclean
        };
        let unclean = self.partitions.ids().filter(is_unclean).collect_tree();
        if let Ok(Err(error)) = self
            .host
            .execution
            .run(move || disk.mark_clean_shutdown(unclean))
            .await
        {
            tracing::warn!(%error, "could not record the clean shutdown: the next start compares \
                its logs as after a crash");
        }
    }
}
