//! [`Disk`]: keeps the copies of a node in one file, so that they survive the end of all processes.
//!
//! The file is a [`Journal`]. Each record has what has changed since the record before it, for all partitions together,
//! and is written with one fsync. Changes that gather meanwhile go into the next record.
//!
//! When the file has become large, a second one is begun, with the present data of one partition after the other. When it
//! has all of them, it takes the place of the first. `space` decides when this compaction is due.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::disk::Directory;
use clusterkit::storage::StorageError;
use clusterkit::{Execution, PartitionId, ProgramStore, UnixMillis, describe};
use clusterkit_raft::codec;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::engine::Engine;
use crate::engine::tasks::run_apart;
use crate::persist::space::Space;
use crate::persist::wal::{FILE, Journal};
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::protocol::{Checkpoint, Copy, Mark, Quorum};
use crate::store::{PAGE_BYTES, Store, StoreError};

/// What has changed in the copy of a partition, or in the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// The log has these entries after this number, and no others.
    Log(PartitionId, u64, Vec<Entry>),
    /// The copy has this data, as of this position, and no log. No later operation has an earlier time than this one.
    Data(PartitionId, Position, UnixMillis, Vec<Bytes>),
    /// As `Data`, but only the second file needs it: the first has the changes that led to this data.
    Again(PartitionId, Position, UnixMillis, Vec<Bytes>),
    Owner(Owner),
    /// As `Again`, but the store of the program keeps the data.
    Kept(PartitionId, Position, UnixMillis),
    /// What the copy has heard from its primary. It stays when the data is replaced.
    Quorum(PartitionId, Option<Quorum>),
    /// The commit index. Written from feature level 5 on.
    Checkpoint(PartitionId, Checkpoint),
}

impl Change {
    /// Returns the size of the entries or pages, in bytes.
    fn size(&self) -> usize {
        match self {
            Self::Log(.., entries) => entries.iter().map(Entry::size).sum(),
            Self::Data(.., pages) | Self::Again(.., pages) => pages.iter().map(Bytes::len).sum(),
            Self::Owner(_) | Self::Kept(..) | Self::Quorum(..) | Self::Checkpoint(..) => 0,
        }
    }

    fn count_in(&self, space: &mut Space) {
        match self {
            Self::Log(partition, ..) => space.appended(*partition, self.size()),
            Self::Data(partition, ..) => space.replaced(*partition, self.size()),
            Self::Again(partition, ..) | Self::Kept(partition, ..) => {
                space.snapshotted(*partition, self.size());
            }
            Self::Owner(_) | Self::Quorum(..) | Self::Checkpoint(..) => {}
        }
    }
}

/// Whose file it is. What stands before it belongs to the same cluster, or is void.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) cluster: Option<String>,
    /// The label that the node keeps in the store of its program.
    pub(crate) label: Option<String>,
}

/// The copy of a partition as it was on the disk at the start.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    /// The pages of the snapshot.
    pub(crate) pages: Vec<Bytes>,
    /// Whether the store has the data, and the file has no pages.
    pub(crate) is_in_store: bool,
    /// Whether the copy was deleted before these entries. A crash may have undone that in the store.
    pub(crate) was_emptied: bool,
    pub(crate) entries: Vec<Entry>,
    /// The last of the entries that the store has kept.
    pub(crate) applied: Option<Position>,
    pub(crate) quorum: Option<Quorum>,
    pub(crate) checkpoint: Option<Checkpoint>,
}

pub(crate) struct Disk {
    file: Arc<File>,
    execution: Execution,
    waiting: Mutex<Waiting>,
    news: Notify,
    /// The number of changes that are durable, or the reason why no more will be.
    written: watch::Sender<Result<u64, Arc<str>>>,
    /// Never locked during IO.
    space: Mutex<Space>,
    /// Notifies of each measurement of the space.
    pub(crate) measured: Notify,
}

