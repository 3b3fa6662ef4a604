//! Tests of long copies on real nodes: completed asynchronously, with progress reports, restarted,
//! cancelled.

use std::assert_matches;
use std::time::Duration;

use clusterkit::admin::{Blocker, CopyProgress};
use clusterkit::event::ChangeStage;
use clusterkit::hooks::{ClusterEvent, CopyError, Copying};
use clusterkit::{ClusterKit, Hooks};
use clusterkit_http::api::v1::OperationsDocument;
use clusterkit_http::client::{HttpClient, HttpRequest};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::support::{Nodes, options, wait_until};

/// Returns hooks that pass the copies of their node to the test.
fn handing_out() -> (Hooks, UnboundedReceiver<Copying>) {
    let (out, copies) = unbounded_channel();
    let hooks = Hooks::new().on_partition_change(move |change| {
        let out = out.clone();
        async move {
            if change.local && change.stage == ChangeStage::Syncing {
                // The test that receives the copies may have ended.
                let _ = out.send(change.later()?);
            }
            Ok(())
        }
    });
    (hooks, copies)
}

/// Returns the progress of the copies, as `node` shows it.
fn shown(node: &ClusterKit) -> Vec<Option<CopyProgress>> {
    let operations = node.admin().operations();
    // The plan and a drain name their slowest copy, too.
    let copies = operations
        .iter()
        .filter(|operation| operation.partition.is_some());
    let blockers = copies.flat_map(|operation| &operation.blockers);
    let copied = blockers.filter_map(|blocker| match blocker {
        Blocker::CopyUnanswered { copied, .. } => Some(copied.clone()),
        _ => None,
    });
    copied.collect()
}

fn done(node: &ClusterKit) -> Vec<u64> {
    let shown = shown(node).into_iter().flatten();
    shown.map(|copied| copied.done).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_shows_progress_and_a_copy_that_advances_is_not_overdue() {
    let (hooks, mut copies) = handing_out();
    let mut cluster = Nodes::none();
    for id in ["node-1", "node-2", "node-3"] {
        let hooks = if id == "node-3" {
            hooks.clone()
        } else {
            Hooks::new()
        };
        let change = |options: clusterkit::Options| {
            let short = options.copy_deadline(Duration::from_secs(3));
            short.partitions(1).stateless().hooks(hooks)
        };
        cluster.add(id, change).await.unwrap();
    }
    let copying = copies.recv().await.unwrap();
    // The copy makes progress every second, for twice the deadline.
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    for step in 1..=7 {
        ticks.tick().await;
        copying.progress(step, 7, "files").unwrap();
        wait_until("every node shows the progress", || {
            cluster.nodes.iter().all(|node| done(node) == [step])
        })
        .await;
    }
    let list = HttpRequest::get("/v1/operations");
    let client = HttpClient::default();
    for node in &cluster.nodes {
        let answer = client.send(node.address(), list.clone()).await.unwrap();
        let shown: OperationsDocument = answer.json("").unwrap();
        let mut blockers = shown
            .operations
            .iter()
            .flat_map(|operation| &operation.blockers);
        assert!(
            blockers.any(|blocker| blocker.text.contains(", 7 of 7 files)")),
            "{shown:?}"
        );
    }
    copying.synced().await.unwrap();
    cluster.settled().await;

    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_without_progress_is_cancelled_and_its_late_answer_is_refused() {
    let (hooks, mut copies) = handing_out();
    let mut cluster = Nodes::none();
    let short =
        |options: clusterkit::Options| options.copy_deadline(Duration::from_secs(1)).partitions(1);
    cluster.add("node-1", short).await.unwrap();
    cluster.settled().await;
    let mut events = cluster.nodes[0].events();
    let copying = |options| short(options).stateless().hooks(hooks);
    cluster.add("node-2", copying).await.unwrap();
    let late = copies.recv().await.unwrap();
    late.ended().await;
    let partition = late.partition();
    let stage = late.stage();
    let mut stages = Vec::new();
    while stages.len() < 2 {
        if let ClusterEvent::PartitionChanged(change) = events.next().await.unwrap()
            && change.target.id == *"node-2"
        {
            stages.push(change.stage);
        }
    }
    assert_eq!(stages, [ChangeStage::Syncing, ChangeStage::Reverted]);
    let refused = late.synced().await.unwrap_err();
    let expected = CopyError::Ended {
        partition,
        stage,
        now: None,
    };
    assert_eq!(refused, expected);
    // The move is tried again, under another stage.
    loop {
        let copying = copies.recv().await.unwrap();
        assert_ne!(copying.stage(), stage);
        match copying.synced().await {
            // This attempt has the same short deadline.
            Err(CopyError::Ended { .. }) => {}
            synced => break synced.unwrap(),
        }
    }
    cluster.settled().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_target_is_asked_to_copy_again_and_a_new_leader_receives_its_progress() {
    let (hooks, mut copies) = handing_out();
    let mut cluster = Nodes::form(3, 1).await;
    let change = |options: clusterkit::Options| options.stateless().hooks(hooks.clone());
    cluster.add("node-4", change).await.unwrap();
    // With four nodes and three replicas, the fourth node gets a replica when another node is
    // drained.
    let drained = cluster.nodes[2].topology();
    let drained = drained
        .primary(clusterkit::id::PartitionId(0))
        .unwrap()
        .id
        .clone();
    cluster.nodes[0].admin().drain(&drained).await.unwrap();
    let before = copies.recv().await.unwrap();
    before.progress(3, 9, "").unwrap();
    wait_until("every node shows the first report", || {
        cluster.nodes.iter().all(|node| done(node) == [3])
    })
    .await;
    let stage = before.stage();
    let target = cluster.nodes.pop().unwrap();
    target.shutdown().await;
    let refused = before.synced().await.unwrap_err();
    assert_matches!(refused, CopyError::Ended { .. }, "{refused}");

    let mut again = options("node-4", cluster.dir(3))
        .stateless()
        .hooks(hooks.clone());
    for node in &cluster.nodes {
        again = again.join(node.address());
    }
    cluster.nodes.push(ClusterKit::start(again).await.unwrap());
    let copying = copies.recv().await.unwrap();
    assert_ne!(copying.stage(), stage);
    copying.progress(4, 9, "").unwrap();
    wait_until("every node shows the report after the restart", || {
        cluster.nodes.iter().all(|node| done(node) == [4])
    })
    .await;

    // The leader stops. The next leader receives the progress without another report of the
    // application.
    let leader = cluster.nodes[3].cluster().leader.unwrap();
    let mut nodes = cluster.nodes.iter();
    let at = nodes.position(|node| *node.node_id() == leader.id);
    let at = at.unwrap();
    assert_ne!(at, 3, "a node that joined later is not the leader");
    cluster.nodes.remove(at).shutdown().await;
    wait_until("another leader shows the progress", || {
        cluster.nodes.iter().all(|node| {
            let leads = node.cluster().leader;
            leads.is_some_and(|new_leader| new_leader.id != leader.id) && done(node) == [4]
        })
    })
    .await;
    copying.synced().await.unwrap();
    cluster.stop().await;
}
