//! [`Disk`]: persists all replicas of a node in one [`Wal`], with group commit and compaction.
//!
//! Each record has the changes of all partitions since the previous record, and takes one fsync. Changes that are
//! submitted meanwhile go into the next record.
//!
//! `space` decides when a compaction is due, and `compaction` runs it on another thread.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::disk::Directory;
use clusterkit::storage::StorageError;
use clusterkit::{Execution, PartitionId, ProgramStore, describe};
use tokio::sync::{Notify, watch};

use crate::engine::Engine;
use crate::engine::tasks::run_on_thread;
use crate::machine::Due;
use crate::persist::index::{CheckOperation, Index, Indexed};
use crate::persist::record::{Change, Owner, decode, encode, encode_whole};
use crate::persist::space::Space;
use crate::persist::spool::Spools;
use crate::persist::wal::{FILE, Wal};
use crate::protocol::{Mark, ReplicaState};
use crate::store::StoreError;

/// How long the answer to a request id waits for other changes, whose fsync it can share.
const ANSWER_DELAY: Duration = Duration::from_millis(5);

pub(crate) struct Disk {
    file: Arc<File>,
    execution: Execution,
    batch: Mutex<Batch>,
    changed: Notify,
    /// The number of changes that are durable, or the reason why no more will be.
    written: watch::Sender<Result<u64, Arc<str>>>,
    /// Never locked during IO.
    space: Mutex<Space>,
    /// Notifies of each measurement of the space.
    pub(crate) measured: Notify,
    /// Notifies that a compaction is to start.
    pub(super) compaction_due: Notify,
    /// Notifies that the store is to reclaim space.
    pub(crate) space_needed: Notify,
    pub(crate) spools: Arc<Spools>,
    pub(super) directory: Arc<dyn Directory>,
}

/// The changes that are not in a record yet.
#[derive(Default)]
struct Batch {
    changes: Vec<Change>,
    /// They wait for the next record, and cause none.
    answers: Vec<Change>,
    /// Whether one of them belongs to a request id, and so causes a record after [`ANSWER_DELAY`].
    has_id: bool,
    marks: BTreeMap<PartitionId, Mark>,
    /// The number of all changes so far.
    count: u64,
    /// The bytes of snapshots that the compaction has written since the last batch.
    copied: usize,
    /// Whether the compaction that has ended since the last batch is complete.
    compacted: Option<Result<bool, StoreError>>,
}

struct File {
    wal: Wal,
    owner: Mutex<Owner>,
}

impl File {
    /// Opens the WAL, and returns the replicas in it.
    fn open(
        directory: &Arc<dyn Directory>,
        check: CheckOperation<'_>,
    ) -> Result<(Self, BTreeMap<PartitionId, Indexed>), StorageError> {
        let mut index = Index::default();
        let wal = Wal::open(directory, |record| {
            for change in decode(record)? {
                index.add(change, check);
            }
            Ok(())
        })?;
        let owner = Mutex::new(index.owner);
        Ok((Self { wal, owner }, index.replicas))
    }

    fn owner(&self) -> MutexGuard<'_, Owner> {
        self.owner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the owner, durably.
    fn set_owner(&self, change: impl FnOnce(&mut Owner)) -> io::Result<()> {
        let mut owner = self.owner();
        let mut next = owner.clone();
        change(&mut next);
        let record = encode_whole(&[Change::Owner(next.clone())][..])?;
        let written = self.wal.append(&record);
        written.map_err(io::Error::other)?;
        *owner = next;
        Ok(())
    }
}

/// Keeps the label of the node in the WAL.
struct LabelStore(Arc<File>);

impl ProgramStore for LabelStore {
    fn read_label(&self) -> io::Result<Option<String>> {
        Ok(self.0.owner().label.clone())
    }

    fn write_label(&self, label: &str) -> io::Result<()> {
        self.0
            .set_owner(|owner| owner.label = Some(label.to_owned()))
    }
}