/// The changes that are not in a record yet.
#[derive(Default)]
struct Waiting {
    changes: Vec<Change>,
    marks: BTreeMap<PartitionId, Mark>,
    /// The number of all changes so far.
    count: u64,
}

struct File {
    journal: Journal,
    owner: Mutex<Owner>,
}

/// What the file had at the start.
#[derive(Debug, Default)]
struct Content {
    owner: Owner,
    copies: BTreeMap<PartitionId, Stored>,
}

impl Content {
    /// Lets the log of a copy begin after `position`.
    fn restart(
        &mut self,
        partition: PartitionId,
        position: Position,
        time: UnixMillis,
    ) -> &mut Stored {
        let copy = self.copies.entry(partition).or_default();
        *copy = Stored {
            position,
            time,
            quorum: copy.quorum,
            ..Stored::default()
        };
        copy
    }

    fn take(&mut self, change: Change) {
        match change {
            Change::Log(partition, after, entries) => {
                let copy = self.copies.entry(partition).or_default();
                let kept = after.saturating_sub(copy.position.seq);
                copy.entries.truncate(usize::try_from(kept).unwrap_or(0));
                // The data has these entries already.
                let known = usize::try_from(copy.position.seq.saturating_sub(after));
                let new = entries.into_iter().skip(known.unwrap_or(usize::MAX));
                copy.entries.extend(new);
            }
            Change::Data(partition, position, time, pages) => {
                let copy = self.restart(partition, position, time);
                (copy.pages, copy.was_emptied) = (pages, position == Position::default());
            }
            Change::Again(partition, position, time, pages) => {
                self.restart(partition, position, time).pages = pages;
            }
            Change::Kept(partition, position, time) => {
                self.restart(partition, position, time).is_in_store = true;
            }
            Change::Quorum(partition, quorum) => {
                // The second file has nothing else of a copy that was deleted.
                let deleted = || Stored {
                    was_emptied: true,
                    ..Stored::default()
                };
                self.copies.entry(partition).or_insert_with(deleted).quorum = quorum;
            }
            Change::Checkpoint(partition, checkpoint) => {
                if let Some(copy) = self.copies.get_mut(&partition) {
                    copy.checkpoint = Some(checkpoint);
                }
            }
            Change::Owner(owner) => {
                if owner.cluster != self.owner.cluster {
                    self.copies.clear();
                }
                self.owner = owner;
            }
        }
    }
}

fn encode(changes: &[Change]) -> io::Result<Vec<u8>> {
    codec::encode("partitions", changes).map_err(io::Error::other)
}

impl File {
    /// Opens the file, and returns the copies in it.
    fn open(
        directory: &Arc<dyn Directory>,
    ) -> Result<(Self, BTreeMap<PartitionId, Stored>), StorageError> {
        let mut content = Content::default();
        let journal = Journal::open(directory, |record| {
            let changes: Vec<Change> =
                codec::decode("partitions", record).map_err(|error| error.to_string())?;
            for change in changes {
                content.take(change);
            }
            Ok(())
        })?;
        let Content { owner, copies } = content;
        let owner = Mutex::new(owner);
        Ok((Self { journal, owner }, copies))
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
        let written = self.journal.add(&record, &record);
        written.map_err(io::Error::other)?;
        *owner = next;
        Ok(())
    }

    /// Writes `changes`, durably. Returns false if the disk is full: nothing was written then.
    fn write(&self, changes: &[Change]) -> Result<bool, StoreError> {
        let record = encode(changes)?;
        let is_again = |change: &Change| matches!(change, Change::Again(..) | Change::Kept(..));
        if !changes.iter().any(is_again) {
            return Ok(self.journal.try_add(&record, &record)?);
        }
        let others: Vec<Change> = changes.iter().filter(|it| !is_again(it)).cloned().collect();
        let others = match others.is_empty() {
            true => Vec::new(),
            false => encode(&others)?,
        };
        Ok(self.journal.try_add(&others, &record)?)
    }

