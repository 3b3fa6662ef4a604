//! Damage to the file of an [`OnDisk`] store, and files without checksums.

use std::assert_matches;
use std::collections::BTreeMap;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::Epoch;
use redb::{ReadableTable as _, WriteTransaction};
use sim_disk::disk::SimDisk;
use sim_disk::{Rng, Unsynced};

use super::database::{POSITIONS, commit_durably};
use super::file::Backend;
use super::records::Tables;
use super::*;

const FILE: &str = "replica.store";
const PAGE: usize = 4_096;
const PARTITIONS: [PartitionId; 2] = [PartitionId(0), PartitionId(1)];

/// Appends text to a value that must exist, or creates one.
struct Texts;

impl DiskState for Texts {
    type Op = (String, String, bool);
    type Answer = ();

    fn apply(data: &mut Transaction<'_>, write: Write<Self::Op>) {
        let (key, text, exists) = write.op;
        let old = if exists {
            data.get(&key).unwrap()
        } else {
            Vec::new()
        };
        data.put(key, [&old, text.as_bytes()].concat());
    }
}

type Data = BTreeMap<Vec<u8>, Vec<u8>>;

fn data(count: usize, suffix: &str) -> Data {
    let record = |number| {
        (
            format!("key-{number:04}").into(),
            format!("{number:v<60}{suffix}").into(),
        )
    };
    (0..count).map(record).collect()
}

fn write_all(
    store: &OnDisk<Texts>,
    partition: PartitionId,
    seq: u64,
    ops: impl Iterator<Item = (String, String, bool)>,
) -> Result<Vec<Option<()>>, StoreError> {
    let position = Position {
        epoch: Epoch(1),
        seq,
    };
    let writes = ops.map(|op| Write::new(position, UnixMillis(0), op));
    store.apply_batch(partition, writes.collect())
}

fn fill(store: &OnDisk<Texts>, partition: PartitionId, seq: u64, data: &Data) {
    let text = |bytes: &Vec<u8>| String::from_utf8(bytes.clone()).unwrap();
    let ops = data
        .iter()
        .map(|(key, value)| (text(key), text(value), false));
    write_all(store, partition, seq, ops).unwrap();
    store.sync(partition).unwrap();
}

fn scan(store: &OnDisk<Texts>, partition: PartitionId) -> Result<Data, Error> {
    store.view(partition, |view| view.scan("").collect())
}

fn new_disk(content: Option<&[u8]>) -> SimDisk {
    let disk = SimDisk::new("disk", Rng::new(1));
    content.inspect(|bytes| disk.directory().publish(FILE, bytes).unwrap());
    disk
}

fn open(disk: &SimDisk) -> Result<OnDisk<Texts>, StoreError> {
    OnDisk::open_in(&disk.directory())
}

fn content(disk: &SimDisk) -> Vec<u8> {
    disk.directory().read(FILE).unwrap().unwrap()
}

/// Returns the file before and after both partitions were changed to `data(100, "!")`.
fn two_versions() -> [Vec<u8>; 2] {
    let disk = new_disk(None);
    [(1, ""), (2, "!")].map(|(seq, suffix)| {
        let store = open(&disk).unwrap();
        for partition in PARTITIONS {
            fill(&store, partition, seq, &data(100, suffix));
        }
        drop(store);
        content(&disk)
    })
}

/// Reads and changes everything in `file`, and replaces the damaged partitions. Returns how many
/// there were, or `None` if the whole file is refused.
fn use_and_repair(file: &[u8]) -> Option<usize> {
    let expected = data(100, "!");
    let refused = |error: StoreError| assert!(error.to_string().contains("is damaged"), "{error}");
    let store = open(&new_disk(Some(file))).map_err(refused).ok()?;
    for partition in PARTITIONS {
        for (key, value) in expected.iter().step_by(7) {
            match store.view(partition, |view| view.get(key)) {
                Ok(found) => assert_eq!(found.as_ref(), Some(value)),
                Err(error) => assert_matches!(error, Error::Damaged { .. }),
            }
        }
        let is_whole = scan(&store, partition).map(|found| assert_eq!(found, expected));
        assert!(is_whole.is_ok() || store.damaged().contains(&partition));
        let keys = expected
            .keys()
            .step_by(7)
            .map(|key| String::from_utf8(key.clone()).unwrap());
        match write_all(
            &store,
            partition,
            3,
            keys.map(|key| (key, String::new(), true)),
        )
        .and_then(|answers| store.sync(partition).map(|()| answers))
        {
            Ok(answers) => assert!(
                !answers.contains(&None),
                "damage counts as a panic of apply"
            ),
            Err(_) if store.damaged().contains(&partition) => {}
            Err(error) => {
                refused(error);
                return None;
            }
        }
    }
    let damaged = store.damaged();
    for &partition in &damaged {
        store.clear(partition).map_err(refused).ok()?;
        fill(&store, partition, 4, &expected);
    }
    for partition in PARTITIONS {
        assert_eq!(scan(&store, partition).unwrap(), expected);
    }
    assert_eq!(store.damaged(), BTreeSet::new());
    Some(damaged.len())
}

