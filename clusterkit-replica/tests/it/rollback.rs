//! Commands that panic or reject after their first change, in every kind of store.

use std::assert_matches;

use clusterkit_core::level::FLOOR;
use clusterkit_replica::typed::{Rejection, TypedAnswer};
use clusterkit_replica::{
    DiskState, Error, Fresh, InMemory, OnDisk, Options, PartitionId, Replica, State, Store,
    Transaction, Write,
};
use serde::{Deserialize, Serialize};

use crate::faulty::{Values, until};
use crate::tally::{Cluster, P, ask, cluster, nodes};

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Transfer {
    Succeeds,
    Panics,
    Rejects,
    FailsCheck,
}

impl Transfer {
    /// Ends a transfer after its debit.
    fn finish(self, credit: impl FnOnce()) -> TypedAnswer {
        match self {
            Self::Succeeds => credit(),
            Self::Panics => panic!("there is no such payee"),
            Self::Rejects | Self::FailsCheck => return Rejection::new("too late").into(),
        }
        TypedAnswer::default()
    }
}

/// The numbers of debits and of credits.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank([u8; 2]);

impl State for Bank {
    type Op = Transfer;
    type Answer = TypedAnswer;

    fn check(&self, write: &Write<Transfer>) -> Result<(), TypedAnswer> {
        match write.op {
            Transfer::FailsCheck => Err(Rejection::new("in time").into()),
            _ => Ok(()),
        }
    }

    fn apply(&mut self, write: Write<Transfer>) -> TypedAnswer {
        self.0[0] += 1;
        write.op.finish(|| self.0[1] += 1)
    }
}

impl DiskState for Bank {
    type Op = Transfer;
    type Answer = TypedAnswer;

    fn apply(data: &mut Transaction<'_>, write: Write<Transfer>) -> TypedAnswer {
        let mut count = |key| data.put(key, [data.get(key).map_or(0, |count| count[0]) + 1]);
        count("debits");
        write.op.finish(|| count("credits"))
    }
}

/// Makes two successful transfers in `partition`, among transfers that fail in every way.
async fn transfer<S: Store<Op = Transfer, Answer = TypedAnswer>>(
    cluster: &Cluster<S>,
    partition: PartitionId,
) {
    use Transfer::{Panics, Rejects, Succeeds};
    let all = vec![Succeeds, Rejects, Panics, Succeeds, Rejects];
    let results = ask(cluster, async |node| {
        node.write_all(partition, all.clone()).await
    });
    let [first, rejected, panicked, second, _] = &results.await.unwrap()[..] else {
        panic!("each operation has a result");
    };
    assert_matches!(
        (first, panicked, second),
        (Ok(_), Err(Error::Unknown { .. }), Ok(_))
    );
    assert_eq!(
        rejected.as_ref().unwrap().answer.rejection(),
        Some(Rejection::new("too late"))
    );
}

async fn check_rollback<S: Store<Op = Transfer, Answer = TypedAnswer>>(
    cluster: Cluster<S>,
    counts: impl Fn(&S::View) -> [u8; 2],
) {
    // Only the first partitions are rebuilt from the WAL. After a few rebuilds, all partitions get
    // a savepoint.
    for partition in (0..4).map(PartitionId) {
        transfer(&cluster, partition).await;
        for node in nodes(&cluster) {
            until("the replica serves reads", async || {
                let read = node.read(partition, Fresh::Within(std::time::Duration::ZERO), &counts);
                read.await
                    .inspect(|counts| assert_eq!(*counts, [2, 2]))
                    .is_ok()
            })
            .await;
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_operation_changes_nothing_in_memory() {
    let start = |_, options| Replica::start(options, InMemory::<Bank>::default());
    check_rollback(cluster(3, start).await, |bank| bank.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_operation_changes_nothing_without_a_wal() {
    let start = |_, options| Replica::start_in_memory(options, InMemory::<Bank>::default());
    check_rollback(cluster(1, start).await, |bank| bank.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_operation_changes_nothing_on_disk() {
    let start = |_, options: Options| async move {
        let store = OnDisk::<Bank>::open(&options).await?;
        Replica::start(options, store).await
    };
    let counts = |data: &clusterkit_replica::DiskView| {
        ["debits", "credits"].map(|key| data.get(key).unwrap().unwrap()[0])
    };
    check_rollback(cluster(3, start).await, counts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_operation_changes_nothing_in_the_batch_of_a_blocking_node() {
    let start = |_, options: Options| async move {
        let blocking = OnDisk::<Bank>::open_named(&options, "blocking").await?;
        let builder = Replica::builder(options, InMemory::<Values>::default());
        let builder = builder
            .state("blocking", blocking)
            .state("bank", InMemory::<Bank>::default());
        builder.start().await?.state::<InMemory<Bank>>("bank")
    };
    check_rollback(cluster(1, start).await, |bank| bank.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_undoes_the_same_operations_as_the_first_run() {
    for (level, expected) in [(None, [3, 3]), (Some(FLOOR), [5, 3])] {
        let directory = tempfile::tempdir().unwrap();
        let start = async |level: Option<u32>| {
            let options = crate::versions::alone(&directory);
            let options = level.into_iter().fold(options, Options::feature_level);
            let node = Replica::builder(options, InMemory::<Bank>::default())
                .start()
                .await
                .unwrap();
            crate::versions::latest(&node).await;
            node
        };
        // The first transfer is in a snapshot.
        let node = start(level).await;
        node.write(PartitionId(0), Transfer::Succeeds)
            .await
            .unwrap();
        node.shutdown().await;
        let node = start(level).await;
        for op in [
            Transfer::Succeeds,
            Transfer::Panics,
            Transfer::Rejects,
            Transfer::Succeeds,
        ] {
            drop(node.write(PartitionId(0), op).await);
        }
        assert_eq!(crate::versions::latest(&node).await.0, expected);
        crate::versions::crash(node, directory.path()).await;
        let node = start(None).await;
        assert_eq!(crate::versions::latest(&node).await.0, expected);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_rejects_before_apply() {
    let cluster = cluster(1, |_, options| {
        Replica::start(options, InMemory::<Bank>::default())
    })
    .await;
    let written = ask(&cluster, async |node| {
        node.write(P, Transfer::FailsCheck).await
    });
    assert_eq!(
        written.await.unwrap().answer.rejection(),
        Some(Rejection::new("in time"))
    );
    cluster.shutdown().await;
}
