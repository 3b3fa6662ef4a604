//! The metrics of this crate on `GET /metrics`.

use std::collections::BTreeSet;

use clusterkit_replica::{Ack, PartitionId};

use crate::faulty::{Machine, cluster, get, shutdown, until, value};

const PREFIX: &str = "clusterkit_replica_";

/// Returns the value of `series`, whose name is given without the prefix.
pub(crate) fn sample(text: &str, series: &str) -> f64 {
    let name = format!("{PREFIX}{series} ");
    let text = text.replace("{}", "");
    let value = text.lines().find_map(|line| line.strip_prefix(&name));
    value.map_or(0.0, |number| number.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_metrics_count_writes_refusals_and_lag() {
    let machines = [Machine::large(), Machine::large()];
    let nodes = cluster(&machines, |options| options).await;
    let node = &nodes[0];
    let mut own = PartitionId(0);
    until("a write is acknowledged", async || {
        own = PartitionId((own.0 + 1) % 8);
        node.write(own, (0, value(1_000))).await.is_ok()
    })
    .await;
    node.write(own, (0, value(9 << 20))).await.unwrap_err();
    machines[1].wal_fsync.set_closed(true);
    let unreplicated = node.write_with(own, (0, value(1)), Ack::Primary);
    unreplicated.await.unwrap();
    let mut text = String::new();
    until("the lag shows", async || {
        text = get(node, "/metrics").await;
        sample(&text, "lag_entries{peer=\"node-2\"}") >= 1.0
    })
    .await;
    machines[1].wal_fsync.set_closed(false);
    for (series, least) in [
        ("write_duration_seconds_count{result=\"ok\"}", 2.0),
        ("writes_refused_total{reason=\"too_large\"}", 1.0),
        ("wal_fsync_duration_seconds_count", 2.0),
        ("wal_bytes", 1_000.0),
    ] {
        assert!(sample(&text, series) >= least, "{series}: {text}");
    }
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let served = types.filter_map(|line| line.split(' ').next()?.strip_prefix(PREFIX));
    let page = std::fs::read_to_string("../docs/guides/operations/monitoring.md").unwrap();
    let words = page.split(['`', '{']);
    let documented = words.filter_map(|word| word.strip_prefix(PREFIX));
    assert_eq!(served.collect::<BTreeSet<_>>(), documented.collect());
    shutdown(nodes).await;
}
