//! Observers, which are not members of the Raft group, in a cluster of real nodes. They behave like
//! all other nodes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use clusterkit::cluster::NodeStatus;
use clusterkit::id::{NodeId, PartitionId};
use clusterkit::{ClusterKit, Hooks, Options};
use clusterkit_http::api::compat::ConsensusStatsDocument;
use clusterkit_http::client::{HttpClient, HttpRequest};

use crate::support::{Nodes, is_settled, wait_until};

/// The partitions for which the hooks of one node were called.
type Told = Arc<Mutex<BTreeSet<PartitionId>>>;

fn small_log(options: Options) -> Options {
    options.partitions(32).max_voters(3).standbys(1)
}

fn telling(told: &Told, options: Options) -> Options {
    let told = Arc::clone(told);
    let hooks = Hooks::new().on_partition_change(move |change| {
        told.lock().unwrap().insert(change.partition);
        async { Ok(()) }
    });
    small_log(options).stateless().hooks(hooks)
}

fn role(node: &ClusterKit) -> String {
    node.metrics().log.state
}

/// Waits until three nodes vote, one is a standby, and the others observe.
async fn until_observed(nodes: &[ClusterKit], observers: usize) {
    wait_until(
        "three voters, a standby, and observers for the rest",
        || {
            let settled = nodes.iter().all(|node| {
                let log = node.metrics().log;
                (log.voters.len(), log.learners.len()) == (3, 1)
            });
            let observe = nodes.iter().filter(|node| role(node) == "Observer");
            settled && observe.count() == observers
        },
    )
    .await;
}

/// Returns the index of an observer in `nodes`.
fn observer(nodes: &[ClusterKit]) -> usize {
    let observes = nodes.iter().position(|node| role(node) == "Observer");
    observes.unwrap()
}

