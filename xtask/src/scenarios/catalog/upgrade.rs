//! A rolling upgrade of a secured `kv` from the previous release, and its rollback, under load.
//! Also the upgrade of a cluster whose feature level is below the floor, for which all nodes must
//! stop.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_core::level::{FEATURE_LEVEL, FLOOR};
use xtask::harness::{Builds, Store};

use super::Test;

/// Timeout for a node to exit after SIGTERM. It is longer than the node's own shutdown timeout, 2
/// s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a node to refuse a cluster below the floor.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(20);

impl Test {
    /// Upgrades a secured `kv` from the previous release to this build while the feature level is
    /// held, rolls it back to the release, and upgrades it for good. The last round raises the
    /// level if this build has a higher one.
    pub(super) async fn rolling_upgrade(&mut self, store: Store) -> anyhow::Result<()> {
        let builds = self.form_with_previous_release(store).await?;
        let view = self.cluster.newest_view().await?;
        let released = view.nodes.values().map(|node| node.feature_level).min();
        let released = released.context("no node")?;
        for (program, level) in [
            (&builds.new, released),
            (&builds.old, released),
            (&builds.new, FEATURE_LEVEL),
        ] {
            for id in self.shuffled_ids() {
                self.cluster
                    .set_option(&id, "CLUSTERKIT_FEATURE_LEVEL", level.to_string())?;
                self.restart_as(&id, program).await?;
                self.more_writes().await?;
            }
            self.all_run(program, level).await?;
        }
        Ok(())
    }

    /// Holds the previous release at a lower feature level, so that it behaves like an older
    /// release. A single node cannot be upgraded then, but all nodes together can, even while one
    /// of them stays away.
    pub(super) async fn upgrade_from_below_floor(&mut self) -> anyhow::Result<()> {
        let older = FLOOR - 1;
        let all = self.shuffled_ids();
        self.announce_level(&all, older)?;
        let builds = self.form_with_previous_release(Store::Disk).await?;
        let (absent, others) = all.split_first().context("no node")?;

        self.note(&format!("only {absent} gets this build"));
        self.cluster.stop(absent, SHUTDOWN_TIMEOUT).await?;
        self.announce_level(&all[..1], FEATURE_LEVEL)?;
        self.cluster.run_program(&builds.new);
        self.cluster.restart(absent)?;
        let log = self.cluster.refused(absent, REFUSAL_TIMEOUT).await?;
        ensure!(
            log.contains("stop all nodes"),
            "{absent} gave no advice: {log}"
        );
        self.more_writes().await?;
        self.announce_level(&all[..1], older)?;
        self.cluster.run_program(&builds.old);
        self.start_until_ready(absent).await?;
        self.healed("the cluster to recover from the refusal")
            .await?;

        self.note(&format!("all nodes stop, and {absent} stays away"));
        self.cluster.stop(absent, SHUTDOWN_TIMEOUT).await?;
        self.more_writes().await?;
        self.cluster.stop_together(others, SHUTDOWN_TIMEOUT).await?;
        self.announce_level(&all, FEATURE_LEVEL)?;
        self.cluster.run_program(&builds.new);
        for id in others {
            self.cluster.restart(id)?;
        }
        self.more_writes().await?;
        self.start_until_ready(absent).await?;
        self.healed("the cluster to recover from the upgrade")
            .await?;
        self.all_run(&builds.new, FEATURE_LEVEL).await
    }

    /// Builds the previous release and this build, and forms a secured cluster of the previous
    /// release.
    async fn form_with_previous_release(&mut self, store: Store) -> anyhow::Result<Builds> {
        let progress = self.progress.clone();
        let builds = tokio::task::spawn_blocking(move || progress.suspend(Builds::of_kv)).await??;
        for id in &self.ids {
            self.cluster.set_option(id, "STORE", store.name())?;
        }
        self.cluster.run_program(&builds.old);
        let first = self.ids.first().context("no node")?.clone();
        self.form_secured(&first).await?;
        Ok(builds)
    }

    /// Makes the next processes of `ids` announce `level`.
    fn announce_level(&mut self, ids: &[String], level: u32) -> anyhow::Result<()> {
        ids.iter().try_for_each(|id| {
            self.cluster
                .set_option(id, "CLUSTERKIT_FEATURE_LEVEL", level.to_string())
        })
    }

    /// Stops `id`, starts it with `program`, and waits until the cluster has recovered.
    async fn restart_as(&mut self, id: &str, program: &Path) -> anyhow::Result<()> {
        self.note(&format!("{id} stops"));
        let took = self.cluster.stop(id, SHUTDOWN_TIMEOUT).await?;
        self.measured("stop", took);
        self.cluster.run_program(program);
        self.start_until_ready(id).await?;
        let what = format!("the cluster to recover from the restart of {id}");
        self.healed(&what).await
    }

    /// Checks that every node runs `program` and has announced `level`.
    async fn all_run(&self, program: &Path, level: u32) -> anyhow::Result<()> {
        let cluster = &self.cluster;
        let view = cluster.newest_view().await?;
        let program = program.canonicalize()?;
        for member in cluster.members() {
            let id = &member.id;
            let runs = member.program()?;
            ensure!(runs == program, "{id} runs {}", runs.display());
            let announced = view.nodes.get(id).map(|node| node.feature_level);
            ensure!(
                announced == Some(level),
                "{id} has announced feature level {announced:?}, expected {level}"
            );
        }
        cluster.check_one_cluster()?;
        cluster.check_no_panic()
    }
}
