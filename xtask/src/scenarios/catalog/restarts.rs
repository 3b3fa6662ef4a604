//! Scenarios of normal operation: nodes are stopped with SIGTERM and started again.

use std::time::Duration;

use anyhow::{Context, ensure};
use xtask::harness::Cluster;

use super::{FAILOVER_TIMEOUT, Test};

/// Timeout for nodes to exit after SIGTERM, even if all of them stop at once.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

impl Test {
    pub(super) async fn restart_first_node(&mut self) -> anyhow::Result<()> {
        self.join_all_at_once().await?;
        self.healed("every node to have its share of replicas")
            .await?;
        self.mark().await?;
        let first = self.ids.first().context("no node")?.clone();
        self.stop_gracefully(&first).await?;
        self.more_writes().await?;
        self.start_until_ready(&first).await
    }

    pub(super) async fn stop_in_turn(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.mark().await?;
        for id in self.shuffled_ids() {
            self.stop_gracefully(&id).await?;
        }
        self.start_in_any_order().await
    }

    pub(super) async fn stop_all_at_once(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.mark().await?;
        self.note("all nodes stop");
        let took = self
            .cluster
            .stop_together(&self.ids, SHUTDOWN_TIMEOUT)
            .await?;
        self.measured("stop", took);
        self.start_in_any_order().await
    }

    pub(super) async fn web_server_first(&mut self) -> anyhow::Result<()> {
        for id in &self.ids {
            self.cluster.start_service_proxy(id).await?;
        }
        self.form().await?;
        self.mark().await?;
        for id in self.shuffled_ids() {
            self.cluster.stop_service_proxy(&id)?;
            self.stop_gracefully(&id).await?;
        }
        for id in &self.ids {
            self.cluster.start_service_proxy(id).await?;
        }
        self.start_in_any_order().await
    }

    pub(super) async fn rolling_restart(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        for id in [self.ids.clone(), self.ids.clone()].concat() {
            let mark = self.cluster.mark().await?;
            self.stop_gracefully(&id).await?;
            self.start_until_ready(&id).await?;
            self.cluster.nothing_copied_since(&mark).await?;
        }
        let failed = self.writer.failed();
        let error = self.writer.last_error();
        ensure!(failed == 0, "{failed} requests failed, the last: {error}");
        Ok(())
    }

    pub(super) async fn two_of_three_die(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let mut dead = self.shuffled_ids();
        let survivor = dead.pop().context("no node")?;
        for id in &dead {
            self.cluster.kill(id)?;
        }
        self.note(&format!("only {survivor} runs"));
        let condition = async |cluster: &Cluster| {
            let seen = cluster.readiness(&survivor).await?;
            ensure!(!seen.ready, "{survivor} is ready, but cannot accept writes");
            ensure!(
                !seen.reason.is_empty(),
                "{survivor} gives no reason for not being ready"
            );
            let healthy = cluster.is_healthy(&survivor).await?;
            ensure!(!healthy, "{survivor} is healthy without a quorum");
            Ok(())
        };
        let what = "the remaining node to report that it cannot serve";
        self.cluster
            .wait_until(what, FAILOVER_TIMEOUT, condition)
            .await?;
        dead.iter().try_for_each(|id| self.cluster.restart(id))
    }

    pub(super) async fn partition_without_primary(&mut self) -> anyhow::Result<()> {
        for id in &self.ids {
            self.cluster
                .set_option(id, "CLUSTERKIT_REPLICATION_FACTOR", "1")?;
        }
        self.form().await?;
        let victim = self.any()?;
        self.cluster.kill(&victim)?;
        self.note(&format!(
            "the only replicas of some partitions are on {victim}, which is down"
        ));
        let condition = async |cluster: &Cluster| {
            let view = cluster.newest_view().await?;
            let lost = view.partitions.iter().any(|row| row.primary.is_none());
            ensure!(lost, "every partition still has a primary");
            cluster.all_ready().await
        };
        let what = "the other nodes to be ready although partitions have no primary";
        self.cluster
            .wait_until(what, FAILOVER_TIMEOUT, condition)
            .await?;
        self.cluster.restart(&victim)
    }

    /// Stops `id`, which must exit within the timeout.
    async fn stop_gracefully(&mut self, id: &str) -> anyhow::Result<()> {
        self.note(&format!("{id} stops"));
        let took = self.cluster.stop(id, SHUTDOWN_TIMEOUT).await?;
        self.measured("stop", took);
        Ok(())
    }

    /// Starts `id` again and waits until it is ready.
    pub(super) async fn start_until_ready(&mut self, id: &str) -> anyhow::Result<()> {
        self.cluster.restart(id)?;
        self.note(&format!("{id} starts again"));
        let condition = async |cluster: &Cluster| {
            let seen = cluster.readiness(id).await?;
            ensure!(seen.ready, "{id} is not ready: {}", seen.reason);
            Ok(())
        };
        let what = format!("{id} to be ready again");
        let took = self
            .cluster
            .wait_until(&what, FAILOVER_TIMEOUT, condition)
            .await?;
        self.measured("return", took);
        Ok(())
    }
}