/// Waits until `node` has a token for a partition, and returns the partition.
async fn until_owner(node: &ClusterKit) -> PartitionId {
    let mut owned = None;
    wait_until("the node has a token", || {
        let mut partitions = node.topology().partitions();
        owned = partitions.find(|partition| node.ownership(*partition).is_ok());
        owned.is_some()
    })
    .await;
    owned.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_observers_own_partitions_receive_changes_and_restart_like_other_nodes() {
    let mut cluster = Nodes::none();
    for n in 1..=6 {
        cluster.add(&format!("node-{n}"), small_log).await.unwrap();
    }
    let told = Told::default();
    let options = |options: Options| telling(&told, options);
    cluster.add("node-7", options).await.unwrap();
    cluster.settled().await;
    until_observed(&cluster.nodes, 3).await;

    // The node that joined last is an observer, and its hooks have copied its partitions.
    let last = &cluster.nodes[6];
    assert_eq!(role(last), "Observer");
    wait_until(
        "it has a share of the partitions, and its hooks have run",
        || {
            let topology = last.topology();
            let holds = |partition: &PartitionId| {
                topology
                    .members(*partition)
                    .any(|member| member.id == *last.node_id())
            };
            let held: BTreeSet<PartitionId> = topology.partitions().filter(holds).collect();
            !held.is_empty() && held.is_subset(&told.lock().unwrap())
        },
    )
    .await;
    cluster.settled().await;

    // The observer serves lookups, runs writes under its own tokens, and writes custom data.
    let found = last.locate(b"user:123").unwrap();
    let elsewhere = cluster.nodes[0].locate(b"user:123").unwrap();
    assert_eq!(found.primary.id, elsewhere.primary.id);
    let partition = until_owner(last).await;
    let epoch = last.guard(partition, async |token| token.epoch()).await;
    assert!(epoch.is_ok(), "{epoch:?}");
    let version = last.set_data("by", &b"an observer"[..]).await.unwrap();
    cluster.nodes[0].read_barrier().await.unwrap();
    assert_eq!(cluster.nodes[0].get_data("by").unwrap().version, version);
    let ask = HttpRequest::get("/consensus/stats");
    let answer = HttpClient::default().send(last.address(), ask).await;
    let shown: ConsensusStatsDocument = answer.unwrap().json("").unwrap();
    assert_eq!((shown.state.as_str(), shown.num_peers), ("Observer", 4));

    // The observer restarts on its own disk.
    let stopped = cluster.nodes.remove(6);
    let id = stopped.node_id().to_string();
    let address = stopped.address().to_owned();
    stopped.shutdown().await;
    drop(stopped);
    let again = Options::new(id, address).data_dir(cluster.dir(6));
    let again = ClusterKit::start(small_log(again)).await.unwrap();
    assert_eq!(again.get_data("by").unwrap().version, version);
    cluster.nodes.push(again);
    cluster.settled().await;
    until_owner(&cluster.nodes[6]).await;

    // Finally, the observer leaves.
    let left = cluster.nodes.remove(6);
    left.leave().await.unwrap();
    left.shutdown().await;
    wait_until("the other six nodes hold all partitions", || {
        cluster.nodes.iter().all(|node| is_settled(node, 6))
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_10_a_handover_transfers_raft_leadership_to_another_voter() {
    let mut cluster = Nodes::none();
    for n in 1..=6 {
        cluster.add(&format!("node-{n}"), small_log).await.unwrap();
    }
    cluster.settled().await;
    until_observed(&cluster.nodes, 2).await;
    let still = &cluster.nodes[observer(&cluster.nodes)];
    let state = Arc::clone(&still.log_view().state);
    let voters = still.metrics().log.voters;
    let voters = voters.iter().map(|id| state.node(*id).unwrap().id.clone());
    let mut voters: Vec<NodeId> = voters.collect();
    let leader = async |what: &str, is_right: &dyn Fn(&NodeId) -> bool| {
        wait_until(what, || {
            let mut nodes = cluster.nodes.iter();
            nodes.all(|node| {
                let leader = node.cluster().leader;
                leader.is_some_and(|leader| is_right(&leader.id))
            })
        })
        .await;
        still.cluster().leader.unwrap().id.clone()
    };

    // Hand over every leader in turn, until no voter is left that could take over.
    let mut handed_over = Vec::new();
    while !voters.is_empty() {
        let leads = leader("a voter without a handover leads", &|id| {
            voters.contains(id)
        })
        .await;
        still.admin().handover(&leads, true).await.unwrap();
        voters.retain(|id| *id != leads);
        handed_over.push(leads);
    }
    still.set_data("still", &b"writable"[..]).await.unwrap();
    still.admin().cancel_intent(&handed_over[0]).await.unwrap();
    leader("the only voter without a handover leads", &|id| {
        *id == handed_over[0]
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_observers_replace_voters_that_die() {
    let mut cluster = Nodes::none();
    for n in 1..=6 {
        cluster.add(&format!("node-{n}"), small_log).await.unwrap();
    }
    cluster.settled().await;
    until_observed(&cluster.nodes, 2).await;
    let leader: NodeId = cluster.nodes[0].cluster().leader.unwrap().id.clone();
    let at = cluster
        .nodes
        .iter()
        .position(|node| *node.node_id() == leader);
    let dead = cluster.nodes.remove(at.unwrap());
    dead.shutdown().await;
    wait_until("the leader is down, and another one leads", || {
        cluster.nodes.iter().all(|node| {
            let topology = node.topology();
            let down = topology.node(leader.as_str());
            let down = down.is_some_and(|member| member.status == NodeStatus::Down);
            let led = node
                .cluster()
                .leader
                .is_some_and(|new_leader| new_leader.id != leader);
            down && led
        })
    })
    .await;
    until_observed(&cluster.nodes, 1).await;
    let still = &cluster.nodes[observer(&cluster.nodes)];
    still.set_data("still", &b"writable"[..]).await.unwrap();
    // An observer that other nodes remove is told about it.
    let id = still.node_id().clone();
    let other = cluster
        .nodes
        .iter()
        .find(|node| *node.node_id() != id)
        .unwrap();
    other.admin().remove(&id, true).await.unwrap();
    wait_until("the node is not a member any more", || !still.is_ready()).await;
    cluster.stop().await;
}
