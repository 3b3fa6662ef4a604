//! [`Prometheus`]: a real Prometheus server that scrapes a cluster and evaluates the alerts of
//! `deploy/prometheus`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_http::query::escape;
use serde_json::{Value, json};

use super::Cluster;
use super::observe::REQUEST_TIMEOUT;
use super::ports::Ports;
use super::process::{Process, SpawnOptions, installed};
use crate::workspace;

/// The files of the workspace with the alerts, and with their tests in simulated time.
const RULES: &str = "deploy/prometheus/clusterkit.rules.yml";
const RULE_TESTS: &str = "deploy/prometheus/clusterkit.test.yml";

/// A running Prometheus.
#[derive(Debug)]
pub struct Prometheus {
    http: HttpClient,
    address: String,
    _process: Process,
    _ports: Ports,
}

impl Prometheus {
    /// Tests the alerts in simulated time, then starts a server that scrapes all members of
    /// `cluster` each second.
    pub fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let root = workspace::root()?;
        let tests = Command::new(installed("promtool", "prometheus")?)
            .args(["test", "rules"])
            .arg(root.join(RULE_TESTS))
            .output()
            .context("cannot start promtool")?;
        let report = String::from_utf8_lossy(&tests.stderr);
        ensure!(tests.status.success(), "{RULE_TESTS} failed:\n{report}");

        let targets: Vec<String> = cluster.members().map(super::Member::address).collect();
        let scrape = json!({
            "job_name": "clusterkit",
            "static_configs": [{"targets": targets, "labels": {"cluster": "test"}}],
        });
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [root.join(RULES)],
            "scrape_configs": [scrape],
        });
        let directory = cluster.directory();
        // JSON is YAML, too.
        let file = directory.join("prometheus.yml");
        std::fs::write(&file, config.to_string()).context("cannot write the configuration")?;
        let mut ports = Ports::default();
        let address = format!("127.0.0.1:{}", ports.reserve()?);
        let option = |name: &str, value: &Path| format!("--{name}={}", value.display());
        let args = [
            &option("config.file", &file),
            &option("storage.tsdb.path", &directory.join("prometheus")),
            &format!("--web.listen-address={address}"),
        ];
        let options = SpawnOptions {
            args: &args.map(String::as_str),
            env: &[],
            log: &directory.join("prometheus.log"),
            namespace: None,
            line_sender: None,
        };
        let program = installed("prometheus", "prometheus")?;
        Ok(Self {
            http: HttpClient::default(),
            address,
            _process: Process::start(&program, options)?,
            _ports: ports,
        })
    }

    /// Returns the names of the alerts that fire.
    pub async fn firing(&self) -> anyhow::Result<BTreeSet<String>> {
        let alerts = self.call("/api/v1/alerts").await?;
        let alerts = alerts["alerts"].as_array().context("no alerts")?;
        let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
        let names = firing.filter_map(|alert| alert["labels"]["alertname"].as_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// Returns the names of the alerts that have fired in the last `span`, as Prometheus has
    /// recorded them.
    pub async fn fired_within(&self, span: Duration) -> anyhow::Result<BTreeSet<String>> {
        let query = format!("ALERTS{{alertstate='firing'}}[{}ms]", span.as_millis() + 1);
        let series = self.query(&query).await?.into_iter();
        let name = |series: Value| Some(series["metric"]["alertname"].as_str()?.to_owned());
        Ok(series.filter_map(name).collect())
    }

    /// Returns how many nodes were up at the last scrape.
    pub async fn scraped(&self) -> anyhow::Result<usize> {
        let targets = self.call("/api/v1/targets").await?;
        let targets = targets["activeTargets"].as_array().context("no targets")?;
        let up = targets.iter().filter(|target| target["health"] == "up");
        Ok(up.count())
    }

    /// Returns how many series `query` finds.
    pub async fn count(&self, query: &str) -> anyhow::Result<usize> {
        Ok(self.query(query).await?.len())
    }

    async fn query(&self, query: &str) -> anyhow::Result<Vec<Value>> {
        let path = format!("/api/v1/query?query={}", escape(query));
        let found = self.call(&path).await.with_context(|| query.to_owned())?;
        Ok(found["result"].as_array().context("no result")?.clone())
    }

    async fn call(&self, path: &str) -> anyhow::Result<Value> {
        let request = HttpRequest::get(path).timeout(REQUEST_TIMEOUT);
        let response = self.http.send(&self.address, request).await?;
        ensure!(
            response.is_success(),
            "Prometheus responded with status {}",
            response.status()
        );
        let mut document: Value = serde_json::from_slice(response.body())?;
        Ok(document["data"].take())
    }
}
