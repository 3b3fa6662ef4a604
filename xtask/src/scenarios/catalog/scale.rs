//! The scale run with real processes. It runs only when it is named.

use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;
use xtask::convergence;
use xtask::harness::Cluster;

use super::Test;

const ZONES: usize = 3;
/// The number of nodes that serve as the seeds of all nodes. They are the first nodes.
const SEEDS: usize = 3;
/// Timeout for each phase: all processes share this machine.
const PHASE_TIMEOUT: Duration = Duration::from_secs(300);

impl Test {
    /// The nodes are in three zones, and the killed nodes are all in the leader's zone. So a quorum
    /// of the voters survives, and so do two replicas of every partition.
    pub(super) async fn kill_a_third(&mut self) -> anyhow::Result<()> {
        let ids = self.ids.clone();
        let seeds = self.addresses(&ids[..SEEDS])?;
        // The zone of the first node, which usually leads, gets no extra node. If an extra node
        // survived the rest of its zone, it would get a replica of every partition.
        let even = ids.len() / ZONES * ZONES;
        let zone_of = |number: usize| number % ZONES + usize::from(number >= even);
        let watch = Stopwatch::start();
        for (number, id) in ids.iter().enumerate() {
            let zone = format!("zone-{}", zone_of(number));
            self.cluster.set_option(id, "ZONE", zone)?;
            self.cluster
                .set_option(id, "EXPECT", ids.len().to_string())?;
            self.cluster.start(id, &seeds)?;
        }
        self.replicated("the cluster to form").await?;
        self.measured("formed in", watch.elapsed());
        self.healed("all nodes to agree").await?;
        self.write().await?;

        let leader = self.leader().await?;
        let position = ids.iter().position(|id| *id == leader);
        let zone = zone_of(position.context("no leader")?);
        let others = ids.iter().enumerate();
        let others = others.filter(|&(number, id)| zone_of(number) == zone && *id != leader);
        let others = others.map(|(_, id)| id);
        let watch = Stopwatch::start();
        for victim in [&leader].into_iter().chain(others).take(ids.len() / 3) {
            self.cluster.kill(victim)?;
        }
        self.note("waiting for the failover");
        let served = async |cluster: &Cluster| {
            let up = cluster.up();
            let view = cluster.view_of(&up[0]).await?;
            let active = view.active().len();
            ensure!(
                active == up.len(),
                "{active} nodes are active, {} run",
                up.len()
            );
            convergence::served(&view, &leader)
        };
        self.cluster
            .wait_until("the failover", PHASE_TIMEOUT, served)
            .await?;
        self.measured("failed over in", watch.elapsed());
        self.more_writes().await?;

        let watch = Stopwatch::start();
        self.cluster
            .set_repair_delay(Duration::from_secs(1))
            .await?;
        self.replicated("the lost replicas to be replaced").await?;
        self.measured("repaired in", watch.elapsed());
        Ok(())
    }

    /// Waits until one node shows all replicas on the running nodes. Polling all nodes would slow
    /// the cluster down.
    async fn replicated(&mut self, what: &str) -> anyhow::Result<()> {
        self.note(&format!("waiting for {what}"));
        let condition = async |cluster: &Cluster| {
            let up = cluster.up();
            let view = cluster.view_of(&up[0]).await?;
            convergence::whole(&view, &up.iter().map(String::as_str).collect())
        };
        self.cluster
            .wait_until(what, PHASE_TIMEOUT, condition)
            .await?;
        Ok(())
    }
}
