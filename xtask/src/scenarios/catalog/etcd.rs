//! Scenarios in which etcd fails, or a node cannot use it.
//!
//! Each scenario runs under both workloads, and so checks that no ownership tokens overlap and that
//! no acknowledged write is lost. While the fault lasts, the status of each affected node must name
//! etcd and the cause.

use std::slice;

use anyhow::{Context, ensure};
use clusterkit_http::Method;
use serde_json::json;
use xtask::harness::{Cluster, ControlPlane, Etcd};

use super::{FAILOVER_TIMEOUT, Test};

/// The words with which a status names each cause.
const NO_RESPONSE: &str = "no response";
const UNREACHABLE: &str = "unreachable";
const FULL: &str = "full";
const RESTORED: &str = "restored";
const PASSWORD: &str = "password";

impl Test {
    pub(super) async fn cut_from_etcd(&mut self) -> anyhow::Result<()> {
        self.form_with_both_workloads().await?;
        let leader = self.leader().await?;
        self.note(&format!("the leader {leader} is cut off from etcd"));
        self.cluster.network()?.cut_from_etcd(&leader)?;
        self.outage_reported(slice::from_ref(&leader), NO_RESPONSE)
            .await?;
        let other = self.follower_of(&leader)?;
        let is_replaced = async |cluster: &Cluster| {
            let seen = cluster.leader_seen_by(&other).await?;
            let successor = seen.filter(|seen| *seen != leader);
            successor.map(drop).context("no other node leads")
        };
        self.cluster
            .wait_until("another leader", FAILOVER_TIMEOUT, is_replaced)
            .await?;
        // The node that is cut off cannot apply this change, and must not hold up the cluster.
        self.cluster.set_weight(&other, 2).await?;
        self.replaced_and_lasted(&leader).await?;
        self.cluster.network()?.heal()?;
        self.outage_ended().await?;

        let leader = self.leader().await?;
        self.note(&format!("the leader {leader} is cut off from everything"));
        self.cluster.network()?.cut_from_etcd(&leader)?;
        self.cluster.network()?.isolate(&leader)?;
        self.replaced_and_lasted(&leader).await?;
        self.outage_reported(&[leader], NO_RESPONSE).await?;
        self.cluster.network()?.heal()?;
        self.settle_on_etcd().await
    }

    pub(super) async fn etcd_leader_killed(&mut self) -> anyhow::Result<()> {
        self.form_with_both_workloads().await?;
        let mark = self.cluster.mark().await?;
        self.note("kill -9 of etcd's leader");
        self.cluster.etcd_mut()?.kill_leader()?;
        // The leases that were granted before the kill expire during this time.
        tokio::time::sleep(self.node_args.profile.removal()).await;
        self.outage_ended().await?;
        self.committed().await?;
        self.more_accepted().await?;
        self.cluster.etcd_mut()?.restart()?;
        self.settle_on_etcd().await?;
        self.cluster.no_node_left_since(&mark, None).await
    }

    pub(super) async fn etcd_unreachable(&mut self) -> anyhow::Result<()> {
        self.form_with_both_workloads().await?;
        let mark = self.cluster.mark().await?;
        self.note("etcd is paused");
        self.cluster.etcd_mut()?.pause()?;
        self.stopped_by(NO_RESPONSE).await?;
        self.cluster.etcd_mut()?.resume()?;
        self.outage_ended().await?;
        self.more_accepted().await?;

        self.note("etcd is killed");
        self.cluster.etcd_mut()?.kill_all();
        self.stopped_by(UNREACHABLE).await?;
        self.cluster.etcd_mut()?.restart()?;
        self.settle_on_etcd().await?;
        self.cluster.no_node_left_since(&mark, None).await
    }