    fn begin_next(&self) -> Result<(), StoreError> {
        let record = encode(&[Change::Owner(self.owner().clone())])?;
        Ok(self.journal.begin_next(&record)?)
    }
}

/// The place for the label of the node.
struct LabelOf(Arc<File>);

impl ProgramStore for LabelOf {
    fn read_label(&self) -> io::Result<Option<String>> {
        Ok(self.0.owner().label.clone())
    }

    fn write_label(&self, label: &str) -> io::Result<()> {
        self.0
            .set_owner(|owner| owner.label = Some(label.to_owned()))
    }
}

impl Disk {
    /// Opens the file in `directory`, and returns the copies in it. A damaged file is renamed: the cluster then gives
    /// this node new copies.
    pub(crate) fn open(
        directory: &Arc<dyn Directory>,
        execution: Execution,
    ) -> Result<(Self, BTreeMap<PartitionId, Stored>), StorageError> {
        let opened = match File::open(directory) {
            Err(StorageError::Corrupted { path, detail }) => {
                let damaged = format!("{FILE}.damaged");
                tracing::error!(
                    path = %path.display(), detail, renamed = damaged,
                    "the file with the partitions is damaged: this node copies them from others"
                );
                let renamed = directory.rename(FILE, &damaged);
                renamed.map_err(|source| StorageError::Io { path, source })?;
                File::open(directory)
            }
            opened => opened,
        };
        let (file, copies) = opened?;
        let mut space = Space::new(copies.iter().map(|(partition, copy)| {
            let pages = copy.pages.iter().map(Bytes::len).sum();
            (
                *partition,
                pages,
                copy.entries.iter().map(Entry::size).sum(),
            )
        }));
        space.measured(file.journal.available_space()?, file.journal.size(), 0);
        let disk = Self {
            space: Mutex::new(space),
            measured: Notify::new(),
            file: Arc::new(file),
            execution,
            waiting: Mutex::default(),
            news: Notify::new(),
            written: watch::Sender::new(Ok(0)),
        };
        Ok((disk, copies))
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn space(&self) -> MutexGuard<'_, Space> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the writer measure the space, and start or continue a compaction, even if nothing was submitted.
    pub(crate) fn wake(&self) {
        self.news.notify_one();
    }

    /// Adds `change`, and what the log of `copy` has not saved yet, to the next record: a crash keeps both or neither. Call it
    /// while the copy is locked, so that its changes stay in order.
    pub(crate) fn submit(&self, partition: PartitionId, copy: &mut Copy, change: Option<Change>) {
        let unsaved = copy.unsaved();
        if change.is_none() && unsaved.is_none() {
            return;
        }
        let mut waiting = self.waiting();
        let known = waiting.changes.len();
        waiting.changes.extend(change);
        if let Some((after, entries, mark)) = unsaved {
            waiting.changes.push(Change::Log(partition, after, entries));
            waiting.marks.insert(partition, mark);
        }
        for change in &waiting.changes[known..] {
            change.count_in(&mut self.space());
        }
        waiting.count += 1;
        drop(waiting);
        self.news.notify_one();
    }

    /// Returns why no further change will be durable, if the disk has failed.
    pub(crate) fn failure(&self) -> Option<Arc<str>> {
        self.written.borrow().as_ref().err().cloned()
    }

    /// Waits until all changes so far are durable.
    pub(crate) async fn flushed(&self) -> Result<(), Arc<str>> {
        let count = self.waiting().count;
        let mut written = self.written.subscribe();
        let written = written.wait_for(|written| written.as_ref().map_or(true, |it| *it >= count));
        match written.await {
            Ok(written) => written.clone().map(drop),
            Err(_) => Err("the log is closed".into()),
        }
    }

    /// Waits for changes or for [`Self::wake`], and takes the changes.
    async fn take(&self) -> Waiting {
        if self.waiting().changes.is_empty() {
            self.news.notified().await;
        }
        let mut waiting = self.waiting();
        let count = waiting.count;
        let rest = Waiting {
            count,
            ..Waiting::default()
        };
        std::mem::replace(&mut waiting, rest)
    }

    /// Waits for as long as a simulated disk needs for its last operations.
    async fn latency(&self) {
        let late = self.file.journal.pending_latency();
        if !late.is_zero() {
            tokio::time::sleep(late).await;
        }
    }

    /// Returns the cluster to which the copies belong.
    pub(crate) fn cluster(&self) -> Option<String> {
        self.file.owner().cluster.clone()
    }

    /// Returns whether the copies belong to `cluster`. Otherwise deletes them and notes the cluster, in one step.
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

    /// Returns the place for the label of the node.
    pub(crate) fn label(&self) -> impl ProgramStore + use<> {
        LabelOf(Arc::clone(&self.file))
    }

    pub(crate) fn close(&self) {
        self.file.journal.close();
    }
}

/// How far the second file is.
struct Anew {
    /// The partitions whose data it lacks.
    lacking: BTreeSet<PartitionId>,
    /// The data in it that was not committed yet. Until it is, other copies may need the log in the present file.
    ahead: Vec<(PartitionId, u64)>,
}

impl<S: Store> Engine<S> {
    /// Writes what changes, as long as the disk works.
    pub(crate) async fn write_changes(self: Arc<Self>, disk: Arc<Disk>) {
        let mut anew = None;
        let (engine, shared) = (Arc::clone(&self), Arc::clone(&disk));
        let writing = async move {
            loop {
                if let Err(error) = engine.write_next(&shared, &mut anew).await {
                    break describe(&*error);
                }
                // The work can end here, even if changes never stop coming.
                tokio::task::yield_now().await;
            }
        };
        let ended = run_apart(disk.execution, writing).await;
        let error = ended.unwrap_or_else(|error| describe(&error));
        tracing::error!(
            error,
            "cannot write the partitions to the disk: stopping this node"
        );
        drop(disk.written.send_replace(Err(error.into())));
        // This ends the waiting for writes that the disk will never have.
        for partition in self.partitions() {
            self.with(partition, |_| ());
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
        anew: &mut Option<Anew>,
    ) -> Result<(), StoreError> {
        let Waiting {
            changes,
            marks,
            count,
        } = disk.take().await;
        if !changes.is_empty() {
            let mut begun = self.now();
            while !self.on_file(disk, |file| file.write(&changes)).await? {
                disk.space().blocked();
                disk.news.notified().await;
                begun = self.now();
            }
            self.metrics.record_fsync(begun, self.now());
            drop(disk.written.send_replace(Ok(count)));
        }
        let written = changes.into_iter().map(|it| it.size()).sum();
        for (partition, mark) in marks {
            self.with(partition, |held| held.copy.handle_stored(mark));
        }
        let (available, wal) = self.measure(disk).await?;
        disk.space().measured(available, wal, written);
        if anew.is_none() && disk.space().start_compaction() {
            self.on_file(disk, File::begin_next).await?;
            *anew = Some(Anew {
                lacking: self.partitions().collect(),
                ahead: Vec::new(),
            });
        }
        if let Some(running) = anew
            && let Some(is_complete) = self.compact(disk, running).await?
        {
            let (available, wal) = self.measure(disk).await?;
            disk.space().end_compaction(is_complete, available, wal);
            *anew = None;
        }
        disk.measured.notify_waiters();
        Ok(())
    }

    /// Returns the available space and the size of the file.
    async fn measure(&self, disk: &Disk) -> Result<(Option<u64>, u64), StoreError> {
        let measure = |file: &File| Ok((file.journal.available_space()?, file.journal.size()));
        let (available, wal) = self.on_file(disk, measure).await?;
        self.metrics.set_wal(wal);
        Ok((available, wal))
    }

    /// Takes one step of a compaction. When it has ended, returns whether it is complete.
    async fn compact(
        self: &Arc<Self>,
        disk: &Disk,
        anew: &mut Anew,
    ) -> Result<Option<bool>, StoreError> {
        if !disk.file.journal.has_next() {
            return Ok(Some(false));
        }
        anew.ahead.retain(|&(partition, seq)| {
            let is_ahead = self.peek(partition, |held| held.copy.is_ahead(seq));
            is_ahead == Some(true)
        });
        // The snapshots of the last step were written before this one.
        if anew.lacking.is_empty() && anew.ahead.is_empty() {
            let finish = |file: &File| Ok(file.journal.finish_next()?);
            return self.on_file(disk, finish).await.map(|()| Some(true));
        }
        let (mut added, mut later) = (0, Vec::new());
        while added < PAGE_BYTES
            && let Some(partition) = anew.lacking.pop_first()
        {
            // A panic of the program must not end this task.
            let again = catch_unwind(AssertUnwindSafe(|| self.add_again(disk, partition)));
            match again.unwrap_or_else(|_| Err("the program panicked".into())) {
                Ok(Some((bytes, seq))) => {
                    added += bytes;
                    anew.ahead.push((partition, seq));
                    disk.wake();
                }
                Ok(None) => later.push(partition),
                Err(error) => {
                    let error = format!("no snapshot of partition {partition}: {error}");
                    let cancel = move |file: &File| Ok(file.journal.cancel_next(&error)?);
                    return self.on_file(disk, cancel).await.map(|()| Some(false));
                }
            }
        }
        anew.lacking.extend(later);
        Ok(None)
    }

    /// Adds the data of `partition` to the second file. Writes to the partition wait meanwhile. Returns its size and its last
    /// entry, or `None` while it is being restored.
    fn add_again(
        self: &Arc<Self>,
        disk: &Disk,
        partition: PartitionId,
    ) -> Result<Option<(usize, u64)>, StoreError> {
        let added = self.with(partition, |held| {
            if held.copy.quorum().is_some() {
                let quorum = Change::Quorum(partition, held.copy.quorum());
                disk.submit(partition, &mut held.copy, Some(quorum));
            }
            if held.copy.ends().1 == Position::default() {
                return Ok(Some((0, 0)));
            }
            if held.is_partial {
                return Ok(None);
            }
            let kept = self.store.kept(partition);
            if let Some(kept) = kept.filter(|it| held.copy.knows(*it) && *it <= held.copy.applied())
            {
                held.copy.save_log_again(kept.seq);
                let change = Change::Kept(partition, kept, held.copy.time());
                disk.submit(partition, &mut held.copy, Some(change));
                return Ok(Some((0, kept.seq)));
            }
            let (mut pages, applied) = (Vec::new(), held.copy.applied());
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
            let again = Change::Again(partition, applied, held.copy.time(), pages);
            held.copy.save_log_again(applied.seq);
            disk.submit(partition, &mut held.copy, Some(again));
            Ok(Some((size, applied.seq)))
        });
        added.unwrap_or(Ok(None))
    }
}

#[cfg(test)]
mod tests {
    use clusterkit::Epoch;
    use clusterkit::disk::OsDirectory;

