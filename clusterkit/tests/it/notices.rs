//! A long wait or a repeated failure on one node appears in the status of the other nodes.

use std::time::Duration;

use clusterkit::event::ChangeStage;
use clusterkit::{ClusterKit, Hooks, Options};

use crate::support::{LIMIT, Nodes, options, wait_until, work_for};

/// Returns whether each of `nodes` shows a notice of this `kind`, with `expected` in its text or
/// its error.
fn all_show(nodes: &[ClusterKit], kind: &str, expected: &str) -> bool {
    nodes.iter().all(|node| {
        node.status_document().notices.iter().any(|notice| {
            let mut texts = notice.last_error.iter().chain([&notice.text]);
            notice.kind == kind
                && notice.since.is_some()
                && texts.any(|text| text.contains(expected))
        })
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_hook_a_refused_join_and_a_waiting_stop_are_shown_by_every_node() {
    let single_copy =
        |options: Options| options.partitions(4).replication_factor(1).ephemeral(true);
    let mut cluster = Nodes::form_with(1, single_copy).await;
    let hooks = Hooks::new().on_partition_change(async |change| {
        if change.local && change.stage == ChangeStage::Syncing {
            return Err("the database is locked".into());
        }
        Ok(())
    });
    cluster
        .add("node-2", |options| {
            single_copy(options).stateless().hooks(hooks)
        })
        .await
        .unwrap();
    let nodes = &cluster.nodes;
    let directory = tempfile::tempdir().unwrap();

    let retrying = async {
        loop {
            assert!(
                nodes[0].prestop(None).await.is_some(),
                "it has the only copies"
            );
            let twin = options("node-2", directory.path())
                .join(nodes[0].address())
                .join_timeout(LIMIT);
            ClusterKit::start(twin).await.unwrap_err();
            work_for(Duration::from_millis(500)).await;
        }
    };
    let shown = async {
        for (kind, expected) in [
            ("hook", "the database is locked"),
            ("join", "is in use"),
            ("stop", "node-1 waits"),
        ] {
            wait_until(kind, || all_show(nodes, kind, expected)).await;
        }
    };
    tokio::select! {
        () = retrying => {}
        () = shown => {}
    }
}