    pub(super) async fn etcd_full(&mut self) -> anyhow::Result<()> {
        *self.cluster.etcd_mut()? = Etcd::start_small()?;
        self.form_with_both_workloads().await?;
        let victim = self.any()?;
        self.note("another application fills etcd");
        self.cluster.etcd()?.fill()?;
        self.cluster.kill(&victim)?;
        self.outage_reported(&self.cluster.up(), FULL).await?;
        self.note("an operator frees space");
        self.cluster.etcd()?.free()?;
        self.failed_over(&victim).await?;
        self.more_accepted().await?;
        self.cluster.restart(&victim)?;
        self.settle_on_etcd().await
    }

    pub(super) async fn etcd_restored(&mut self) -> anyhow::Result<()> {
        self.form_with_both_workloads().await?;
        let backup = self.cluster.etcd()?.back_up()?;
        // The backup lacks the epochs and the value that the next steps create.
        let victim = self.any()?;
        self.kill_and_restart(&victim).await?;
        self.healed(&format!("{victim} to rejoin")).await?;
        let key = self.committed().await?;
        let epoch = self.cluster.newest_view().await?.epoch;

        self.note("etcd is restored from the backup");
        self.cluster.etcd_mut()?.restore(&backup)?;
        self.stopped_by(RESTORED).await?;
        let (newest, _) = self.cluster.force_recovery(&[], &self.ids).await?;
        self.note(&format!("the cluster continues from the state of {newest}"));
        self.settle_on_etcd().await?;
        for id in &self.ids {
            let now = self.cluster.view_of(id).await?.epoch;
            ensure!(now > epoch, "{id} went from epoch {epoch} to {now}");
            let value = self.cluster.data_through(id, key).await?;
            ensure!(value.is_some(), "`{key}` is lost through {id}");
        }
        Ok(())
    }

    pub(super) async fn etcd_wrong_password(&mut self) -> anyhow::Result<()> {
        const USER: &str = "clusterkit";
        const RIGHT: &str = "correct-horse";
        const WRONG: &str = "battery-staple";
        const FILE: &str = "CLUSTERKIT_ETCD_PASSWORD_FILE";
        let directory = self.cluster.directory().to_owned();
        let file = |name: &str, password: &str| {
            let path = directory.join(name);
            std::fs::write(&path, format!("{password}\n")).map(|()| path.display().to_string())
        };
        self.cluster.etcd_mut()?.require_password(USER, RIGHT)?;
        self.cluster.add("typo")?;
        for id in self.ids.iter().map(String::as_str).chain(["typo"]) {
            self.cluster.set_option(id, "CLUSTERKIT_ETCD_USER", USER)?;
            self.cluster.set_option(id, FILE, file("right", RIGHT)?)?;
        }
        self.form_with_both_workloads().await?;

        self.note("a node starts with a wrong password");
        self.cluster
            .set_option("typo", FILE, file("wrong", WRONG)?)?;
        let log = self.refused_for("typo", &["etcd", PASSWORD]).await?;
        ensure!(!log.contains(WRONG), "the log shows the password:\n{log}");

        self.note("the password changes in etcd");
        self.cluster.etcd()?.change_password(USER, WRONG)?;
        self.stopped_by(PASSWORD).await?;
        self.cluster.etcd()?.change_password(USER, RIGHT)?;
        self.settle_on_etcd().await
    }

    pub(super) async fn other_control_plane(&mut self) -> anyhow::Result<()> {
        self.form_with_both_workloads().await?;
        let victim = self.any()?;
        self.cluster.stop(&victim, FAILOVER_TIMEOUT).await?;
        self.note(&format!("{victim} starts without etcd"));
        self.cluster
            .set_control_plane(&victim, ControlPlane::Raft)?;
        self.refused_for(&victim, &["etcd", "raft"]).await?;
        self.cluster
            .set_control_plane(&victim, ControlPlane::Etcd)?;
        self.start_until_ready(&victim).await?;

        self.note("the only node of a cluster on Raft starts on etcd");
        self.cluster.add("other")?;
        self.cluster
            .set_control_plane("other", ControlPlane::Raft)?;
        self.start_until_ready("other").await?;
        self.cluster.stop("other", FAILOVER_TIMEOUT).await?;
        self.cluster
            .set_control_plane("other", ControlPlane::Etcd)?;
        self.refused_for("other", &["etcd", "raft"]).await?;
        self.settle_on_etcd().await
    }

