//! Timers: they fire once, never early, without writes, and on whichever node is the primary then.

use clusterkit::cluster::UnixMillis;
use clusterkit_replica::{Fresh, InMemory, OnDisk, Replica, State, Write};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::faulty::until;
use crate::tally::{
    Cluster, Op, P, Tally, TallyStore, ask, cluster, metric, primary, restart_all, tally,
};

/// Waits until the alarm is no longer set, and returns how many times it has rung.
async fn rings<S: TallyStore>(cluster: &Cluster<S>) -> usize {
    let read = async || ask(cluster, tally).await.unwrap();
    until("the alarm rings", async || read().await.alarm.is_none()).await;
    let rung = read().await.rung;
    assert!(
        !rung.contains(&None),
        "early, or for an older alarm: {rung:?}"
    );
    rung.len()
}

async fn check_timers<S: TallyStore>(mut cluster: Cluster<S>) {
    let set = async |cluster: &Cluster<S>, after| {
        let write = async |node: &Replica<S>| node.write(P, Op::Set(after)).await;
        ask(cluster, write).await.unwrap();
    };
    set(&cluster, 50).await;
    assert_eq!(rings(&cluster).await, 1);

    set(&cluster, 1_000).await;
    let killed = primary(&cluster).await;
    cluster.kill(killed).await;
    assert_eq!(rings(&cluster).await, 2);
    cluster.restart(killed).await.unwrap();
    cluster.settled().await;

    set(&cluster, 1_000).await;
    restart_all(&mut cluster).await;
    assert_eq!(rings(&cluster).await, 3);

    // Writes are always in flight, and move the alarm while it is due.
    let busy = (0..8).map(async |writer| {
        loop {
            let op = if writer == 0 {
                Op::Set(fastrand::u64(..8))
            } else {
                Op::Add(1)
            };
            ask(&cluster, async |node| node.write(P, op.clone()).await)
                .await
                .unwrap();
        }
    });
    let has_rung = async || ask(&cluster, tally).await.unwrap().rung.len() > 30;
    tokio::select! {
        _ = join_all(busy) => {}
        () = until("the alarm rings between writes", has_rung) => {}
    }
    assert!(rings(&cluster).await > 30);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_in_memory_fires_once_and_never_early() {
    let start = |_, options| Replica::start(options, InMemory::<Tally>::default());
    check_timers(cluster(3, start).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_on_disk_fires_once_and_never_early() {
    let start = async |_, options| {
        let store = OnDisk::<Tally>::open(&options).await?;
        Replica::start(options, store).await
    };
    check_timers(cluster(3, start).await).await;
}

/// Records the times of its operations. It always requests the same timer.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Stuck(Vec<UnixMillis>);

impl State for Stuck {
    type Op = ();
    type Answer = ();

    fn apply(&mut self, write: Write<()>) {
        self.0.push(write.time);
    }

    fn next_timer(&self) -> Option<(UnixMillis, ())> {
        Some((UnixMillis(1), ()))
    }
}

#[tokio::test]
async fn a_timer_that_its_operation_does_not_move_is_slowed_down() {
    let start = |_, options| Replica::start_in_memory(options, InMemory::<Stuck>::default());
    let cluster = cluster(1, start).await;
    let mut times = Vec::new();
    until("it has fired often", async || {
        let read = async |node: &Replica<InMemory<Stuck>>| {
            node.read(P, Fresh::Latest, |stuck| stuck.0.clone()).await
        };
        times = ask(&cluster, read).await.unwrap();
        times.len() > 102
    })
    .await;
    assert!(times[102].0 - times[101].0 >= 1_000, "{times:?}");
    cluster.shutdown().await;
}

/// Begins with `COUNT` overdue timers, whose operations are their numbers.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Backlog<const COUNT: u64> {
    fired: u64,
    is_out_of_order: bool,
}

impl<const COUNT: u64> State for Backlog<COUNT> {
    type Op = u64;
    type Answer = ();

    fn apply(&mut self, write: Write<u64>) {
        self.is_out_of_order |= write.op != self.fired;
        self.fired += 1;
    }

    fn next_timer(&self) -> Option<(UnixMillis, u64)> {
        if self.fired < COUNT {
            Some((UnixMillis(1), self.fired))
        } else {
            None
        }
    }

    fn due_timers(&self, _now: UnixMillis, limit: usize) -> Vec<u64> {
        (self.fired..COUNT).take(limit).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_named_state_fires_batches_without_a_write_and_beside_an_endless_backlog() {
    type Named = InMemory<Backlog<300>>;
    let cluster = cluster(1, |_, options| {
        let builder = Replica::builder(options, InMemory::<Backlog<{ u64::MAX }>>::default());
        builder.state("named", Named::default()).start()
    })
    .await;
    let node = cluster.application(1).state::<Named>("named").unwrap();
    until("each timer has fired once", async || {
        let backlog = node.read(P, Fresh::Latest, Clone::clone).await;
        backlog.is_ok_and(|backlog| backlog.fired == 300 && !backlog.is_out_of_order)
    })
    .await;
    let commits = metric(&node, "timer_lag_seconds_count{state=\"named\"}").await;
    assert!((1.0..100.0).contains(&commits), "{commits}");
    cluster.shutdown().await;
}
