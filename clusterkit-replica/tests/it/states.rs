//! Several named states in one node, and nodes that lack one.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use clusterkit::error::describe;
use clusterkit_replica::{Error, InMemory, OnDisk, Options, Replica};
use tokio::time::timeout;

use crate::faulty::{LIMIT, until};
use crate::tally::{
    Cluster, Op, P, Tally, TallyStore, ask, cluster, compact, drain, metric, nodes, restart_all,
    tally,
};

type Disk = OnDisk<Tally>;
type Memory = InMemory<Tally>;

/// Starts the default state on disk. With `has_all`, also starts a second state on disk and a third
/// in memory.
async fn start(options: Options, has_all: bool) -> Result<Replica<Disk>, Error> {
    let store = Disk::open(&options).await?;
    if !has_all {
        return Replica::start(options, store).await;
    }
    let second = Disk::open_named(&options, "second").await?;
    let builder = Replica::builder(options, store).state("second", second);
    builder.state("third", Memory::default()).start().await
}

/// Adds `amount` to the state `name`, and returns its sum.
async fn add<S: TallyStore>(cluster: &Cluster<Disk>, name: &str, amount: u64) -> u64 {
    let id = Some(fastrand::u128(..).to_string().parse().unwrap());
    let write = async |node: &Replica<Disk>| {
        node.state::<S>(name)?
            .write_once(P, id, Op::Add(amount))
            .await
    };
    ask(cluster, write).await.unwrap().answer
}

async fn add_to_all(cluster: &Cluster<Disk>) -> [u64; 3] {
    [
        add::<Disk>(cluster, "default", 1).await,
        add::<Disk>(cluster, "second", 10).await,
        add::<Memory>(cluster, "third", 100).await,
    ]
}

