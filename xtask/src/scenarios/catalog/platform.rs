//! The scenarios in which processes are treated as Kubernetes treats the pods of the manifests in
//! `deploy/`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_http::Method;
use xtask::harness::{Cluster, ProgramArgs};

use super::{RECOVERY_TIMEOUT, Test};

const STATEFUL_SET: Manifest = Manifest(include_str!("../../../../deploy/kubernetes.yml"));
const DEPLOYMENT: Manifest = Manifest(include_str!("../../../../deploy/kubernetes.deployment.yml"));

/// The text of a manifest, which has each setting on one line.
#[derive(Clone, Copy)]
struct Manifest(&'static str);

impl Manifest {
    /// Returns the first text between `start` and `end`.
    fn between(self, start: &str, end: &str) -> Option<&'static str> {
        Some(self.0.split_once(start)?.1.split_once(end)?.0)
    }

    /// Returns the variables that configure ClusterKit, except the addresses, which differ in this
    /// scenario.
    fn variables(self) -> Vec<(&'static str, &'static str)> {
        let variables = self.0.lines().filter_map(|line| {
            let variable = line.trim().strip_prefix("- { name: ")?;
            variable.strip_suffix("\" }")?.split_once(", value: \"")
        });
        variables
            .filter(|(name, _)| name.starts_with("CLUSTERKIT_") || *name == "EXPECT")
            .collect()
    }

    fn readiness_path(self) -> anyhow::Result<&'static str> {
        let probe = self.between("readinessProbe:", "}").map(Self);
        probe
            .and_then(|probe| probe.between("path: \"", "\""))
            .context("the manifest has no readiness probe")
    }

    /// Returns the arguments of `clusterkit` in `preStop`, if there is one.
    fn prestop(self) -> Option<Vec<&'static str>> {
        Some(
            self.between("exec: { command: [/clusterkit, ", "]")?
                .split(", ")
                .collect(),
        )
    }

    fn grace(self) -> anyhow::Result<Duration> {
        let seconds = self.between("terminationGracePeriodSeconds: ", "\n");
        Ok(Duration::from_secs(
            seconds
                .context("the manifest has no grace period")?
                .parse()?,
        ))
    }
}

impl Test {
    pub(super) async fn rollout(&mut self) -> anyhow::Result<()> {
        let strategy = DEPLOYMENT.between("rollingUpdate: ", "\n");
        ensure!(
            strategy == Some("{ maxSurge: 1, maxUnavailable: 0 }"),
            "the strategy is {strategy:?}"
        );
        let cli = ProgramArgs::of(false, None).prepare_program("clusterkit")?;
        self.cluster.set_for_all(&DEPLOYMENT.variables())?;
        self.form().await?;
        let mut pods = Vec::new();
        for old in self.ids.clone() {
            pods.push(self.create_pod(&format!("{old}-v2"), DEPLOYMENT).await?);
            self.delete_pods(&[old], DEPLOYMENT, &cli).await?;
        }
        self.has_no_dead_member().await?;
        self.delete_pods(&pods[1..], DEPLOYMENT, &cli).await?;
        self.has_no_dead_member().await?;
        for old in &pods[1..] {
            self.create_pod(&format!("{old}-again"), DEPLOYMENT).await?;
        }
        self.has_no_dead_member().await
    }

    pub(super) async fn scale_in(&mut self) -> anyhow::Result<()> {
        let cli = ProgramArgs::of(false, None).prepare_program("clusterkit")?;
        self.cluster.set_for_all(&STATEFUL_SET.variables())?;
        self.form().await?;
        let ids = self.ids.clone();
        let (staying, surplus) = ids.split_at(3);
        self.delete_pods(surplus, STATEFUL_SET, &cli).await?;
        self.has_no_dead_member().await?;
        for id in staying.iter().rev() {
            self.delete_pods(std::slice::from_ref(id), STATEFUL_SET, &cli)
                .await?;
            self.create_pod(id, STATEFUL_SET).await?;
        }
        for id in surplus {
            self.create_pod(id, STATEFUL_SET).await?;
        }
        self.has_no_dead_member().await
    }

    /// Starts `id`, on its earlier volume if it has one, and waits for its readiness probe.
    async fn create_pod(&mut self, id: &str, manifest: Manifest) -> anyhow::Result<String> {
        self.note(&format!("{id} starts"));
        if self.cluster.member(id).is_err() {
            self.cluster.add(id)?;
            self.cluster.set_for_all(&manifest.variables())?;
        }
        self.cluster.start(id, &self.cluster.seeds())?;
        let path = manifest.readiness_path()?;
        let probe =
            async |cluster: &Cluster| cluster.send(Method::Get, id, path, None).await.map(drop);
        let took = self
            .cluster
            .wait_until("a ready pod", RECOVERY_TIMEOUT, probe)
            .await?;
        self.measured("ready", took);
        Ok(id.to_owned())
    }

    /// Runs `preStop` in all `ids` at once, and sends SIGTERM to each when its `preStop` has
    /// returned.
    async fn delete_pods(
        &mut self,
        ids: &[String],
        manifest: Manifest,
        cli: &Path,
    ) -> anyhow::Result<()> {
        self.note(&format!("deleting {}", ids.join(", ")));
        let timeout = manifest.grace()?.min(RECOVERY_TIMEOUT);
        let Some(arguments) = manifest.prestop() else {
            let took = self.cluster.stop_together(ids, timeout).await?;
            self.measured("stop", took);
            return Ok(());
        };
        let mut hooks = Vec::new();
        for id in ids {
            let mut command = Command::new(cli);
            command
                .args(&arguments)
                .arg(format!("--timeout={}s", timeout.as_secs()));
            command.env("CLUSTERKIT_CONNECT", self.cluster.member(id)?.address());
            hooks.push((
                id,
                command
                    .stdout(Stdio::null())
                    .stderr(Stdio::piped())
                    .spawn()?,
            ));
        }
        while !hooks.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let ended = hooks
                .iter_mut()
                .position(|(_, hook)| !matches!(hook.try_wait(), Ok(None)));
            if let Some((id, hook)) = ended.map(|at| hooks.swap_remove(at)) {
                let output = hook.wait_with_output()?;
                let printed = String::from_utf8_lossy(&output.stderr);
                ensure!(
                    output.status.success(),
                    "preStop of {id} has failed: {printed}"
                );
                let took = self.cluster.stop(id, timeout).await?;
                self.measured("stop", took);
            }
        }
        Ok(())
    }

    /// Checks that the running nodes are the only members, that they are healthy, and that no write
    /// has failed.
    async fn has_no_dead_member(&mut self) -> anyhow::Result<()> {
        let condition = async |cluster: &Cluster| {
            let up = cluster.up();
            let status = cluster.status_of(&up[0]).await?;
            let nodes = &status["nodes"];
            let voters = status["quorum"]["voters"].as_array();
            ensure!(
                status["state"] == "healthy"
                    && nodes["up"] == up.len()
                    && nodes["total"] == up.len(),
                "{status}"
            );
            let mut voters = voters.into_iter().flatten();
            ensure!(
                voters.all(|voter| up.iter().any(|id| voter == id)),
                "{status}"
            );
            Ok(())
        };
        self.cluster
            .wait_until(
                "a cluster without dead members",
                RECOVERY_TIMEOUT,
                condition,
            )
            .await?;
        self.more_writes().await?;
        let failed = self.writer.failed();
        let error = self.writer.last_error();
        ensure!(failed == 0, "{failed} requests failed, the last: {error}");
        Ok(())
    }
}
