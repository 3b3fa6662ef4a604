//! Runs the scenarios: each forms a cluster, injects its fault and checks that the cluster
//! recovers.
//!
//! Scenarios with `kv` end with [`Test::settle`]. It checks that there is one cluster, that every
//! node shows the same complete and balanced partition map, that writes are accepted, and that
//! every acknowledged record is readable through every node and on every replica. The modules below
//! have the scenarios, grouped by theme.

mod alerts;
mod balancing;
mod bootstrap;
mod changes;
mod containers;
mod crashes;
mod cuts;
mod dashboard;
mod data;
mod etcd;
mod handshake_flood;
mod load;
mod once;
mod platform;
mod restarts;
mod scale;
mod scenario;
mod secured;
mod strangers;
mod systemd;
mod tools;
mod upgrade;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use indicatif::ProgressBar;
use xtask::convergence;
use xtask::harness::{Cluster, Mark, Network, NetworkArg, NodeArgs, Store};
use xtask::kv::Records;
use xtask::times::human;

use super::audit;
use super::register::Registers;
use super::writer::Writer;

use bootstrap::Seeds;
pub(super) use dashboard::renew_pictures;
pub(super) use scenario::Scenario;

/// Timeout for a cluster to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout until every partition has a live primary after a failure.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of further writes that must be acknowledged before a scenario continues.
const WRITES: usize = 40;

/// One run of one scenario.
#[derive(Debug)]
pub(super) struct Test {
    cluster: Cluster,
    scenario: Scenario,
    seed: u64,
    ids: Vec<String>,
    rng: fastrand::Rng,
    records: Option<Arc<Records>>,
    writer: Writer,
    /// The moment since which the cluster may copy only the minimum number of replicas.
    mark: Option<Mark>,
    registers: Option<Registers>,
    node_args: NodeArgs,
    /// Description of the network between the nodes.
    network: &'static str,
    /// Measured times, the slowest of each kind.
    figures: BTreeMap<&'static str, Duration>,
    progress: ProgressBar,
}

impl Test {
    /// Prepares a run. If `nodes` is 0, the cluster has the scenario's usual number of nodes.
    pub(super) fn new(
        binary: &Path,
        mut node_args: NodeArgs,
        network: NetworkArg,
        scenario: Scenario,
        seed: u64,
        nodes: usize,
        progress: ProgressBar,
    ) -> anyhow::Result<Self> {
        let (usual, fewest) = scenario.nodes();
        let count = if nodes == 0 || scenario.is_fixed() {
            usual
        } else {
            nodes.max(fewest)
        };
        // All processes end, so records in memory would be lost and the checks would be pointless.
        if scenario == Scenario::KillAllRestartAll {
            node_args.store = Store::Disk;
        }
        let mut cluster = Cluster::new(binary, node_args)?;
        let mut kind = "";
        if scenario.needs_network() || scenario.needs_hosts() {
            let only = if scenario.needs_hosts() {
                Some(NetworkArg::Namespaces)
            } else {
                None
            };
            let network = Network::new(only.unwrap_or(network))?;
            kind = network.about();
            cluster.connect(network)?;
        }
        if scenario.needs_hosts() {
            cluster.share_ports();
        }
        let ids: Vec<String> = (1..=count).map(|number| format!("node-{number}")).collect();
        for id in &ids {
            cluster.add(id)?;
        }
        let rng = fastrand::Rng::with_seed(seed);
        Ok(Self {
            cluster,
            scenario,
            seed,
            ids,
            rng,
            records: None,
            writer: Writer::new(seed),
            mark: None,
            registers: None,
            node_args,
            network: kind,
            figures: BTreeMap::new(),
            progress,
        })
    }

    /// Keeps the logs and the data, and returns their directory.
    pub(super) fn keep_directory(&mut self) -> PathBuf {
        self.cluster.keep_directory()
    }

    /// Returns the number of writes and the measured times.
    pub(super) fn summary(&self) -> String {
        let registers = self.registers.as_ref().map(Registers::summary);
        let writes = match registers {
            Some(registers) if self.writer.acknowledged() == 0 => registers,
            Some(registers) => format!("{registers}; {}", self.writer.summary()),
            None => self.writer.summary(),
        };
        let mut summary = format!("{} nodes, {writes}", self.ids.len());
        for (what, took) in &self.figures {
            summary.push_str(&format!(", {what} {}", human(*took)));
        }
        if !self.network.is_empty() {
            summary.push_str(&format!(", {}", self.network));
        }
        summary
    }

