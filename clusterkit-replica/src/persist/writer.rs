//! [`Disk`]: persists all replicas of a node in one [`Wal`], with group commit and compaction.
//!
//! Each record has the changes of all partitions since the previous record, and takes one fsync. Changes that are
//! submitted meanwhile go into the next record.
//!
//! A compaction writes a snapshot of one partition after the other to a second file, which replaces the first when it
//! has all of them. `space` decides when a compaction is due.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::disk::Directory;
use clusterkit::storage::StorageError;
use clusterkit::{Execution, PartitionId, ProgramStore, describe};
use clusterkit_raft::codec;
use tokio::sync::{Notify, watch};

use crate::engine::Engine;
use crate::engine::tasks::run_on_thread;
use crate::persist::record::{Change, Owner, Recovered, Replayed};
use crate::persist::space::Space;
use crate::persist::wal::{FILE, Wal};
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::protocol::{Mark, ReplicaState};
use crate::store::{PAGE_BYTES, Store, StoreError};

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
}

/// The changes that are not in a record yet.
#[derive(Default)]
struct Batch {
    changes: Vec<Change>,
    marks: BTreeMap<PartitionId, Mark>,
    /// The number of all changes so far.
    count: u64,
}

struct File {
    wal: Wal,
    owner: Mutex<Owner>,
}

fn encode(changes: &[Change]) -> io::Result<Vec<u8>> {
    codec::encode("partitions", changes).map_err(io::Error::other)
}

impl File {
    /// Opens the WAL, and returns the replicas in it.
    fn open(
        directory: &Arc<dyn Directory>,
    ) -> Result<(Self, BTreeMap<PartitionId, Recovered>), StorageError> {
        let mut content = Replayed::default();
        let wal = Wal::open(directory, |record| {
            let changes: Vec<Change> =
                codec::decode("partitions", record).map_err(|error| error.to_string())?;
            for change in changes {
                content.replay(change);
            }
            Ok(())
        })?;
        let Replayed { owner, replicas } = content;
        let owner = Mutex::new(owner);
        Ok((Self { wal, owner }, replicas))
    }

    fn owner(&self) -> MutexGuard<'_, Owner> {
        self.owner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the owner, durably.
    fn set_owner(&self, change: impl FnOnce(&mut Owner)) -> io::Result<()> {
        let mut owner = self.owner();
        let mut next = owner.clone();
        change(&mut next);
        let record = encode(&[Change::Owner(next.clone())])?;
        let written = self.wal.append(&record, &record);
        written.map_err(io::Error::other)?;
        *owner = next;
        Ok(())
    }

    /// Writes `changes`, durably. Returns false if the disk is full: nothing was written then.
    fn write(&self, changes: &[Change]) -> Result<bool, StoreError> {
        let record = encode(changes)?;
        let is_compaction_only =
            |change: &Change| matches!(change, Change::Again(..) | Change::Kept(..));
        if !changes.iter().any(is_compaction_only) {
            return Ok(self.wal.try_append(&record, &record)?);
        }
        let others: Vec<Change> = changes
            .iter()
            .filter(|it| !is_compaction_only(it))
            .cloned()
            .collect();
        let others = match others.is_empty() {
            true => Vec::new(),
            false => encode(&others)?,
        };
        Ok(self.wal.try_append(&others, &record)?)
    }

    fn begin_compaction(&self) -> Result<(), StoreError> {
        let record = encode(&[Change::Owner(self.owner().clone())])?;
        Ok(self.wal.begin_compaction(&record)?)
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
    ) -> Result<(Self, BTreeMap<PartitionId, Recovered>), StorageError> {
        let opened = match File::open(directory) {
            Err(StorageError::Corrupted { path, detail }) => {
                let damaged = format!("{FILE}.damaged");
                tracing::error!(
                    path = %path.display(), detail, renamed = damaged,
                    "the WAL is corrupted; this node will catch up from other replicas"
                );
                let renamed = directory.rename(FILE, &damaged);
                renamed.map_err(|source| StorageError::Io { path, source })?;
                File::open(directory)
            }
            opened => opened,
        };
        let (file, replicas) = opened?;
        let mut space = Space::new(replicas.iter().map(|(partition, replica)| {
            let pages = replica.pages.iter().map(Bytes::len).sum();
            (
                *partition,
                pages,
                replica.entries.iter().map(Entry::size).sum(),
            )
        }));
        space.measured(file.wal.available_space()?, file.wal.size(), 0);
        let disk = Self {
            space: Mutex::new(space),
            measured: Notify::new(),
            file: Arc::new(file),
            execution,
            batch: Mutex::default(),
            changed: Notify::new(),
            written: watch::Sender::new(Ok(0)),
        };
        Ok((disk, replicas))
    }

