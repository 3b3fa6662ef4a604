//! Scenarios in which nodes are cut off, paused or killed while clients write to registers.
//!
//! Clients reach every node all the time. So these scenarios check that a deposed primary never
//! accepts a write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use xtask::convergence;
use xtask::harness::{Cluster, ControlPlane, Network};
use xtask::kv::Records;

use super::{FAILOVER_TIMEOUT, RECOVERY_TIMEOUT, Test, WRITES};
use crate::scenarios::audit;
use crate::scenarios::register::{self, Registers};

/// Timeout for reading one register at the end.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Shortest duration of a fault, in multiples of the time until an unreachable node is marked down.
const REMOVALS: u32 = 3;
/// Shortest time for which the leader and one follower are cut off from each other.
const CUT_LASTS: Duration = Duration::from_secs(10);
/// Times for which a leader is cut off: shorter and longer than the time until it is marked down.
const CUTS: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(8),
];
/// Time for which all links are cut.
const EVERY_LINK_CUT: Duration = Duration::from_secs(3);
/// Timeout that starts when the leases of the old leader have expired. When it ends, there must be
/// a leader that gets heartbeats from all nodes, and every primary must have a lease again.
const LEASE_RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a primary to continue without an unreachable replica.
const ISR_SHRINK_TIMEOUT: Duration = Duration::from_secs(2);

impl Test {
    pub(super) async fn cut_leader_one_way(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let leader = self.leader().await?;
        if self.rng.bool() {
            self.note(&format!("all links from the leader {leader} are cut"));
            self.cluster.network()?.cut_outbound(&leader)?;
        } else {
            self.note(&format!("all links to the leader {leader} are cut"));
            self.cluster.network()?.cut_inbound(&leader)?;
        }
        self.replaced_and_healed(&leader).await
    }

    pub(super) async fn cut_leader_both_ways(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let leader = self.leader().await?;
        self.cluster.network()?.isolate(&leader)?;
        self.replaced_and_healed(&leader).await
    }

    /// All nodes except the leader reach the follower, so it is not marked down. A node that
    /// reaches the follower becomes the leader.
    pub(super) async fn cut_leader_from_one(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let mark = self.cluster.mark().await?;
        let leader = self.leader().await?;
        let victim = self.follower_of(&leader)?;
        self.note(&format!(
            "the leader {leader} and {victim} are cut off from each other"
        ));
        let watch = clusterkit_base::clock::Stopwatch::start();
        let network = self.cluster.network()?;
        network.cut(&leader, &victim)?;
        network.cut(&victim, &leader)?;
        let removal = self.node_args.profile.removal();
        tokio::time::sleep(removal).await;
        let registers = self.registers.as_ref().context("no writer runs")?;
        let since = registers.elapsed();
        // If both nodes have a replica, the application replicates over the link that is cut.
        let view = self.cluster.newest_view().await?;
        let torn = |partition: u64| {
            let row = usize::try_from(partition)
                .ok()
                .and_then(|at| view.partitions.get(at));
            [&leader, &victim]
                .iter()
                .all(|id| row.is_some_and(|row| row.holders().any(|holder| *holder == **id)))
        };
        let condition = async |_: &Cluster| {
            let (stalled, of) = registers.stalled_since(since, |partition| !torn(partition));
            let error = registers.last_error();
            ensure!(of > 0, "every register is on both {leader} and {victim}");
            ensure!(
                stalled == 0,
                "{stalled} of {of} registers accept no writes; {error}"
            );
            Ok(())
        };
        let what = "every register that does not need the cut link to accept writes again";
        self.cluster
            .wait_until(what, LEASE_RECOVERY_TIMEOUT, condition)
            .await?;
        let least = CUT_LASTS.max(removal * REMOVALS);
        tokio::time::sleep(least.saturating_sub(watch.elapsed())).await;
        let led_by = self.leader().await?;
        ensure!(
            led_by != leader,
            "{leader} is still the leader, although it cannot reach {victim}"
        );
        self.more_accepted().await?;
        self.cluster.no_node_left_since(&mark, None).await?;
        self.note("restoring the network");
        self.cluster.network().and_then(Network::heal)?;
        self.settle_registers().await?;
        self.cluster.no_node_left_since(&mark, None).await?;
        self.cluster.all_ready().await
    }

