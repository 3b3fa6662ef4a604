//! Tests of hooks and events on real nodes: which node is notified of what, when a result takes
//! effect, and what a restart does.
//!
//! Order, timeouts and cancellation are tested beside the runner, in `src/hooks/tests`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clusterkit::event::{ChangeStage, Event, EventKind, NodeJoined, NodeLeft, NodeRejoined};
use clusterkit::hooks::{ClusterEvent, HealthChange, HookResult, PartitionChange, Subscriber};
use clusterkit::id::{EventSeq, PartitionId};
use clusterkit::{ClusterKit, Hooks, Options};

use crate::support::{LIMIT, Nodes, options, wait_until};

/// Records its calls. Clones share the notes.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Vec<String>>>);

impl Notes {
    fn add(&self, line: String) -> HookResult {
        self.0.lock().unwrap().push(line);
        Ok(())
    }

    fn lines(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    fn of(&self, start: &str) -> Vec<String> {
        let mut lines = self.lines();
        lines.retain(|line| line.starts_with(start));
        lines
    }
}

#[async_trait::async_trait]
impl Subscriber for Notes {
    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        let mine = if change.local { " here" } else { "" };
        self.add(format!("p{} {:?}{mine}", change.partition, change.stage))
    }

    async fn on_node_join(&self, joined: Event<NodeJoined>) -> HookResult {
        self.add(format!("join {}", joined.node.id))
    }

    async fn on_node_rejoin(&self, rejoined: Event<NodeRejoined>) -> HookResult {
        self.add(format!(
            "rejoin {} with {}",
            rejoined.node.id,
            rejoined.verdicts.len()
        ))
    }

    async fn on_node_leave(&self, left: Event<NodeLeft>) -> HookResult {
        self.add(format!("leave {}", left.node.id))
    }

    async fn on_health_change(&self, change: Event<HealthChange>) -> HookResult {
        self.add(format!("health {:?}", change.status))
    }
}

/// Starts the node in the directory of `cluster.nodes[node]` again.
async fn start_again(cluster: &mut Nodes, node: usize, change: impl FnOnce(Options) -> Options) {
    let stopped = cluster.nodes.remove(node);
    let id = stopped.node_id().to_string();
    let address = stopped.address().to_owned();
    stopped.shutdown().await;
    drop(stopped);
    let options = Options::new(id, address).data_dir(cluster.dir(node));
    let started = ClusterKit::start(change(options)).await.unwrap();
    cluster.nodes.insert(node, started);
}

/// Returns the joins in the Raft log from the admission of `node` on, in the format of [`Notes`].
fn joins_since_admission(node: &ClusterKit) -> Vec<String> {
    let state = &node.log_view().state;
    let me = state.node_by_id(node.node_id().as_str()).unwrap();
    let events = state.events_after(EventSeq(0)).0.into_iter();
    let since = events.filter(|event| event.index.0 >= me.raft_id.0);
    let joined = since.filter_map(|event| match &event.kind {
        EventKind::NodeJoined(joined) => state.node(joined.node),
        _ => None,
    });
    joined.map(|node| format!("join {}", node.id)).collect()
}

/// This differs from the Go library, where the hooks for join and rejoin run only on the leader,
/// and before the commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_and_rejoin_hooks_fire_on_every_node() {
    let mut cluster = Nodes::none();
    let notes: Vec<Notes> = (0..3).map(|_| Notes::default()).collect();
    for (i, notes) in notes.iter().enumerate() {
        let hooks = notes.clone();
        let id = format!("node-{}", i + 1);
        cluster
            .add(&id, |options| {
                options.partitions(8).stateless().hooks(hooks)
            })
            .await
            .unwrap();
    }
    cluster.settled().await;
    for (i, (node, notes)) in cluster.nodes.iter().zip(&notes).enumerate() {
        // `start` returns before the node is active. So the next node may see that node's join
        // event, possibly even after its own.
        let expected = joins_since_admission(node);
        for later in i + 1..=3 {
            assert!(expected.contains(&format!("join node-{later}")));
        }
        let is_complete = || notes.of("join").len() >= expected.len();
        wait_until("the joins are noted", is_complete).await;
        assert_eq!(notes.of("join"), expected);
    }
    let switched = |line: &String| line.ends_with("Switched here");
    wait_until("node-3 is told that it serves all partitions", || {
        notes[2]
            .lines()
            .iter()
            .filter(|line| switched(line))
            .collect::<BTreeSet<_>>()
            .len()
            == 8
    })
    .await;
    let again = Notes::default();
    let hooks = again.clone();
    start_again(&mut cluster, 2, |options| options.stateless().hooks(hooks)).await;
    cluster.settled().await;
    for notes in [&notes[0], &notes[1], &again] {
        wait_until("the rejoin is noted", || {
            notes.of("rejoin") == ["rejoin node-3 with 8"]
        })
        .await;
    }
    wait_until("the copies have caught up", || again.of("p").len() >= 8).await;
    let lines = again.lines();
    let rejoin = lines
        .iter()
        .position(|line| line.starts_with("rejoin"))
        .unwrap();
    let copy = lines
        .iter()
        .position(|line| line.ends_with("Syncing here"))
        .unwrap();
    assert!(rejoin < copy, "{lines:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_not_replayed_from_the_log_at_every_restart() {
    let notes = Notes::default();
    let mut cluster = Nodes::none();
    let hooks = notes.clone();
    cluster
        .add("node-1", |options| {
            options.partitions(4).stateless().hooks(hooks)
        })
        .await
        .unwrap();
    cluster.settled().await;
    wait_until("all changes are noted", || notes.of("p").len() == 4).await;
    for turn in 1..=3 {
        let again = Notes::default();
        let hooks = again.clone();
        start_again(&mut cluster, 0, |options| options.stateless().hooks(hooks)).await;
        cluster.settled().await;
        // Expect the rejoin of this process, and then the partition changes that follow from it.
        // Any change that is not noted before the stop would be delivered after the next start.
        let noted = |name| {
            let lines = again.lines();
            let start = lines.iter().position(|line| line.starts_with("rejoin"));
            start.map(|start| {
                let changes =
                    |lines: &[String]| lines.iter().filter(|line| line.starts_with(name)).count();
                (changes(&lines[..start]), changes(&lines[start..]))
            })
        };
        wait_until("the changes of this start are noted", || {
            noted("p").is_some_and(|(_, after)| after == 4)
        })
        .await;
        assert_eq!(again.of("join"), [""; 0], "turn {turn}");
        assert_eq!(noted("p"), Some((0, 4)), "turn {turn}: {:?}", again.lines());
    }
    cluster.stop().await;
}

