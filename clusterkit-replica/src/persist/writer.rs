//! [`Disk`]: persists all replicas of a node in one [`Wal`], with group commit and compaction.
//!
//! Each record has the changes of all partitions since the previous record, and takes one fsync.
//! Changes that are submitted meanwhile go into the next record. The entries of one replication
//! request are only *staged* until all of them are there; otherwise the first of them would get an
//! fsync of its own.
//!
//! `space` decides when a compaction is due, and `crate::compaction` runs it on another thread.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::disk::Directory;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit::options::{Execution, ProgramStore};
use clusterkit::storage::StorageError;
use clusterkit_base::tasks::run_on_thread;
use clusterkit_core::store::Label;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};

use crate::host::Host;
use crate::machine::Due;
use crate::persist::ballast::BufferBallast;
use crate::persist::index::{CheckOperation, Index, Indexed};
use crate::persist::record::{Change, Owner, decode, encode, encode_whole};
use crate::persist::space::Space;
use crate::persist::spool::Spools;
use crate::persist::wal::{FILE, Wal};
use crate::protocol::{Mark, ReplicaState};
use crate::rt::calls::Calls;
use crate::store::StoreError;

/// The name under which a corrupted WAL is set aside.
pub(crate) const DAMAGED_FILE: &str = "replica.log.damaged";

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
    measured: Notify,
    compaction_due: Notify,
    space_needed: Notify,
    spools: Arc<Spools>,
    pub(crate) ballast: BufferBallast,
    directory: Arc<dyn Directory>,
}

/// The changes that are not in a record yet.
#[derive(Default)]
struct Batch {
    changes: Vec<Change>,
    /// Answers wait for the next record, and do not trigger a record themselves.
    answers: Vec<Change>,
    /// Whether one of the answers belongs to a request id, and so triggers a record after
    /// [`ANSWER_DELAY`].
    has_id: bool,
    marks: BTreeMap<PartitionId, Mark>,
    /// The number of all changes so far.
    count: u64,
    /// The bytes of snapshots that the compaction has written since the last batch.
    copied: usize,
    /// If a compaction has ended since the last batch: whether it was completed.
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
        if let Some(text) = &mut index.owner.label
            && wal.has_lost_end(text)
            && let Ok(label) = text.parse::<Label>()
        {
            tracing::error!(path = %wal.path().display(), "the WAL has lost records that were \
                durable");
            // The next label derives from this changed one. That takes the replicas out of the ISR,
            // even after a further restart.
            *text = label.after_lost_writes().to_string();
        }
        let owner = Mutex::new(index.owner.clone());
        Ok((Self { wal, owner }, index.into_replicas()))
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
            .set_owner(|owner| owner.label = Some(label.to_owned()))?;
        self.0.wal.track_end(label).map_err(io::Error::other)
    }
}

impl Disk {
    /// Opens the WAL in `directory`, and returns the replicas in it. A corrupted file is renamed:
    /// the node then catches up from other replicas.
    pub(crate) fn open(
        directory: &Arc<dyn Directory>,
        execution: Execution,
        check: CheckOperation<'_>,
    ) -> Result<(Self, BTreeMap<PartitionId, Indexed>), StorageError> {
        let opened = match File::open(directory, check) {
            Err(StorageError::Corrupted { path, detail }) => {
                tracing::error!(
                    path = %path.display(), detail, renamed = DAMAGED_FILE,
                    "the WAL is corrupted: setting it aside"
                );
                let renamed = directory.rename(FILE, DAMAGED_FILE);
                renamed.map_err(|source| StorageError::Io { path, source })?;
                File::open(directory, check)
            }
            opened => opened,
        };
        let (file, replicas) = opened?;
        // Release the ballast, because the replay may flush the stores at once.
        let ballast = BufferBallast::open(directory);
        let released = ballast.release();
        released.map_err(|source| StorageError::of_file(&directory.path(), source))?;
        let sizes = replicas.iter();
        let mut space =
            Space::new(sizes.map(|(id, replica)| (*id, replica.snapshot_bytes, replica.log_bytes)));
        space.measured(file.wal.available_space()?, file.wal.size(), 0);
        let disk = Self {
            space: Mutex::new(space),
            measured: Notify::new(),
            compaction_due: Notify::new(),
            space_needed: Notify::new(),
            spools: Spools::new(Arc::clone(directory)),
            ballast,
            directory: Arc::clone(directory),
            file: Arc::new(file),
            execution,
            batch: Mutex::default(),
            changed: Notify::new(),
            written: watch::Sender::new(Ok(0)),
        };
        Ok((disk, replicas))
    }