    fn batch(&self) -> MutexGuard<'_, Batch> {
        self.batch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn space(&self) -> MutexGuard<'_, Space> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the writer measure the space, and start or continue a compaction, even if nothing was submitted.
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
        let mut batch = self.batch();
        let count = batch.count;
        let rest = Batch {
            count,
            ..Batch::default()
        };
        std::mem::replace(&mut batch, rest)
    }

    /// Waits for as long as a simulated disk needs for its last operations.
    async fn latency(&self) {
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

/// The progress of a compaction.
struct Compaction {
    /// The partitions without a snapshot in the compacted file.
    remaining: BTreeSet<PartitionId>,
    /// The snapshots with uncommitted entries. Until these are committed, followers may need the log in the current
    /// file.
    uncommitted: Vec<(PartitionId, u64)>,
}

impl<S: Store> Engine<S> {
    /// The writer loop. Stops the node when the disk fails.
    pub(crate) async fn write_changes(self: Arc<Self>, disk: Arc<Disk>) {
        let mut compaction = None;
        let (engine, shared) = (Arc::clone(&self), Arc::clone(&disk));
        let writing = async move {
            loop {
                if let Err(error) = engine.write_next(&shared, &mut compaction).await {
                    break describe(&*error);
                }
                // A cancellation point, even if changes never stop coming.
                tokio::task::yield_now().await;
            }
        };
        let ended = run_on_thread(disk.execution, writing).await;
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
        work: impl FnOnce(&File) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _call = self.store.calls.begin("a write or fsync of the WAL");
        let done = work(&disk.file)?;
        disk.latency().await;
        Ok(done)
    }

    /// Waits for changes, and writes them as one record. Then takes the next step of a compaction.
    async fn write_next(
        self: &Arc<Self>,
        disk: &Disk,
        compaction: &mut Option<Compaction>,
    ) -> Result<(), StoreError> {
        let Batch {
            changes,
            marks,
            count,
        } = disk.take().await;
        if !changes.is_empty() {
            let mut begun = self.now();
            while !self.on_file(disk, |file| file.write(&changes)).await? {
                disk.space().blocked();
                disk.changed.notified().await;
                begun = self.now();
            }
            self.metrics.record_fsync(begun, self.now());
            drop(disk.written.send_replace(Ok(count)));
        }
        let written = changes.into_iter().map(|it| it.size()).sum();
        for (partition, mark) in marks {
            self.update(partition, |local| local.replica.handle_persisted(mark));
        }
        let (available, wal) = self.measure(disk).await?;
        disk.space().measured(available, wal, written);
        if compaction.is_none() && disk.space().start_compaction() {
            self.on_file(disk, File::begin_compaction).await?;
            *compaction = Some(Compaction {
                remaining: self.partitions().collect(),
                uncommitted: Vec::new(),
            });
        }
        if let Some(running) = compaction
            && let Some(is_complete) = self.compact(disk, running).await?
        {
            let (available, wal) = self.measure(disk).await?;
            disk.space().end_compaction(is_complete, available, wal);
            *compaction = None;
        }
        disk.measured.notify_waiters();
        Ok(())
    }

    /// Returns the available space and the size of the file.
    async fn measure(&self, disk: &Disk) -> Result<(Option<u64>, u64), StoreError> {
        let measure = |file: &File| Ok((file.wal.available_space()?, file.wal.size()));
        let (available, wal) = self.on_file(disk, measure).await?;
        self.metrics.set_wal(wal);
        Ok((available, wal))
    }

    /// Takes one step of a compaction. When it has ended, returns whether it is complete.
    async fn compact(
        self: &Arc<Self>,
        disk: &Disk,
        compaction: &mut Compaction,
    ) -> Result<Option<bool>, StoreError> {
        if !disk.file.wal.is_compacting() {
            return Ok(Some(false));
        }
        compaction.uncommitted.retain(|&(partition, seq)| {
            let is_applied_uncommitted =
                self.peek(partition, |local| local.replica.is_applied_uncommitted(seq));
            is_applied_uncommitted == Some(true)
        });
        // The snapshots of the last step were written before this one.
        if compaction.remaining.is_empty() && compaction.uncommitted.is_empty() {
            let finish = |file: &File| Ok(file.wal.finish_compaction()?);
            return self.on_file(disk, finish).await.map(|()| Some(true));
        }
        let (mut added, mut later) = (0, Vec::new());
        while added < PAGE_BYTES
            && let Some(partition) = compaction.remaining.pop_first()
        {
            // A panic of the application must not end this task.
            let snapshotted =
                catch_unwind(AssertUnwindSafe(|| self.submit_snapshot(disk, partition)));
            match snapshotted.unwrap_or_else(|_| Err("the application panicked".into())) {
                Ok(Some((bytes, seq))) => {
                    added += bytes;
                    compaction.uncommitted.push((partition, seq));
                    disk.wake();
                }
                Ok(None) => later.push(partition),
                Err(error) => {
                    let error = format!("no snapshot of partition {partition}: {error}");
                    let cancel = move |file: &File| Ok(file.wal.cancel_compaction(&error)?);
                    return self.on_file(disk, cancel).await.map(|()| Some(false));
                }
            }
        }
        compaction.remaining.extend(later);
        Ok(None)
    }

    /// Submits a snapshot of `partition` for the compacted file. Writes to the partition wait meanwhile. Returns its
    /// size and its last entry, or `None` while the replica is installing a snapshot.
    fn submit_snapshot(
        self: &Arc<Self>,
        disk: &Disk,
        partition: PartitionId,
    ) -> Result<Option<(usize, u64)>, StoreError> {
        let added = self.update(partition, |local| {
            if local.replica.quorum().is_some() {
                let quorum = Change::Quorum(partition, local.replica.quorum());
                disk.submit(partition, &mut local.replica, Some(quorum));
            }
            if local.replica.last() == Position::default() {
                return Ok(Some((0, 0)));
            }
            if local.is_restoring {
                return Ok(None);
            }
            let kept = self.store.kept(partition);
            if let Some(kept) =
                kept.filter(|it| local.replica.log_contains(*it) && *it <= local.replica.applied())
            {
                local.replica.persist_again_after(kept.seq);
                let change = Change::Kept(partition, kept, local.replica.time());
                disk.submit(partition, &mut local.replica, Some(change));
                return Ok(Some((0, kept.seq)));
            }
            let (mut pages, applied) = (Vec::new(), local.replica.applied());
            if applied != Position::default() {
                let mut snapshot = self.store.snapshot(partition);
                while let Some(page) = snapshot.next_page(PAGE_BYTES)? {
                    pages.push(page);
                }
            }
            let size = pages.iter().map(Bytes::len).sum();
            if !disk.space().can_compact(partition, size) {
                return Err(format!("the disk has no space for its {size} bytes").into());
            }
            let snapshotted = Change::Again(partition, applied, local.replica.time(), pages);
            local.replica.persist_again_after(applied.seq);
            disk.submit(partition, &mut local.replica, Some(snapshotted));
            Ok(Some((size, applied.seq)))
        });
        added.unwrap_or(Ok(None))
    }
}

#[cfg(test)]
mod tests {
    use clusterkit::disk::OsDirectory;
    use clusterkit::{Epoch, UnixMillis};

    use super::*;

    const P: PartitionId = PartitionId(3);
    const Q: PartitionId = PartitionId(4);

    struct Fixture(tempfile::TempDir, Arc<dyn Directory>);

    impl Fixture {
        fn new() -> Self {
            let temporary = tempfile::tempdir().unwrap();
            let directory = Arc::new(OsDirectory::new(temporary.path()));
            Self(temporary, directory)
        }

        fn open(&self) -> (Disk, BTreeMap<PartitionId, Recovered>) {
            Disk::open(&self.1, Execution::Threads).unwrap()
        }
    }

    fn entries(ops: &[&'static str]) -> Vec<Entry> {
        let entry = |op: &&'static str| Entry(Epoch(1), UnixMillis(1), Some((*op).into()));
        ops.iter().map(entry).collect()
    }

    fn log(partition: PartitionId, after: u64, ops: &[&'static str]) -> Change {
        Change::Log(partition, after, entries(ops))
    }

    fn at(seq: u64) -> Position {
        let epoch = Epoch(u64::from(seq > 0));
        Position { epoch, seq }
    }

    #[test]
    fn a_restart_finds_what_was_written_last() {
        let fixture = Fixture::new();
        let (disk, replicas) = fixture.open();
        assert!(replicas.is_empty());
        for change in [
            log(P, 0, &["a", "b", "c"]),
            log(Q, 0, &["x"]),
            log(P, 1, &["d"]),
        ] {
            disk.file.write(&[change]).unwrap();
        }
        disk.close();
        let (disk, replicas) = fixture.open();
        assert_eq!(replicas[&P].entries, entries(&["a", "d"]));
        assert_eq!(replicas[&Q].entries, entries(&["x"]));
        let page = Bytes::from_static(b"all of it");
        let data = Change::Data(P, at(2), UnixMillis(1), vec![page.clone()]);
        let gone = Change::Data(Q, at(0), UnixMillis(0), Vec::new());
        disk.file.write(&[data, log(P, 2, &["e"]), gone]).unwrap();
        disk.close();
        let replicas = fixture.open().1;
        let replica = &replicas[&P];
        assert_eq!((replica.position, &replica.pages), (at(2), &vec![page]));
        assert_eq!(replica.entries, entries(&["e"]));
        assert!(replicas[&Q].entries.is_empty());
    }

    #[test]
    fn entries_in_a_snapshot_are_not_replayed() {
        let mut content = Replayed::default();
        content.replay(Change::Again(P, at(2), UnixMillis(1), Vec::new()));
        content.replay(log(P, 2, &["c"]));
        content.replay(log(P, 1, &["b", "c", "d"]));
        assert_eq!(content.replicas[&P].entries, entries(&["c", "d"]));
    }

    #[test]
    fn a_compaction_preserves_the_replicas() {
        let fixture = Fixture::new();
        let (disk, _) = fixture.open();
        let label = disk.label();
        label.write_label("mine").unwrap();
        disk.file.write(&[log(P, 0, &["a", "b"])]).unwrap();
        disk.file.write(&[log(Q, 0, &["x"])]).unwrap();
        disk.file.begin_compaction().unwrap();
        disk.file.write(&[log(P, 2, &["c"])]).unwrap();
        let page = Bytes::from_static(b"a and b");
        let snapshotted = Change::Again(P, at(2), UnixMillis(1), vec![page.clone()]);
        disk.file
            .write(&[snapshotted, log(P, 2, &["c", "d"])])
            .unwrap();
        disk.file
            .write(&[
                Change::Again(Q, at(0), UnixMillis(0), Vec::new()),
                log(Q, 0, &["x"]),
            ])
            .unwrap();
        let backup = disk.file.wal.path().with_extension("copy");
        std::fs::copy(disk.file.wal.path(), &backup).unwrap();
        disk.file.wal.finish_compaction().unwrap();
        disk.close();
        let (disk, replicas) = fixture.open();
        assert_eq!(disk.label().read_label().unwrap().as_deref(), Some("mine"));
        assert_eq!(
            (replicas[&P].position, &replicas[&P].pages),
            (at(2), &vec![page])
        );
        assert_eq!(replicas[&P].entries, entries(&["c", "d"]));
        assert_eq!(replicas[&Q].entries, entries(&["x"]));
        disk.close();
        // The first file has everything, too.
        std::fs::rename(backup, disk.file.wal.path()).unwrap();
        let replicas = fixture.open().1;
        assert_eq!(replicas[&P].entries, entries(&["a", "b", "c", "d"]));
        assert_eq!(replicas[&Q].entries, entries(&["x"]));
    }

    #[tokio::test]
    async fn replicas_of_another_cluster_are_deleted() {
        let fixture = Fixture::new();
        let (disk, _) = fixture.open();
        assert!(!disk.claim("one").await.unwrap());
        disk.file.write(&[log(P, 0, &["a"])]).unwrap();
        disk.close();
        let (disk, replicas) = fixture.open();
        assert!(disk.claim("one").await.unwrap() && replicas.contains_key(&P));
        assert!(!disk.claim("two").await.unwrap());
        disk.close();
        assert!(fixture.open().1.is_empty());
    }

    #[test]
    fn a_damaged_file_is_set_aside() {
        let fixture = Fixture::new();
        std::fs::write(fixture.0.path().join(FILE), vec![7; 9_000]).unwrap();
        assert!(fixture.open().1.is_empty());
        assert!(fixture.0.path().join("replica.log.damaged").exists());
    }
}
