//! Tests of the WAL's content: what a start restores from it, and with how much memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::disk::{Directory, OsDirectory};
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::options::{Execution, ProgramStore as _};
use clusterkit_base::codec;
use serde::{Deserialize, Serialize};
use sim_disk::disk::SimDisk;
use sim_disk::{Rng, Unsynced};

use super::record::{Change, Layout, decode, encode};
use super::restore::restore;
use super::wal::FILE;
use super::writer::Disk;
use crate::machine::adapter::{Adapter, AnyStore as _};
use crate::machine::ids::IdLimits;
use crate::machine::{DEFAULT, Machine, NamedState};
use crate::protocol::log::Entry;
use crate::protocol::{Checkpoint, ReplicaState};
use crate::store::StoreError;
use crate::{DiskState, InMemory, OnDisk, Position, State, Store, Transaction, Write};

const P: PartitionId = PartitionId(3);
const Q: PartitionId = PartitionId(4);
const TIME: UnixMillis = UnixMillis(1);

/// The first letter of each operation, and the whole last one.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Letters(String, String);

impl State for Letters {
    type Op = String;
    type Answer = ();

    fn apply(&mut self, write: Write<String>) {
        self.0.push_str(&write.op[..1]);
        self.1 = write.op;
    }
}

impl DiskState for Letters {
    type Op = String;
    type Answer = ();

    fn apply(data: &mut Transaction<'_>, write: Write<String>) {
        data.put(write.op, "");
    }
}

struct Fixture(tempfile::TempDir, Arc<dyn Directory>);

impl Fixture {
    fn new() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let directory = Arc::new(OsDirectory::new(temporary.path()));
        Self(temporary, directory)
    }

    fn open(&self) -> Disk {
        open(&self.1, InMemory::<Letters>::default()).0
    }

    /// Returns the letters of each replica: those in the store, `+`, and those that are only in the
    /// log.
    fn content(&self) -> Vec<(PartitionId, String)> {
        let (_, replicas, store) = open(&self.1, InMemory::<Letters>::default());
        let letters = |(partition, replica): (_, ReplicaState)| {
            let mut letters = store
                .view(partition, |state| format!("{}+", state.0))
                .unwrap();
            for entry in replica
                .entries_after(replica.applied(), usize::MAX)
                .unwrap()
            {
                letters += &codec::decode::<String>("operation", entry.op().unwrap()).unwrap();
            }
            (partition, letters)
        };
        replicas.into_iter().map(letters).collect()
    }

    fn assert_content(&self, expected: &[(PartitionId, &str)]) {
        let found = self.content();
        let found: Vec<_> = found
            .iter()
            .map(|(id, letters)| (*id, letters.as_str()))
            .collect();
        assert_eq!(found, expected);
    }
}

fn open<S: Store>(
    directory: &Arc<dyn Directory>,
    store: S,
) -> (Disk, BTreeMap<PartitionId, ReplicaState>, Arc<Adapter<S>>) {
    let store = Adapter::new(store, &Arc::default(), None);
    let states = vec![NamedState::new(DEFAULT, Arc::clone(&store) as _)];
    let machine = Machine::new(states, IdLimits::default(), Arc::default());
    let (disk, indexed) = Disk::open(directory, Execution::Inline, &|_| Ok(())).unwrap();
    let replicas = restore(&machine, &disk, indexed).unwrap();
    (disk, replicas, store)
}

fn entry(epoch: u64, op: &str) -> Entry {
    Entry(
        Epoch(epoch),
        TIME,
        Some(codec::encode("operation", op).unwrap().into()),
    )
}

fn log(partition: PartitionId, after: u64, letters: &str) -> Change {
    let entries = letters.chars().map(|letter| entry(1, &letter.to_string()));
    Change::Log(partition, after, entries.collect())
}

fn pages(letters: &str) -> Vec<Bytes> {
    let state = Letters(letters.into(), String::new());
    vec![codec::encode("state", &state).unwrap().into()]
}

fn at(seq: u64) -> Position {
    let epoch = Epoch(u64::from(seq > 0));
    Position { epoch, seq }
}

fn checkpoint(partition: PartitionId, committed: Position) -> Change {
    let held_back = None;
    Change::Checkpoint(
        partition,
        Checkpoint {
            committed,
            held_back,
        },
    )
}