    /// Runs the scenario and its checks.
    pub(super) async fn run(&mut self) -> anyhow::Result<()> {
        match self.scenario {
            Scenario::Form1 | Scenario::Form3 | Scenario::Form5 => self.form().await?,
            Scenario::JoinOneByOne => self.join_one_by_one().await?,
            Scenario::JoinAllAtOnce => self.join_all_at_once().await?,
            Scenario::KillFollower => self.kill_follower().await?,
            Scenario::KillLeader => self.kill_leader().await?,
            Scenario::Pause => self.pause().await?,
            Scenario::KillAllRestartAll => self.kill_all_restart_all().await?,
            Scenario::WipeOneDisk => self.wipe_one_disk().await?,
            Scenario::RejoinOtherAddress => self.rejoin_other_address().await?,
            Scenario::Drain => self.drain().await?,
            Scenario::ExactlyOnce => self.exactly_once().await?,
            Scenario::Balancing => return self.balancing().await,
            Scenario::DashboardLoad => return self.dashboard_load().await,
            Scenario::KillTwo => self.kill_two().await?,
            Scenario::KillAThird => self.kill_a_third().await?,
            Scenario::LoseMajority => return self.lose_majority().await,
            Scenario::KillWhileMoving => self.kill_while_moving().await?,
            Scenario::Leave => self.leave().await?,
            Scenario::Weight => self.weight().await?,
            Scenario::Zones => self.zones().await?,
            Scenario::ReplicationFactor => self.replication_factor().await?,
            Scenario::CutLeaderOneWay => return self.cut_leader_one_way().await,
            Scenario::CutLeaderBothWays => return self.cut_leader_both_ways().await,
            Scenario::CutLeaderFromOne => return self.cut_leader_from_one().await,
            Scenario::CutPrimaryFromCopy => return self.cut_primary_from_copy().await,
            Scenario::CutFollower => return self.cut_follower().await,
            Scenario::PausePrimary => return self.pause_primary().await,
            Scenario::KillPrimary => return self.kill_primary().await,
            Scenario::CutOffLeaderReturns => return self.cut_off_leader_returns().await,
            Scenario::CutEveryLink => return self.cut_every_link().await,
            Scenario::RestartFirstNode => self.restart_first_node().await?,
            Scenario::StopInTurn => self.stop_in_turn().await?,
            Scenario::StopAllAtOnce => self.stop_all_at_once().await?,
            Scenario::LoseOneStore => self.lose_one_store().await?,
            Scenario::RestoreOldStore => self.restore_old_store().await?,
            Scenario::AllNewAddresses => self.all_new_addresses().await?,
            Scenario::SwapAddresses => self.swap_addresses().await?,
            Scenario::CopiedDirectory => self.copied_directory().await?,
            Scenario::TwoOfThreeDie => self.two_of_three_die().await?,
            Scenario::PartitionWithoutPrimary => self.partition_without_primary().await?,
            Scenario::SeedsOneName => self.seeds_one_name().await?,
            Scenario::SeedsNameTheOthers => self.first_contact(Seeds::Others).await?,
            Scenario::SeedsSelfFirst => self.first_contact(Seeds::SelfFirst).await?,
            Scenario::SeedsSelfLast => self.first_contact(Seeds::SelfLast).await?,
            Scenario::SeedsInOrder => self.seeds_in_order().await?,
            Scenario::ServiceAsPort => self.service_as_port().await?,
            Scenario::WebServerFirst => self.web_server_first().await?,
            Scenario::BusyMachine => self.busy_machine().await?,
            Scenario::ManyPartitions => self.many_partitions().await?,
            Scenario::Alerts => self.alerts().await?,
            Scenario::Containers => return self.containers().await,
            Scenario::Dashboard => self.dashboard().await?,
            Scenario::DashboardLarge => self.dashboard_large().await?,
            Scenario::ReplaceAuthority => self.replace_ca().await?,
            Scenario::RollingRestart => self.rolling_restart().await?,
            Scenario::Rollout => self.rollout().await?,
            Scenario::ScaleIn => self.scale_in().await?,
            Scenario::Strangers => self.strangers().await?,
            Scenario::Systemd => return self.systemd(),
            Scenario::UpgradeFromBelowFloor => self.upgrade_from_below_floor().await?,
            Scenario::RollingUpgrade => self.rolling_upgrade(Store::Disk).await?,
            Scenario::RollingUpgradeDatabase => self.rolling_upgrade(Store::Database).await?,
            Scenario::MixedTransports => return self.mixed_transports().await,
            Scenario::KillOneOfTwo => return self.kill_one_of_two().await,
            Scenario::KillTwoOfThree => return self.kill_two_of_three().await,
            Scenario::CutFromEtcd => return self.cut_from_etcd().await,
            Scenario::EtcdLeaderKilled => return self.etcd_leader_killed().await,
            Scenario::EtcdUnreachable => return self.etcd_unreachable().await,
            Scenario::EtcdFull => return self.etcd_full().await,
            Scenario::EtcdRestored => return self.etcd_restored().await,
            Scenario::EtcdWrongPassword => return self.etcd_wrong_password().await,
            Scenario::OtherControlPlane => return self.other_control_plane().await,
        }
        self.settle().await
    }

