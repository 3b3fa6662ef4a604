//! Writes with a request id, in every kind of store.

use std::assert_matches;
use std::time::Duration;

use clusterkit::error::describe;
use clusterkit_replica::idempotency::IdempotencyKey;
use clusterkit_replica::{Error, InMemory, OnDisk, Options, Replica, Written};
use futures_util::future::join_all;

use crate::faulty::until;
use crate::file_store::Files;
use crate::tally::{
    Cluster, Op, P, Tally, TallyStore, ask, cluster, compact, drain, metric, primary, restart_all,
    tally,
};

fn id(text: &str) -> IdempotencyKey {
    text.parse().unwrap()
}

async fn add<S: TallyStore>(cluster: &Cluster<S>, key: &str) -> Written<u64> {
    let write = async |node: &Replica<S>| node.write_once(P, id(key), Op::Add(1)).await;
    ask(cluster, write).await.unwrap()
}

async fn check_repetitions<S: TallyStore, F>(
    open: impl Fn(Options) -> F + Copy + Send + Sync + 'static,
) where
    F: Future<Output = S> + Send + 'static,
{
    let start = move |_, options: Options| async move {
        let store = open(options.clone()).await;
        Replica::builder(options, store).start().await
    };
    let mut old = cluster(3, start).await;
    let together = join_all([(); 8].map(|()| add(&old, "first"))).await;
    assert!(
        together.iter().all(|written| *written == together[0]),
        "{together:?}"
    );
    let mut firsts = vec![("first", together[0].clone())];
    // Each step also adds an id, so that some are in snapshots and some only in the log.
    let mut check = async |cluster: &Cluster<S>, step| {
        for (key, first) in &firsts {
            assert_eq!(add(cluster, key).await, *first, "{key} after {step}");
        }
        firsts.push((step, add(cluster, step).await));
        assert_eq!(ask(cluster, tally).await.unwrap().sum, firsts.len() as u64);
    };
    let other = async |node: &Replica<S>| node.write_once(P, id("first"), Op::Add(2)).await;
    assert_eq!(ask(&old, other).await.unwrap_err().status(), 422);

    let killed = primary(&old).await;
    old.kill(killed).await;
    check(&old, "a failover").await;
    old.restart(killed).await.unwrap();
    old.settled().await;
    restart_all(&mut old).await;
    check(&old, "a restart").await;
    compact(&old).await;
    check(&old, "a compaction").await;
    restart_all(&mut old).await;
    check(&old, "a restart from snapshots").await;

    let backup = tempfile::tempdir().unwrap();
    old.node(1).admin().backups().backup(&backup).await.unwrap();
    old.shutdown().await;
    let start = move |number, options: Options| start(number, options.replication_factor(1));
    let mut new = cluster(1, start).await;
    new.node(1)
        .admin()
        .backups()
        .restore(&backup)
        .await
        .unwrap();
    check(&new, "a restore").await;
    new.add().await.unwrap();
    drain(&new, 1).await;
    check(&new, "a move").await;
    restart_all(&mut new).await;
    check(&new, "a restart after a move").await;
    new.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repetition_gets_the_first_answer_from_a_store_in_memory() {
    check_repetitions(async |_| InMemory::<Tally>::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repetition_gets_the_first_answer_from_a_store_on_disk() {
    check_repetitions(async |options| OnDisk::<Tally>::open(&options).await.unwrap()).await;
}

/// This store persists every operation immediately, so a restart never recomputes an answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repetition_gets_the_first_answer_from_a_durable_store_of_the_application() {
    let open = async |options: Options| {
        Files::<Tally>::open(options.validate().unwrap().directory(), 4, 1).unwrap()
    };
    check_repetitions(open).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_into_more_partitions_keeps_one_copy_of_the_ids() {
    let start = |options| Replica::builder(options, InMemory::<Tally>::default()).start();
    let old = cluster(1, move |_, options| start(options.replication_factor(1))).await;
    let first = add(&old, "first").await;
    let backup = tempfile::tempdir().unwrap();
    old.node(1).admin().backups().backup(&backup).await.unwrap();
    old.shutdown().await;

    let mut new = cluster(1, move |_, options| {
        start(options.replication_factor(1).partitions(16))
    })
    .await;
    new.node(1)
        .admin()
        .backups()
        .restore(&backup)
        .await
        .unwrap();
    let check = async |cluster: &Cluster<InMemory<Tally>>, number| {
        assert_eq!(add(cluster, "first").await, first);
        until("the node counts one id", async || {
            let bytes = metric(cluster.application(number), "request_ids_bytes").await;
            (200.0..400.0).contains(&bytes)
        })
        .await;
    };
    check(&new, 1).await;
    new.add().await.unwrap();
    drain(&new, 1).await;
    restart_all(&mut new).await;
    check(&new, 2).await;
    new.shutdown().await;
}

#[tokio::test]
async fn a_full_memory_refuses_new_ids_and_forgets_none() {
    let cluster = cluster(1, |_, options| {
        let builder = Replica::builder(options, InMemory::<Tally>::default());
        builder.request_ids(Duration::from_secs(600), 500).start()
    })
    .await;
    let node = cluster.application(1);
    for key in ["a", "b", "c"] {
        add(&cluster, key).await;
    }
    let refused = node.write_once(P, id("d"), Op::Add(1)).await.unwrap_err();
    assert_matches!(refused, Error::TooManyRequestIds { limit: 500 });
    until("the metric shows it", async || {
        metric(node, "request_ids_full").await > 0.0
    })
    .await;
    assert_eq!(add(&cluster, " \"a\" ").await.answer, 1);
    assert_eq!(
        node.write_once(P, None, Op::Add(1)).await.unwrap().answer,
        4
    );
    cluster.shutdown().await;
}

#[tokio::test]
async fn an_id_that_could_not_be_honoured_is_refused() {
    let cluster = cluster(1, |_, options| {
        Replica::start(options, InMemory::<Tally>::default())
    })
    .await;
    let refused = cluster
        .application(1)
        .write_once(P, id("a"), Op::Add(1))
        .await;
    assert_matches!(refused, Err(Error::NotConfigured { .. }));
    cluster.shutdown().await;

    for text in ["", "\"\"", "a\tb", "ä", &"x".repeat(256)] {
        let error = text.parse::<IdempotencyKey>().unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("1 to 255 printable ASCII characters")
        );
    }
    let builder = Replica::builder(
        Options::new("a", "127.0.0.1:0"),
        InMemory::<Tally>::default(),
    );
    let started = builder
        .request_ids(Duration::from_secs(59), 1)
        .start()
        .await;
    assert!(describe(&started.unwrap_err()).contains("`59s`, must be at least 1 min"));
}
