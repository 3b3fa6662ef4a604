//! The storage of the control plane on the simulated disk: its contract, and crashes at any
//! operation.

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::Options;
use clusterkit_base::storage::{Identity, LogRecord, Storage, StorageError, WriteOp};
use clusterkit_base::testing::check_storage;
use clusterkit_core::id::{DiskId, NodeId};
use clusterkit_core::level::FLOOR;
use clusterkit_examples::kv::{KvNode, Medium};
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_raft::storage::{DATABASE_FILE, RedbStorage};
use clusterkit_raft::testing::check_raft_storage;
use clusterkit_sim::disk::SimDisk;
use clusterkit_sim::{Rng, Unsynced};

use crate::seeds::repetitions;

/// Timeout for every step, much longer than any of them needs.
const LIMIT: Duration = Duration::from_secs(30);
const WAL_FILE: &str = "clusterkit.wal";
const KEYS: [&str; 3] = ["vote", "committed", "purged"];
/// Longer than a page, so that records extend over several pages.
const RECORD_MAX_BYTES: u64 = 6_000;

fn disk(seed: u64) -> SimDisk {
    SimDisk::new("node-1", Rng::new(seed).split("disk"))
}

fn open(disk: &SimDisk) -> Result<RedbStorage, StorageError> {
    RedbStorage::open_in(disk.directory())
}

fn open_at(disk: &SimDisk, level: u32) -> Result<RedbStorage, StorageError> {
    open(disk).inspect(|storage| storage.set_feature_level(level))
}

