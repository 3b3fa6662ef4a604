//! Tests of applications whose async runtime is blocked, starved or ends, while the node runs on a
//! runtime of its own.

use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit::options::Answerer;
use clusterkit::status::Health;
use clusterkit::{ClusterKit, Options};
use tokio::runtime::{Builder, Runtime};

use crate::support::{LIMIT, Nodes, steady_cluster, wait_until};

const WORKERS: usize = 2;

fn runtime() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    let builder = builder.worker_threads(WORKERS).enable_all();
    builder.build().unwrap()
}

/// Blocks every worker thread of a runtime until it is told to end.
struct Blocked(Vec<mpsc::Sender<()>>);

impl Blocked {
    fn every_worker(of: &Runtime) -> Self {
        let (holds, held) = mpsc::channel();
        let block = |_| {
            let (end, ends) = mpsc::channel::<()>();
            let holds = holds.clone();
            of.spawn(async move {
                holds.send(()).unwrap();
                // An application should not do this: the call blocks the thread.
                let _ = ends.recv();
            });
            end
        };
        let blocked = Self((0..WORKERS).map(block).collect());
        for _ in 0..WORKERS {
            held.recv_timeout(LIMIT).unwrap();
        }
        blocked
    }

    fn end(self) {
        drop(self.0);
    }
}

/// Checks `condition` from a thread of the application for the time `lasts`, on the clock of
/// `node`.
fn always(node: &ClusterKit, lasts: Duration, condition: impl Fn()) {
    let begun = node.now();
    while node.now().saturating_since(begun) < lasts {
        condition();
        thread::park_timeout(Duration::from_millis(5));
    }
}

fn owned(node: &ClusterKit) -> Vec<PartitionId> {
    let topology = node.topology();
    let all = topology.partitions();
    all.filter(|partition| topology.is_primary(*partition))
        .collect()
}

#[test]
fn nodes_keep_membership_and_leases_while_the_program_blocks_every_worker() {
    let program = runtime();
    // A lease of 1 s outlasts the stalls of a busy machine, but not the 2 s for which the workers
    // are blocked.
    let options = |options: Options| {
        options
            .profile(clusterkit::options::Profile::Lan)
            .partitions(16)
    };
    let cluster = program.block_on(Nodes::form_with(3, options));
    let owned: Vec<_> = cluster.nodes.iter().map(owned).collect();
    assert_eq!(owned.iter().map(Vec::len).sum::<usize>(), 16);
    let has_tokens = |(node, owned): (&ClusterKit, &Vec<PartitionId>)| {
        let mut tokens = owned.iter().map(|partition| node.ownership(*partition));
        tokens.all(|token| token.is_ok())
    };
    let all_have = || cluster.nodes.iter().zip(&owned).all(has_tokens);
    program.block_on(wait_until(
        "every node has tokens for its partitions",
        all_have,
    ));
    let epoch = cluster.nodes[0].topology().epoch();
    for _ in 0..3 {
        let blocked = Blocked::every_worker(&program);
        always(&cluster.nodes[0], Duration::from_secs(2), || {
            for (node, owned) in cluster.nodes.iter().zip(&owned) {
                for partition in owned {
                    let _ = node.ownership(*partition).unwrap();
                }
            }
        });
        blocked.end();
    }
    program.block_on(async {
        cluster.nodes[0].read_barrier().await.unwrap();
        assert_eq!(cluster.nodes[0].topology().epoch(), epoch);
        cluster.stop().await;
    });
}

#[test]
fn a_node_whose_program_stays_blocked_hands_its_primaries_over_until_it_answers_again() {
    let others = runtime();
    let mut cluster = others.block_on(Nodes::form(2, 16));
    let program = runtime();
    let limit = |options: Options| options.blocked_limit(Duration::from_secs(1));
    program.block_on(cluster.add("node-3", limit)).unwrap();
    others.block_on(cluster.settled());
    let node = &cluster.nodes[2];
    assert!(!owned(node).is_empty());

    let blocked = Blocked::every_worker(&program);
    let moved = || owned(node).is_empty() && !node.is_ready();
    others.block_on(wait_until(
        "the other nodes are primary of all partitions",
        moved,
    ));
    assert_eq!(
        node.own_health().health,
        Health::Healthy,
        "the program has reported nothing itself"
    );
    assert_eq!(node.topology().nodes().len(), 3);
    blocked.end();
    let back = || !owned(node).is_empty() && node.is_ready();
    others.block_on(wait_until("the node is primary again", back));
    others.block_on(cluster.stop());
}