    /// Returns whether the directory has a corrupted WAL, which this start or an earlier one has
    /// set aside. Returns `None` if the disk does not tell.
    pub(crate) async fn has_damaged_wal(&self) -> Option<bool> {
        let directory = Arc::clone(&self.directory);
        let exists = move || Some(directory.open(DAMAGED_FILE).ok()?.is_some());
        self.execution.run(exists).await.unwrap_or(None)
    }

    pub(super) fn wal(&self) -> &Wal {
        &self.file.wal
    }

    /// Writes `changes`, durably. Returns false if the disk is full: nothing was written then.
    pub(super) fn write(&self, changes: &[Change]) -> Result<bool, StoreError> {
        Ok(self.wal().try_append(&encode(changes)?)?)
    }

    pub(super) fn begin_compaction(&self) -> Result<(), StoreError> {
        // The owner stays locked, so that the compacted file misses no change of the owner.
        let owner = self.file.owner();
        let record = encode(&[Change::Owner(owner.clone())])?;
        Ok(self.wal().begin_compaction(&record)?)
    }

    /// Tells the writer, which alone measures the space, that the compaction has written or given
    /// up `bytes`.
    pub(super) fn record_copied(&self, bytes: usize) {
        self.batch().copied += bytes;
    }

    /// Tells the writer whether the compaction is complete. An error stops the node.
    pub(crate) fn end_compaction(&self, result: Result<bool, StoreError>) {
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

    /// Deletes the ballast of the WAL if space is scarce. The writer reports any error at its next
    /// measurement.
    pub(crate) fn check_wal_ballast(&self) {
        drop(self.wal().available_space());
    }

    /// Waits for the next measurement of the space after this call.
    pub(crate) fn measured(&self) -> Notified<'_> {
        self.measured.notified()
    }