/// Fails to copy for as long as the test says so.
#[derive(Clone, Default)]
struct Copies {
    works: Arc<AtomicBool>,
    tried: Arc<Mutex<BTreeMap<PartitionId, u32>>>,
}

#[async_trait::async_trait]
impl Subscriber for Copies {
    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        if !change.local || change.stage != ChangeStage::Syncing {
            return Ok(());
        }
        let turn = {
            let mut tried = self.tried.lock().unwrap();
            let turn = tried.entry(change.partition).or_default();
            *turn += 1;
            *turn
        };
        assert!(turn % 2 == 0, "every other copy panics");
        if self.works.load(Ordering::Relaxed) {
            Ok(())
        } else {
            Err("no source answers".into())
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_01_a_node_serves_nothing_that_its_hook_has_not_copied() {
    let mut cluster = Nodes::form(1, 4).await;
    let mut events = cluster.nodes[0].events();
    let copies = Copies::default();
    let hooks = copies.clone();
    cluster
        .add("node-2", |options| options.stateless().hooks(hooks))
        .await
        .unwrap();
    wait_until("every copy has failed in both ways", || {
        let tried = copies.tried.lock().unwrap();
        tried.len() == 4 && tried.values().all(|tried| *tried >= 3)
    })
    .await;
    let topology = cluster.nodes[0].topology();
    let node = topology.node("node-2").unwrap().raft_id;
    for partition in topology.partitions() {
        assert!(
            topology
                .members(partition)
                .all(|member| member.raft_id != node),
            "{partition}"
        );
    }
    let figures = cluster.nodes[1].metrics().hooks;
    assert!(figures.failed >= 4 && figures.panicked >= 4, "{figures:?}");

    copies.works.store(true, Ordering::Relaxed);
    cluster.settled().await;
    let mut switched = 0;
    let reading = async {
        while switched < 4 {
            match events.next().await.expect("the node runs") {
                ClusterEvent::PartitionChanged(change)
                    if change.stage == ChangeStage::Switched && change.target.id == *"node-2" =>
                {
                    switched += 1;
                }
                _ => {}
            }
        }
    };
    tokio::time::timeout(LIMIT, reading)
        .await
        .expect("every switch is an event");
    cluster.stop().await;
    let end = tokio::time::timeout(LIMIT, async { while events.next().await.is_some() {} });
    end.await.expect("the stream ends with the node");
}

/// A subscriber whose hook never returns.
struct Hangs;

#[async_trait::async_trait]
impl Subscriber for Hangs {
    async fn on_partition_change(&self, _: PartitionChange) -> HookResult {
        std::future::pending().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hook_that_hangs_does_not_keep_a_node_from_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let options = options("node-1", dir.path())
        .partitions(100)
        .stateless()
        .hooks(Hangs);
    let options = options
        .hooks_at_once(10)
        .stop_limit(Duration::from_millis(500));
    let node = ClusterKit::start(options).await.unwrap();
    wait_until("hooks hang", || node.metrics().hooks.running == 10).await;
    // The hanging hooks delay nothing else.
    node.set_data("key", &b"value"[..]).await.unwrap();
    let stopped = tokio::time::timeout(Duration::from_secs(5), node.shutdown()).await;
    stopped.expect("the limit is 500 ms");
    assert_eq!(node.metrics().hooks.running, 0);
}

/// The state keeps half as many events as the first placement causes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hook_of_every_partition_runs_when_16384_are_placed_at_once() {
    const PARTITIONS: u32 = 16_384;
    let told = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&told);
    let joined = Notes::default();
    let notes = joined.clone();
    let hooks = Hooks::new()
        .on_partition_change(move |change| {
            if change.local && change.stage == ChangeStage::Switched {
                seen.lock().unwrap().insert(change.partition);
            }
            async { Ok(()) }
        })
        .on_node_join(move |joined| {
            let noted = notes.add(format!("join {}", joined.node.id));
            async { noted }
        });
    let mut cluster = Nodes::none();
    let change = |options: Options| options.partitions(PARTITIONS).stateless().hooks(hooks);
    cluster.add("node-1", change).await.unwrap();
    wait_until("the hook has run for every partition", || {
        told.lock().unwrap().len() == PARTITIONS as usize
    })
    .await;
    wait_until("the hook for the join has run", || {
        joined.lines() == ["join node-1"]
    })
    .await;
}
