//! Tests of operations on real nodes: they are shown, paused and cancelled.

use std::assert_matches;
use std::time::Duration;

use clusterkit::admin::{Blocker, Operation, OperationKind, Work};
use clusterkit::error::NodeError;
use clusterkit::event::ChangeStage;
use clusterkit::{ClusterKit, Hooks};
use clusterkit_http::Method;
use clusterkit_http::api::v1::OperationsDocument;
use clusterkit_http::client::{HttpClient, HttpRequest};
use tokio::sync::watch;

use crate::support::{Nodes, options, wait_until};

/// Returns hooks whose copies do not end before the gate is opened.
fn gated(gate: &watch::Receiver<bool>) -> Hooks {
    let gate = gate.clone();
    Hooks::new().on_partition_change(move |change| {
        let mut gate = gate.clone();
        async move {
            if change.local && change.stage == ChangeStage::Syncing {
                let _ = gate.wait_for(|open| *open).await;
            }
            Ok(())
        }
    })
}

fn migrations(node: &ClusterKit) -> Vec<Operation> {
    let mut shown = node.admin().operations();
    shown.retain(|operation| operation.kind == OperationKind::Migration);
    shown
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_does_not_end_is_shown_with_its_blockers_and_cancelled_over_http() {
    let (open, gate) = watch::channel(false);
    let mut cluster = Nodes::form(1, 4).await;
    let change = |options: clusterkit::Options| options.stateless().hooks(gated(&gate));
    cluster.add("node-2", change).await.unwrap();
    let [one, two] = &cluster.nodes[..] else {
        panic!("two nodes")
    };
    wait_until("every node shows the four copies", || {
        cluster.nodes.iter().all(|node| migrations(node).len() == 4)
    })
    .await;
    let client = HttpClient::default();
    let list = HttpRequest::get("/v1/operations");
    let answer = client.send(two.address(), list).await.unwrap();
    let shown: OperationsDocument = answer.json("").unwrap();
    let found = shown
        .operations
        .iter()
        .find(|operation| operation.kind == OperationKind::Migration);
    let found = found.unwrap();
    let Blocker::CopyUnanswered {
        node, partition, ..
    } = &found.blockers[0].blocker
    else {
        panic!("{found:?}")
    };
    assert_eq!(
        (node.as_str(), Some(*partition)),
        ("node-2", found.partition)
    );
    assert_eq!((found.progress.done, found.progress.total), (0, 1));

    // Every node can cancel the operation. Here, the node that is copying cancels it.
    let cancel = HttpRequest::new(Method::Delete, format!("/v1/operations/{}", found.id));
    let answer = client.send(two.address(), cancel).await.unwrap();
    assert_eq!(answer.status(), 200);
    assert!(
        migrations(two)
            .iter()
            .all(|operation| operation.id != found.id)
    );
    let again = two.admin().cancel(&found.id).await.unwrap_err();
    assert_matches!(again, NodeError::UnknownOperation { .. }, "{again}");

    // The result of the hook comes too late for the cancelled stage. The move starts again, and
    // completes.
    open.send_replace(true);
    cluster.settled().await;
    wait_until("no operation is running", || {
        one.admin().operations().is_empty()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_is_kept_over_a_restart_of_every_node() {
    let cluster = Nodes::form(1, 4).await;
    let node = &cluster.nodes[0];
    node.admin()
        .pause(Work::Balance, "peak hours")
        .await
        .unwrap();
    let paused = node.admin().paused();
    cluster.stop().await;
    let again = ClusterKit::start(options("node-1", cluster.dir(0)))
        .await
        .unwrap();
    again.wait_ready(Duration::from_secs(30)).await.unwrap();
    assert_eq!(again.admin().paused(), paused);
    let long = again
        .admin()
        .pause(Work::Repair, &"x".repeat(300))
        .await
        .unwrap_err();
    assert!(
        long.to_string().contains("must be at most 256 bytes"),
        "{long}"
    );
    again.admin().resume(Work::Balance).await.unwrap();
    assert_eq!(again.admin().paused(), []);
    again.shutdown().await;
}