impl Disk {
    /// Opens the WAL in `directory`, and returns the replicas in it. A corrupted file is renamed: the node then catches
    /// up from other replicas.
    pub(crate) fn open(
        directory: &Arc<dyn Directory>,
        execution: Execution,
        check: CheckOperation<'_>,
    ) -> Result<(Self, BTreeMap<PartitionId, Indexed>), StorageError> {
        let opened = match File::open(directory, check) {
            Err(StorageError::Corrupted { path, detail }) => {
                let damaged = format!("{FILE}.damaged");
                tracing::error!(
                    path = %path.display(), detail, renamed = damaged,
                    "the WAL is corrupted: setting it aside"
                );
                let renamed = directory.rename(FILE, &damaged);
                renamed.map_err(|source| StorageError::Io { path, source })?;
                File::open(directory, check)
            }
            opened => opened,
        };
        let (file, replicas) = opened?;
        let sizes = replicas.iter();
        let mut space = Space::new(sizes.map(|(id, it)| (*id, it.snapshot_bytes, it.log_bytes)));
        space.measured(file.wal.available_space()?, file.wal.size(), 0);
        let disk = Self {
            space: Mutex::new(space),
            measured: Notify::new(),
            compaction_due: Notify::new(),
            space_needed: Notify::new(),
            spools: Spools::new(Arc::clone(directory)),
            directory: Arc::clone(directory),
            file: Arc::new(file),
            execution,
            batch: Mutex::default(),
            changed: Notify::new(),
            written: watch::Sender::new(Ok(0)),
        };
        Ok((disk, replicas))
    }

    pub(super) fn wal(&self) -> &Wal {
        &self.file.wal
    }

    /// Writes `changes`, durably. Returns false if the disk is full: nothing was written then.
    pub(super) fn write(&self, changes: &[Change]) -> Result<bool, StoreError> {
        Ok(self.wal().try_append(&encode(changes)?)?)
    }

    pub(super) fn begin_compaction(&self) -> Result<(), StoreError> {
        // Stays locked, so that the compacted file misses no change of the owner.
        let owner = self.file.owner();
        let record = encode(&[Change::Owner(owner.clone())])?;
        Ok(self.wal().begin_compaction(&record)?)
    }

    /// Tells the writer, which alone measures the space, that the compaction has written or given up `bytes`.
    pub(super) fn record_copied(&self, bytes: usize) {
        self.batch().copied += bytes;
    }

    /// Tells the writer whether the compaction is complete. An error stops the node.
    pub(super) fn end_compaction(&self, result: Result<bool, StoreError>) {
        self.batch().compacted = Some(result);
        self.wake();
    }

    fn batch(&self) -> MutexGuard<'_, Batch> {
        self.batch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn space(&self) -> MutexGuard<'_, Space> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the writer measure the space, and start a compaction, even if nothing was submitted.
    pub(crate) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Adds `change` and the unpersisted entries of `replica` to the next record: a crash keeps both or neither. Call
    /// it while the replica is locked, so that its changes stay in order.
    pub(crate) fn submit(
        &self,
        partition: PartitionId,
        replica: &mut ReplicaState,
        change: Option<Change>,
    ) {
        let unpersisted = replica.take_unpersisted();
        if change.is_none() && unpersisted.is_none() {
            return;
        }
        let mut batch = self.batch();
        let known = batch.changes.len();
        batch.changes.extend(change);
        if let Some((after, entries, mark)) = unpersisted {
            batch.changes.push(Change::Log(partition, after, entries));
            batch.marks.insert(partition, mark);
        }
        for change in &batch.changes[known..] {
            change.count_in(&mut self.space());
        }
        batch.count += 1;
        drop(batch);
        self.changed.notify_one();
    }

    /// Adds the answer of `due` to the next record. Only one for a request id causes a record: for a feed, other
    /// replicas can step in.
    pub(crate) fn submit_answer(&self, partition: PartitionId, due: &Due) {
        let Some(answer) = due.encoded.clone() else {
            return;
        };
        let change = Change::Answer(partition, due.position, answer);
        let mut batch = self.batch();
        change.count_in(&mut self.space());
        batch.answers.push(change);
        if due.id.is_some() && !std::mem::replace(&mut batch.has_id, true) {
            self.changed.notify_one();
        }
    }

    /// Causes a record for the answers that wait for one.
    pub(crate) fn flush_answers(&self) {
        let batch = &mut *self.batch();
        if !batch.answers.is_empty() {
            batch.changes.append(&mut batch.answers);
            batch.count += 1;
            self.changed.notify_one();
        }
    }

    /// Returns why no further change will be durable, if the disk has failed.
    pub(crate) fn failure(&self) -> Option<Arc<str>> {
        self.written.borrow().as_ref().err().cloned()
    }

    /// Waits until all changes so far are durable.
    pub(crate) async fn flushed(&self) -> Result<(), Arc<str>> {
        let count = self.batch().count;
        let mut written = self.written.subscribe();
        let written = written.wait_for(|written| written.as_ref().map_or(true, |it| *it >= count));
        match written.await {
            Ok(written) => written.clone().map(drop),
            Err(_) => Err("the WAL is closed".into()),
        }
    }

