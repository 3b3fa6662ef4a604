//! The state machine on a real store, without a cluster. The simulator runs the rest of the crate.

use std::assert_matches;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit::disk::{Directory, OsDirectory};
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_replica::{OnDisk, Store};

use super::*;
use crate::model::{Remembered, VersionSet};

const PARTITION: PartitionId = PartitionId(0);

struct Partition {
    store: OnDisk<ObjectState>,
    seq: u64,
    time: UnixMillis,
    _directory: tempfile::TempDir,
}

impl Partition {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let files: Arc<dyn Directory> = Arc::new(OsDirectory::new(directory.path()));
        Self {
            store: OnDisk::open_in(&files).unwrap(),
            seq: 0,
            time: UnixMillis(1_000),
            _directory: directory,
        }
    }

    /// Applies `op`. If a full disk would accept the operation, also checks that it writes no
    /// record other than the count.
    fn apply(&mut self, op: Op) -> Option<ObjectWritten> {
        self.seq += 1;
        let is_delete = ObjectState::is_delete(&op);
        let before = if is_delete {
            self.records()
        } else {
            Vec::new()
        };
        let answer = self
            .store
            .apply(PARTITION, Write::new(version(self.seq), self.time, op));
        assert!(
            !is_delete
                || self
                    .records()
                    .iter()
                    .all(|record| record.0 == COUNT || before.contains(record))
        );
        answer
    }

    fn read(&self, request_id: Option<&str>) -> ObjectRead {
        self.store
            .view(PARTITION, |data| read(data, &room(), request_id))
            .unwrap()
    }

    fn records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.store.view(PARTITION, |data| {
            data.scan("").map(Result::unwrap).collect()
        })
    }

    fn bytes(&self) -> usize {
        self.records()
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum()
    }

    fn written(&self, id: usize) -> Result<Remembered, ObjectError> {
        self.store.view(PARTITION, |data| {
            receipts::written(data, &room(), &id.to_string())
        })
    }

    fn count(&self) -> (u64, bool) {
        self.store.view(PARTITION, count::read).unwrap()
    }

    fn kinds(&self) -> String {
        self.records()
            .iter()
            .map(|(key, _)| char::from(key[0]))
            .collect()
    }
}

const fn version(seq: u64) -> Position {
    Position {
        epoch: Epoch(1),
        seq,
    }
}

fn room() -> ObjectId {
    ObjectId::new("ann", "room").unwrap()
}

fn put(value: &'static str, adjust: impl FnOnce(&mut ObjectChange)) -> Op {
    let mut change = ObjectChange {
        object: room(),
        value: Some(Bytes::from(value)),
        if_match: None,
        if_none_match: None,
        alarm: AlarmChange::Keep,
        request_id: None,
    };
    adjust(&mut change);
    Op::Change(change)
}

fn put_once(value: &'static str, id: &str, after: u64) -> Op {
    put(value, |change| {
        change.request_id = Some(id.to_owned());
        change.if_match = Some(VersionSet::Listed(vec![version(after)]));
    })
}

fn put_packed(value: &[u8], id: usize) -> Op {
    let Op::Change(change) = put("", |_| ()) else {
        unreachable!()
    };
    Op::PackedChange(ObjectChange {
        value: Some(Bytes::copy_from_slice(value)),
        request_id: Some(id.to_string()),
        ..change
    })
}

fn reschedule(set_by: u64, strikes: u32, failures: u32) -> Op {
    let at = UnixMillis(1_500);
    let due = UnixMillis(7_000);
    Op::Reschedule {
        object: room(),
        alarm: ObjectAlarm {
            at,
            set_by: version(set_by),
            failures,
            due,
            strikes,
        },
    }
}

fn noise(rng: &mut fastrand::Rng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    rng.fill(&mut bytes);
    bytes
}

fn rang(set_by: u64, retry_at: Option<u64>) -> Op {
    Op::Rang {
        object: room(),
        set_by: version(set_by),
        retry_at: retry_at.map(UnixMillis),
    }
}