#[test]
fn no_flipped_bit_and_no_lost_or_outdated_page_changes_what_is_read() {
    let [old, file] = two_versions();
    let mut rng = Rng::new(1);
    let mut outcomes = BTreeMap::new();
    for (start, page) in (0..).step_by(PAGE).zip(file.chunks(PAGE)) {
        let used: Vec<usize> = (0..page.len()).filter(|at| page[*at] != 0).collect();
        let Some(&anywhere) = rng.pick(&used) else {
            continue;
        };
        let flipped = [anywhere, rng.index(64)].map(|at| {
            let mut page = page.to_vec();
            page[at] ^= 1 << rng.below(8);
            page
        });
        // The header is left out: an outdated header makes an older file, which the WAL reveals.
        let outdated = old
            .get(start..start + PAGE)
            .filter(|_| start > 0)
            .map(<[u8]>::to_vec);
        // A leaf ends with a value, and then with the filler of a debug build.
        let mut last_flipped = page.to_vec();
        last_flipped[*used.iter().rfind(|at| page[**at] != 0xff).unwrap_or(&0)] ^= 1;
        for other in flipped
            .into_iter()
            .chain([last_flipped, vec![0; PAGE]])
            .chain(outdated)
        {
            let mut file = file.clone();
            file[start..start + PAGE].copy_from_slice(&other);
            *outcomes.entry(use_and_repair(&file)).or_insert(0) += 1;
        }
    }
    assert!(
        outcomes[&Some(1)] >= 20 && outcomes[&None] > 0,
        "{outcomes:?}"
    );
}

#[test]
fn a_key_that_is_changed_wherever_it_occurs_is_not_taken_for_a_missing_one() {
    let [_, mut file] = two_versions();
    replace_all(&mut file, b"key-0042", b"key-004:");
    let store = open(&new_disk(Some(&file))).unwrap();
    let found = store.view(PARTITIONS[0], |view| view.get("key-0042"));
    assert_matches!(found, Err(Error::Damaged { .. }));
}

#[test]
fn damage_in_one_partition_of_a_flush_costs_no_partition_an_operation() {
    let disk = new_disk(None);
    let all = [0, 1, 2].map(PartitionId);
    let key = |partition| format!("key-of-{partition}");
    let write = |store: &OnDisk<Texts>, partition, seq: u64| {
        write_all(
            store,
            partition,
            seq,
            [(key(partition), seq.to_string(), false)].into_iter(),
        )
    };
    for partition in all {
        write(&open(&disk).unwrap(), partition, 1).unwrap();
    }
    let mut file = content(&disk);
    replace_all(&mut file, b"key-of-1", b"key-of-?");
    let store = open(&new_disk(Some(&file))).unwrap();
    for partition in all {
        write(&store, partition, 2).unwrap();
    }
    assert!(store.database.freeze(all[0]));
    store.database.flush().unwrap();
    assert_eq!(store.database.due(0), None);
    assert_eq!(store.damaged(), BTreeSet::from([all[1]]));
    assert_eq!(
        all.map(|partition| store.kept(partition).unwrap().seq),
        [2, 1, 2]
    );
    for partition in all {
        let found = store.view(partition, |view| view.get(key(partition)));
        assert_eq!(found.unwrap().unwrap(), b"2");
        assert_eq!(store.sync(partition).is_err(), partition == all[1]);
        assert_eq!(write(&store, partition, 3).is_err(), partition == all[1]);
    }
    store.clear(all[1]).unwrap();
    fill(&store, all[1], 4, &data(1, ""));
    assert_eq!(scan(&store, all[1]).unwrap(), data(1, ""));
}

#[test]
fn an_io_error_in_any_call_is_a_failure_of_the_store() {
    type Call = fn(&OnDisk<Texts>) -> Result<(), StoreError>;
    let calls: [Call; 4] = [
        Store::reclaim_space,
        |store| store.sync(PARTITIONS[0]),
        |store| store.clear(PARTITIONS[0]),
        |store| store.keep_snapshot(PARTITIONS[1], Position::START),
    ];
    for call in calls {
        let disk = new_disk(None);
        let store = open(&disk).unwrap();
        let op = ("key".into(), "text".into(), false);
        write_all(&store, PARTITIONS[0], 1, [op].into_iter()).unwrap();
        assert_eq!(store.failure(), None);
        disk.fail_after(0);
        let error = call(&store).unwrap_err();
        assert_eq!(store.failure(), Some(error.to_string()));
    }
}

#[test]
fn a_compaction_that_must_wait_for_a_snapshot_is_no_failure() {
    let store = open(&new_disk(None)).unwrap();
    fill(&store, PARTITIONS[0], 1, &data(1, ""));
    let _snapshot = store.snapshot(PARTITIONS[0]);
    store.reclaim_space().unwrap_err();
    assert_eq!(store.failure(), None);
}

fn replace_all(file: &mut [u8], old: &[u8], new: &[u8]) {
    while let Some(at) = file.windows(old.len()).position(|window| window == old) {
        file[at..at + old.len()].copy_from_slice(new);
    }
}