#[test]
fn a_node_stops_with_the_runtime_of_its_program() {
    let others = runtime();
    let mut cluster = others.block_on(Nodes::form(2, 16));
    let program = runtime();
    program
        .block_on(cluster.add("node-3", |options| options))
        .unwrap();
    others.block_on(cluster.settled());
    drop(program);
    let gone = || {
        let topology = cluster.nodes[0].topology();
        topology.partitions().all(|id| {
            topology
                .primary(id)
                .is_some_and(|primary| primary.id != "node-3")
        })
    };
    others.block_on(async {
        let left = tokio::time::timeout(LIMIT, cluster.nodes[2].left());
        left.await.unwrap();
        wait_until("the other nodes have taken over", gone).await;
        assert_eq!(
            cluster.nodes[0].topology().nodes().len(),
            3,
            "it is expected back"
        );
        cluster.stop().await;
    });
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_whose_timers_are_on_time_says_that_the_threads_of_the_application_are_starved() {
    use clusterkit_http::client::{HttpClient, HttpRequest};
    use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};

    /// Puts the calling thread on the first core that it may use, perhaps with the lowest priority.
    fn pin(is_nice: bool) {
        let allowed = sched_getaffinity(None).unwrap();
        let mut first = CpuSet::new();
        first.set(
            (0..CpuSet::MAX_CPU)
                .find(|&core| allowed.is_set(core))
                .unwrap(),
        );
        sched_setaffinity(None, &first).unwrap();
        if is_nice {
            rustix::process::setpriority_process(Some(gettid()), 19).unwrap();
        }
    }

    let program = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let program = program.unwrap();
    let cluster = program.block_on(Nodes::form(1, 16));
    let (neighbour, runs) = mpsc::channel::<()>();
    let (worker, works) = mpsc::channel::<()>();
    let is_open =
        |receiver: &mpsc::Receiver<()>| receiver.try_recv() == Err(mpsc::TryRecvError::Empty);
    let busy = thread::spawn(move || {
        pin(false);
        while is_open(&runs) {}
    });
    program.spawn(async move {
        pin(true);
        while is_open(&works) {
            tokio::task::yield_now().await;
        }
    });
    runtime().block_on(async {
        let client = HttpClient::default();
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        let says_so = async {
            loop {
                ticks.tick().await;
                let response =
                    client.send(cluster.nodes[0].address(), HttpRequest::get("/metrics"));
                if String::from_utf8_lossy(response.await.unwrap().body())
                    .contains("clusterkit_starved 1")
                {
                    return;
                }
            }
        };
        tokio::time::timeout(LIMIT, says_so).await.unwrap();
    });
    drop((neighbour, worker));
    busy.join().unwrap();
    program.block_on(cluster.stop());
}

/// Blocks its thread from the first message until the test waits on the barrier for a second time.
struct Hangs(Arc<Barrier>);

#[async_trait::async_trait]
impl Answerer for Hangs {
    async fn answer(&self, _from: RaftId, _message: Bytes) -> Result<Bytes, String> {
        self.0.wait();
        self.0.wait();
        Ok(thread::current().name().unwrap().to_owned().into())
    }
}

#[test]
fn raft_commits_while_a_message_on_a_link_or_over_http_blocks_its_thread() {
    let program = runtime();
    let meeting = Arc::new(Barrier::new(2));
    let shared = Arc::clone(&meeting);
    let cluster = program.block_on(steady_cluster(2, move |options| {
        options.answer("hangs", Hangs(Arc::clone(&shared)))
    }));
    let sender = cluster.node(1);
    let receiver = cluster.node(2);
    let to = sender
        .log_view()
        .state
        .node_by_id(receiver.node_id().as_str())
        .unwrap()
        .raft_id;
    for size in [1, (4 << 20) + 1] {
        let sender = sender.clone();
        let asking = program
            .spawn(async move { sender.ask(to, "hangs", vec![0; size].into(), LIMIT).await });
        meeting.wait();
        program
            .block_on(receiver.set_data("key", &b"value"[..]))
            .unwrap();
        meeting.wait();
        assert_eq!(program.block_on(asking).unwrap().unwrap(), "clusterkit-msg");
    }
    program.block_on(cluster.shutdown());
}