#[test]
fn a_repeated_request_reads_what_it_first_read_and_changes_nothing() {
    let mut partition = Partition::new();
    partition.apply(put("1", |_| ()));
    assert_eq!(partition.apply(put_once("stale", "x", 7)), None);
    assert!(!partition.apply(put_once("2", "x", 1)).unwrap().is_replay);
    partition.apply(put("", |change| {
        (change.value, change.request_id) = (None, Some(String::from("y")))
    }));

    assert_eq!(partition.read(Some("x")).object.unwrap().value, "1");
    let first = ObjectWritten {
        version: version(3),
        is_replay: true,
    };
    assert_eq!(partition.apply(put_once("anew", "x", 1)), Some(first));
    assert_eq!(partition.apply(put_once("from another read", "x", 3)), None);
    assert_eq!(partition.read(None).object, None);
}

#[test]
fn each_receipt_is_deleted_after_its_window() {
    let mut partition = Partition::new();
    let mut written = Vec::new();
    for (id, seconds) in [("a", 1), ("b", 10), ("c", 11), ("d", 200)] {
        partition.time = UnixMillis(seconds * 1_000);
        partition.apply(put("1", |change| change.request_id = Some(id.to_owned())));
        written.push((id, partition.time));
    }
    while let Some((due, op)) = partition.store.next_timer(PARTITION) {
        partition.apply(op);
        for (id, time) in &written {
            assert_eq!(
                partition.read(Some(id)).is_replay,
                due <= *time + ID_WINDOW,
                "{id} at {due:?}"
            );
        }
    }
    assert_eq!(partition.kinds(), "o");
}

#[test]
fn an_alarm_ends_only_by_its_own_delivery() {
    let mut partition = Partition::new();
    let set = put("1", |change| change.alarm = AlarmChange::After(500));
    let steps = [
        (set.clone(), "ao"),
        (rang(1, Some(3_000)), "fo"),
        (set.clone(), "ao"),
        (rang(1, None), "ao"),
        (put("2", |_| ()), "ao"),
        (rang(3, None), "o"),
        (set, "ao"),
        (put("", |change| change.value = None), ""),
        (rang(7, Some(3_000)), ""),
    ];
    for (op, kinds) in steps {
        partition.apply(op);
        assert_eq!(
            partition.kinds(),
            kinds,
            "after operation {}",
            partition.seq
        );
    }
}

#[test]
fn strikes_park_an_alarm_and_no_late_claim_takes_them_back() {
    let mut partition = Partition::new();
    let steps = [
        (
            put("1", |change| change.alarm = AlarmChange::After(500)),
            "ao",
        ),
        (reschedule(1, 1, 0), "ao"),
        (reschedule(1, 2, 1), "os"),
        (reschedule(1, 1, 0), "os"),
        (reschedule(1, 4, 1), "op"),
        (reschedule(1, 3, 1), "op"),
        (reschedule(9, 0, 1), "op"),
        (reschedule(1, 0, 1), "fo"),
        (reschedule(1, 4, 1), "op"),
        (rang(1, Some(3_000)), "fo"),
        (reschedule(1, 4, 1), "fo"),
    ];
    for (op, kinds) in steps {
        partition.apply(op);
        assert_eq!(
            partition.kinds(),
            kinds,
            "after operation {}",
            partition.seq
        );
    }
}

#[test]
fn a_delta_restores_any_edit() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..500 {
        let length = rng.usize(..400);
        let letters = rng.u8(1..4);
        let base = Vec::from_iter((0..length).map(|_| rng.u8(..letters)));
        let mut value = base.clone();
        for _ in 0..rng.usize(..4) {
            let start = rng.usize(..=value.len());
            let inserted = rng.usize(..9);
            let end = value.len().min(start + rng.usize(..50));
            value.splice(start..end, noise(&mut rng, inserted));
        }
        assert_eq!(delta::apply(&base, &delta::between(&base, &value)), value);
    }
}

#[test]
fn the_receipts_of_small_changes_to_a_large_value_are_small() {
    let mut partition = Partition::new();
    let middle = noise(&mut fastrand::Rng::with_seed(1), 200_000);
    let value = |id: usize| [id.to_string().as_bytes(), &middle, &vec![b'x'; id]].concat();
    for id in 0..200 {
        partition.apply(put_packed(&value(id), id));
    }
    assert!(
        partition.bytes() < 4 * middle.len(),
        "{}",
        partition.bytes()
    );
    for id in [1, 100, 199] {
        assert!(partition.read(Some(&id.to_string())).object.unwrap().value == value(id - 1));
        assert!(partition.written(id).unwrap() == Remembered::Value(value(id).into()));
    }
}