/// Changes the file as a build without checksums does.
fn without_checksums<T>(disk: &SimDisk, work: impl FnOnce(&WriteTransaction) -> T) -> T {
    let directory = disk.directory();
    let file = directory.open(FILE).unwrap();
    let file = file.unwrap_or_else(|| directory.create(FILE).unwrap());
    directory.sync().unwrap();
    let database = redb::Database::builder()
        .create_with_backend(Backend(file))
        .unwrap();
    let transaction = database.begin_write().unwrap();
    let done = work(&transaction);
    commit_durably(transaction).unwrap();
    done
}

fn fill_without_checksums(disk: &SimDisk, partition: PartitionId, seq: u64, data: &Data) {
    without_checksums(disk, |transaction| {
        let tables = Tables::of(partition);
        transaction.delete_table(tables.data()).unwrap();
        let mut table = transaction.open_table(tables.data()).unwrap();
        for (key, value) in data {
            table.insert(&key[..], &value[..]).unwrap();
        }
        let mut positions = transaction.open_table(POSITIONS).unwrap();
        positions.insert(partition.value(), (1, seq)).unwrap();
    });
}

#[test]
fn a_file_without_checksums_gets_them_whenever_its_migration_is_interrupted() {
    let old = new_disk(None);
    let expected = data(30, "");
    for partition in PARTITIONS {
        fill_without_checksums(&old, partition, 1, &expected);
    }
    for operations in 0.. {
        let disk = old.duplicate("disk", Rng::new(operations));
        disk.crash_after(operations);
        let was_interrupted = open(&disk).is_err();
        disk.crash(Unsynced::Torn);
        let store = open(&disk).unwrap();
        for partition in PARTITIONS {
            assert_eq!(scan(&store, partition).unwrap(), expected);
            assert_eq!(store.kept(partition).unwrap().seq, 1);
        }
        if !was_interrupted {
            return assert!(operations > 10, "{operations}");
        }
    }
}

#[test]
fn a_partition_of_several_batches_gets_its_checksums_beside_one_that_has_them() {
    let [_, file] = two_versions();
    let disk = new_disk(Some(&file));
    let large = data(4_100, "?");
    fill_without_checksums(&disk, PARTITIONS[1], 3, &large);
    let store = open(&disk).unwrap();
    assert_eq!(scan(&store, PARTITIONS[0]).unwrap(), data(100, "!"));
    assert_eq!(scan(&store, PARTITIONS[1]).unwrap(), large);
}

#[test]
fn damage_in_a_file_without_checksums_is_refused_and_no_record_is_deleted() {
    let disk = new_disk(None);
    fill_without_checksums(&disk, PARTITIONS[0], 1, &data(30, ""));
    let mut file = content(&disk);
    replace_all(&mut file, b"17vvv", b"17vwv");
    let disk = new_disk(Some(&file));
    let error = open(&disk).unwrap_err().to_string();
    assert!(error.starts_with("replica.store is damaged"), "{error}");
    let count = without_checksums(&disk, |transaction| {
        let table = transaction.open_table(Tables::of(PARTITIONS[0]).data());
        table.unwrap().iter().unwrap().count()
    });
    assert_eq!(count, 30);
}

#[test]
fn damage_under_the_cache_is_found_once_the_cache_is_dropped() {
    let disk = new_disk(None);
    let partition = PARTITIONS[0];
    let expected = data(100, "!");
    let store = open(&disk).unwrap();
    fill(&store, partition, 1, &expected);
    write_all(
        &store,
        PARTITIONS[1],
        1,
        [("not".into(), "synced".into(), false)].into_iter(),
    )
    .unwrap();
    let file = disk.directory().open(FILE).unwrap().unwrap();
    let bytes = content(&disk);
    for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"42vvv")) {
        file.write(at as u64, b"?").unwrap();
    }
    let mut snapshot = store.snapshot(partition);
    assert!(store.drop_cache().is_err());
    assert!(snapshot.next_page(PAGE).unwrap().is_some());
    drop(snapshot);
    assert_eq!(scan(&store, partition).unwrap(), expected);

    store.drop_cache().unwrap();
    assert_matches!(scan(&store, partition), Err(Error::Damaged { .. }));
    assert_eq!(scan(&store, PARTITIONS[1]).unwrap().len(), 1);
}

#[test]
fn every_error_after_a_full_disk_names_that_cause() {
    let disk = new_disk(None);
    let store = open(&disk).unwrap();
    disk.full(Some(0));
    let cause = disk
        .directory()
        .publish("probe", &[1; PAGE])
        .unwrap_err()
        .to_string();
    let large = || (0..5).map(|key| (key.to_string(), "v".repeat(7 << 20), false));
    // This batch fills the buffer, so the next one flushes it.
    write_all(&store, PARTITIONS[0], 1, large()).unwrap();
    for seq in 2..=3 {
        let error = write_all(&store, PARTITIONS[0], seq, large()).unwrap_err();
        assert!(error.to_string().contains(&cause), "{error}");
    }
    assert!(store.failure().unwrap().contains(&cause));
}
