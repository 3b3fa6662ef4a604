//! Starts an engine: restores its stores from the WAL, starts the node, and spawns the background tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit::{Options, PartitionId, StartError, Volatile};

use crate::engine::Engine;
use crate::error::Error;
use crate::machine::Machine;
use crate::persist::restore::{expect_empty, restore};
use crate::persist::writer::Disk;
use crate::store::StoreError;

impl Engine {
    pub(crate) async fn start(options: Options, machine: Machine) -> Result<Arc<Self>, Error> {
        let settings = options.validate_for_start().map_err(StartError::Config)?;
        let (directory, execution) = (settings.directory(), settings.execution());
        let path = directory.path();
        let storage_error = |source: StoreError| StartError::Storage { path, source };
        let partitions = (0..settings.partitions()).map(PartitionId);
        // Before the node starts, which may bootstrap a cluster or replace a member.
        let opened = execution.run(move || {
            let check = |op: &[u8]| machine.check_operation(op).map_err(|it| it.to_string());
            let (disk, indexed) = Disk::open(&directory, execution, &check)?;
            let replicas = match disk.cluster() {
                Some(_) => restore(&machine, &disk, indexed)?,
                None => expect_empty(&machine, partitions).map(|()| BTreeMap::new())?,
            };
            Ok((machine, disk, replicas))
        });
        let (machine, disk, mut replicas) = match opened.await.unwrap_or_else(|it| Err(it.into())) {
            Ok(opened) => opened,
            Err(error) => return Err(storage_error(error).into()),
        };
        let disk = Arc::new(disk);
        let options = options.store(disk.label());
        let engine = Arc::new(Self::new(machine, Some(Arc::clone(&disk)), execution));
        let node = engine.start_node(options).await?;
        let partitions = (0..node.topology().partition_count()).map(PartitionId);
        if disk.cluster().as_deref() != Some(&node.cluster().id)
            && let Err(error) = engine
                .call_store(|it| expect_empty(&it.machine, partitions))
                .await
        {
            node.shutdown().await;
            disk.close();
            return Err(storage_error(error).into());
        }
        match disk.claim(&node.cluster().id).await {
            Ok(true) => {}
            // The positions of another cluster mean nothing here.
            Ok(false) => replicas.clear(),
            Err(error) => return Err(storage_error(error).into()),
        }
        engine.begin(node, replicas).await.map_err(Error::Store)?;
        Self::spawn_tasks(engine)
    }

    pub(crate) async fn start_in_memory(
        options: Options,
        machine: Machine,
    ) -> Result<Arc<Self>, Error> {
        let settings = options.validate_for_start().map_err(StartError::Config)?;
        let execution = settings.execution();
        let engine = Arc::new(Self::new(machine, None, execution));
        let node = engine.start_node(options.store(Volatile)).await?;
        engine
            .begin(node, BTreeMap::new())
            .await
            .map_err(Error::Store)?;
        Self::spawn_tasks(engine)
    }

    fn spawn_tasks(engine: Arc<Self>) -> Result<Arc<Self>, Error> {
        engine.start_watchdog().map_err(StartError::Runtime)?;
        if let Some(disk) = &engine.disk {
            let writing = Arc::clone(&engine).write_changes(Arc::clone(disk));
            engine.tasks.spawn(writing);
            let compacting = Arc::clone(&engine).compact_when_due(Arc::clone(disk));
            engine.tasks.spawn(compacting);
            let reclaiming = Arc::clone(&engine).reclaim_when_full(Arc::clone(disk));
            engine.tasks.spawn(reclaiming);
        }
        if engine.is_blocking {
            engine.tasks.spawn(Arc::clone(&engine).apply_batches());
        }
        engine.tasks.spawn(Arc::clone(&engine).watch_assignments());
        engine.tasks.spawn(Arc::clone(&engine).tick_primaries());
        engine.tasks.spawn(Arc::clone(&engine).reconcile_logs());
        engine.tasks.spawn(Arc::clone(&engine).keep_checkpoints());
        engine.tasks.spawn(Arc::clone(&engine).maintain_routes());
        engine.tasks.spawn(Arc::clone(&engine).delete_orphans());
        engine.tasks.spawn(Arc::clone(&engine).watch_peers());
        engine
            .tasks
            .spawn(Arc::clone(&engine).report_lost_replicas());
        engine.tasks.spawn(Arc::clone(&engine).stop_when_failed());
        engine.tasks.spawn(Arc::clone(&engine).run_timers());
        engine.tasks.spawn(Arc::clone(&engine).expire_ids());
        engine.tasks.spawn(Arc::clone(&engine).report_sizes());
        Ok(engine)
    }
}
