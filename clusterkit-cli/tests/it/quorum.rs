//! Among the nodes that `--connect` names, the command prefers the response of a node that has a
//! quorum.

use std::process::Command;
use std::time::Duration;

use clusterkit::status::Verdict;
use clusterkit::{ClusterKit, Options};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(60);

async fn start(id: &str, seed: Option<&ClusterKit>) -> (ClusterKit, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let mut options = Options::new(id, "127.0.0.1:0").data_dir(directory.path());
    if let Some(seed) = seed {
        options = options.join(seed.address());
    }
    let node = ClusterKit::start(options).await.unwrap();
    node.wait_settled(LIMIT).await.unwrap();
    (node, directory)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_is_the_last_choice() {
    let (alone, _directory) = start("node-1", None).await;
    let others = [
        start("node-2", Some(&alone)).await,
        start("node-3", Some(&alone)).await,
    ];
    while alone.metrics().log.voters.len() < 3 {
        tokio::task::yield_now().await;
    }
    for (node, _) in &others {
        node.shutdown().await;
    }
    let mut status = alone.status();
    while status.verdict != Verdict::Unavailable {
        status = tokio::time::timeout(LIMIT, alone.status_changed(&status))
            .await
            .unwrap();
    }
    // This node stands in for the side of a network partition that has the quorum.
    let (serving, _directory) = start("node-4", None).await;

    let run = |connect: &str, arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_clusterkit"));
        command
            .args(arguments.split(' '))
            .args(["--connect", connect]);
        let output = tokio::task::block_in_place(|| command.output()).unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let both = format!("{},{}", alone.address(), serving.address());
    assert!(run(&both, "data set colour red").contains("is at revision"));
    assert!(run(&both, "data list").contains("colour"));
    assert!(!run(&both, "status").contains("no_quorum"));
    assert!(run(alone.address(), "status").contains("[no_quorum]"));
    assert!(run(alone.address(), "data list").contains("No quorum"));
    alone.shutdown().await;
    serving.shutdown().await;
}
