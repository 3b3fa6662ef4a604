//! The scenario in which Prometheus raises the right alerts while nodes are killed, and no others.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;
use serde_json::Value;
use xtask::harness::{Cluster, Prometheus};
use xtask::workspace;

use super::{RECOVERY_TIMEOUT, Test};

/// The Grafana dashboard.
const GRAFANA_DASHBOARD: &str = "deploy/grafana/clusterkit.json";

/// Timeout for an alert: `ClusterKitNodeDown` waits for 1 minute after the node was marked down.
const ALERT_TIMEOUT: Duration = Duration::from_secs(100);

impl Test {
    pub(super) async fn alerts(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let prometheus = Prometheus::start(&self.cluster)?;
        let count = self.ids.len();
        let condition = async |_: &Cluster| {
            let scraped = prometheus.scraped().await?;
            ensure!(
                scraped == count,
                "Prometheus reaches {scraped} of {count} nodes"
            );
            Ok(())
        };
        self.cluster
            .wait_until("Prometheus", RECOVERY_TIMEOUT, condition)
            .await?;

        self.check_grafana_queries(&prometheus).await?;

        let ids = self.shuffled_ids();
        let [first, second, ..] = &ids[..] else {
            anyhow::bail!("too few nodes");
        };
        self.cluster.kill(first)?;
        self.raises(&prometheus, &["ClusterKitNodeDown"]).await?;
        self.cluster.restart(first)?;
        self.raises(&prometheus, &[]).await?;
        self.healed("the cluster to recover").await?;

        self.cluster.kill(first)?;
        self.cluster.kill(second)?;
        self.raises(&prometheus, &["ClusterKitNoMajority"]).await?;
        self.cluster.restart(first)?;
        self.cluster.restart(second)?;
        self.raises(&prometheus, &[]).await
    }

    /// Checks that Prometheus understands every query of the Grafana dashboard, and has data for
    /// it.
    async fn check_grafana_queries(&mut self, prometheus: &Prometheus) -> anyhow::Result<()> {
        let board = std::fs::read_to_string(workspace::root()?.join(GRAFANA_DASHBOARD))?;
        let board: Value = serde_json::from_str(&board)?;
        let panels = board["panels"].as_array().context("no panels")?;
        let targets = panels
            .iter()
            .filter_map(|panel| panel["targets"].as_array());
        let queries = targets
            .flatten()
            .filter_map(|target| target["expr"].as_str());
        let queries: Vec<String> = queries
            .map(|query| query.replace("$cluster", ".*").replace("$job", ".*"))
            .collect();
        ensure!(
            queries.len() > 10,
            "the Grafana dashboard has too few queries"
        );
        let condition = async |_: &Cluster| {
            for query in &queries {
                ensure!(prometheus.count(query).await? > 0, "no data for {query}");
            }
            Ok(())
        };
        let waited = self
            .cluster
            .wait_until("the Grafana queries", ALERT_TIMEOUT, condition);
        waited.await.map(drop)
    }

    /// Waits until exactly the alerts `wanted` fire. Until then, no other alert may begin to fire.
    async fn raises(&mut self, prometheus: &Prometheus, wanted: &[&str]) -> anyhow::Result<()> {
        self.note(&format!("waiting for the alerts {wanted:?}"));
        let wanted: BTreeSet<String> = wanted.iter().map(|&name| name.to_owned()).collect();
        let mut expected = prometheus.firing().await?;
        let watch = Stopwatch::start();
        expected.extend(wanted.iter().cloned());
        let condition = async |_: &Cluster| {
            let firing = prometheus.firing().await?;
            ensure!(firing == wanted, "{firing:?} fire, not {wanted:?}");
            Ok(())
        };
        let waited = self
            .cluster
            .wait_until("the alerts", ALERT_TIMEOUT, condition);
        waited.await?;
        let seen = prometheus.fired_within(watch.elapsed()).await?;
        let unexpected: Vec<_> = seen.difference(&expected).collect();
        ensure!(unexpected.is_empty(), "{unexpected:?} fired, too");
        Ok(())
    }
}