fn write_compacted(disk: &Disk, change: Change) {
    let frame = disk.wal().reserve(&encode(&[change]).unwrap());
    let mut frame = frame.unwrap().unwrap();
    while frame.write_chunk().unwrap() > 0 {}
}

#[test]
fn a_restart_finds_what_was_written_last() {
    let fixture = Fixture::new();
    fixture.assert_content(&[]);
    for change in [log(P, 0, "abc"), log(Q, 0, "x"), log(P, 1, "d")] {
        fixture.open().write(&[change]).unwrap();
    }
    fixture.assert_content(&[(P, "+ad"), (Q, "+x")]);
    let data = Change::Data(P, at(2), TIME, pages("ad"));
    let gone = Change::Data(Q, at(0), TIME, Vec::new());
    fixture.open().write(&[data, log(P, 2, "e"), gone]).unwrap();
    fixture.assert_content(&[(P, "ad+e"), (Q, "+")]);
}

#[test]
fn entries_in_a_snapshot_are_not_replayed() {
    let fixture = Fixture::new();
    let snapshot = Change::Again(P, at(2), TIME, pages("ab"));
    let changes = [snapshot, log(P, 2, "c"), log(P, 1, "bcd")];
    fixture.open().write(&changes).unwrap();
    fixture.assert_content(&[(P, "ab+cd")]);
}

/// Returns the keys of an `OnDisk` store and the end of its log after a start. The store had kept
/// `a`, and a compaction has taken its snapshot after `c`.
fn start_after_compaction(later: Vec<Change>) -> (String, Position) {
    let fixture = Fixture::new();
    let store = OnDisk::<Letters>::open_in(&fixture.1).unwrap();
    store.apply(P, Write::new(at(1), TIME, "a".into()));
    store.sync(P).unwrap();
    let layout = Layout {
        pages_at: at(3),
        kept: vec![(DEFAULT.into(), at(1))],
    };
    let mut changes = vec![Change::Mixed(P, at(1), TIME, layout, Vec::new())];
    changes.extend(later);
    fixture.open().write(&changes).unwrap();
    let (_, replicas, store) = open(&fixture.1, store);
    let keys = store.view(P, |data| {
        Vec::from_iter(data.scan("").flat_map(|record| record.unwrap().0))
    });
    let keys = String::from_utf8(keys.unwrap()).unwrap();
    (keys, replicas[&P].last())
}

#[test]
fn a_write_during_the_snapshot_of_a_compaction_does_not_hide_the_entries_before_it() {
    for early in [log(P, 3, "de"), log(P, 4, "e"), log(P, 2, "cde")] {
        let later = vec![early, log(P, 1, "bcde"), checkpoint(P, at(5))];
        assert_eq!(start_after_compaction(later), ("abcde".into(), at(5)));
    }
}

/// A compacted file that has lost its end may have new entries without the earlier ones.
#[test]
fn entries_after_a_gap_are_not_renumbered() {
    let fixture = Fixture::new();
    let snapshot = Change::Again(P, at(2), TIME, pages("ab"));
    let changes = [snapshot, log(P, 3, "x"), log(Q, 7, "y")];
    fixture.open().write(&changes).unwrap();
    fixture.assert_content(&[(P, "ab+"), (Q, "+")]);
    fixture.open().write(&[log(P, 2, "c")]).unwrap();
    fixture.assert_content(&[(P, "ab+c"), (Q, "+")]);
}

#[cfg(unix)]
#[tokio::test]
async fn a_corrupted_wal_that_cannot_be_opened_does_not_count_as_deleted() {
    let fixture = Fixture::new();
    let disk = fixture.open();
    let damaged = fixture.0.path().join("replica.log.damaged");
    assert_eq!(disk.has_damaged_wal().await, Some(false));
    std::os::unix::fs::symlink(&damaged, &damaged).unwrap();
    assert_eq!(disk.has_damaged_wal().await, None);
}