    async fn form(&mut self) -> anyhow::Result<()> {
        self.form_of(&self.ids.clone()).await
    }

    /// Starts `ids` at once, all with the same seeds. The first seed bootstraps the cluster.
    async fn form_of(&mut self, ids: &[String]) -> anyhow::Result<()> {
        self.form_healthy(ids).await?;
        self.write().await
    }

    async fn form_healthy(&mut self, ids: &[String]) -> anyhow::Result<()> {
        let seeds = self.addresses(ids)?;
        for id in ids {
            self.cluster.start(id, &seeds)?;
        }
        self.healed("the cluster to form").await
    }

    /// Forms the cluster and starts both workloads. The registers detect overlapping ownership
    /// tokens, and the records detect a lost write.
    async fn form_with_both_workloads(&mut self) -> anyhow::Result<()> {
        self.form_registers().await?;
        self.write().await
    }

    /// Waits until the cluster has recovered, and makes the final checks of both workloads.
    async fn settle_both_workloads(&mut self) -> anyhow::Result<()> {
        self.settle_registers().await?;
        self.settle().await
    }

    /// Counts transfers from this moment on.
    async fn mark(&mut self) -> anyhow::Result<()> {
        self.mark = Some(self.cluster.mark().await?);
        Ok(())
    }

    /// Checks that the cluster copied only the minimum number of replicas since [`Self::mark`], as
    /// all nodes report it.
    async fn moved_the_minimum(&mut self) -> anyhow::Result<()> {
        let Some(mark) = self.mark.take() else {
            return Ok(());
        };
        let movement = self.cluster.moved_since(&mark).await?;
        let view = self.cluster.newest_view().await?;
        convergence::moved_the_minimum(&mark.view, &view, &movement)?;
        Ok(())
    }

    /// Starts the first node alone, and then the writer.
    async fn first_node(&mut self) -> anyhow::Result<()> {
        let first = self.ids.first().context("no node")?.clone();
        self.cluster.start(&first, &[])?;
        self.healed("the first node").await?;
        self.write().await
    }

    /// Starts the writer and waits for its first writes.
    async fn write(&mut self) -> anyhow::Result<()> {
        let records = Arc::new(Records::connect(&self.cluster.seeds()).await?);
        self.writer.start(&records, &self.scenario.name());
        self.records = Some(records);
        self.more_writes().await
    }

    /// Waits until more writes are acknowledged.
    async fn more_writes(&mut self) -> anyhow::Result<()> {
        self.note("waiting for writes");
        let writer = &self.writer;
        let wanted = writer.acknowledged() + WRITES;
        let condition = async |_: &Cluster| {
            let done = writer.acknowledged();
            ensure!(
                done >= wanted,
                "{done} of {wanted} acknowledged; {}",
                writer.last_error()
            );
            Ok(())
        };
        self.cluster
            .wait_until("writes to be acknowledged", RECOVERY_TIMEOUT, condition)
            .await?;
        Ok(())
    }

