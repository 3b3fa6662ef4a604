//! Compares an [`OnDisk`] store and its write buffer with a `BTreeMap`, under seeded operations,
//! crashes and full disks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use clusterkit::id::Epoch;
use serde::Deserialize;
use sim_disk::disk::SimDisk;
use sim_disk::{Rng, Unsynced};

use super::records::Record;
use super::*;

const PARTITIONS: usize = 3;

/// The last batch may overfill the buffer.
const BATCH_MAX_BYTES: usize = 5 << 10;

type Data = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Serialize, Deserialize)]
enum Op {
    Put(Vec<u8>, Vec<u8>),
    Get(Vec<u8>),
    Delete(Vec<u8>),
    /// Deletes and returns the first record from this key on.
    Pop(Vec<u8>),
}

impl Op {
    fn draw(rng: &mut Rng) -> Self {
        let mut key = vec![0; rng.index(3)];
        let mut value = vec![0; rng.index(900)];
        rng.fill(&mut key);
        rng.fill(&mut value);
        key.iter_mut().for_each(|byte| *byte %= 6);
        match rng.index(7) {
            0 => Self::Get(key),
            1 => Self::Delete(key),
            2 => Self::Pop(key),
            _ => Self::Put(key, value),
        }
    }

    fn apply_to(self, data: &mut Data) -> Option<Record> {
        match self {
            Self::Put(key, value) => data.insert(key, value).and(None),
            Self::Get(key) => data.get(&key).map(|value| (key, value.clone())),
            Self::Delete(key) => data.remove(&key).map(|_| (key, Vec::new())),
            Self::Pop(start) => data.extract_if(start.., |_, _| true).next(),
        }
    }
}

impl DiskState for Op {
    type Op = Self;
    type Answer = Option<Record>;

    fn apply(data: &mut Transaction<'_>, write: Write<Self>) -> Option<Record> {
        match write.op {
            Self::Put(key, value) => {
                data.put(key, value);
                None
            }
            Self::Get(key) => data.get(&key).map(|value| (key, value)),
            Self::Delete(key) => {
                if data.delete(&key) {
                    Some((key, Vec::new()))
                } else {
                    None
                }
            }
            Self::Pop(start) => {
                let first = data.scan_from(start).next()?;
                if data.delete(&first.0) {
                    Some(first)
                } else {
                    None
                }
            }
        }
    }
}

const fn position(seq: u64) -> Position {
    Position {
        epoch: Epoch(1),
        seq,
    }
}

fn apply(
    store: &OnDisk<Op>,
    partition: PartitionId,
    seq: u64,
    ops: Vec<Op>,
) -> Result<Vec<Option<Option<Record>>>, StoreError> {
    let writes = ops
        .into_iter()
        .map(|op| Write::new(position(seq), UnixMillis(0), op));
    store.apply_batch(partition, writes.collect())
}

fn read(mut snapshot: Box<dyn Snapshot>) -> Result<Vec<Record>, StoreError> {
    let mut records = Vec::new();
    while let Some(page) = snapshot.next_page(2_000)? {
        records.extend(
            decode_page(page)?
                .into_iter()
                .map(|(key, value)| (key.into(), value.into())),
        );
    }
    Ok(records)
}

/// What one partition must have.
#[derive(Default)]
struct Model {
    data: Data,
    /// The data at each position that a crash may leave. `None` is a cleared partition.
    history: BTreeMap<Option<Position>, Data>,
    seq: u64,
    snapshot: Option<(Box<dyn Snapshot>, Data)>,
}

impl Model {
    fn step(
        &mut self,
        store: &OnDisk<Op>,
        partition: PartitionId,
        rng: &mut Rng,
    ) -> Result<(), StoreError> {
        match rng.index(30) {
            0 => {
                self.data.clear();
                self.history.insert(None, Data::new());
                store.clear(partition)?;
                self.history.retain(|position, _| position.is_none());
            }
            1 => {
                store.sync(partition)?;
                assert_eq!(self.history.keys().last(), Some(&store.kept(partition)));
            }
            2 => drop(store.database.freeze(partition)),
            3 => store.database.flush()?,
            4..=7 => {
                let taken = (store.snapshot(partition), self.data.clone());
                if let Some((snapshot, expected)) = self.snapshot.replace(taken) {
                    assert_eq!(read(snapshot)?, Vec::from_iter(expected));
                }
            }
            _ => {
                let ops = Vec::from_iter((0..=rng.index(5)).map(|_| Op::draw(rng)));
                let expected = Vec::from_iter(
                    ops.iter()
                        .map(|op| Some(op.clone().apply_to(&mut self.data))),
                );
                self.seq += 1;
                self.history
                    .insert(Some(position(self.seq)), self.data.clone());
                assert_eq!(apply(store, partition, self.seq, ops)?, expected);
                assert!(store.database.bytes() <= store.database.capacity() + BATCH_MAX_BYTES);
            }
        }
        self.history = self.history.split_off(&store.kept(partition));
        Ok(())
    }