/// The reference keeps the whole log in memory.
#[test]
fn exactly_the_committed_entries_that_survive_all_truncations_are_applied() {
    for seed in 0..60 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let fixture = Fixture::new();
        let mut changes = Vec::new();
        let mut reference = Vec::<(u64, char)>::new();
        for epoch in 1..10 {
            reference.truncate(reference.len().saturating_sub(rng.usize(..4)));
            let new: Vec<_> = (0..rng.usize(1..5))
                .map(|_| (epoch, rng.lowercase()))
                .collect();
            let entries = new
                .iter()
                .map(|(_, letter)| entry(epoch, &letter.to_string()));
            changes.push(Change::Log(P, reference.len() as u64, entries.collect()));
            reference.extend(new);
        }
        let count = rng.usize(1..=reference.len());
        let epoch = Epoch(reference[count - 1].0);
        let seq = count as u64;
        changes.push(checkpoint(P, Position { epoch, seq }));
        fixture.open().write(&changes).unwrap();
        let mut expected: String = reference.iter().map(|(_, letter)| letter).collect();
        expected.insert(count, '+');
        fixture.assert_content(&[(P, &expected)]);
    }
}

#[test]
fn a_restart_holds_neither_the_log_nor_all_snapshots_in_memory() {
    const MIB: u64 = 1 << 20;
    let fixture = Fixture::new();
    let value = "v".repeat(256 << 10);
    let disk = fixture.open();
    for partition in (0..16).map(PartitionId) {
        let snapshot = Change::Again(partition, at(1), TIME, pages(&value));
        disk.write(&[snapshot]).unwrap();
    }
    for seq in 1..33 {
        let log = Change::Log(P, seq, vec![entry(1, &value)]);
        disk.write(&[log, checkpoint(P, at(seq + 1))]).unwrap();
    }
    drop(disk);
    let memory = allocation_counter::measure(|| {
        let (.., store) = open(&fixture.1, InMemory::<Letters>::default());
        assert_eq!(
            store.view(P, |state| state.0.len()).unwrap(),
            value.len() + 32
        );
    });
    // The store has 4.5 MiB, and the WAL 12 MiB.
    assert!(memory.bytes_max < 6 * MIB, "{memory:?}");
}

#[test]
fn pages_are_written_without_a_copy_and_read_as_any_other_record() {
    let large = Bytes::from(vec![7; 8 << 20]);
    let changes = [
        log(P, 0, "a"),
        Change::Data(P, at(2), TIME, vec![large, Bytes::new(), "small".into()]),
        Change::Again(Q, at(2), TIME, Vec::new()),
        log(P, 2, "b"),
    ];
    assert!(decode(&encode(&changes).unwrap().concat()).unwrap() == changes);
    let fixture = Fixture::new();
    let disk = fixture.open();
    disk.begin_compaction().unwrap();
    let memory = allocation_counter::measure(|| assert!(disk.write(&changes).unwrap()));
    assert!(memory.bytes_max < 2 << 20, "{memory:?}");
}

#[test]
fn a_compaction_preserves_the_replicas() {
    let fixture = Fixture::new();
    let disk = fixture.open();
    disk.label().write_label("mine").unwrap();
    disk.write(&[log(P, 0, "ab"), log(Q, 0, "x")]).unwrap();
    disk.begin_compaction().unwrap();
    disk.write(&[log(P, 2, "c")]).unwrap();
    write_compacted(&disk, Change::Again(P, at(2), TIME, pages("ab")));
    disk.write(&[log(P, 3, "d")]).unwrap();
    disk.write(&[log(P, 2, "cd")]).unwrap();
    write_compacted(&disk, Change::Again(Q, at(0), TIME, Vec::new()));
    disk.write(&[log(Q, 0, "x")]).unwrap();
    let path = disk.wal().path();
    let backup = fixture.0.path().join("copy");
    std::fs::copy(&path, &backup).unwrap();
    assert!(disk.wal().finish_compaction().unwrap());
    drop(disk);
    let label = fixture.open().label().read_label().unwrap();
    assert_eq!(label.as_deref(), Some("mine"));
    fixture.assert_content(&[(P, "ab+cd"), (Q, "+x")]);
    // The first file has everything, too.
    std::fs::rename(backup, path).unwrap();
    fixture.assert_content(&[(P, "+abcd"), (Q, "+x")]);
}

#[tokio::test]
async fn replicas_of_another_cluster_are_deleted() {
    let fixture = Fixture::new();
    fixture.open().claim("one").await.unwrap();
    fixture.open().write(&[log(P, 0, "a")]).unwrap();
    fixture.open().claim("one").await.unwrap();
    fixture.assert_content(&[(P, "+a")]);
    fixture.open().claim("two").await.unwrap();
    fixture.assert_content(&[]);
}