#[test]
fn rewrites_displace_old_values_but_no_request_id_and_all_of_it_expires() {
    let mut partition = Partition::new();
    let mut rng = fastrand::Rng::with_seed(1);
    for id in 0..7 {
        partition.time = partition.time + FORGET_PERIOD;
        partition.apply(put_packed(&vec![rng.u8(..); 700_000], id));
    }
    assert!(
        partition.bytes() < (4 << 20) + 700_000,
        "{}",
        partition.bytes()
    );
    assert_matches!(partition.written(0), Err(ObjectError::Displaced));
    assert!(partition.apply(put_packed(b"again", 0)).unwrap().is_replay);
    while let Some((_, op)) = partition.store.next_timer(PARTITION) {
        assert!(partition.read(Some("6")).is_replay);
        partition.apply(op);
    }
    assert_eq!(partition.kinds(), "o");
}

#[test]
fn objects_are_counted_in_pages_while_they_change() {
    let mut partition = Partition::new();
    let set = |name: &str, exists: bool| {
        put("", |change| {
            (change.object.name, change.value) =
                (name.to_owned(), exists.then(|| vec![0; 600_000].into()))
        })
    };
    assert_eq!(partition.count(), (0, true));
    let steps = [
        (set("b", true), (0, false)),
        (set("c", true), (0, false)),
        (set("d", true), (0, false)),
        (Op::Count, (2, false)),
        (set("a", true), (3, false)),
        (set("a", true), (3, false)),
        (set("d", false), (3, false)),
        (set("e", true), (3, false)),
        (Op::Count, (4, true)),
        (Op::Count, (4, true)),
    ];
    for (op, count) in steps {
        partition.apply(op);
        assert_eq!(
            partition.count(),
            count,
            "after operation {}",
            partition.seq
        );
    }
    for name in ["a", "b", "c", "e"] {
        partition.apply(set(name, false));
    }
    assert_eq!(partition.kinds(), "");
}

/// Stored data must open in every later build, so `golden.txt` may only grow.
#[test]
fn operations_and_records_keep_their_bytes_and_their_key() {
    let ops = [
        put("0", |change| {
            (change.alarm, change.if_none_match) = (AlarmChange::Cancel, Some(VersionSet::Any))
        }),
        put("1", |change| change.alarm = AlarmChange::After(500)),
        put_once("2", "x", 2),
        rang(2, Some(3_000)),
        put("3", |change| {
            (change.object.name, change.alarm) = (String::new(), AlarmChange::At(UnixMillis(9)))
        }),
        Op::Forget {
            before: UnixMillis(1),
            limit: 2,
        },
    ];
    let text = String::from_iter((0..380).map(|number| number.to_string()));
    let of_level_10 = [
        put("1", |change| change.alarm = AlarmChange::After(500)),
        put_packed(text.as_bytes(), 1),
        put_packed(text.replace("200", "two hundred").as_bytes(), 2),
        reschedule(1, 2, 1),
        Op::Respond {
            request: room(),
            response: Bytes::from("ok"),
        },
        Op::Count,
    ];
    let lines = transcript(ops) + &transcript(of_level_10);
    assert!(
        lines == include_str!("golden.txt"),
        "the bytes are now:\n{lines}"
    );
}

/// Returns the bytes of `ops`, and of the records that they leave.
fn transcript(ops: impl IntoIterator<Item = Op>) -> String {
    let mut partition = Partition::new();
    let mut lines = String::new();
    for op in ops {
        lines += &format!("{}\n", encode(&op).escape_ascii());
        partition.apply(op);
    }
    for (key, value) in partition.records() {
        lines += &format!("{}={}\n", key.escape_ascii(), value.escape_ascii());
        assert!(ObjectState::is_own_record(&key, &value));
        assert!(!ObjectState::is_own_record(&key, b"foreign"));
        assert_eq!(
            ObjectState::retain_keys(&key, &value, &|key| key == b"ann"),
            Some(key != COUNT)
        );
        assert_eq!(
            ObjectState::retain_keys(&key, &value, &|key| key != b"ann"),
            Some(false)
        );
    }
    lines
}