async fn expect_equal_replicas(cluster: &Cluster<Disk>) {
    cluster.settled().await;
    let backups = cluster.node(1).admin().backups();
    for comparison in backups.verify_replicas().await.unwrap() {
        assert!(comparison.differing().is_empty(), "{comparison:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn states_on_disk_and_in_memory_survive_restarts_moves_and_a_restore() {
    let mut old = cluster(3, |_, options| start(options, true)).await;
    assert_eq!(add_to_all(&old).await, [1, 10, 100]);
    // These writes push the last operations of the on-disk stores out of the log.
    for _ in 0..3 {
        let pad = Op::Pad(vec![0; 100_000].into());
        let pad =
            async |node: &Replica<Disk>| node.state::<Memory>("third")?.write(P, pad.clone()).await;
        ask(&old, pad).await.unwrap();
    }
    compact(&old).await;
    restart_all(&mut old).await;
    assert_eq!(add_to_all(&old).await, [2, 20, 200]);
    compact(&old).await;
    assert_eq!(add_to_all(&old).await, [3, 30, 300]);
    restart_all(&mut old).await;
    expect_equal_replicas(&old).await;

    let backup = tempfile::tempdir().unwrap();
    old.node(1).admin().backups().backup(&backup).await.unwrap();
    old.shutdown().await;
    let lacking = cluster(1, |_, options| start(options, false)).await;
    let refused = lacking.node(1).admin().backups().restore(&backup).await;
    assert!(describe(&refused.unwrap_err()).contains("lacks the state `second`"));
    assert_eq!(ask(&lacking, tally).await.unwrap().sum, 0);
    lacking.shutdown().await;

    let mut new = cluster(1, |_, options| start(options.replication_factor(1), true)).await;
    new.node(1)
        .admin()
        .backups()
        .restore(&backup)
        .await
        .unwrap();
    new.add().await.unwrap();
    drain(&new, 1).await;
    restart_all(&mut new).await;
    assert_eq!(add_to_all(&new).await, [4, 40, 400]);
    until("the metrics count it", async || {
        metric(
            new.application(2),
            "operations_applied_total{state=\"third\"}",
        )
        .await
            >= 1.0
    })
    .await;
    new.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_is_adopted_by_a_rolling_upgrade_and_a_node_without_it_drops_nothing() {
    let has_all: Arc<[AtomicBool; 5]> = Arc::default();
    let builds = Arc::clone(&has_all);
    let mut cluster = cluster(3, move |number, options| {
        start(options, builds[number].load(Ordering::SeqCst))
    })
    .await;
    ask(&cluster, async |node| node.write(P, Op::Add(1)).await)
        .await
        .unwrap();
    for number in 1..=3 {
        if number > 1 {
            let state = cluster.application(1).state::<Memory>("third").unwrap();
            let refused = state.write(P, Op::Add(1)).await.unwrap_err();
            assert_matches!(refused, Error::NotUpgraded { .. }, "{refused}");
        }
        cluster.stop(number).await;
        has_all[number].store(true, Ordering::SeqCst);
        cluster.restart(number).await.unwrap();
        cluster.settled().await;
    }
    assert_eq!(add_to_all(&cluster).await, [2, 10, 100]);
    expect_equal_replicas(&cluster).await;

    // In the first round, the WAL has the operations of the states. In the second, it has only
    // their snapshots.
    for _ in 0..2 {
        cluster.stop(3).await;
        has_all[3].store(false, Ordering::SeqCst);
        let refused = describe(&cluster.restart(3).await.unwrap_err());
        assert!(refused.contains("lacks the state `second`"), "{refused}");
        has_all[3].store(true, Ordering::SeqCst);
        cluster.restart(3).await.unwrap();
        expect_equal_replicas(&cluster).await;
        compact(&cluster).await;
    }

    cluster.add().await.unwrap();
    let lacking = cluster.application(4).clone();
    let stopped = timeout(LIMIT, lacking.run_until_signal()).await.unwrap();
    assert!(stopped.unwrap_err().to_string().contains("lacks the state"));
    assert_eq!(ask(&cluster, tally).await.unwrap().sum, 2);
    let wrong = nodes(&cluster).next().unwrap().state::<Memory>("second");
    assert_matches!(wrong, Err(Error::NotConfigured { .. }));
    cluster.shutdown().await;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Build {
    Using,
    Retiring,
    Retired,
}

async fn start_build(options: Options, build: Build) -> Result<Replica<Disk>, Error> {
    let mut builder = Replica::builder(options.clone(), Disk::open(&options).await?);
    if build != Build::Retired {
        builder = builder
            .state("second", Disk::open_named(&options, "second").await?)
            .state("third", Memory::default());
    }
    if build != Build::Using {
        builder = builder.retire("second").retire("third");
    }
    builder.start().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_keeps_its_data_until_all_nodes_retire_it() {
    let next = Arc::new(Mutex::new(Build::Using));
    let build = Arc::clone(&next);
    let mut old = cluster(3, move |_, options| {
        start_build(options, *build.lock().unwrap())
    })
    .await;
    let replace =
        async |cluster: &mut Cluster<Disk>, number, refused: Option<(Build, &str)>, build| {
            cluster.stop(number).await;
            if let Some((refused, reason)) = refused {
                *next.lock().unwrap() = refused;
                let error = describe(&cluster.restart(number).await.unwrap_err());
                assert!(error.contains(reason), "{error}");
            }
            *next.lock().unwrap() = build;
            cluster.restart(number).await.unwrap();
            expect_equal_replicas(cluster).await;
        };
    add_to_all(&old).await;
    compact(&old).await;
    let backups = [(); 2].map(|()| tempfile::tempdir().unwrap());
    old.node(1)
        .admin()
        .backups()
        .backup(&backups[0])
        .await
        .unwrap();
    replace(
        &mut old,
        1,
        Some((Build::Retired, "still has data")),
        Build::Retiring,
    )
    .await;
    old.application(1).state::<Disk>("second").unwrap_err();
    replace(&mut old, 1, None, Build::Using).await;
    assert_eq!(add_to_all(&old).await, [2, 20, 200]);

    for number in 1..=3 {
        replace(&mut old, number, None, Build::Retiring).await;
    }
    until("the states are retired", async || {
        old.running()
            .all(|node| node.log_view().state.application_versions().len() == 2)
    })
    .await;
    add::<Disk>(&old, "default", 1).await;
    compact(&old).await;
    for number in 1..=3 {
        replace(
            &mut old,
            number,
            Some((Build::Using, "retire")),
            Build::Retired,
        )
        .await;
    }
    old.add().await.unwrap();
    drain(&old, 1).await;
    old.node(2)
        .admin()
        .backups()
        .backup(&backups[1])
        .await
        .unwrap();
    old.shutdown().await;

    let retired = cluster(1, |_, options| start_build(options, Build::Retired)).await;
    let unaware = cluster(1, |_, options| start(options, false)).await;
    for (new, backup, sum) in [(retired, &backups[0], 1), (unaware, &backups[1], 3)] {
        new.node(1).admin().backups().restore(backup).await.unwrap();
        assert_eq!(ask(&new, tally).await.unwrap().sum, sum);
        new.shutdown().await;
    }
}

#[tokio::test]
async fn an_invalid_or_repeated_name_is_refused() {
    for name in ["", "../x", "Upper", "default", &"x".repeat(33)] {
        let builder = Replica::builder(Options::new("a", "127.0.0.1:0"), Memory::default());
        let error = builder.state(name, Memory::default()).start().await;
        assert!(describe(&error.unwrap_err()).contains("state is "));
    }
}
