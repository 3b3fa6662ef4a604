//! The change feed: through failovers, moves and restarts, and when its cursor expires.

use std::collections::BTreeMap;

use clusterkit_replica::feed::{Cursor, Feed};
use clusterkit_replica::{Error, Fresh, InMemory, OnDisk, PartitionId, Position, Replica};
use tokio::time::timeout;

use crate::faulty::{LIMIT, until};
use crate::tally::{
    Cluster, Op, P, Tally, TallyStore, ask, cluster, compact, drain, metric, primary, restart_all,
};

/// The position and the answer of each write, by partition.
type Log = BTreeMap<PartitionId, Vec<(Position, u64)>>;

/// Adds 1 to each partition, `count` times.
async fn write<S: TallyStore>(cluster: &Cluster<S>, count: usize) -> Log {
    let mut log = Log::new();
    for partition in (0..4).map(PartitionId).cycle().take(4 * count) {
        let id = fastrand::u128(..).to_string();
        let id = Some(id.parse().unwrap());
        let add = async |node: &Replica<S>| node.write_once(partition, id, Op::Add(1)).await;
        let written = ask(cluster, add).await.unwrap();
        let entry = (written.position, written.answer);
        log.entry(partition).or_default().push(entry);
    }
    log
}

async fn read(feed: &mut Feed<Op, u64>, count: usize) -> Log {
    let mut log = Log::new();
    for _ in 0..count {
        let change = timeout(LIMIT, feed.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(change.op, Op::Add(1));
        let entry = (change.position, change.answer.unwrap());
        log.entry(change.partition).or_default().push(entry);
    }
    log
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cursor_survives_a_failover_and_a_restart_of_all_nodes() {
    let mut cluster = cluster(3, async |_, options| {
        let store = OnDisk::<Tally>::open(&options).await?;
        Replica::builder(options, store).feed(1 << 20).start().await
    })
    .await;
    write(&cluster, 1).await;
    let killed = primary(&cluster).await;
    let node = cluster.application(killed).clone();
    let mut feed = node.feed(node.cursor().await.unwrap()).await.unwrap();
    let written = write(&cluster, 3).await;
    assert_eq!(read(&mut feed, 12).await, written);

    cluster.kill(killed).await;
    assert!(feed.next().await.unwrap().is_none());
    let mut written = write(&cluster, 3).await;
    let other = cluster.application(killed % 3 + 1);
    let cursor: Cursor = feed.cursor().to_string().parse().unwrap();
    // These handles would keep the store of the killed node open.
    drop((feed, node));
    let mut feed = other.feed(cursor.clone()).await.unwrap();
    assert_eq!(read(&mut feed, 12).await, written);
    let all = other.feed(cursor.clone()).await.unwrap();
    feed = all
        .filter(|change| change.partition.0 < 2)
        .filter(|change| change.partition.0 > 0);
    let only = |log: &Log| Log::from([(PartitionId(1), log[&PartitionId(1)].clone())]);
    assert_eq!(read(&mut feed, 3).await, only(&written));
    let later = write(&cluster, 2).await;
    assert_eq!(read(&mut feed, 2).await, only(&later));
    drop(feed);

    cluster.restart(killed).await.unwrap();
    cluster.settled().await;
    restart_all(&mut cluster).await;
    let mut feed = cluster.application(killed).feed(cursor).await.unwrap();
    for (partition, entries) in later {
        written.entry(partition).or_default().extend(entries);
    }
    assert_eq!(read(&mut feed, 20).await, written);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_moves_with_its_partition_and_is_read_on_a_node_without_replicas() {
    let mut cluster = cluster(1, |_, options| {
        let options = options.replication_factor(1);
        let builder = Replica::builder(options, InMemory::<Tally>::default());
        builder.feed(16 << 20).start()
    })
    .await;
    let node = cluster.application(1).clone();
    let mut feed = node.feed(node.cursor().await.unwrap()).await.unwrap();
    // These are more writes than the log retains, and more than fit into the first page of a
    // history.
    let written = write(&cluster, 1_500).await;
    cluster.add().await.unwrap();
    drain(&cluster, 1).await;
    assert_eq!(read(&mut feed, 6_000).await, written);
    // This subscriber waits for changes from the new node.
    let (seen, written) = tokio::join!(read(&mut feed, 8), write(&cluster, 2));
    assert_eq!(seen, written);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_cursor_is_refused_and_a_read_gives_a_position_to_continue_at() {
    let start = |_, options| {
        let builder = Replica::builder(options, InMemory::<Tally>::default());
        builder.feed(4 << 10).start()
    };
    let mut cluster = cluster(1, start).await;
    let node = cluster.application(1).clone();
    let is_expired = |error| matches!(error, Error::CursorExpired { .. });
    let first = node.cursor().await.unwrap();
    let mut slow = node.feed(first.clone()).await.unwrap();
    write(&cluster, 10).await;
    assert!(is_expired(slow.next().await.unwrap_err()));
    assert!(is_expired(node.feed(first).await.unwrap_err()));

    let read_sum = node.read_with_position(P, Fresh::Latest, |tally| tally.sum);
    let (position, sum) = read_sum.await.unwrap();
    let mut cursor = Cursor::default();
    cursor.set(P, position);
    drop((slow, node));
    // After the compaction, the changes of other partitions have left the history. This partition
    // has no changes after the cursor.
    compact(&cluster).await;
    restart_all(&mut cluster).await;
    let node = cluster.application(1);
    let mut feed = node.feed(cursor.clone()).await.unwrap();
    let written = write(&cluster, 1).await;
    assert_eq!(read(&mut feed, 1).await[&P], [(written[&P][0].0, sum + 1)]);

    let backup = tempfile::tempdir().unwrap();
    let backups = node.cluster().admin().backups();
    backups.backup(&backup).await.unwrap();
    backups.overwrite(true).restore(&backup).await.unwrap();
    assert!(is_expired(feed.next().await.unwrap_err()));
    cursor.set(
        P,
        Position {
            seq: 1 << 40,
            ..node.cursor().await.unwrap().get(P).unwrap()
        },
    );
    assert!(is_expired(node.feed(cursor.clone()).await.unwrap_err()));
    let epoch = clusterkit::id::Epoch(u64::MAX);
    cursor.set(P, Position { epoch, seq: 1 });
    assert!(is_expired(node.feed(cursor.clone()).await.unwrap_err()));
    cursor.set(PartitionId(4), Position::START);
    assert_eq!(node.feed(cursor).await.unwrap_err().status(), 400);

    let other = crate::tally::cluster(1, start).await;
    let foreign = other.application(1).cursor().await.unwrap();
    assert!(is_expired(node.feed(foreign).await.unwrap_err()));
    tokio::join!(cluster.shutdown(), other.shutdown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_survives_a_compaction_and_then_graceful_restarts_or_crashes_in_turn() {
    for (count, crashes) in [(1, false), (3, true)] {
        let mut cluster = cluster(count, |_, options| {
            let builder = Replica::builder(options, InMemory::<Tally>::default());
            builder.feed(256 << 20).start()
        })
        .await;
        cluster.settled().await;
        let cursor = ask(&cluster, Replica::cursor).await.unwrap();
        let written = write(&cluster, 2).await;
        compact(&cluster).await;
        for number in 1..=count {
            let size = async |cluster: &Cluster<_>| {
                metric(
                    cluster.application(number),
                    r#"feed_bytes{state="default"}"#,
                )
                .await
            };
            let before = size(&cluster).await;
            if crashes {
                cluster.kill(number).await;
            } else {
                cluster.stop(number).await;
            }
            cluster.restart(number).await.unwrap();
            cluster.settled().await;
            until("the history is back", async || {
                size(&cluster).await >= before
            })
            .await;
        }
        let feed = cluster.application(1).feed(cursor).await.unwrap();
        let mut feed = feed.filter(|change| change.op == Op::Add(1));
        assert_eq!(read(&mut feed, 8).await, written);
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_bookmarks_survive_a_crash_and_move_with_the_partitions() {
    let start = |_, options: clusterkit::Options| {
        let options = options.partitions(64).replication_factor(1);
        let builder = Replica::builder(options, InMemory::<Tally>::default());
        builder.feed(1 << 20).start()
    };
    let mut cluster = cluster(1, start).await;
    let cursor = ask(&cluster, Replica::cursor).await.unwrap();
    let mut feed = cluster.application(1).feed(cursor.clone()).await.unwrap();
    assert_eq!(feed.bookmark(4_096).await.unwrap(), cursor.to_string());
    let mut bookmarks = vec![(cursor.to_string(), cursor)];
    for partition in (0..150).map(|number| PartitionId(number * 7 % 64)) {
        ask(&cluster, async |node| {
            node.write(partition, Op::Add(1)).await
        })
        .await
        .unwrap();
        read(&mut feed, 1).await;
        let bookmark = feed.bookmark(64).await.unwrap();
        assert!(bookmark.len() <= 64, "{bookmark}");
        bookmarks.push((bookmark, feed.cursor().clone()));
    }
    drop(feed);
    restart_all(&mut cluster).await;
    cluster.add().await.unwrap();
    drain(&cluster, 1).await;
    for (bookmark, cursor) in &bookmarks {
        // The drained node is no longer one of the nodes that hold the data of the bookmarks, so it
        // is not asked.
        let resolve = || cluster.application(2).resolve_bookmark(bookmark);
        until("the base has moved", async || resolve().await.is_ok()).await;
        assert_eq!(resolve().await.unwrap(), *cursor);
    }

    let other = crate::tally::cluster(1, start).await;
    let foreign = ask(&other, async |node| {
        node.resolve_bookmark(&bookmarks[1].0).await
    });
    assert_eq!(foreign.await.unwrap_err().status(), 410);
    tokio::join!(cluster.shutdown(), other.shutdown());
}
