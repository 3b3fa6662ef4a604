//! Tests of the log lines of a healthy cluster.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use clusterkit::{ClusterKit, Options};
use tracing::subscriber;

use crate::support::{Nodes, wait_until};

/// Stores the log lines.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn lines(&self, with: &str) -> Vec<String> {
        let text = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
        let found = text.lines().filter(|line| line.contains(with));
        found.map(ToOwned::to_owned).collect()
    }
}

#[tokio::test]
async fn a_healthy_cluster_logs_no_warnings_but_each_node_that_joins_or_returns() {
    let log = Log::default();
    let writer = {
        let log = log.clone();
        move || log.clone()
    };
    let lines = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(writer);
    let _scope = subscriber::set_default(lines.finish());
    let mut cluster = Nodes::form(3, 16).await;
    let stopped = cluster.nodes.remove(2);
    stopped.shutdown().await;
    let again = Options::new("node-3", stopped.address()).data_dir(cluster.dir(2));
    cluster.nodes.push(ClusterKit::start(again).await.unwrap());
    cluster.settled().await;
    wait_until("every node has logged that the third one returned", || {
        log.lines("a node returned to the cluster node=\"node-3\"")
            .len()
            == 3
    })
    .await;
    assert_eq!(log.lines(" ago="), [""; 0], "nothing of this was long ago");
    cluster.stop().await;
    assert_eq!(
        log.lines("a node joined the cluster node=\"node-3\"").len(),
        3
    );
    // One line, and nothing at the end of the move.
    assert!(!log.lines("moving partitions").is_empty());
    assert_eq!(log.lines("moved partitions"), [""; 0]);
    assert_eq!([log.lines("WARN"), log.lines("ERROR")].concat(), [""; 0]);
}
