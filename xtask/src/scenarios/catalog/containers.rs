//! The scenario with the files of `deploy/`: containers are updated, killed, cut off, added and
//! removed while a client writes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;
use xtask::harness::Containers;
use xtask::kv::Records;

use super::{RECOVERY_TIMEOUT, Test};
use crate::scenarios::audit;

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const MORE: [&str; 2] = ["node-4", "node-5"];

impl Test {
    pub(super) async fn containers(&mut self) -> anyhow::Result<()> {
        self.note("building the image");
        let watch = Stopwatch::start();
        let started = Containers::start(self.cluster.directory())?;
        started.clusterkit(
            "node-1",
            &["status", "--wait", "healthy", "--timeout", "60s"],
        )?;
        self.measured("healthy, build included", watch.elapsed());

        // The image has a writable temporary directory.
        started.clusterkit("node-1", &["backup", "/tmp/backup"])?;

        let token = started.client_token()?;
        let seeds = NODES.map(|node| format!("{node}:7300"));
        let records = Records::connect_over(started.names(), &token, &seeds).await?;
        let records = Arc::new(records);
        self.writer.start(&records, "containers");
        self.more_writes().await?;

        for node in NODES {
            self.note(&format!("updating {node}"));
            let watch = Stopwatch::start();
            started.clusterkit(node, &["may-stop", "--wait", "--timeout", "60s"])?;
            self.measured("may stop", watch.elapsed());
            started.compose("new", &["up", "--detach", "--no-deps", node])?;
        }
        self.healthy(&started, "node-1")?;
        // Docker runs the health check every 5 s.
        let health = ["inspect", "--format", "{{.State.Health.Status}}"];
        let watch = Stopwatch::start();
        while started.docker("node-1", &health)?.trim() != "healthy" {
            ensure!(
                watch.elapsed() < RECOVERY_TIMEOUT,
                "Docker does not report node-1 as healthy"
            );
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        self.more_writes().await?;
        let failed = self.writer.failed();
        let error = self.writer.last_error();
        ensure!(
            failed == 0,
            "{failed} requests failed during the update, the last: {error}"
        );

        self.note("killing node-2");
        started.docker("node-2", &["kill"])?;
        self.tells(&started, "node-2 is down").await?;
        self.more_writes().await?;
        started.docker("node-2", &["start"])?;
        self.healthy(&started, "node-2")?;

        self.note("cutting node-3 off");
        let network = started.network();
        started.docker("node-3", &["network", "disconnect", &network])?;
        self.tells(&started, "node-3 is down").await?;
        self.more_writes().await?;
        started.docker(
            "node-3",
            &["network", "connect", "--alias", "node-3", &network],
        )?;
        self.healthy(&started, "node-3")?;
        self.at_other_addresses(&started).await?;

        self.note("adding two nodes");
        let more = ["--profile", "more", "up", "--detach", "--no-recreate"];
        started.compose("new", &more)?;
        for node in MORE {
            self.healthy(&started, node)?;
        }
        ensure!(self.count(&started)? == 5, "two nodes did not join");
        for node in MORE {
            self.note(&format!("removing {node}"));
            started.clusterkit(
                "node-1",
                &["drain", node, "--wait", "--yes", "--timeout", "60s"],
            )?;
            started.compose("new", &["--profile", "more", "stop", node])?;
            started.clusterkit("node-1", &["remove", node, "--yes"])?;
        }
        self.healthy(&started, "node-1")?;
        ensure!(self.count(&started)? == 3, "two nodes were not removed");

        let acknowledged = self.writer.finish().await?;
        self.note(&format!("reading {} records", acknowledged.len()));
        audit::readable(&records, &acknowledged).await
    }

    /// Restarts two nodes so that they swap their addresses.
    async fn at_other_addresses(&mut self, started: &Containers) -> anyhow::Result<()> {
        self.note("node-2 and node-3 change their addresses");
        let mut nodes = Vec::new();
        for node in ["node-2", "node-3"] {
            nodes.push((started.address(node)?, node));
            started.docker(node, &["stop"])?;
            // Docker sends SIGTERM, and kills a process that does not exit within 10 s.
            let code = started.docker(node, &["inspect", "--format", "{{.State.ExitCode}}"])?;
            ensure!(code.trim() == "0", "{node} exited with {code}");
        }
        // Docker gives the lowest free address to the first container that starts.
        nodes.sort_unstable();
        for (_, node) in nodes.iter().rev() {
            started.docker(node, &["start"])?;
        }
        for (before, node) in nodes {
            let now = started.address(node)?;
            ensure!(now != before, "{node} is still at {now}");
        }
        let watch = Stopwatch::start();
        self.healthy(started, "node-2")?;
        self.measured("healthy at other addresses", watch.elapsed());
        self.more_writes().await
    }

    /// Waits until `node` runs and reports the cluster as healthy.
    fn healthy(&mut self, containers: &Containers, node: &str) -> anyhow::Result<()> {
        let watch = Stopwatch::start();
        let wait = [
            "status",
            "--wait",
            "healthy",
            "--for",
            "1s",
            "--timeout",
            "60s",
        ];
        containers.clusterkit(node, &wait)?;
        self.measured("healthy again", watch.elapsed());
        Ok(())
    }

    /// Waits until the status of the cluster contains `text`.
    async fn tells(&mut self, containers: &Containers, text: &str) -> anyhow::Result<()> {
        let watch = Stopwatch::start();
        loop {
            // The command exits with an error code if the cluster is not healthy.
            let told = containers.clusterkit("node-1", &["status"]);
            let told = told.unwrap_or_else(|error| error.to_string());
            if told.contains(text) {
                return Ok(());
            }
            ensure!(
                watch.elapsed() < RECOVERY_TIMEOUT,
                "the status does not say `{text}`: {told}"
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn count(&self, containers: &Containers) -> anyhow::Result<usize> {
        let nodes = containers.clusterkit("node-1", &["nodes", "--format", "json"])?;
        let nodes: serde_json::Value = serde_json::from_str(&nodes)?;
        Ok(nodes["nodes"].as_array().context("no nodes")?.len())
    }
}