    /// Waits for changes or for [`Self::wake`], and takes the changes.
    async fn take(&self) -> Batch {
        if self.batch().changes.is_empty() {
            self.changed.notified().await;
        }
        let has_only_answers = |it: &Batch| it.has_id && it.changes.is_empty();
        if has_only_answers(&self.batch()) {
            let _ = tokio::time::timeout(ANSWER_DELAY, self.changed.notified()).await;
        }
        let mut batch = self.batch();
        let count = batch.count;
        let rest = Batch {
            count,
            ..Batch::default()
        };
        std::mem::replace(&mut batch, rest)
    }

    /// Waits for as long as a simulated disk needs for its last operations.
    pub(super) async fn latency(&self) {
        let late = self.file.wal.pending_latency();
        if !late.is_zero() {
            tokio::time::sleep(late).await;
        }
    }

    /// Returns the cluster to which the WAL belongs.
    pub(crate) fn cluster(&self) -> Option<String> {
        self.file.owner().cluster.clone()
    }

    /// Returns whether the WAL belongs to `cluster`. Otherwise atomically deletes all replicas and records the cluster.
    pub(crate) async fn claim(&self, cluster: &str) -> Result<bool, StoreError> {
        if self.cluster().as_deref() == Some(cluster) {
            return Ok(true);
        }
        let cluster = Some(cluster.to_owned());
        let file = Arc::clone(&self.file);
        let claim = move || file.set_owner(|owner| owner.cluster = cluster);
        self.execution.run(claim).await??;
        self.latency().await;
        Ok(false)
    }

    /// Returns the storage for the label of the node.
    pub(crate) fn label(&self) -> impl ProgramStore + use<> {
        LabelStore(Arc::clone(&self.file))
    }

    pub(crate) fn close(&self) {
        self.file.wal.close();
    }
}

impl Engine {
    /// The writer loop. Stops the node when the disk fails.
    pub(crate) async fn write_changes(self: Arc<Self>, disk: Arc<Disk>) {
        let (engine, shared) = (Arc::clone(&self), Arc::clone(&disk));
        let writing = async move {
            loop {
                if let Err(error) = engine.write_next(&shared).await {
                    break describe(&*error);
                }
                // A cancellation point, even if changes never stop coming.
                tokio::task::yield_now().await;
            }
        };
        let ended = run_on_thread(disk.execution, "clusterkit-disk", writing).await;
        let error = ended.unwrap_or_else(|error| describe(&error));
        tracing::error!(error, "cannot write the WAL; stopping this node");
        drop(disk.written.send_replace(Err(error.into())));
        // Fail the writes that wait for an fsync which will never complete.
        for partition in self.partitions() {
            self.update(partition, |_| ());
        }
        self.running().shutdown().await;
    }

    /// Runs `work` on the file, and blocks the thread meanwhile.
    async fn on_file<T>(
        &self,
        disk: &Disk,
        work: impl FnOnce(&Disk) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _call = self.machine.calls.begin("a write or fsync of the WAL");
        let done = work(disk)?;
        disk.latency().await;
        Ok(done)
    }

    /// Waits for changes, and writes them as one record. Then starts a compaction if one is due.
    async fn write_next(self: &Arc<Self>, disk: &Disk) -> Result<(), StoreError> {
        let Batch {
            mut changes,
            answers,
            marks,
            count,
            copied,
            compacted,
            ..
        } = disk.take().await;
        let compacted = compacted.transpose()?;
        changes.extend(answers);
        if !changes.is_empty() {
            let mut begun = self.now();
            let mut has_waited = false;
            while !self.on_file(disk, |disk| disk.write(&changes)).await? {
                disk.space().blocked();
                disk.changed.notified().await;
                (begun, has_waited) = (self.now(), true);
            }
            if has_waited {
                // The wait may have taken the wake-up for the next batch.
                disk.changed.notify_one();
            }
            self.metrics.record_fsync(begun, self.now());
            drop(disk.written.send_replace(Ok(count)));
        }
        let written: usize = changes.into_iter().map(|it| it.size()).sum();
        for (partition, mark) in marks {
            self.update(partition, |local| local.replica.handle_persisted(mark));
        }
        let (available, wal) = self.measure(disk).await?;
        disk.space().measured(available, wal, written + copied);
        if let Some(is_complete) = compacted {
            disk.space().end_compaction(is_complete, available, wal);
        }
        if disk.space().start_compaction() {
            disk.compaction_due.notify_one();
        }
        disk.measured.notify_waiters();
        Ok(())
    }

    /// Returns the available space and the size of the file.
    async fn measure(&self, disk: &Disk) -> Result<(Option<u64>, u64), StoreError> {
        let measure = |disk: &Disk| Ok((disk.wal().available_space()?, disk.wal().size()));
        let (available, wal) = self.on_file(disk, measure).await?;
        self.metrics.set_wal(wal);
        Ok((available, wal))
    }
}
