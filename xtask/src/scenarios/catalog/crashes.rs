//! Scenarios in which processes are killed or paused, and return on their own disks.
//!
//! `restarts` has graceful shutdowns.

use std::sync::Arc;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;
use xtask::harness::{Cluster, PeerTransport};

use super::{FAILOVER_TIMEOUT, Test};
use crate::scenarios::audit;

impl Test {
    pub(super) async fn kill_follower(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.mark().await?;
        let leader = self.leader().await?;
        let followers: Vec<String> = self
            .ids
            .iter()
            .filter(|id| **id != leader)
            .cloned()
            .collect();
        let victim = self.rng.choice(&followers).context("no follower")?.clone();
        self.kill_and_restart(&victim).await
    }

    pub(super) async fn kill_leader(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.mark().await?;
        let leader = self.leader().await?;
        self.kill_and_restart(&leader).await
    }

    /// Kills `victim`, waits for the failover, and restarts it. A node that returns in time needs
    /// no transfers, because it keeps its replicas.
    pub(super) async fn kill_and_restart(&mut self, victim: &str) -> anyhow::Result<()> {
        self.cluster.kill(victim)?;
        self.failed_over(victim).await?;
        self.more_writes().await?;
        self.cluster.restart(victim)
    }

    pub(super) async fn mixed_transports(&mut self) -> anyhow::Result<()> {
        let transports = [PeerTransport::Grpc, PeerTransport::Http];
        for (id, transport) in self.ids.iter().zip(transports.into_iter().cycle()) {
            self.cluster.set_peer_transport(id, transport)?;
            let filter = "info,openraft=warn,clusterkit_http::transport::grpc=debug";
            self.cluster.set_option(id, "RUST_LOG", filter)?;
        }
        self.form_with_both_workloads().await?;
        // This is checked before the kills, because a kill during a handshake can cause a fallback.
        for member in self.cluster.members() {
            let fell_back = member.read_log()?.contains("does not serve gRPC");
            ensure!(!fell_back, "{} fell back to HTTP/1.1", member.id);
        }
        for victim in self.ids.clone().iter().take(transports.len()) {
            self.kill_and_restart(victim).await?;
            self.healed(&format!("{victim} to rejoin")).await?;
        }
        self.settle_both_workloads().await
    }

    pub(super) async fn kill_one_of_two(&mut self) -> anyhow::Result<()> {
        self.allow_writes_on_one_node()?;
        self.form_with_both_workloads().await?;
        let leader = self.leader().await?;
        for victim in [self.follower_of(&leader)?, leader] {
            self.kill_and_restart(&victim).await?;
            self.healed(&format!("{victim} to rejoin")).await?;
        }
        self.settle_both_workloads().await
    }

    pub(super) async fn kill_two_of_three(&mut self) -> anyhow::Result<()> {
        self.allow_writes_on_one_node()?;
        self.form_with_both_workloads().await?;
        let leader = self.leader().await?;
        let victims = [self.follower_of(&leader)?, leader];
        victims.iter().try_for_each(|id| self.cluster.kill(id))?;
        for victim in &victims {
            self.failed_over(victim).await?;
        }
        self.more_writes().await?;
        victims.iter().try_for_each(|id| self.cluster.restart(id))?;
        self.settle_both_workloads().await
    }

    /// By default, `kv` refuses a write that only one replica would have.
    fn allow_writes_on_one_node(&mut self) -> anyhow::Result<()> {
        let mut ids = self.ids.iter();
        ids.try_for_each(|id| self.cluster.set_option(id, "CLUSTERKIT_MIN_IN_SYNC", "1"))
    }

    pub(super) async fn pause(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let victim = self.any()?;
        self.mark().await?;
        self.cluster.pause(&victim)?;
        self.failed_over(&victim).await?;
        self.more_writes().await?;
        self.cluster.resume(&victim)
    }

    pub(super) async fn kill_all_restart_all(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.mark().await?;
        for id in self.ids.clone() {
            self.cluster.kill(&id)?;
        }
        for id in self.ids.clone() {
            self.cluster.restart(&id)?;
        }
        Ok(())
    }

