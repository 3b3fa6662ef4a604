//! `check_store` accepts correct stores, and names the rule that a broken one breaks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use clusterkit_replica::{
    InMemory, PartitionId, Position, Snapshot, Store, StoreError, Write, check_store,
};

use crate::faulty::{Values, value};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    RandomResult,
    BatchInReverse,
    SharedPartitions,
    SnapshotSeesLaterWrites,
    SnapshotOmitsLastPage,
    RestoreReplaces,
    KeptIsBehindTheData,
    KeptIsNotDurable,
    SnapshotIsNotKept,
    ClearKeepsData,
    ClearKeepsPosition,
    ClearDeletesAll,
    Fails,
    UpgradeFails,
}

/// What survives when a store is dropped: the bytes of each partition, and its position.
type Medium = Arc<Mutex<BTreeMap<PartitionId, (Vec<u8>, Option<Position>)>>>;

/// Appends each operation to its partition. A snapshot has a page for each byte.
struct Appended(Medium, Bug);

impl Appended {
    fn with<T>(
        &self,
        partition: PartitionId,
        work: impl FnOnce(&mut Vec<u8>, &mut Option<Position>) -> T,
    ) -> T {
        let partition = match self.1 {
            Bug::SharedPartitions => PartitionId(0),
            _ => partition,
        };
        let mut all = self.0.lock().unwrap();
        let (data, position) = all.entry(partition).or_default();
        work(data, position)
    }
}

impl Drop for Appended {
    fn drop(&mut self) {
        if self.1 == Bug::KeptIsNotDurable {
            self.0.lock().unwrap().clear();
        }
    }
}

impl Store for Appended {
    type Op = u8;
    type Answer = u32;
    type View = [u8];

    const VERSION: u32 = 1;

    fn upgrade(&self, _: PartitionId, _: Position, _: u32, _: u32) -> Result<(), StoreError> {
        match self.1 {
            Bug::UpgradeFails => Err("no such column".into()),
            _ => Ok(()),
        }
    }

    fn failure(&self) -> Option<String> {
        if self.1 == Bug::Fails {
            Some("no such table".into())
        } else {
            None
        }
    }

    fn apply(&self, partition: PartitionId, write: Write<u8>) -> u32 {
        static CALLS: AtomicU32 = AtomicU32::new(0);
        self.with(partition, |data, position| {
            data.push(write.op);
            if self.1 != Bug::KeptIsBehindTheData || position.is_none() {
                *position = Some(write.position);
            }
        });
        match self.1 {
            Bug::RandomResult => CALLS.fetch_add(1, Ordering::Relaxed),
            _ => 0,
        }
    }

    fn apply_batch(
        &self,
        partition: PartitionId,
        mut writes: Vec<Write<u8>>,
    ) -> Result<Vec<Option<u32>>, StoreError> {
        if self.1 == Bug::BatchInReverse {
            writes.reverse();
        }
        let answers = writes.into_iter().map(|write| self.apply(partition, write));
        Ok(answers.map(Some).collect())
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&[u8]) -> T) -> T {
        self.with(partition, |data, _| read(data))
    }

    fn kept(&self, partition: PartitionId) -> Option<Position> {
        self.with(partition, |_, position| *position)
    }

    fn keeps_snapshots(&self) -> bool {
        true
    }

    fn keep_snapshot(&self, partition: PartitionId, at: Position) -> Result<(), StoreError> {
        let at = (self.1 != Bug::SnapshotIsNotKept).then_some(at);
        self.with(partition, |_, position| *position = at);
        Ok(())
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        let length = self.view(partition, <[u8]>::len);
        let end = match self.1 {
            Bug::SnapshotSeesLaterWrites => usize::MAX,
            Bug::SnapshotOmitsLastPage => length.saturating_sub(1),
            _ => length,
        };
        Box::new(Pages(
            Self(Arc::clone(&self.0), Bug::None),
            partition,
            0..end,
        ))
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        self.with(partition, |data, _| match self.1 {
            Bug::RestoreReplaces => *data = page.into(),
            _ => data.extend(page),
        });
        Ok(())
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        if self.1 == Bug::ClearDeletesAll {
            self.0.lock().unwrap().clear();
        }
        self.with(partition, |data, position| {
            data.retain(|_| self.1 == Bug::ClearKeepsData);
            position.take_if(|_| self.1 != Bug::ClearKeepsPosition);
        });
        Ok(())
    }
}

struct Pages(Appended, PartitionId, std::ops::Range<usize>);

impl Snapshot for Pages {
    fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let page = |at| {
            self.0
                .view(self.1, |data| data.get(at..=at).map(Bytes::copy_from_slice))
        };
        Ok(self.2.next().and_then(page))
    }
}

fn broken_rule(bug: Bug, operations: &[u8]) -> Option<&'static str> {
    let mut media = BTreeMap::<String, Medium>::new();
    let open = |name: &str| {
        Ok(Appended(
            Arc::clone(media.entry(name.into()).or_default()),
            bug,
        ))
    };
    check_store(open, operations, <[u8]>::to_vec)
        .err()
        .map(|defect| defect.rule)
}

#[test]
fn each_bug_is_found_under_its_rule() {
    let operations = [1, 2, 3, 4, 5, 6];
    assert_eq!(broken_rule(Bug::None, &operations), None);
    assert_eq!(broken_rule(Bug::None, &[]), Some("operations"));
    for (bug, rule) in [
        (Bug::RandomResult, "determinism"),
        (Bug::BatchInReverse, "determinism"),
        (Bug::SharedPartitions, "isolation"),
        (Bug::SnapshotSeesLaterWrites, "snapshot"),
        (Bug::SnapshotOmitsLastPage, "snapshot"),
        (Bug::RestoreReplaces, "snapshot"),
        (Bug::KeptIsBehindTheData, "kept"),
        (Bug::KeptIsNotDurable, "kept"),
        (Bug::SnapshotIsNotKept, "kept"),
        (Bug::ClearKeepsData, "clear"),
        (Bug::ClearKeepsPosition, "clear"),
        (Bug::ClearDeletesAll, "isolation"),
        (Bug::Fails, "failure"),
        (Bug::UpgradeFails, "upgrade"),
    ] {
        assert_eq!(broken_rule(bug, &operations), Some(rule), "{bug:?}");
    }
}

#[test]
fn the_store_in_memory_conforms() {
    let operations = [(1, value(3)), (2, value(4)), (1, None)];
    let open = |_: &str| Ok(InMemory::<Values>::default());
    check_store(open, &operations, |values| values.0.clone()).unwrap();
}
