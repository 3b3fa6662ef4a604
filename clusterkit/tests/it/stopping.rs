//! Tests of graceful shutdown: stopping is not leaving, and routine operations lose no data.

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clusterkit::cluster::{NodeStatus, StopCause};
use clusterkit::error::RpcError;
use clusterkit::event::{EventKind, LeaveReason};
use clusterkit::hooks::{ClusterEvent, HookResult, PartitionChange, Subscriber};
use clusterkit::options::STOP_LIMIT;
use clusterkit::{ClusterKit, Options};
use clusterkit_core::id::RaftId;
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{MissedTickBehavior, interval};

use crate::support::{LIMIT, Nodes, is_settled, members, options, primaries, wait_until};

/// The options with which a node starts again: the same as before.
struct Again {
    id: String,
    address: String,
}

impl Again {
    fn of(node: &ClusterKit) -> Self {
        Self {
            id: node.node_id().to_string(),
            address: node.address().to_owned(),
        }
    }

    async fn start(&self, cluster: &Nodes, at: usize) -> ClusterKit {
        let options = Options::new(&self.id, &self.address).data_dir(cluster.dir(at));
        ClusterKit::start(options.partitions(16)).await.unwrap()
    }
}

/// Stops `node`. Returns how long that took, without the time in which this process did not run.
async fn stop(node: &ClusterKit) -> Duration {
    let mut ticks = interval(Duration::from_millis(10));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut stopping = pin!(node.shutdown());
    let mut took = Duration::ZERO;
    loop {
        tokio::select! {
            biased;
            () = &mut stopping => return took,
            _ = ticks.tick() => took += ticks.period(),
        }
    }
}