    /// Continues with what the reopened `store` has kept.
    fn recover(&mut self, store: &OnDisk<Op>, partition: PartitionId) {
        let kept = store.kept(partition);
        self.data = self
            .history
            .remove(&kept)
            .expect("a position that was durable is lost");
        assert_eq!(
            read(store.snapshot(partition)).unwrap(),
            Vec::from_iter(self.data.clone())
        );
        self.history = BTreeMap::from([(kept, self.data.clone())]);
    }
}

fn models() -> [Model; PARTITIONS] {
    std::array::from_fn(|_| Model {
        history: BTreeMap::from([(None, Data::new())]),
        ..Model::default()
    })
}

/// Returns an error once a fault of the disk has struck.
fn run_steps(
    store: &OnDisk<Op>,
    models: &mut [Model],
    count: usize,
    rng: &mut Rng,
) -> Result<(), StoreError> {
    (0..count).try_for_each(|_| {
        let index = rng.index(PARTITIONS);
        models[index].step(store, PartitionId(index.try_into()?), rng)
    })
}

#[test]
fn the_buffer_changes_no_result_and_a_crash_or_a_full_disk_leaves_a_kept_position() {
    let seeds = if std::env::var_os("ALL_SEEDS").is_some() {
        60
    } else {
        6
    };
    let mut crashes = 0;
    let mut full_disks = 0;
    for seed in 0..seeds {
        let disk = SimDisk::new("disk", Rng::new(seed));
        let mut rng = Rng::new(seed);
        let mut models = models();
        for _ in 0..6 {
            let store =
                OnDisk::open_file(&disk.directory(), "replica.store", 4_096 << rng.index(7))
                    .unwrap();
            for (number, model) in (0..).zip(&mut models) {
                model.recover(&store, PartitionId(number));
            }
            let faults = if rng.chance(500) {
                disk.full(Some(disk.used_bytes()));
                &mut full_disks
            } else {
                disk.crash_after(rng.below(300));
                &mut crashes
            };
            *faults += u64::from(run_steps(&store, &mut models, 80, &mut rng).is_err());
            disk.crash([Unsynced::Kept, Unsynced::Lost, Unsynced::Torn][rng.index(3)]);
            disk.full(None);
            models.iter_mut().for_each(|model| model.snapshot = None);
        }
    }
    assert!(
        crashes.min(full_disks) >= seeds / 2,
        "{crashes} crashes and {full_disks} full disks"
    );
}

#[test]
fn a_flush_on_another_thread_changes_no_result() {
    let store = OnDisk::open_in(&SimDisk::new("disk", Rng::new(1)).directory()).unwrap();
    let has_flushed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut models = models();
            let mut rng = Rng::new(1);
            while !has_flushed.load(Ordering::Relaxed) {
                run_steps(&store, &mut models, 500, &mut rng).unwrap();
            }
        });
        while !writer.is_finished() {
            let is_frozen = store.database.freeze(PartitionId(0));
            store.database.flush().unwrap();
            has_flushed.fetch_or(is_frozen, Ordering::Relaxed);
        }
    });
}

#[test]
fn operations_continue_while_a_flush_has_the_file() {
    let store = OnDisk::open_in(&SimDisk::new("disk", Rng::new(1)).directory()).unwrap();
    let partition = PartitionId(0);
    let key = vec![1];
    apply(&store, partition, 1, vec![Op::Put(key.clone(), vec![7])]).unwrap();
    assert!(store.database.freeze(partition));
    let pop = || apply(&store, partition, 2, vec![Op::Pop(Vec::new()); 2]).unwrap();
    let popped = store.database.write(PartitionId(1), None, |_| Ok(pop()));
    assert_eq!(popped.unwrap(), [Some(Some((key, vec![7]))), Some(None)]);
    assert_eq!(read(store.snapshot(partition)).unwrap(), []);
    store.database.flush().unwrap();
    assert_eq!(store.kept(partition), Some(position(1)));
}

#[test]
fn a_queue_is_flushed_before_its_tombstones_pile_up() {
    let store = OnDisk::open_in(&SimDisk::new("disk", Rng::new(1)).directory()).unwrap();
    let flushed_at = (1..1_000_u64).find(|seq| {
        let ops = vec![
            Op::Put(seq.to_be_bytes().into(), Vec::new()),
            Op::Pop(Vec::new()),
        ];
        apply(&store, PartitionId(0), *seq, ops).unwrap();
        store.database.due(usize::MAX).is_some()
    });
    assert!(matches!(flushed_at, Some(100..200)), "{flushed_at:?}");
}