    /// Waits until every partition has a live primary other than `victim`.
    async fn failed_over(&mut self, victim: &str) -> anyhow::Result<()> {
        self.note(&format!("waiting for the failover of {victim}"));
        let condition = async |cluster: &Cluster| {
            let views = cluster.views().await?;
            convergence::agreed(&views)?;
            views
                .values()
                .try_for_each(|view| convergence::served(view, victim))
        };
        let what = format!("every partition of {victim} to be served by another node");
        self.cluster
            .wait_until(&what, FAILOVER_TIMEOUT, condition)
            .await?;
        Ok(())
    }

    /// Waits until every running node shows the same recovered cluster.
    async fn healed(&mut self, what: &str) -> anyhow::Result<()> {
        self.note(&format!("waiting for {what}"));
        let condition =
            async |cluster: &Cluster| convergence::healed(&cluster.views().await?, &cluster.up());
        self.cluster
            .wait_until(what, RECOVERY_TIMEOUT, condition)
            .await?;
        Ok(())
    }

    /// Waits until the cluster has recovered, and makes the final checks.
    async fn settle(&mut self) -> anyhow::Result<()> {
        self.healed("the cluster to recover").await?;
        self.more_writes().await?;
        let acknowledged = self.writer.finish().await?;
        self.healed("the cluster to stay fully replicated").await?;
        self.moved_the_minimum().await?;
        let ready = async |cluster: &Cluster| cluster.all_ready().await;
        self.cluster
            .wait_until("every node to be ready", FAILOVER_TIMEOUT, ready)
            .await?;
        let records = Arc::clone(self.records.as_ref().context("no client")?);
        self.note(&format!("reading {} records", acknowledged.len()));
        audit::readable(&records, &acknowledged).await?;
        let cluster = &self.cluster;
        let read = async |id: &str, key: &str| cluster.record_through(id, key).await;
        audit::readable_through_every_node(cluster, &acknowledged, read).await?;
        self.note("comparing every replica");
        let view = self.cluster.newest_view().await?;
        audit::on_every_replica(&self.cluster, &records, &view, &acknowledged).await?;
        self.cluster.check_no_panic()
    }

    async fn leader(&mut self) -> anyhow::Result<String> {
        let condition = async |cluster: &Cluster| cluster.leader().await.map(|_| ());
        self.cluster
            .wait_until("one leader", FAILOVER_TIMEOUT, condition)
            .await?;
        self.cluster.leader().await
    }

    /// Returns the ids of all nodes, in random order.
    fn shuffled_ids(&mut self) -> Vec<String> {
        let mut ids = self.ids.clone();
        self.rng.shuffle(&mut ids);
        ids
    }

    /// Starts every node with its current seeds, in random order. The nodes start either almost at
    /// once, or with pauses that can be longer than the time for which nodes wait for each other.
    async fn start_in_any_order(&mut self) -> anyhow::Result<()> {
        let order = self.shuffled_ids();
        let longest = if self.rng.bool() { 300 } else { 4_000 };
        self.start_with_pauses(&order, longest).await
    }

    /// Starts the nodes in `order`, with a random pause of up to `longest_ms` between them.
    async fn start_with_pauses(&mut self, order: &[String], longest_ms: u64) -> anyhow::Result<()> {
        for (number, id) in order.iter().enumerate() {
            if number > 0 {
                let pause = Duration::from_millis(self.rng.u64(..longest_ms));
                self.note(&format!("{id} starts in {pause:?}"));
                tokio::time::sleep(pause).await;
            }
            self.cluster.restart(id)?;
        }
        Ok(())
    }

    fn addresses(&self, ids: &[String]) -> anyhow::Result<Vec<String>> {
        let members = ids.iter().map(|id| self.cluster.member(id));
        members.map(|member| Ok(member?.address())).collect()
    }

    /// Stores the time of `what` for the summary, if it is the slowest so far.
    fn measured(&mut self, what: &'static str, took: Duration) {
        let slowest = self.figures.entry(what).or_default();
        *slowest = took.max(*slowest);
    }

    fn any(&mut self) -> anyhow::Result<String> {
        Ok(self.rng.choice(&self.ids).context("no node")?.clone())
    }

    fn note(&self, what: &str) {
        let name = self.scenario.name();
        if !std::io::stdout().is_terminal() {
            println!("  {name}: {what}");
        }
        let step = format!("{name} (seed {}): {what}", self.seed);
        self.progress.set_message(step);
    }
}
