//! A node notices that its data directory is gone, and does not touch the directory of another
//! node.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use clusterkit::ClusterKit;
use clusterkit::error::describe;

use crate::support::{Nodes, options, wait_until};

#[cfg(unix)]
#[tokio::test]
async fn the_status_shows_a_deleted_file_and_a_replaced_directory() {
    use clusterkit::status::Verdict;

    use crate::support::copy_files;

    let cluster = Nodes::steady(3, 32).await;
    for node in 0..2 {
        let hint = cluster.dir(node).join("clusterkit.node");
        wait_until("the node has looked at its files", || hint.exists()).await;
    }
    let moved = tempfile::tempdir().unwrap();
    let original = moved.path().join("original");
    fs::remove_file(cluster.dir(0).join("clusterkit.wal")).unwrap();
    fs::rename(cluster.dir(1), &original).unwrap();
    fs::create_dir(cluster.dir(1)).unwrap();
    copy_files(&original, cluster.dir(1));
    let shown = || {
        let findings = cluster.nodes[2].status().findings.into_iter();
        let findings = findings.filter(|finding| finding.code == "data_directory");
        Vec::from_iter(findings.flat_map(|finding| finding.subject))
    };
    wait_until("both nodes are named", || shown() == ["node-1", "node-2"]).await;
    assert_eq!(cluster.nodes[2].status().verdict, Verdict::Degraded);
    fs::rename(cluster.dir(1), moved.path().join("copy")).unwrap();
    fs::rename(&original, cluster.dir(1)).unwrap();
    wait_until("the finding ends", || shown() == ["node-1"]).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_start_on_the_directory_of_another_node_changes_no_file() {
    let content = |directory: &Path| {
        let files = fs::read_dir(directory)
            .unwrap()
            .map(|file| file.unwrap().path());
        BTreeMap::from_iter(files.map(|file| (file.clone(), fs::read(file).unwrap())))
    };
    let cluster = Nodes::form(1, 4).await;
    let directory = cluster.dir(0);
    wait_until("the node has named itself", || {
        directory.join("clusterkit.node").exists()
    })
    .await;
    cluster.stop().await;
    let before = content(directory);
    let refused = ClusterKit::start(options("node-2", directory)).await;
    assert!(describe(&refused.unwrap_err()).contains("node-1"));
    assert!(content(directory) == before);
}