    /// The leader reaches all nodes. So only the primaries can detect that one of their replicas is
    /// unreachable.
    pub(super) async fn cut_primary_from_copy(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let mark = self.cluster.mark().await?;
        let leader = self.leader().await?;
        let mut followers = self.ids.iter().filter(|id| **id != leader).cloned();
        let pair = followers.next().zip(followers.next());
        let (one, other) = pair.context("there are no two followers")?;
        self.note(&format!("{one} and {other} are cut off from each other"));
        let network = self.cluster.network()?;
        network.cut(&one, &other)?;
        network.cut(&other, &one)?;
        let registers = self.registers.as_ref().context("no writer runs")?;
        let since = registers.elapsed();
        let condition = async |_: &Cluster| {
            let (stalled, of) = registers.stalled_since(since, |_| true);
            ensure!(stalled == 0, "{stalled} of {of} registers accept no writes");
            Ok(())
        };
        let what = "every register to accept writes again";
        self.cluster
            .wait_until(what, ISR_SHRINK_TIMEOUT, condition)
            .await?;
        self.more_accepted().await?;
        self.note("restoring the network");
        self.cluster.network().and_then(Network::heal)?;
        self.settle_registers().await?;
        self.cluster.no_node_left_since(&mark, None).await
    }

    pub(super) async fn cut_off_leader_returns(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let mark = self.cluster.mark().await?;
        let leader = self.leader().await?;
        let lasts = self.rng.choice(CUTS).context("no cut")?;
        self.note(&format!("the leader {leader} is cut off for {lasts:?}"));
        self.cluster.network()?.isolate(&leader)?;
        self.heal_after(lasts).await?;
        // The other nodes may replace the leader if it returns late. The leader must not mark them
        // down.
        self.cluster.no_node_left_since(&mark, Some(&leader)).await
    }

    pub(super) async fn cut_every_link(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let mark = self.cluster.mark().await?;
        self.note("all links are cut");
        for id in &self.ids {
            self.cluster.network()?.isolate(id)?;
        }
        self.heal_after(EVERY_LINK_CUT).await?;
        match self.node_args.control_plane {
            ControlPlane::Raft => self.cluster.no_node_left_since(&mark, None).await,
            // etcd still confirms a leader, which cannot tell these cuts from the crash of all
            // other nodes.
            ControlPlane::Etcd => Ok(()),
        }
    }

    async fn heal_after(&mut self, lasts: Duration) -> anyhow::Result<()> {
        tokio::time::sleep(lasts).await;
        self.cluster.network().and_then(Network::heal)?;
        self.settle_registers().await
    }

    pub(super) fn follower_of(&mut self, leader: &str) -> anyhow::Result<String> {
        let followers = self.ids.iter().filter(|id| **id != leader);
        let followers: Vec<String> = followers.cloned().collect();
        Ok(self.rng.choice(&followers).context("no follower")?.clone())
    }

    pub(super) async fn cut_follower(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let leader = self.leader().await?;
        let victim = self.follower_of(&leader)?;
        self.cluster.network()?.isolate(&victim)?;
        self.replaced_and_healed(&victim).await
    }

    pub(super) async fn pause_primary(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let view = self.cluster.newest_view().await?;
        let primaries = self.ids.iter().filter(|id| view.primaries_of(id) > 0);
        let primaries: Vec<String> = primaries.cloned().collect();
        let victim = self.rng.choice(&primaries).context("no primary")?.clone();
        self.cluster.pause(&victim)?;
        self.replaced_and_lasted(&victim).await?;
        self.note(&format!("{victim} continues"));
        self.cluster.resume(&victim)?;
        self.settle_registers().await
    }