    use super::*;

    const P: PartitionId = PartitionId(3);
    const Q: PartitionId = PartitionId(4);

    struct Place(tempfile::TempDir, Arc<dyn Directory>);

    impl Place {
        fn new() -> Self {
            let temporary = tempfile::tempdir().unwrap();
            let directory = Arc::new(OsDirectory::new(temporary.path()));
            Self(temporary, directory)
        }

        fn open(&self) -> (Disk, BTreeMap<PartitionId, Stored>) {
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
        let place = Place::new();
        let (disk, copies) = place.open();
        assert!(copies.is_empty());
        for change in [
            log(P, 0, &["a", "b", "c"]),
            log(Q, 0, &["x"]),
            log(P, 1, &["d"]),
        ] {
            disk.file.write(&[change]).unwrap();
        }
        disk.close();
        let (disk, copies) = place.open();
        assert_eq!(copies[&P].entries, entries(&["a", "d"]));
        assert_eq!(copies[&Q].entries, entries(&["x"]));
        let page = Bytes::from_static(b"all of it");
        let data = Change::Data(P, at(2), UnixMillis(1), vec![page.clone()]);
        let gone = Change::Data(Q, at(0), UnixMillis(0), Vec::new());
        disk.file.write(&[data, log(P, 2, &["e"]), gone]).unwrap();
        disk.close();
        let copies = place.open().1;
        let copy = &copies[&P];
        assert_eq!((copy.position, &copy.pages), (at(2), &vec![page]));
        assert_eq!(copy.entries, entries(&["e"]));
        assert!(copies[&Q].entries.is_empty());
    }