    /// Waits until a compaction is to start.
    pub(crate) fn compaction_due(&self) -> Notified<'_> {
        self.compaction_due.notified()
    }

    /// Waits until the store is to reclaim space.
    pub(crate) fn space_needed(&self) -> Notified<'_> {
        self.space_needed.notified()
    }

    /// Counts a tick of the watchdog. Returns whether the disk is full.
    pub(crate) fn tick(&self) -> bool {
        self.space().tick();
        // Other processes may have changed the available space.
        self.wake();
        let is_full = self.space().is_full();
        if is_full {
            self.space_needed.notify_one();
        }
        is_full
    }

    pub(crate) const fn spools(&self) -> &Arc<Spools> {
        &self.spools
    }

    pub(crate) const fn directory(&self) -> &Arc<dyn Directory> {
        &self.directory
    }

    /// Adds `change` and the unpersisted entries of `replica` to the next record: a crash keeps
    /// both or neither. Call it while the replica is locked, so that its changes stay in order.
    pub(crate) fn submit(
        &self,
        partition: PartitionId,
        replica: &mut ReplicaState,
        change: Option<Change>,
    ) {
        if self.stage(partition, replica, change) {
            self.wake();
        }
    }

    /// As [`Self::submit`], but the record is not written until a call of [`Self::flushed`],
    /// another change or the next tick. Returns whether there was a change.
    pub(crate) fn stage(
        &self,
        partition: PartitionId,
        replica: &mut ReplicaState,
        change: Option<Change>,
    ) -> bool {
        let unpersisted = replica.take_unpersisted();
        if change.is_none() && unpersisted.is_none() {
            return false;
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
        true
    }

    /// Adds the answer of `due` to the next record. Only an answer for a request id triggers a
    /// record: for a change feed, other replicas can supply the answer.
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

    /// Triggers a record for the answers that are waiting for one.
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
        if !self.batch().changes.is_empty() {
            self.wake();
        }
        let mut written = self.written.subscribe();
        let written =
            written.wait_for(|written| written.as_ref().map_or(true, |durable| *durable >= count));
        match written.await {
            Ok(written) => written.clone().map(drop),
            Err(_) => Err("the WAL is closed".into()),
        }
    }

    /// Waits for [`Self::wake`], and takes the changes.
    async fn take(&self) -> Batch {
        self.changed.notified().await;
        let has_only_answers = |batch: &Batch| batch.has_id && batch.changes.is_empty();
        if has_only_answers(&self.batch()) {
            let _ = tokio::time::timeout(ANSWER_DELAY, self.changed.notified()).await;
        }
        let mut batch = self.batch();
        // Count the answers as a change, so that `flushed` waits for answers that are being
        // written.
        batch.count += u64::from(!batch.answers.is_empty());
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

    pub(super) fn owner(&self) -> Owner {
        self.file.owner().clone()
    }

    /// Returns the cluster to which the WAL belongs.
    pub(crate) fn cluster(&self) -> Option<String> {
        self.file.owner().cluster.clone()
    }

    /// Atomically deletes all replicas and records `cluster`, unless the WAL belongs to it already.
    pub(crate) async fn claim(&self, cluster: &str) -> Result<(), StoreError> {
        if self.cluster().as_deref() == Some(cluster) {
            return Ok(());
        }
        let cluster = Some(cluster.to_owned());
        let file = Arc::clone(&self.file);
        let claim = move || file.set_owner(|owner| owner.cluster = cluster);
        self.execution.run(claim).await??;
        self.latency().await;
        Ok(())
    }

    /// Returns the storage for the label of the node.
    pub(crate) fn label(&self) -> impl ProgramStore + use<> {
        LabelStore(Arc::clone(&self.file))
    }

    pub(crate) fn close(&self) {
        // The next start deletes what is left.
        drop(self.ballast.release());
        self.file.wal.close();
    }

    /// The writer loop. After each fsync, it tells `on_durable` up to which mark each log is
    /// durable. Returns when the disk has failed.
    pub(crate) async fn write_changes(
        self: &Arc<Self>,
        host: Arc<Host>,
        calls: Arc<Calls>,
        on_durable: impl Fn(BTreeMap<PartitionId, Mark>) + Send + Sync + 'static,
    ) {
        let disk = Arc::clone(self);
        let writing = async move {
            loop {
                if let Err(error) = disk.write_next(&host, &calls, &on_durable).await {
                    break describe(&*error);
                }
                // A cancellation point, even if changes never stop coming.
                tokio::task::yield_now().await;
            }
        };
        let ended = run_on_thread(self.execution, "clusterkit-disk", writing).await;
        let error = ended.unwrap_or_else(|error| describe(&error));
        tracing::error!(error, "cannot write the WAL; stopping this node");
        drop(self.written.send_replace(Err(error.into())));
    }

    /// Runs `work` on the file, and blocks the thread meanwhile.
    async fn on_file<T>(
        &self,
        calls: &Calls,
        work: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _call = calls.begin("a write or fsync of the WAL");
        let done = work()?;
        self.latency().await;
        Ok(done)
    }

    /// Waits for changes, and writes them as one record. Then starts a compaction if one is due.
    async fn write_next(
        &self,
        host: &Host,
        calls: &Calls,
        on_durable: impl Fn(BTreeMap<PartitionId, Mark>),
    ) -> Result<(), StoreError> {
        let Batch {
            mut changes,
            answers,
            marks,
            count,
            copied,
            compacted,
            ..
        } = self.take().await;
        let compacted = compacted.transpose()?;
        changes.extend(answers);
        // A record without changes is written to measure the fsync time of an idle disk.
        if !changes.is_empty() || (host.handle().needs_fsync() && !self.space().is_full()) {
            let mut begun = host.now();
            let mut has_waited = false;
            while !host
                .handle()
                .time_fsync(self.on_file(calls, || self.write(&changes)))
                .await?
            {
                self.space().blocked();
                self.changed.notified().await;
                begun = host.now();
                has_waited = true;
            }
            if has_waited {
                // The wait may have consumed the notification for the next batch.
                self.changed.notify_one();
            }
            host.metrics.record_fsync(begun, host.now());
            drop(self.written.send_replace(Ok(count)));
        }
        let written: usize = changes.into_iter().map(|change| change.size()).sum();
        on_durable(marks);
        let measure = || Ok((self.wal().available_space()?, self.wal().size()));
        let (available, wal) = self.on_file(calls, measure).await?;
        host.metrics.set_wal(wal);
        self.space().measured(available, wal, written + copied);
        if let Some(is_complete) = compacted {
            self.space().end_compaction(is_complete, available, wal);
        }
        if self.space().start_compaction() {
            self.compaction_due.notify_one();
        }
        self.measured.notify_waiters();
        Ok(())
    }
}