    pub(super) async fn kill_primary(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        let leader = self.leader().await?;
        let view = self.cluster.newest_view().await?;
        let primaries = self.ids.iter().filter(|id| view.primaries_of(id) > 0);
        let primaries: Vec<String> = primaries.cloned().collect();
        let any = self.rng.choice(&primaries).context("no primary")?.clone();
        let is_leader = self.rng.bool() && view.primaries_of(&leader) > 0;
        let victim = if is_leader { leader } else { any };
        self.note(&format!("kill -9 of {victim}"));
        self.cluster.kill(&victim)?;
        self.replaced_and_lasted(&victim).await?;
        self.note(&format!("{victim} starts again"));
        self.cluster.restart(&victim)?;
        self.settle_registers().await
    }

    pub(super) async fn form_registers(&mut self) -> anyhow::Result<()> {
        self.form_healthy(&self.ids.clone()).await?;
        let records = Arc::new(Records::connect(&self.cluster.seeds()).await?);
        self.registers = Some(Registers::start(&records));
        self.records = Some(records);
        self.more_accepted().await
    }

    async fn replaced_and_healed(&mut self, victim: &str) -> anyhow::Result<()> {
        self.replaced_and_lasted(victim).await?;
        self.note("restoring the network");
        self.cluster.network().and_then(Network::heal)?;
        self.settle_registers().await
    }

    /// Waits until the other nodes have replaced `victim` and accept writes, and until the fault
    /// has lasted long enough.
    pub(super) async fn replaced_and_lasted(&mut self, victim: &str) -> anyhow::Result<()> {
        let watch = clusterkit_base::clock::Stopwatch::start();
        let others: Vec<String> = self
            .ids
            .iter()
            .filter(|id| *id != victim)
            .cloned()
            .collect();
        self.note(&format!("waiting for the other nodes to replace {victim}"));
        let condition = async |cluster: &Cluster| {
            let mut views = BTreeMap::new();
            for id in &others {
                views.insert(id.clone(), cluster.view_of(id).await?);
            }
            convergence::agreed(&views)?;
            let mut views = views.values();
            views.try_for_each(|view| convergence::served(view, victim))
        };
        let what = format!("every partition of {victim} to be served by another node");
        self.cluster
            .wait_until(&what, FAILOVER_TIMEOUT, condition)
            .await?;
        self.more_accepted().await?;
        let least = self.node_args.profile.removal() * REMOVALS;
        tokio::time::sleep(least.saturating_sub(watch.elapsed())).await;
        self.more_accepted().await
    }

    /// Waits until more writes are accepted.
    pub(super) async fn more_accepted(&mut self) -> anyhow::Result<()> {
        let registers = self.registers.as_ref().context("no writer runs")?;
        let wanted = registers.accepted() + WRITES;
        let condition = async |_: &Cluster| {
            let done = registers.accepted();
            let error = registers.last_error();
            ensure!(done >= wanted, "{done} of {wanted} accepted; {error}");
            Ok(())
        };
        self.cluster
            .wait_until("writes to be accepted", RECOVERY_TIMEOUT, condition)
            .await?;
        Ok(())
    }

    /// Waits until the cluster has recovered, and checks the history of all writes.
    pub(super) async fn settle_registers(&mut self) -> anyhow::Result<()> {
        self.healed("the cluster to recover").await?;
        self.more_accepted().await?;
        let registers = self.registers.as_mut().context("no writer runs")?;
        let history = registers.finish().await?;
        self.healed("the cluster to stay fully replicated").await?;
        self.note(&format!("checking {} writes", history.accepted.len()));
        register::check(&history)?;
        let records = Arc::clone(self.records.as_ref().context("no client")?);
        let mut found = BTreeMap::new();
        let mut held = Vec::new();
        for write in &history.accepted {
            if found.contains_key(&write.key) {
                continue;
            }
            let value = records.get(&write.key, READ_TIMEOUT).await?;
            let text = value.as_deref().map(String::from_utf8_lossy);
            found.insert(write.key.clone(), text.and_then(|text| text.parse().ok()));
            held.extend(value.map(|value| (write.key.clone(), value)));
        }
        register::check_final(&history, &found)?;
        let view = self.cluster.newest_view().await?;
        audit::on_every_replica(&self.cluster, &records, &view, &held).await?;
        self.cluster.check_no_panic()
    }
}