#[test]
fn a_damaged_file_is_set_aside() {
    let fixture = Fixture::new();
    std::fs::write(fixture.0.path().join(FILE), vec![7; 9_000]).unwrap();
    fixture.assert_content(&[]);
    assert!(fixture.0.path().join("replica.log.damaged").exists());
}

/// Takes the steps of `partitions::install` for a snapshot at position 5. Sets `has_switched` once
/// the WAL has switched to the snapshot.
fn install(
    disk: &Disk,
    store: &impl Store,
    pages: &[Bytes],
    has_switched: &mut bool,
) -> Result<(), StoreError> {
    let mut spool = disk.spools().create(P, at(5))?;
    pages
        .iter()
        .try_for_each(|page| spool.add_page(page.clone()))?;
    spool.finish()?;
    spool.retain();
    *has_switched = disk.write(&[Change::Kept(P, at(5), TIME)])?;
    store.clear(P)?;
    while let Some(page) = spool.next_page()? {
        store.restore(P, page)?;
    }
    store.keep_snapshot(P, at(5))?;
    spool.delete();
    Ok(())
}

#[test]
fn a_crash_during_the_installation_of_a_snapshot_leaves_the_old_replica_or_the_new_one() {
    let filled = |directory: &Arc<dyn Directory>, letters: &str| {
        let store = OnDisk::<Letters>::open_in(directory).unwrap();
        for (letter, seq) in letters.chars().zip(1..) {
            store.apply(P, Write::new(at(seq), TIME, letter.into()));
        }
        store.sync(P).unwrap();
        store
    };
    let source = filled(&SimDisk::new("source", Rng::new(0)).directory(), "vwxyz");
    let mut snapshot = source.snapshot(P);
    let pages: Vec<_> = std::iter::from_fn(|| snapshot.next_page(20).unwrap()).collect();
    assert_eq!(pages.len(), 3);
    // Nodes of different builds exchange these bytes.
    assert_eq!(pages[2], &b"\x81\0\0\0\x01z\0\0\0\0"[..]);
    for crashes in 0.. {
        let machine = SimDisk::new("disk", Rng::new(crashes));
        let store = filled(&machine.directory(), "ab");
        let (disk, _) = Disk::open(&machine.directory(), Execution::Inline, &|_| Ok(())).unwrap();
        disk.write(&[Change::Kept(P, at(2), TIME)]).unwrap();
        machine.crash_after(crashes);
        let mut has_switched = false;
        let installed = install(&disk, &store, &pages, &mut has_switched);
        machine.crash(
            [Unsynced::Torn, Unsynced::Lost, Unsynced::Kept][usize::try_from(crashes % 3).unwrap()],
        );
        drop((disk, store));

        let directory = machine.directory();
        let store = OnDisk::<Letters>::open_in(&directory).unwrap();
        let (_, replicas, store) = open(&directory, store);
        let applied = replicas[&P].applied();
        let keys: Vec<u8> = store
            .view(P, |data| {
                data.scan("").flat_map(|record| record.unwrap().0).collect()
            })
            .unwrap();
        let found = (applied, store.kept(P).unwrap(), &*keys);
        let is_new = found == (at(5), Some(at(5)), &b"vwxyz"[..]);
        let is_old = found == (at(2), Some(at(2)), &b"ab"[..]);
        assert!(is_new || (is_old && !has_switched), "{crashes}: {found:?}");
        assert!(directory.open("replica.snapshot.0").unwrap().is_none());
        if installed.is_ok() {
            assert!(crashes > 15, "{crashes}");
            break;
        }
    }
}

#[test]
fn a_snapshot_keeps_the_position_of_its_last_write_until_it_is_replaced() {
    let fixture = Fixture::new();
    let last_write = || open(&fixture.1, InMemory::<Letters>::default()).1[&P].last_known_write();
    let compacted = [
        Change::Again(P, at(3), TIME, pages("ab")),
        Change::LastWrite(P, at(2)),
    ];
    fixture.open().write(&compacted).unwrap();
    assert_eq!(last_write(), Some(at(2)));
    fixture
        .open()
        .write(&[Change::Data(P, at(5), TIME, pages("x"))])
        .unwrap();
    assert_eq!(last_write(), None);
}
