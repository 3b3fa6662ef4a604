//! Tests of the log lines of a node.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clusterkit::{ClusterKit, Options};
use clusterkit_http::client::{HttpClient, HttpRequest};
use tempfile::TempDir;
use tracing::subscriber::{self, DefaultGuard};

use crate::stepped_clock::SteppedClock;
use crate::support::{LIMIT, Nodes, wait_until};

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
    /// Collects the lines of this thread, and of the nodes that it starts.
    fn start() -> (Self, DefaultGuard) {
        let log = Self::default();
        let writer = log.clone();
        let lines = tracing_subscriber::fmt().with_ansi(false);
        let lines = lines.with_writer(move || writer.clone());
        (log, subscriber::set_default(lines.finish()))
    }

    fn lines(&self, with: &str) -> Vec<String> {
        let text = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
        let found = text.lines().filter(|line| line.contains(with));
        found.map(ToOwned::to_owned).collect()
    }
}

#[tokio::test]
async fn a_healthy_cluster_logs_no_warnings_but_each_node_that_joins_or_returns() {
    let (log, _scope) = Log::start();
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
    // A move is logged when it begins, and not when it ends.
    assert!(!log.lines("moving partitions").is_empty());
    assert_eq!(log.lines("moved partitions"), [""; 0]);
    let mut warnings = [log.lines("WARN"), log.lines("ERROR")].concat();
    // Whether this warning appears depends on what else runs on this machine.
    warnings.retain(|line| !line.contains("starved of CPU"));
    assert_eq!(warnings, [""; 0]);
}

#[tokio::test]
async fn a_lost_quorum_is_logged_when_it_begins_and_when_it_ends() {
    let mut cluster = Nodes::form(3, 32).await;
    for node in &cluster.nodes {
        node.shutdown().await;
    }
    let (log, scope) = Log::start();
    cluster.restart(0).await;
    drop(scope);
    let lines = || log.lines(r#"finding="no_quorum""#);
    wait_until("the beginning is logged", || !lines().is_empty()).await;
    cluster.restart(1).await;
    wait_until("the end is logged", || lines().len() > 1).await;
    let lines = lines();
    assert!(
        lines[0].contains("ERROR") && lines[0].contains("no majority"),
        "{lines:?}"
    );
    assert!(lines[1].contains("the finding has ended"), "{lines:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_that_is_scheduled_late_says_so_in_its_log_status_and_metrics() {
    let (log, _scope) = Log::start();
    let (node, clock, _directory) = start_on_stepped_clock().await;
    let client = HttpClient::default();
    for (path, expected) in [
        ("/v1/status", "node-1 is starved of CPU"),
        ("/metrics", "clusterkit_starved 1"),
    ] {
        let names_it = async {
            loop {
                clock.stall(Duration::from_secs(1));
                let response = client.send(node.address(), HttpRequest::get(path)).await;
                if String::from_utf8_lossy(response.unwrap().body()).contains(expected) {
                    return;
                }
            }
        };
        tokio::time::timeout(LIMIT, names_it).await.unwrap();
    }
    wait_until("a warning", || !log.lines("starved of CPU").is_empty()).await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_job_that_an_expired_lease_restarts_is_logged_and_keeps_its_fencing_token() {
    let (log, _scope) = Log::start();
    let (node, clock, _directory) = start_on_stepped_clock().await;
    let epochs = Mutex::new(Vec::new());
    let running = node.run_singleton("report", |owned| {
        let mut epochs = epochs.lock().unwrap();
        epochs.push(owned.epoch());
        if epochs.len() == 1 {
            clock.step(3_600_000);
        }
        async move {
            tokio::task::yield_now().await;
            owned.releasing().await;
            io::Result::Ok(())
        }
    });
    let stopping = async {
        wait_until("a second run", || epochs.lock().unwrap().len() >= 2).await;
        node.shutdown().await;
    };
    tokio::join!(running, stopping);
    let epochs = epochs.into_inner().unwrap();
    assert_eq!(epochs[0], epochs[1]);
    assert_ne!(log.lines("the lease of this node expired"), [""; 0]);
}

async fn start_on_stepped_clock() -> (ClusterKit, Arc<SteppedClock>, TempDir) {
    let clock = SteppedClock::new();
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new("node-1", "127.0.0.1:0").data_dir(directory.path());
    let node = ClusterKit::start(options.environment(clock.environment()));
    (node.await.unwrap(), clock, directory)
}
