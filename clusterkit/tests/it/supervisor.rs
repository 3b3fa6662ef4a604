//! A task that dies stops its node, and a log that fails stops nothing.

use std::io;

use clusterkit::internal::NodeHandle;
use futures_util::future::join;
use tracing::subscriber;

use crate::support::{LIMIT, Nodes, wait_until};

#[tokio::test]
async fn a_leader_whose_task_dies_ends_with_an_error_and_another_node_leads() {
    let cluster = Nodes::steady(3, 16).await;
    let leads = |node: &&clusterkit::ClusterKit| node.log_view().leadership.is_leader;
    let leader = cluster.nodes.iter().find(leads).unwrap();
    let dying = Box::pin(async { panic!("seven") });
    NodeHandle::new(leader.clone())
        .supervise("test", dying)
        .await;
    let ended = tokio::time::timeout(LIMIT, leader.run_until_signal()).await;
    let error = ended.unwrap().unwrap_err().to_string();
    assert_eq!(error, "the task `test` has panicked: seven");
    let others = || {
        cluster
            .nodes
            .iter()
            .filter(|node| node.node_id() != leader.node_id())
    };
    wait_until("another node leads", || others().any(|node| leads(&node))).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_task_of_run_each_that_dies_between_two_jobs_stops_its_node() {
    #[derive(Debug, thiserror::Error)]
    #[error("the job has failed")]
    struct PanicsOnDrop;

    impl Drop for PanicsOnDrop {
        fn drop(&mut self) {
            panic!("seven");
        }
    }

    let cluster = Nodes::steady(1, 1).await;
    let node = &cluster.nodes[0];
    let jobs = node.run_each(async |_| Err(PanicsOnDrop));
    let (ended, ()) = tokio::time::timeout(LIMIT, join(node.run_until_signal(), jobs))
        .await
        .unwrap();
    let error = ended.unwrap_err().to_string();
    assert_eq!(error, "the task `jobs` has panicked: seven");
    cluster.stop().await;
}

#[tokio::test]
async fn a_subscriber_that_panics_on_the_threads_of_a_node_costs_only_lines() {
    let test = std::thread::current().id();
    let writer = move || {
        assert_eq!(std::thread::current().id(), test, "the disk is full");
        io::sink()
    };
    let _log = subscriber::set_default(tracing_subscriber::fmt().with_writer(writer).finish());
    let mut cluster = Nodes::steady(2, 32).await;
    cluster
        .add("node-3", |options| options.profile(crate::support::STEADY))
        .await
        .unwrap();
    cluster.settled().await;
    wait_until("the status counts the lines", || {
        let findings = cluster.nodes[0].status().findings;
        findings.iter().any(|finding| finding.code == "log")
    })
    .await;
    cluster.stop().await;
}