#[test]
fn redb_on_a_simulated_disk_keeps_the_contract() {
    for level in [0, FLOOR] {
        let disk = disk(1);
        check_storage(|| open_at(&disk, level)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_raft_library_s_suite_passes_on_a_simulated_disk() {
    let count = AtomicU64::new(0);
    check_raft_storage(|| open_at(&disk(count.fetch_add(1, Ordering::Relaxed)), FLOOR))
        .await
        .unwrap();
    assert!(count.into_inner() > 40);
}

/// A node must not stay primary if its store accepts no more writes after one failed write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_full_disk_refuses_writes_and_serves_again_with_space() {
    let disk = disk(1);
    let start = || {
        let options = Options::new("node-1", "127.0.0.1:0");
        let options = options.directory(disk.directory()).partitions(4);
        KvNode::start(options, "127.0.0.1:0", None, Medium::Disk)
    };
    let http = HttpClient::default();
    let set = async |node: &KvNode, key: &str| {
        let value = vec![b'v'; 64 << 10];
        let request = HttpRequest::post(format!("/kv/set?key={key}")).body(value);
        let sent = http.send(node.address(), request.timeout(LIMIT)).await;
        sent.map_or(0, |answer| answer.status())
    };
    let node = start().await.unwrap();
    node.cluster().wait_ready(LIMIT).await.unwrap();
    assert_eq!(set(&node, "before").await, 200);
    disk.full(Some(disk.used_bytes()));
    let mut full = 0;
    // redb can use the space that it has already allocated.
    while set(&node, &format!("full{full}")).await == 200 {
        full += 1;
        assert!(full < 1_000, "the disk is not full");
    }
    assert_eq!(set(&node, "refused").await, 507);
    disk.full(None);
    let recovers = async {
        let mut pace = tokio::time::interval(Duration::from_millis(50));
        while set(&node, "again").await != 200 {
            pace.tick().await;
        }
    };
    tokio::time::timeout(LIMIT, recovers).await.unwrap();
    node.shutdown().await;

    let node = start().await.unwrap();
    node.cluster().wait_ready(LIMIT).await.unwrap();
    assert_eq!(set(&node, "after").await, 200);
    let request = HttpRequest::get("/kv/get?key=before").timeout(LIMIT);
    let kept = http.send(node.address(), request).await;
    assert_eq!(kept.unwrap().status(), 200);
    node.shutdown().await;
}

/// Returns the number of seeds to run: `default`, multiplied by `SEEDS_FACTOR` if that is set.
fn seeds(default: u64) -> u64 {
    let factor = std::env::var("SEEDS_FACTOR").ok();
    default * factor.map_or(1, |factor| factor.parse::<u64>().unwrap())
}

/// The whole content of a storage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Content {
    log: BTreeMap<u64, Bytes>,
    meta: BTreeMap<&'static str, Bytes>,
    snapshot: Option<Bytes>,
    identity: Option<Identity>,
}

impl Content {
    fn read(storage: &dyn Storage) -> Result<Self, StorageError> {
        let log = storage.read_log(0, u64::MAX, usize::MAX)?;
        let bounds = log.first().zip(log.last());
        let bounds = bounds.map(|(first, last)| (first.index, last.index));
        assert_eq!(storage.log_bounds()?, bounds);
        let mut meta = BTreeMap::new();
        for key in KEYS {
            if let Some(value) = storage.meta(key)? {
                meta.insert(key, value);
            }
        }
        Ok(Self {
            log: log.into_iter().map(|r| (r.index, r.bytes)).collect(),
            meta,
            snapshot: storage.snapshot()?,
            identity: Identity::load(storage)?,
        })
    }

    fn apply(&mut self, batch: &[WriteOp]) {
        for op in batch {
            match op {
                WriteOp::Append(record) => {
                    self.log.insert(record.index, record.bytes.clone());
                }
                WriteOp::TruncateFrom(index) => drop(self.log.split_off(index)),
                WriteOp::PurgeThrough(index) => self.log = self.log.split_off(&(index + 1)),
                WriteOp::SetMeta { key, value } => {
                    self.meta.insert(key, value.clone());
                }
                WriteOp::SaveSnapshot(bytes) => self.snapshot = Some(bytes.clone()),
            }
        }
    }

    fn batch(&self, rng: &mut Rng) -> Vec<WriteOp> {
        let mut bytes = |max| {
            let mut bytes = vec![0; usize::try_from(rng.within(1..=max)).unwrap()];
            rng.fill(&mut bytes);
            Bytes::from(bytes)
        };
        let (first, next) = match self.log.first_key_value().zip(self.log.last_key_value()) {
            Some(((first, _), (last, _))) => (*first, last + 1),
            None => (7, 7),
        };
        let mut batch = Vec::new();
        let value = bytes(100);
        let records: Vec<Bytes> = (0..4).map(|_| bytes(RECORD_MAX_BYTES)).collect();
        let snapshot = bytes(30_000);
        let append = |from: u64, count: usize| {
            (from..)
                .zip(records.clone())
                .take(count)
                .map(|(index, bytes)| WriteOp::Append(LogRecord { index, bytes }))
        };
        let at = rng.within(first..=next);
        match rng.below(10) {
            0 => batch.push(WriteOp::SetMeta {
                key: rng.pick(&KEYS).unwrap(),
                value,
            }),
            1 => {
                batch.push(WriteOp::TruncateFrom(at));
                batch.extend(append(at, 2));
            }
            2 => {
                batch.push(WriteOp::SaveSnapshot(snapshot));
                batch.push(WriteOp::PurgeThrough(at.saturating_sub(1)));
            }
            _ => batch.extend(append(next, 1 + rng.index(4))),
        }
        batch
    }
}

/// The runs of one node on one disk.
struct Life {
    disk: SimDisk,
    rng: Rng,
    /// The content that was acknowledged, or read after a start.
    sure: Content,
    /// The content in case the last write, which was not acknowledged, took effect.
    perhaps: Content,
    starts: u64,
    /// The feature level. With an odd seed, the level is high enough for the WAL.
    level: u32,
}

impl Life {
    fn new(seed: u64) -> Self {
        Self {
            disk: disk(seed),
            rng: Rng::new(seed).split("life"),
            sure: Content::default(),
            perhaps: Content::default(),
            starts: 0,
            level: FLOOR - u32::from(seed.is_multiple_of(2)),
        }
    }

    /// Starts like a node: opens the storage, reads it and counts the start.
    fn start(&mut self) -> Result<RedbStorage, StorageError> {
        let storage = open_at(&self.disk, self.level)?;
        let found = Content::read(&storage)?;
        assert!(
            found == self.sure || found == self.perhaps,
            "the content is not the acknowledged one, with or without the last batch"
        );
        // From now on, other nodes may have seen this content, so it must not be lost.
        self.sure = found;
        let mut identity = self.sure.identity.clone().unwrap_or_else(|| {
            Identity::new(NodeId::new("node-1").unwrap(), DiskId::from_bytes([1; 16]))
        });
        identity.incarnation = identity.incarnation.next(self.starts);
        assert!(
            identity.incarnation.count > self.starts,
            "a start is counted twice"
        );
        self.perhaps = self.sure.clone();
        self.perhaps.identity = Some(identity.clone());
        identity.save(&storage)?;
        self.sure = self.perhaps.clone();
        self.starts = identity.incarnation.count;
        Ok(storage)
    }

    fn write(&mut self, storage: &RedbStorage, writes: u64) -> Result<(), StorageError> {
        for _ in 0..writes {
            let batch = self.sure.batch(&mut self.rng);
            self.perhaps = self.sure.clone();
            self.perhaps.apply(&batch);
            storage.write(&batch)?;
            self.sure = self.perhaps.clone();
        }
        Ok(())
    }

    fn run(&mut self, writes: u64) -> Result<(), StorageError> {
        let storage = self.start()?;
        self.write(&storage, writes)?;
        if self.rng.chance(300) {
            storage.close();
        }
        Ok(())
    }
}

#[test]
fn acknowledged_data_survives_a_crash_at_any_operation() {
    let mut died = 0;
    let seeds = seeds(repetitions(30, 120));
    for seed in 0..seeds {
        let mut life = Life::new(seed);
        for _ in 0..8 {
            let operations = life.rng.within(0..=60);
            life.disk.crash_after(operations);
            let writes = life.rng.within(0..=12);
            let ended = life.run(writes);
            let dead = life.disk.is_dead();
            died += u64::from(ended.is_err());
            assert!(ended.is_ok() || dead, "seed {seed}: {ended:?}");
            let all = [Unsynced::Kept, Unsynced::Lost, Unsynced::Torn];
            let unsynced = *life.rng.pick(&all).unwrap();
            let report = life.disk.crash(unsynced);
            println!("seed {seed}: {unsynced:?} after {operations} operations, {report}");
        }
        life.start().unwrap();
    }
    assert!(died > 2 * seeds, "only {died} crashes hit an operation");
}

#[test]
fn a_full_disk_gives_a_clear_error_and_no_partial_write() {
    for seed in 0..seeds(30) {
        let mut life = Life::new(seed);
        life.run(6).unwrap();
        life.disk.crash(Unsynced::Kept);
        let room = life.rng.below(12) * 4_096;
        life.disk.full(Some(life.disk.used_bytes() + room));
        let error = loop {
            match life.run(20) {
                Ok(()) => drop(life.disk.crash(Unsynced::Kept)),
                Err(error) => break error,
            }
        };
        let StorageError::Io { path, source } = &error else {
            panic!("seed {seed}: {error:?}");
        };
        assert_eq!(
            source.kind(),
            ErrorKind::StorageFull,
            "seed {seed}: {error:?}"
        );
        assert!(path.ends_with(DATABASE_FILE));
        let unsynced = *life.rng.pick(&[Unsynced::Kept, Unsynced::Torn]).unwrap();
        life.disk.crash(unsynced);
        life.disk.full(None);
        life.run(3).unwrap();
    }
}

#[test]
fn a_failed_storage_refuses_writes_and_a_restart_finds_the_acknowledged_data() {
    let mut felt = 0;
    let seeds = seeds(120);
    for seed in 0..seeds {
        let mut life = Life::new(seed);
        let storage = life.start().unwrap();
        let operations = life.rng.within(0..=40);
        life.disk.fail_after(operations);
        let failed = (0..20).find_map(|_| {
            let batch = life.sure.batch(&mut life.rng);
            life.perhaps = life.sure.clone();
            life.perhaps.apply(&batch);
            let written = storage.write(&batch);
            if written.is_ok() {
                life.sure = life.perhaps.clone();
            }
            written.err()
        });
        if let Some(error) = failed {
            felt += 1;
            assert_matches!(error, StorageError::Io { .. }, "seed {seed}: {error:?}");
            let more = life.sure.batch(&mut life.rng);
            let refused = storage.write(&more).unwrap_err();
            assert!(!refused.is_retryable(), "seed {seed}: {refused:?}");
        }
        storage.close();
        let unsynced = *life.rng.pick(&[Unsynced::Lost, Unsynced::Torn]).unwrap();
        life.disk.crash(unsynced);
        life.run(3).unwrap();
    }
    assert!(felt > seeds / 2, "only {felt} failures hit a write");
}

/// Flips bits in a database file. Returns true if the file is then refused.
fn rot(seed: u64) -> bool {
    let mut life = Life::new(seed);
    life.run(10).unwrap();
    life.disk.crash(Unsynced::Kept);
    for _ in 0..20 {
        life.disk.corrupt(DATABASE_FILE).unwrap();
    }
    let read = open(&life.disk).and_then(|storage| Content::read(&storage));
    match read {
        Ok(content) => {
            assert!(
                content == life.sure,
                "seed {seed}: the content is not what was written"
            );
            false
        }
        Err(error @ StorageError::Corrupted { .. }) => {
            let text = error.to_string();
            assert!(text.contains("node-1/clusterkit.redb"), "{text}");
            assert!(text.ends_with("rejoin as a new node"), "{text}");
            true
        }
        Err(other) => panic!("seed {seed}: {other:?}"),
    }
}

#[test]
fn a_damaged_file_is_refused_by_name_or_reads_correctly() {
    let seeds = seeds(30);
    let refused = (0..seeds).filter(|seed| rot(*seed)).count() as u64;
    assert!(refused > seeds / 3, "only {refused} were refused");
}

#[test]
fn a_damaged_key_does_not_make_a_value_disappear() {
    assert!(rot(546), "the storage lost its identity");
}

#[test]
fn dropping_a_damaged_storage_that_was_not_closed_does_not_panic() {
    rot(68);
}

#[test]
fn a_crash_at_any_operation_around_the_replacement_of_the_wal_loses_nothing() {
    let mut replaced = false;
    for operations in 0.. {
        let mut life = Life::new(1);
        let storage = life.start().unwrap();
        let used = |life: &Life| {
            wal(life)
                .unwrap()
                .iter()
                .rposition(|byte| *byte != 0)
                .unwrap()
        };
        while used(&life) < 180 << 10 {
            life.write(&storage, 1).unwrap();
        }
        life.disk.crash_after(operations);
        while !replaced && life.write(&storage, 1).is_ok() {
            let head = life.disk.directory().read(WAL_FILE).ok().flatten();
            replaced = head.is_some_and(|bytes| bytes[32..].iter().all(|byte| *byte == 0));
        }
        life.disk.crash(Unsynced::Torn);
        life.start().unwrap();
        if replaced {
            return assert!(operations > 8, "{operations}");
        }
    }
}

fn wal(life: &Life) -> Option<Vec<u8>> {
    life.disk.directory().read(WAL_FILE).unwrap()
}

#[test]
fn the_wal_exists_only_from_the_floor_on_and_until_the_storage_is_closed() {
    for (seed, has_wal) in [(0, false), (1, true)] {
        let mut life = Life::new(seed);
        let storage = life.start().unwrap();
        life.write(&storage, 10).unwrap();
        assert_eq!(wal(&life).is_some(), has_wal);
        assert!(Content::read(&storage).unwrap() == life.sure);
        // Earlier releases open only a storage whose format mark is 1.
        let mark = |storage: &RedbStorage| storage.meta("format").unwrap().unwrap()[0];
        assert_eq!(mark(&storage), 1 + u8::from(has_wal));
        storage.close();
        assert_eq!((wal(&life), mark(&open(&life.disk).unwrap())), (None, 1));
        life.start().unwrap();
    }
}

#[test]
fn a_wal_that_is_missing_damaged_foreign_or_newer_than_the_database_is_refused_by_name() {
    for defect in [
        "is missing",
        "has 4096 bytes",
        "checksum of record 1",
        "checksum",
        "newer than",
        "its header",
        "header does not match",
    ] {
        let mut life = Life::new(1);
        let storage = life.start().unwrap();
        let older = life.disk.directory().read(DATABASE_FILE).unwrap().unwrap();
        life.write(&storage, 20).unwrap();
        life.disk.crash(Unsynced::Kept);
        let directory = life.disk.directory();
        let peeked = RedbStorage::peek(directory.clone()).unwrap().unwrap();
        assert!(Content::read(&peeked).unwrap() == life.sure);
        let file = directory.open(WAL_FILE).unwrap().unwrap();
        match defect {
            "is missing" => assert!(directory.remove(WAL_FILE).unwrap()),
            "has 4096 bytes" => file.set_len(4096).unwrap(),
            "newer than" => directory.publish(DATABASE_FILE, &older).unwrap(),
            "its header" => file.write(0, &vec![0; 256 << 10]).unwrap(),
            "header does not match" => {
                let mut other = Life::new(3);
                other.run(0).unwrap();
                let _running = other.start().unwrap();
                file.write(0, &wal(&other).unwrap()).unwrap();
            }
            "checksum" => {
                let last = wal(&life).unwrap().iter().rposition(|byte| *byte != 0);
                file.write(last.unwrap() as u64, b"!").unwrap();
            }
            _ => file.write(64, b"rot").unwrap(),
        }
        let error = open(&life.disk).unwrap_err().to_string();
        assert!(
            error.contains(WAL_FILE) && error.contains(defect),
            "{error}"
        );
    }
}