    /// Starts `id`, which must exit with an error that has all `words`. Returns the tail of its
    /// log.
    async fn refused_for(&mut self, id: &str, words: &[&str]) -> anyhow::Result<String> {
        self.cluster.restart(id)?;
        let log = self.cluster.refused(id, FAILOVER_TIMEOUT).await?;
        let error = log.lines().last().unwrap_or_default();
        self.note(error);
        let says = |word: &&str| error.to_lowercase().contains(word);
        ensure!(
            words.iter().all(says),
            "{id} does not say {words:?}:\n{log}"
        );
        Ok(log)
    }

    /// Commits custom data, and returns its key.
    async fn committed(&mut self) -> anyhow::Result<&'static str> {
        const KEY: &str = "committed";
        let id = self.any()?;
        let put = async |cluster: &Cluster| {
            let path = format!("/v1/data/{KEY}");
            let sent = cluster.send(Method::Put, &id, &path, Some(json!(true)));
            sent.await.map(drop)
        };
        self.cluster
            .wait_until("a commit", FAILOVER_TIMEOUT, put)
            .await?;
        Ok(KEY)
    }

    /// Waits until the status of each of `ids` names etcd and `cause`.
    async fn outage_reported(&mut self, ids: &[String], cause: &str) -> anyhow::Result<()> {
        let mut reported = String::new();
        let condition = async |cluster: &Cluster| {
            for id in ids {
                let found = outage(cluster, id).await?;
                reported = found.with_context(|| format!("{id} reports no outage"))?;
                let is_named = reported.contains("etcd") && reported.contains(cause);
                ensure!(is_named, "{id} reports: {reported}");
            }
            Ok(())
        };
        let what = format!("a status with the words `etcd` and `{cause}`");
        self.cluster
            .wait_until(&what, FAILOVER_TIMEOUT, condition)
            .await?;
        self.note(&format!("the status says: {reported}"));
        Ok(())
    }

    /// Waits until every node reports `cause`, and checks that no write is accepted once the leases
    /// have expired.
    async fn stopped_by(&mut self, cause: &str) -> anyhow::Result<()> {
        self.outage_reported(&self.cluster.up(), cause).await?;
        let removal = self.node_args.profile.removal();
        tokio::time::sleep(removal).await;
        let registers = self.registers.as_ref().context("no writer runs")?;
        let accepted = registers.accepted();
        tokio::time::sleep(removal).await;
        let late = registers.accepted() - accepted;
        ensure!(late == 0, "{late} writes were accepted without a lease");
        for id in self.cluster.up() {
            let seen = self.cluster.readiness(&id).await?;
            ensure!(!seen.ready, "{id} is ready without a lease");
        }
        Ok(())
    }

    /// Waits until every node is ready, and none reports an outage.
    async fn outage_ended(&mut self) -> anyhow::Result<()> {
        let condition = async |cluster: &Cluster| {
            for id in cluster.up() {
                let found = outage(cluster, &id).await?;
                ensure!(found.is_none(), "{id} reports: {found:?}");
            }
            cluster.all_ready().await
        };
        self.cluster
            .wait_until("the outage to end", FAILOVER_TIMEOUT, condition)
            .await?;
        self.healed("the cluster to recover").await
    }

    async fn settle_on_etcd(&mut self) -> anyhow::Result<()> {
        self.outage_ended().await?;
        self.settle_both_workloads().await
    }
}

/// Returns the outage of etcd that the status of `id` reports.
async fn outage(cluster: &Cluster, id: &str) -> anyhow::Result<Option<String>> {
    let status = cluster.status_of(id).await?;
    let plane = &status["control_plane"];
    ensure!(plane["name"] == "etcd", "{id} does not name etcd: {status}");
    Ok(plane["outage"].as_str().map(str::to_owned))
}
