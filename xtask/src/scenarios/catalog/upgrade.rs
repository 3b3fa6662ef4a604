//! Rolling upgrades and rollbacks under load: once with an application that only embeds ClusterKit, once with the
//! secured, replicated `kv` of a release.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_core::level::FEATURE_LEVEL;

use super::{FAILOVER_TIMEOUT, RECOVERY_TIMEOUT, Test};
use crate::harness::{Builds, Cluster, Store};
use crate::scenarios::audit;
use crate::scenarios::embedded::{CustomData, Readers};

/// Timeout for a node to exit after SIGTERM. It is longer than the node's own shutdown timeout, 2 s, for which the
/// older build waits if a write through it is in progress.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Test {
    /// Takes a secured `kv` from the commit `release` to this build with the feature level held, back to the
    /// release, and forward for good.
    pub(super) async fn rolling_upgrade_kv(
        &mut self,
        release: &'static str,
        store: Store,
    ) -> anyhow::Result<()> {
        let builds = self.prepare(move || Builds::of_kv(release)).await?;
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
                self.recovered_from(&id).await?;
                self.more_writes().await?;
            }
            self.all_run(program, level).await?;
        }
        self.settle().await
    }

    async fn prepare(
        &self,
        builds: impl FnOnce() -> anyhow::Result<Builds> + Send + 'static,
    ) -> anyhow::Result<Builds> {
        let progress = self.progress.clone();
        tokio::task::spawn_blocking(move || progress.suspend(builds)).await?
    }

    pub(super) async fn rolling_upgrade(&mut self) -> anyhow::Result<()> {
        let builds = self.prepare(Builds::of_hooks).await?;
        let readers = self.form_with(&builds.old).await?;
        for id in self.shuffled_ids() {
            self.replace(&id, &builds.new, &readers).await?;
        }
        self.complete(&builds.new, FEATURE_LEVEL).await?;
        drop(readers);

        self.cluster = Cluster::new(&builds.old, self.node_args)?;
        for id in &self.ids {
            self.cluster.add(id)?;
        }
        self.writer.forget();
        let readers = self.form_with(&builds.old).await?;
        let view = self.cluster.newest_view().await?;
        let level = view.nodes.values().map(|node| node.feature_level).min();
        let mut upgraded = self.shuffled_ids();
        upgraded.pop();
        for build in [&builds.new, &builds.old] {
            for id in &upgraded {
                self.replace(id, build, &readers).await?;
            }
        }
        self.complete(&builds.old, level.context("no node")?).await
    }

    /// Forms a cluster of nodes that run `program`, and starts the load.
    async fn form_with(&mut self, program: &Path) -> anyhow::Result<Readers> {
        self.cluster.run_program(program);
        self.form_healthy(&self.ids.clone()).await?;
        let data = Arc::new(CustomData::new(self.cluster.seeds()));
        self.writer.start(&data, &self.scenario.name());
        let nodes = self.cluster.members();
        let readers = Readers::start(nodes.map(|node| (node.id.clone(), node.address())));
        self.more_writes().await?;
        Ok(readers)
    }

    async fn restart_as(&mut self, id: &str, program: &Path) -> anyhow::Result<()> {
        self.note(&format!("{id} stops"));
        let took = self.cluster.stop(id, SHUTDOWN_TIMEOUT).await?;
        self.measured("stop", took);
        self.cluster.run_program(program);
        self.start_until_ready(id).await
    }

    async fn recovered_from(&mut self, id: &str) -> anyhow::Result<()> {
        let what = format!("the cluster to recover from the restart of {id}");
        self.healed(&what).await
    }

    /// Stops `id` and starts it again with `program`. Returns when the cluster has recovered, and
    /// every node accepts writes, answers lookups, shows the new events and has called its hook.
    async fn replace(&mut self, id: &str, program: &Path, readers: &Readers) -> anyhow::Result<()> {
        let told = |cluster: &Cluster| -> anyhow::Result<Vec<usize>> {
            let members = cluster.members();
            members.map(|member| member.rejoin_hook_calls(id)).collect()
        };
        let (told_before, read_before) = (told(&self.cluster)?, readers.progress());
        readers.set_away(id, true);
        self.restart_as(id, program).await?;
        readers.set_away(id, false);
        self.recovered_from(id).await?;
        let condition = async |cluster: &Cluster| {
            let told = told(cluster)?;
            let mut calls = told.iter().zip(&told_before);
            ensure!(
                calls.all(|(now, before)| now > before),
                "some node has not called its hook for the rejoin of {id}: {told_before:?} calls \
                 before, {told:?} now"
            );
            readers.check_continued(&read_before)
        };
        let what = format!("hooks, lookups and events after the restart of {id}");
        self.cluster
            .wait_until(&what, FAILOVER_TIMEOUT, condition)
            .await?;
        self.more_writes().await
    }

    /// Ends the writes and checks the result: every node runs `program`, has announced `level`, and
    /// has all acknowledged data.
    async fn complete(&mut self, program: &Path, level: u32) -> anyhow::Result<()> {
        let acknowledged = self.writer.finish().await?;
        self.healed("the cluster to stay fully replicated").await?;
        self.every_hook_called().await?;
        let ready = async |cluster: &Cluster| cluster.all_ready().await;
        let what = "every node to be ready";
        self.cluster
            .wait_until(what, RECOVERY_TIMEOUT, ready)
            .await?;
        self.note(&format!("reading {} values", acknowledged.len()));
        let cluster = &self.cluster;
        let read = async |id: &str, key: &str| cluster.data_through(id, key).await;
        audit::readable_through_every_node(cluster, &acknowledged, read).await?;
        self.all_run(program, level).await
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
