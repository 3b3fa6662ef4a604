//! A rolling upgrade of a secured `kv` from the previous release, and its rollback, under load.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_core::level::FEATURE_LEVEL;

use super::Test;
use crate::harness::{Builds, Store};

/// Timeout for a node to exit after SIGTERM. It is longer than the node's own shutdown timeout, 2 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Test {
    /// Takes a secured `kv` from the previous release to this build with the feature level held, back to the
    /// release, and forward for good. The last round raises the level if this build has a higher one.
    pub(super) async fn rolling_upgrade(&mut self, store: Store) -> anyhow::Result<()> {
        let progress = self.progress.clone();
        let builds = tokio::task::spawn_blocking(move || progress.suspend(Builds::of_kv)).await??;
        for id in &self.ids {
            self.cluster.set_option(id, "STORE", store.name())?;
        }
        self.cluster.run_program(&builds.old);
        let first = self.ids.first().context("no node")?.clone();
        self.form_secured(&first).await?;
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
            let (id, runs) = (&member.id, member.program()?);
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
