//! `GET /metrics`: every metric that the documentation, the alert rules and the Grafana dashboard
//! use exists on a running node.

use std::collections::BTreeSet;
use std::time::Duration;

use clusterkit::Options;
use clusterkit::hooks::Subscriber;
use clusterkit::id::PartitionId;
use clusterkit::testing::TestCluster;
use clusterkit_http::client::{HttpClient, HttpRequest};
use tokio::time::{interval, timeout};

use crate::support::{LIMIT, steady_cluster};

const TEXTS: [&str; 3] = [
    "../docs/guides/operations/monitoring.md",
    "../deploy/prometheus/clusterkit.rules.yml",
    "../deploy/grafana/clusterkit.json",
];

/// Returns the names of metrics in `text`.
fn names(text: &str) -> BTreeSet<&str> {
    let is_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let words = text.split(|c| !is_name(c));
    words
        .filter(|word| word.starts_with("clusterkit_"))
        .collect()
}

async fn metrics(cluster: &TestCluster, node: usize) -> String {
    let request = HttpRequest::get("/metrics");
    let address = cluster.node(node).address();
    let answer = HttpClient::default().send(address, request).await.unwrap();
    String::from_utf8(answer.into_body().to_vec()).unwrap()
}

/// Returns the sum of the series that begin with `name`.
fn total(text: &str, name: &str) -> f64 {
    let lines = text.lines().filter(|line| line.starts_with(name));
    let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values.sum()
}

/// Returns the metrics of node-1 and node-3, as soon as their series `name` have this `sum`.
async fn until_total(cluster: &TestCluster, name: &str, sum: f64) -> String {
    let mut text = String::new();
    let waiting = async {
        let mut ticks = interval(Duration::from_millis(20));
        while total(&text, name) != sum {
            ticks.tick().await;
            text = [metrics(cluster, 1).await, metrics(cluster, 3).await].concat();
        }
    };
    let waited = timeout(LIMIT, waiting).await;
    assert!(waited.is_ok(), "{name} is not {sum}: {text}");
    text
}

/// Returns the metrics of node-1 and node-3, as soon as a load sample has seen work on node-1.
async fn under_load(cluster: &TestCluster) -> String {
    let node = cluster.node(1);
    let mut all = (0..node.topology().partition_count()).map(PartitionId);
    let own = all
        .find(|partition| node.topology().is_primary(*partition))
        .unwrap();
    node.load().set_size(own, 1);
    node.load().set_capacity(1_000);
    let sampled = async {
        let mut ticks = interval(Duration::from_millis(20));
        loop {
            ticks.tick().await;
            node.guard(own, async |_| ()).await.ok();
            let text = [metrics(cluster, 1).await, metrics(cluster, 3).await].concat();
            if text.contains("load_latency_p50") && text.contains("load_imbalance") {
                return text;
            }
        }
    };
    timeout(LIMIT, sampled).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_metrics_exist_and_a_failover_is_measured() {
    let sampled = |options: Options| options.load_interval(Duration::from_millis(100));
    let mut cluster = steady_cluster(3, sampled).await;
    cluster.kill(2).await;
    cluster.settled().await;
    until_total(&cluster, "clusterkit_failover_seconds_count", 1.0).await;
    let text = under_load(&cluster).await;
    let mut served = names(&text);
    // Only secured nodes have this one: see `rotation.rs`.
    served.insert("clusterkit_certificate_ends_timestamp_seconds");
    // The tests of backups in `clusterkit-replica` check this one.
    served.insert("clusterkit_last_backup_timestamp_seconds");
    // The tests of `clusterkit-agent` check these.
    served.extend(["clusterkit_objects", "clusterkit_object_alarms"]);
    let documents = TEXTS.map(|file| std::fs::read_to_string(file).unwrap());
    for (file, document) in TEXTS.iter().zip(&documents) {
        let mut used = names(document);
        // The tests of `clusterkit-replica` check these.
        used.retain(|name| {
            !name.starts_with("clusterkit_replica_") && !name.starts_with("clusterkit_call_")
        });
        let unknown: Vec<_> = used.difference(&served).collect();
        assert!(
            unknown.is_empty(),
            "{file} names {unknown:?}, which no node serves"
        );
    }
    let documented = names(&documents[0]);
    let families = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    for family in families.filter_map(|line| line.split(' ').next()) {
        let is_documented = documented.iter().any(|name| name.starts_with(family));
        assert!(
            is_documented,
            "docs/guides/operations/monitoring.md does not name {family}"
        );
    }
    assert_eq!(total(&text, "clusterkit_failovers_total"), 1.0, "{text}");
    assert!(total(&text, "clusterkit_commit_duration_seconds_count") > 0.0);
    assert!(total(&text, "clusterkit_heartbeat_seconds_count") > 0.0);
    // Only the leader reports how many voters respond. The killed node still has its vote.
    until_total(&cluster, "clusterkit_voters_answering", 2.0).await;

    let text = metrics(&cluster, 1).await;
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let mut seen = BTreeSet::new();
    for family in types.filter_map(|line| line.split(' ').next()) {
        assert!(seen.insert(family), "two families are named {family}");
    }
    let events = total(&text, "clusterkit_events ");
    assert!(events > 0.0 && events == total(&text, "clusterkit_events_total "));
    let last_sync = |unit| total(&text, &format!("clusterkit_last_sync_timestamp_{unit} "));
    assert!((last_sync("milliseconds") - 1e3 * last_sync("seconds")).abs() < 1.0);
    cluster.shutdown().await;
}

/// A subscriber without data, so that copies take no time.
struct Empty;

impl Subscriber for Empty {}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_are_counted_and_the_share_of_a_node_follows_the_topology() {
    let hooks = |options: Options| options.partitions(16).stateless().hooks(Empty);
    let mut cluster = steady_cluster(3, hooks).await;
    let share = "clusterkit_share_copies{bound=\"ceiling\"}";
    assert_eq!(total(&metrics(&cluster, 1).await, share), 16.0);
    let new = cluster.add().await.unwrap();
    cluster.node(new).wait_settled(LIMIT).await.unwrap();
    let text = metrics(&cluster, new).await;
    assert_eq!(total(&metrics(&cluster, 1).await, share), 12.0);
    assert_eq!(total(&text, "clusterkit_copies_total"), 12.0, "{text}");
    cluster.shutdown().await;
}