/// Waits until every node has its replicas, and `of` has its share of the primaries.
async fn whole_again(cluster: &Nodes, of: &str) {
    cluster.settled().await;
    wait_until("the node has its share of the primaries again", || {
        let mut nodes = cluster.nodes.iter();
        nodes.all(|node| (5..=6).contains(&primaries(node, of)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_the_first_node_stopped_and_started_is_the_member_that_it_was() {
    let mut cluster = Nodes::form(3, 16).await;
    whole_again(&cluster, "node-1").await;
    cluster.nodes[0]
        .set_data("kept", &b"yes"[..])
        .await
        .unwrap();
    let id = cluster.nodes[0].cluster().id;
    let before = members(&cluster.nodes[1]);
    let mut events = cluster.nodes[1].events();
    let first = cluster.nodes.remove(0);
    let again = Again::of(&first);
    let took = stop(&first).await;
    assert!(took < STOP_LIMIT, "{took:?}");
    assert!(!first.is_ready());
    // The others know that the node stopped, without waiting for the failure detector.
    cluster.nodes[0].read_barrier().await.unwrap();
    let status = cluster.nodes[0].topology().node("node-1").unwrap().status;
    assert_eq!(status, NodeStatus::Down);
    assert_eq!(primaries(&cluster.nodes[0], "node-1"), 0);
    let reason = loop {
        if let Some(ClusterEvent::Committed(event)) = events.next().await
            && let EventKind::NodeLeft(left) = event.kind
        {
            break left.reason;
        }
    };
    assert_eq!(reason, LeaveReason::Stopped);
    cluster.nodes[0]
        .set_data("while", &b"away"[..])
        .await
        .unwrap();

    let first = again.start(&cluster, 0).await;
    cluster.nodes.insert(0, first);
    whole_again(&cluster, "node-1").await;
    let first = &cluster.nodes[0];
    assert_eq!(first.cluster().id, id);
    assert_eq!(&*first.get_data("kept").unwrap().value, b"yes");
    assert_eq!(&*first.get_data("while").unwrap().value, b"away");
    assert_eq!(members(first), before, "no data was copied elsewhere");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_all_nodes_stopped_one_after_another_are_one_cluster_when_started() {
    let mut cluster = Nodes::form(3, 16).await;
    let id = cluster.nodes[0].cluster().id;
    let before = members(&cluster.nodes[0]);
    let stopped: Vec<ClusterKit> = std::mem::take(&mut cluster.nodes);
    let again: Vec<Again> = stopped.iter().map(Again::of).collect();
    for node in &stopped {
        let took = stop(node).await;
        assert!(took < STOP_LIMIT, "{} took {took:?}", node.node_id());
    }
    drop(stopped);
    let started = again.iter().enumerate();
    let started = started.map(|(at, again)| again.start(&cluster, at));
    cluster.nodes = join_all(started).await;
    for node in &cluster.nodes {
        node.wait_ready(LIMIT).await.unwrap();
        assert_eq!(node.cluster().id, id);
    }
    cluster.settled().await;
    assert_eq!(members(&cluster.nodes[2]), before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_nodes_that_all_stop_at_once_do_not_wait_for_each_other() {
    let mut cluster = Nodes::form(3, 16).await;
    let id = cluster.nodes[0].cluster().id;
    let stopped: Vec<ClusterKit> = std::mem::take(&mut cluster.nodes);
    let again: Vec<Again> = stopped.iter().map(Again::of).collect();
    let took = join_all(stopped.iter().map(stop)).await;
    assert!(took.iter().all(|took| *took < STOP_LIMIT), "{took:?}");
    drop(stopped);
    for (at, again) in again.iter().enumerate() {
        let started = again.start(&cluster, at).await;
        cluster.nodes.push(started);
    }
    cluster.settled().await;
    let nodes = cluster.nodes.iter();
    assert!(nodes.map(|node| node.cluster().id).all(|other| other == id));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_two_nodes_that_stop_at_once_do_not_hand_over_to_each_other() {
    let mut cluster = Nodes::form(3, 16).await;
    let took = tokio::join!(stop(&cluster.nodes[0]), stop(&cluster.nodes[1]));
    assert!(took.0 < STOP_LIMIT && took.1 < STOP_LIMIT, "{took:?}");
    let again = [Again::of(&cluster.nodes[0]), Again::of(&cluster.nodes[1])];
    cluster.nodes.drain(..2);
    for (at, again) in again.iter().enumerate() {
        let started = again.start(&cluster, at).await;
        cluster.nodes.insert(at, started);
    }
    cluster.settled().await;
    cluster.stop().await;
}

/// A subscriber that copies from a server that has stopped, so every call hangs.
struct NoServer;

#[async_trait::async_trait]
impl Subscriber for NoServer {
    async fn on_partition_change(&self, _: PartitionChange) -> HookResult {
        pending().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_a_program_that_stops_its_own_server_first_does_not_hang() {
    let mut cluster = Nodes::form(2, 16).await;
    cluster
        .add("node-3", |options| options.stateless().hooks(NoServer))
        .await
        .unwrap();
    let three = cluster.nodes.pop().unwrap();
    wait_until("copies hang", || three.metrics().hooks.running > 0).await;
    let took = stop(&three).await;
    // Closing the Raft log takes as long as the disk needs.
    assert!(took < STOP_LIMIT + Duration::from_millis(500), "{took:?}");
    assert_eq!(three.metrics().hooks.running, 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_a_guarded_write_ends_before_the_node_and_none_begins() {
    let dir = tempfile::tempdir().unwrap();
    // The shutdown lasts until the test ends the write.
    let options = options("node-1", dir.path()).stop_limit(LIMIT);
    let node = ClusterKit::start(options.partitions(1)).await.unwrap();
    let partition = node.partition(b"key");
    wait_until("it has a token", || node.ownership(partition).is_ok()).await;
    let (begun, begins) = tokio::sync::oneshot::channel();
    let (end, ends) = tokio::sync::oneshot::channel::<()>();
    let writing = node.guard(partition, async |_| {
        begun.send(()).unwrap();
        ends.await.unwrap();
    });
    let stopping = async {
        begins.await.unwrap();
        tokio::join!(node.shutdown(), async {
            wait_until("no further write can begin", || !node.is_ready()).await;
            let mut refused = node.guard(partition, async |_| ()).await.is_err();
            while !refused {
                tokio::task::yield_now().await;
                refused = node.guard(partition, async |_| ()).await.is_err();
            }
            end.send(()).unwrap();
        });
    };
    let (written, ()) = tokio::join!(writing, stopping);
    written.unwrap();
    assert!(node.ownership(partition).is_err());
}

/// Without a quorum, no lease is renewed, so the write waits for a token that never comes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_16_the_last_node_does_not_wait_for_a_write_that_waits_for_ownership() {
    let mut cluster = Nodes::form(3, 16).await;
    let last = cluster.nodes.pop().unwrap();
    cluster.stop().await;
    let partition = last.partition(b"key");
    wait_until("its lease has expired", || {
        last.ownership(partition).is_err()
    })
    .await;
    let write = last.guard(partition, async |_| ());
    let stopping = async {
        // The write is polled first, so it is waiting when the shutdown begins.
        tokio::task::yield_now().await;
        stop(&last).await
    };
    let (written, took) = tokio::join!(write, stopping);
    assert!(written.is_err());
    assert!(took < STOP_LIMIT / 2, "{took:?}");
}

/// Sends `signal` to this process, which must catch it.
fn signal(signal: &str) {
    let kill = format!("kill {signal} {}", std::process::id());
    let sent = std::process::Command::new("sh")
        .args(["-c", &kill])
        .status();
    assert!(sent.unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signal_stops_the_node_and_a_second_one_does_not_wait_for_the_stop() {
    let dir = tempfile::tempdir().unwrap();
    let one = ClusterKit::start(options("node-1", dir.path()).partitions(4))
        .await
        .unwrap();
    let mut running = Box::pin(one.run_until_signal());
    // It listens for signals from its first poll on.
    assert!(futures_util::poll!(&mut running).is_pending());
    signal("-TERM");
    assert_eq!(running.await.unwrap(), StopCause::Signal);
    drop(one);

    let options = options("node-1", dir.path()).stateless().hooks(NoServer);
    let one = ClusterKit::start(options.stop_limit(LIMIT)).await.unwrap();
    let partition = one.partition(b"key");
    wait_until("it has a token", || one.ownership(partition).is_ok()).await;
    let endless = one.guard(partition, async |_| pending::<()>().await);
    let signalled = async {
        let mut running = Box::pin(one.run_until_signal());
        assert!(futures_util::poll!(&mut running).is_pending());
        signal("-INT");
        tokio::select! {
            _ = &mut running => panic!("a guarded write is still running"),
            () = wait_until("it stops", || !one.is_ready()) => {}
        }
        signal("-TERM");
        running.await.unwrap()
    };
    tokio::select! {
        // The write begins before the signal arrives.
        biased;
        _ = endless => panic!("it never ends"),
        cause = signalled => assert_eq!(cause, StopCause::SecondSignal),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_ends_when_its_node_has_left() {
    let mut cluster = Nodes::form(4, 16).await;
    let leaver = cluster.nodes.remove(1);
    let running = leaver.run_until_signal();
    let (cause, left) = tokio::join!(running, leaver.leave());
    left.unwrap();
    assert_eq!(cause.unwrap(), StopCause::NotAMember);
    wait_until("the other nodes hold all partitions", || {
        cluster.nodes.iter().all(|node| is_settled(node, 3))
    })
    .await;
    cluster.stop().await;
}

/// A node whose server is stopping receives no more Raft entries, so it cannot apply these writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_through_a_stopping_node_do_not_delay_its_stop() {
    let mut cluster = Nodes::steady(3, 16).await;
    while let Some(node) = cluster.nodes.pop() {
        if cluster.nodes.is_empty() {
            node.shutdown().await;
            break;
        }
        let written = AtomicUsize::new(0);
        let writers = (0..8).map(async |writer| {
            let client = HttpClient::default();
            let write = HttpRequest::new(Method::Put, format!("/v1/data/{writer}")).body("1");
            // The node answers until it has stopped.
            while client.send(node.address(), write.clone()).await.is_ok() {
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        let stopped = async {
            let is_busy = || written.load(Ordering::Relaxed) >= 40;
            wait_until("writes are answered", is_busy).await;
            stop(&node).await
        };
        let (took, _) = tokio::join!(stopped, join_all(writers));
        assert!(took < STOP_LIMIT / 2, "{} took {took:?}", node.node_id());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_does_not_wait_for_a_round_of_the_search_for_a_slow_node() {
    /// The wire form of the leader's request.
    #[derive(serde::Serialize)]
    enum SlownessRequest {
        Measure([RaftId; 3]),
    }

    let cluster = Nodes::form(3, 16).await;
    let view = cluster.nodes[0].log_view();
    let id = |name| view.state.node_by_id(name).unwrap().raft_id;
    let group = ["node-1", "node-2", "node-3"].map(id);
    let request = clusterkit_base::codec::encode("request", &SlownessRequest::Measure(group));
    let request = bytes::Bytes::from(request.unwrap());
    let measure =
        || cluster.nodes[0].ask(group[2], "clusterkit-slowness-1", request.clone(), LIMIT);
    measure().await.unwrap();

    // A round takes a second, so several are in progress at any time.
    let mut rounds = FuturesUnordered::new();
    let mut results = Vec::new();
    let mut ticks = interval(Duration::from_millis(50));
    let mut stopping = pin!(cluster.nodes[2].shutdown());
    loop {
        tokio::select! {
            _ = ticks.tick() => rounds.push(measure()),
            Some(result) = rounds.next() => results.push(result),
            () = &mut stopping, if !results.is_empty() => break,
        }
    }
    results.extend(rounds.collect::<Vec<_>>().await);
    let errors = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err()));
    let was_ended = |error: &&RpcError| error.to_string().contains("stopping");
    assert!(errors.iter().any(was_ended), "{errors:?}");
}