    pub(super) async fn wipe_one_disk(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let victim = self.any()?;
        self.cluster.kill(&victim)?;
        self.cluster.wipe(&victim)?;
        self.failed_over(&victim).await?;
        self.cluster.restart(&victim)
    }

    pub(super) async fn rejoin_other_address(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let victim = self.any()?;
        self.mark().await?;
        self.cluster.kill(&victim)?;
        self.cluster.readdress(&victim)?;
        let others = self.cluster.seeds();
        self.failed_over(&victim).await?;
        self.cluster.start(&victim, &others)
    }

    pub(super) async fn kill_two(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let first = self.any()?;
        let others: Vec<String> = self
            .ids
            .iter()
            .filter(|id| **id != first)
            .cloned()
            .collect();
        let second = self.rng.choice(&others).context("no second node")?.clone();
        self.cluster.kill(&first)?;
        self.cluster.kill(&second)?;
        self.failed_over(&first).await?;
        self.failed_over(&second).await?;
        self.more_writes().await?;
        self.cluster.restart(&first)?;
        self.cluster.restart(&second)
    }

    /// Three of five nodes are lost with their disks. The survivors recover, and name the
    /// partitions that lose writes.
    pub(super) async fn lose_majority(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let acknowledged = self.writer.finish().await?;
        let ids = self.shuffled_ids();
        let (lost, survivors) = ids.split_at(ids.len() / 2 + 1);
        for id in lost {
            self.cluster.kill(id)?;
        }
        let unled = async |cluster: &Cluster| {
            for id in survivors {
                ensure!(!cluster.is_healthy(id).await?, "{id} still has a quorum");
            }
            Ok(())
        };
        let what = "the survivors to notice";
        self.cluster
            .wait_until(what, FAILOVER_TIMEOUT, unled)
            .await?;
        let (newest, damaged) = self.cluster.force_recovery(lost, survivors).await?;
        self.note(&format!("{newest} recovers without {}", lost.join(", ")));
        let watch = Stopwatch::start();
        self.cluster.kill(&newest)?;
        self.cluster.restart(&newest)?;
        self.healed("the survivors to recover").await?;
        self.measured("recovery", watch.elapsed());

        let ghost = lost.first().context("no node")?;
        self.cluster.restart(ghost)?;
        let refusal = self.cluster.refused(ghost, FAILOVER_TIMEOUT).await?;
        let expected = "went on without this node";
        ensure!(refusal.contains(expected), "{ghost} exited with: {refusal}");

        let records = Arc::clone(self.records.as_ref().context("no client")?);
        let is_whole = |key: &str| !damaged.contains(&records.locate(key).0);
        let (whole, others): (Vec<_>, Vec<_>) =
            acknowledged.into_iter().partition(|(key, _)| is_whole(key));
        ensure!(!whole.is_empty(), "every partition has lost writes");
        self.note(&format!(
            "reading {} records; {} were in {} partitions with lost writes",
            whole.len(),
            others.len(),
            damaged.len()
        ));
        audit::readable(&records, &whole).await?;
        for id in lost {
            self.cluster.wipe(id)?;
            self.cluster.restart(id)?;
        }
        self.healed("new nodes to replace the lost ones").await?;
        audit::readable(&records, &whole).await?;
        self.cluster.check_no_panic()
    }

    pub(super) async fn kill_while_moving(&mut self) -> anyhow::Result<()> {
        let (last, first) = self.ids.split_last().context("no node")?;
        let last = last.clone();
        let first = first.to_vec();
        self.form_of(&first).await?;
        // Only a few moves run at a time, so that most of them have not begun when the node is
        // killed.
        self.cluster.set_moves_in_flight(8).await?;
        let mark = self.cluster.mark().await?;
        let seeds = self.cluster.seeds();
        self.cluster.start(&last, &seeds)?;
        self.note("waiting for a move");
        let condition = async |cluster: &Cluster| {
            let copies = cluster.copied_since(&first[0], &mark).await?;
            ensure!(copies > 0, "no move has begun");
            Ok(())
        };
        self.cluster
            .wait_until("a move", FAILOVER_TIMEOUT, condition)
            .await?;
        let victim = self.any()?;
        self.kill_and_restart(&victim).await
    }
}
