//! [`Nodes`]: the settled cluster on which every subject is measured. This module also starts etcd
//! and Valkey for the comparisons.
//!
//! To detect that a cluster has settled, it polls `/v1/settled`. Comparing the topologies of all
//! nodes would cost the nodes more than forming the cluster does.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::net::TcpNetwork;
use clusterkit_client::{Client, Grant, Token};
use xtask::convergence;
use xtask::harness::{Cluster, Etcd, Member, NodeArgs, Valkey};
use xtask::kv::Records;

use super::row::{Missing, Outcome};

/// The node that the others join, and that gets the requests of a load.
pub(crate) const FIRST: &str = "node-1";
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Nodes {
    pub(crate) cluster: Cluster,
    pub(crate) leader: String,
    /// The epoch at which the cluster has settled.
    epoch: Option<u64>,
}

impl Nodes {
    /// Forms a cluster of three nodes.
    pub(crate) async fn three(program: Outcome<&Path>, node_args: NodeArgs) -> Outcome<Self> {
        let cluster = Self::prepare(program?, node_args, 3)?;
        Ok(Self::start_together(cluster).await?)
    }

    /// Returns a cluster of `count` nodes that do not run yet.
    pub(crate) fn prepare(
        program: &Path,
        node_args: NodeArgs,
        count: usize,
    ) -> anyhow::Result<Cluster> {
        let mut cluster = Cluster::new(program, node_args)?;
        for id in (1..=count).map(|number| format!("node-{number}")) {
            cluster.add(&id)?;
            // These options are set as environment variables, because only `kv` reads flags.
            cluster.set_option(&id, "CLUSTERKIT_PROFILE", node_args.profile.name())?;
            cluster.set_option(&id, "STORE", node_args.store.name())?;
        }
        Ok(cluster)
    }

    /// Starts all nodes at once, with three of them as seeds.
    pub(crate) async fn start_together(mut cluster: Cluster) -> anyhow::Result<Self> {
        start_all(&mut cluster)?;
        Self::settle(cluster).await
    }

    /// Starts a prepared cluster of `kv`, and connects a client to it.
    pub(crate) async fn with_client(
        mut cluster: Cluster,
        is_secured: bool,
    ) -> anyhow::Result<(Cluster, Records)> {
        if is_secured {
            cluster.set_for_all(&[("TOKEN", &Token::generate(Grant::Join)?.to_string())])?;
        }
        start_all(&mut cluster)?;
        let mut token = None;
        if is_secured {
            let operate = cluster
                .wait_for_token(FIRST, "operate", "bench", SETTLE_TIMEOUT)
                .await?;
            cluster.authenticate_with(&operate)?;
            token = Some(operate.parse()?);
        }
        wait_healthy(&mut cluster, SETTLE_TIMEOUT).await?;
        let seeds = cluster.seeds();
        let records = match token {
            Some(token) => Records::connect_over(TcpNetwork::shared(), &token, &seeds).await?,
            None => Records::connect(&seeds).await?,
        };
        Ok((cluster, records))
    }

    /// Waits until the cluster has settled with all its nodes, and they are ready.
    pub(crate) async fn settle(cluster: Cluster) -> anyhow::Result<Self> {
        Self::settle_within(cluster, SETTLE_TIMEOUT).await
    }

    pub(crate) async fn settle_within(
        mut cluster: Cluster,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let mut leader = String::new();
        let mut epoch = None;
        let is_settled = async |cluster: &Cluster| {
            let known = cluster.readiness(FIRST).await?.nodes;
            let all = cluster.up().len();
            ensure!(known == all as u64, "{known} of {all} nodes have joined");
            epoch = cluster.settled_epoch(FIRST).await?;
            match epoch {
                Some(_) => cluster.all_ready().await?,
                None => check_health(cluster).await?,
            }
            leader = cluster.leader().await?;
            Ok(())
        };
        let settled = cluster.wait_until("a settled cluster", timeout, is_settled);
        let settled = settled.await;
        settled.with_context(|| format!("logs in {}", cluster.keep_directory().display()))?;
        Ok(Self {
            cluster,
            leader,
            epoch,
        })
    }

    /// Checks that every partition has all its replicas.
    pub(crate) async fn check_replicated(&self) -> anyhow::Result<()> {
        let ids = BTreeSet::from_iter(self.cluster.members().map(|member| member.id.as_str()));
        convergence::whole(&self.cluster.view_of(FIRST).await?, &ids)
    }

    /// Checks that the leader, the primaries and the in-sync replicas are still the same. Otherwise
    /// a measurement has taken another path than its row says.
    pub(crate) async fn check_unchanged(&self) -> anyhow::Result<()> {
        let epoch = self.cluster.settled_epoch(FIRST).await?;
        ensure!(epoch == self.epoch, "the topology changed meanwhile");
        let leader = self.cluster.leader().await?;
        ensure!(leader == self.leader, "the leader changed meanwhile");
        Ok(())
    }

    /// Returns a client, and the keys whose primary is `id`, out of 3,000 candidates.
    pub(crate) async fn keys_of(&self, id: &str) -> anyhow::Result<(Client, Vec<String>)> {
        let seeds = self.cluster.seeds();
        let client = Client::connect(seeds.iter().map(String::as_str)).await?;
        let topology = client.topology();
        let is_owned = |key: &String| {
            let primary = topology.primary(topology.partition(key.as_bytes()));
            primary.is_some_and(|primary| primary.id.as_str() == id)
        };
        let keys = (0..3_000).map(|number| format!("k{number}"));
        let keys = keys.filter(is_owned).collect();
        Ok((client, keys))
    }
}

fn start_all(cluster: &mut Cluster) -> anyhow::Result<()> {
    let seeds = Vec::from_iter(cluster.members().take(3).map(Member::address));
    let ids = Vec::from_iter(cluster.members().map(|member| member.id.clone()));
    for id in &ids {
        cluster.set_option(id, "EXPECT", ids.len().to_string())?;
        cluster.start(id, &seeds)?;
    }
    Ok(())
}

pub(crate) async fn wait_healthy(cluster: &mut Cluster, timeout: Duration) -> anyhow::Result<()> {
    let healthy = cluster.wait_until("a healthy cluster", timeout, check_health);
    Box::pin(healthy).await.map(drop)
}

/// Checks that all running nodes are ready and show the same recovered cluster.
async fn check_health(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.all_ready().await?;
    convergence::healed(&cluster.views().await?, &cluster.up())
}

/// Starts an etcd with its default settings.
pub(crate) fn etcd() -> Outcome<Etcd> {
    Etcd::check_installed().map_err(Missing::skipped)?;
    Ok(Etcd::start_with_defaults()?)
}

pub(crate) async fn valkey(is_durable: bool) -> Outcome<Valkey> {
    Valkey::program().map_err(Missing::skipped)?;
    Ok(Valkey::start(is_durable).await?)
}