    #[test]
    fn entries_that_the_data_has_already_do_not_follow_it_again() {
        let mut content = Content::default();
        content.take(Change::Again(P, at(2), UnixMillis(1), Vec::new()));
        content.take(log(P, 2, &["c"]));
        content.take(log(P, 1, &["b", "c", "d"]));
        assert_eq!(content.copies[&P].entries, entries(&["c", "d"]));
    }

    #[test]
    fn the_second_file_has_the_same_copies() {
        let place = Place::new();
        let (disk, _) = place.open();
        let label = disk.label();
        label.write_label("mine").unwrap();
        disk.file.write(&[log(P, 0, &["a", "b"])]).unwrap();
        disk.file.write(&[log(Q, 0, &["x"])]).unwrap();
        disk.file.begin_next().unwrap();
        disk.file.write(&[log(P, 2, &["c"])]).unwrap();
        let page = Bytes::from_static(b"a and b");
        let again = Change::Again(P, at(2), UnixMillis(1), vec![page.clone()]);
        disk.file.write(&[again, log(P, 2, &["c", "d"])]).unwrap();
        disk.file
            .write(&[
                Change::Again(Q, at(0), UnixMillis(0), Vec::new()),
                log(Q, 0, &["x"]),
            ])
            .unwrap();
        let copy = disk.file.journal.path().with_extension("copy");
        std::fs::copy(disk.file.journal.path(), &copy).unwrap();
        disk.file.journal.finish_next().unwrap();
        disk.close();
        let (disk, copies) = place.open();
        assert_eq!(disk.label().read_label().unwrap().as_deref(), Some("mine"));
        assert_eq!(
            (copies[&P].position, &copies[&P].pages),
            (at(2), &vec![page])
        );
        assert_eq!(copies[&P].entries, entries(&["c", "d"]));
        assert_eq!(copies[&Q].entries, entries(&["x"]));
        disk.close();
        // The first file has everything, too.
        std::fs::rename(copy, disk.file.journal.path()).unwrap();
        let copies = place.open().1;
        assert_eq!(copies[&P].entries, entries(&["a", "b", "c", "d"]));
        assert_eq!(copies[&Q].entries, entries(&["x"]));
    }

    #[tokio::test]
    async fn copies_of_another_cluster_are_deleted() {
        let place = Place::new();
        let (disk, _) = place.open();
        assert!(!disk.claim("one").await.unwrap());
        disk.file.write(&[log(P, 0, &["a"])]).unwrap();
        disk.close();
        let (disk, copies) = place.open();
        assert!(disk.claim("one").await.unwrap() && copies.contains_key(&P));
        assert!(!disk.claim("two").await.unwrap());
        disk.close();
        assert!(place.open().1.is_empty());
    }

    #[test]
    fn a_damaged_file_is_set_aside() {
        let place = Place::new();
        std::fs::write(place.0.path().join(FILE), vec![7; 9_000]).unwrap();
        assert!(place.open().1.is_empty());
        assert!(place.0.path().join("replica.log.damaged").exists());
    }
}
