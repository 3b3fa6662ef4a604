//! Injects the faults of the schedule.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::id::NodeId;
use clusterkit::status::Health;
use clusterkit_core::id::PartitionId;
use clusterkit_http::api::backup::RESTORE_KEY;

use super::durability::COMMAND_SETTLES;
use super::external::{ETCD_HOST, EtcdStep};
use super::fabric::Weather;
use super::machine::TURN;
use super::scenes::LONG;
use super::world::{Node, World};
use super::{policy, profiles};
use crate::standing::{Standing, deadlines};
use crate::{Fault, Side, Unsynced};

/// How many times the application reports a lost replica before it gives up. Each attempt waits for
/// a quorum.
const REPORTS_MAX: usize = 10;

/// Time between the announcement of a restart and the restart.
const ANNOUNCED_BEFORE: Duration = Duration::from_millis(200);

/// For a process whose loops run late: how long it stalls each time, and how long it then runs.
const STARVED_FOR: Duration = Duration::from_millis(60);
const FED_FOR: Duration = Duration::from_millis(10);

/// How long a fault that resets connections may wait for a restore to begin.
const RESET_WAITS: Duration = Duration::from_secs(1);

/// Within this time, most tasks of a node have read its clock twice.
const TRAP_ARMED_FOR: Duration = Duration::from_millis(2_500);

/// The interval at which the remaining time of a hung fsync is updated.
const HANG_STEP: Duration = Duration::from_millis(50);

/// Time after which the operator checks whether a command has had its effect.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// The interval at which the operator of a secured cluster takes the next pending step.
const TEND_KEYS_EVERY: Duration = Duration::from_millis(700);

/// The store that a process finds in place of its own.
pub(super) enum Found {
    /// No store.
    Nothing,
    /// The copy that was made at this time.
    Copy(Duration),
    /// A copy of the store of the node with this number.
    Other(u32),
}

/// Something that is planned for a certain time.
#[derive(Clone, Debug)]
pub(super) enum Change {
    /// A fault begins.
    Fault(Fault),
    /// A node starts, unless it is already running.
    Start(usize),
    /// A cut ends between these machines.
    Mend(Vec<(IpAddr, IpAddr)>),
    /// Connections to these nodes are reset for the first duration. This begins with the next
    /// restore, or at the given time at the latest.
    Reset(Vec<u32>, Duration, Duration),
    /// Connections to this machine are no longer reset.
    Accept(IpAddr),
    /// The network of this machine has its normal speed again.
    FastLink(IpAddr),
    /// The network recovers from this deterioration.
    Clear(Weather),
    /// A paused process continues.
    Resume(usize),
    /// A suspended machine continues.
    Wake(usize),
    /// An fsync that begins now on this node completes at the given time.
    Hang(usize, Duration),
    /// The fault that kills a task of this node is disarmed.
    Disarm(usize),
    /// A DNS outage ends.
    Resolve,
    /// The data directory of this node is copied. A later fault restores the copy.
    BackUp(u32),
    /// A long fault is about to end. If the cluster must tolerate the fault, it had to serve in
    /// spite of it.
    ExpectService,
    /// A clock runs at its normal speed again.
    Steady(usize),
    /// The wall clock of a machine steps by this number of milliseconds.
    StepClock(usize, i64),
    /// These nodes get their own volumes back.
    Mount(Vec<u32>),
    /// A disk has its normal speed again.
    Fast(usize),
    /// A full disk has free space again.
    Room(usize),
    /// The machine with a copied data directory is lost permanently.
    Discard(usize),
    /// The store of the application on this node is copied. A later fault restores the copy.
    CopyStore(u32),
    /// A process whose loops run late stalls again, unless the given end time has passed.
    Starve(usize, Duration),
    /// An overloaded machine stalls again, for at most the first duration, unless the given end
    /// time has passed.
    Busy(usize, Duration, Duration),
    /// An application reports that its node is healthy again.
    Heal(usize),
    /// The operator reverts this change, and retries until it is no longer in force on any node.
    Lift(Standing),
    /// The operator of a secured cluster checks whether a token is missing.
    TendKeys,
    /// A step of a fault of etcd.
    Etcd(EtcdStep),
    /// etcd is compacted, and the operator checks whether the cluster needs help.
    TendEtcd,
}

impl Change {
    /// Returns whether the change may be planned again forever.
    pub(super) const fn repeats(&self) -> bool {
        matches!(
            self,
            Self::Start(_) | Self::Lift(_) | Self::TendKeys | Self::TendEtcd
        )
    }
}

/// Returns the id of the node with this number.
fn id(number: u32) -> Option<NodeId> {
    NodeId::new(format!("node-{number}")).ok()
}

/// Reverts the change `standing`.
async fn end(cluster: ClusterKit, standing: Standing) {
    let done = match standing {
        Standing::Pause(work) => cluster.admin().resume(work).await,
        Standing::Handover(node) => cluster.admin().cancel_intent(&node).await,
        Standing::Deadline => cluster.admin().configure(deadlines(None)).await,
    };
    // A later check repeats the command if it had no effect.
    drop(done);
}

impl World {
    /// Plans the changes that `fault` needs before and after it begins at `at`.
    pub(super) fn prepare(&mut self, at: Duration, fault: &Fault) {
        match *fault {
            Fault::LoseWalEnd { node, age, .. } | Fault::OldStore { node, age, .. } => {
                self.plan(at.saturating_sub(age), Change::CopyStore(node));
            }
            Fault::RestoreDirectory { node: 0, age, .. } => {
                self.plan(at.saturating_sub(age), Change::Etcd(EtcdStep::BackUp));
            }
            Fault::RestoreDirectory { node, age, .. } => {
                self.plan(at.saturating_sub(age), Change::BackUp(node));
            }
            _ => {}
        }
        if let Some(lasts) = fault.lasts().filter(|lasts| *lasts >= LONG) {
            self.plan(at + lasts - 2 * TURN, Change::ExpectService);
        }
    }

    /// Carries out `change`.
    pub(super) fn change(&mut self, change: Change) {
        if !matches!(
            change,
            Change::Hang(..) | Change::Reset(..) | Change::TendEtcd
        ) {
            self.note(format_args!("change {change:?}"));
        }
        match change {
            Change::Fault(fault) => {
                if !self.disturb_etcd(&fault) {
                    self.begin(&fault);
                }
            }
            Change::Start(index) => self.start(index),
            Change::Mend(pairs) => {
                for (from, to) in pairs {
                    self.fabric.mend(from, to);
                }
            }
            Change::Clear(worse) => self.fabric.weather(|weather| {
                weather.distance = weather.distance.saturating_sub(worse.distance);
                weather.extra = weather.extra.saturating_sub(worse.extra);
                weather.loss -= worse.loss.min(weather.loss);
                weather.reorder -= worse.reorder.min(weather.reorder);
                weather.duplicate -= worse.duplicate.min(weather.duplicate);
            }),
            Change::Reset(nodes, lasts, latest) => self.reset(nodes, lasts, latest),
            Change::FastLink(host) => self.fabric.set_link(host, Duration::ZERO, 0),
            Change::Accept(host) => self.fabric.set_resetting(host, false),
            Change::Resume(index) => self.nodes[index].machine.resume(),
            Change::Wake(index) => {
                let node = &mut self.nodes[index];
                let slept = i64::try_from(node.machine.wake().as_millis()).unwrap_or(0);
                node.wall_shift.fetch_add(slept, Ordering::Relaxed);
            }
            Change::Hang(index, until) => {
                let left = until.saturating_sub(self.now);
                self.nodes[index].disk.hang(left);
                if !left.is_zero() {
                    self.plan(self.now + left.min(HANG_STEP), Change::Hang(index, until));
                }
            }
            Change::Resolve => drop(self.fabric.1.outages.fetch_sub(1, Ordering::Relaxed)),
            Change::Disarm(index) => self.nodes[index].probe.trap.disarm(),
            Change::BackUp(node) => self.back_up(node),
            Change::ExpectService => self.expect_service(),
            Change::StepClock(index, millis) => {
                self.nodes[index].clock_error += millis;
                self.nodes[index]
                    .wall_shift
                    .fetch_add(millis, Ordering::Relaxed);
            }
            Change::Mount(nodes) => self.mount(&nodes),
            Change::Steady(index) => self.nodes[index].machine.drift(0),
            Change::Fast(index) => self
                .disks(index)
                .for_each(|disk| disk.slow(Duration::ZERO..=Duration::ZERO)),
            Change::Room(index) => self.disks(index).for_each(|disk| disk.full(None)),
            Change::Discard(index) => self.discard(index),
            Change::CopyStore(node) => {
                if let Some(index) = self.index(node) {
                    let now = self.now;
                    let node = &mut self.nodes[index];
                    let copy = node.disk.duplicate("store", self.rng.split("store"));
                    node.copies.push((now, node.starts, copy));
                }
            }
            Change::Starve(index, until) => self.starve(index, until),
            Change::Busy(index, most, until) => self.keep_busy(index, most, until),
            Change::Heal(index) => self.say(index, Health::Healthy),
            Change::Lift(standing) => self.lift(standing),
            Change::TendKeys => self.tend_keys(),
            Change::Etcd(step) => self.step_etcd(step),
            Change::TendEtcd => self.tend_etcd(),
        }
    }

    fn begin(&mut self, fault: &Fault) {
        let until = self.now + fault.lasts().unwrap_or_default();
        self.note_first_voters();
        let fair = Weather::default();
        match fault {
            Fault::Loss { permille, .. } => {
                let loss = *permille;
                self.worsen(Weather { loss, ..fair }, until);
            }
            Fault::Delay { extra, .. } => {
                let extra = *extra;
                self.worsen(Weather { extra, ..fair }, until);
            }
            Fault::Latency { extra, .. } => {
                let distance = *extra;
                self.worsen(Weather { distance, ..fair }, until);
            }
            Fault::Reorder { permille, .. } => {
                let reorder = *permille;
                self.worsen(Weather { reorder, ..fair }, until);
            }
            Fault::Duplicate { permille, .. } => {
                let duplicate = *permille;
                self.worsen(Weather { duplicate, ..fair }, until);
            }
            Fault::Cut { from, to, both, .. } => self.cut(*from, *to, *both, until),
            Fault::Crash {
                node,
                unsynced,
                operation,
                lasts,
            } => {
                let Some(index) = self.running(*node) else {
                    return;
                };
                if *operation == 0 {
                    self.crash(index, *unsynced);
                    self.plan(until, Change::Start(index));
                } else {
                    let node = &mut self.nodes[index];
                    node.dies = Some((*unsynced, *lasts));
                    node.disk.crash_after(*operation);
                }
            }
            Fault::CrashMany { nodes, .. } => {
                for node in nodes {
                    if let Some(index) = self.running(*node) {
                        self.crash(index, Unsynced::Lost);
                        self.plan(until, Change::Start(index));
                    }
                }
            }
            Fault::Restart { node, older, .. } => self.stop(*node, *older, until),
            Fault::StopMany { nodes, .. } => {
                for node in nodes {
                    self.stop(*node, false, until);
                }
            }
            Fault::Wipe { node, .. } => {
                if let Some(index) = self.index(*node) {
                    self.wiped(*node);
                    self.lose_disk(index);
                    self.take_down(index, Unsynced::Lost, true);
                    self.nodes[index].disk.wipe();
                    self.plan(until, Change::Start(index));
                }
            }
            Fault::Readdress { nodes, .. } => {
                for node in nodes {
                    if let Some(index) = self.running(*node) {
                        self.crash(index, Unsynced::Kept);
                        self.nodes[index].host = self.new_host();
                        self.plan(until, Change::Start(index));
                    }
                }
            }
            Fault::CopyDirectory { node, down, lasts } => self.copy_directory(*node, *down, *lasts),
            Fault::LoseStore { node, all, .. } => {
                self.spoil_store(*node, *all, &Found::Nothing, until);
            }
            Fault::OldStore { node, age, all, .. } => {
                let made = self.now.saturating_sub(*age);
                self.spoil_store(*node, *all, &Found::Copy(made), until);
            }
            Fault::ForeignStore { node, of, all, .. } => {
                self.spoil_store(*node, *all, &Found::Other(*of), until);
            }
            Fault::SlowDisk { node, extra, .. } => {
                if let Some(index) = self.index(*node) {
                    self.nodes[index].disk.slow(*extra / 2..=*extra);
                    self.plan(until, Change::Fast(index));
                }
            }
            Fault::SlowLink {
                node,
                extra,
                permille,
                ..
            } => {
                if let Some(host) = self.index(*node).map(|index| self.nodes[index].host) {
                    self.fabric.set_link(host, *extra, *permille);
                    self.plan(until, Change::FastLink(host));
                }
            }
            Fault::HungDisk { node, .. } => {
                if let Some(index) = self.index(*node) {
                    self.change(Change::Hang(index, until));
                }
            }
            Fault::RestoreDirectory { node, age, .. } => {
                self.restore_directory(*node, self.now.saturating_sub(*age + TURN), until);
            }
            Fault::WrongVolume { nodes, .. } => {
                self.unmount(nodes);
                self.plan(until, Change::Mount(nodes.clone()));
            }
            Fault::LoseWalEnd { node, raft, .. } => self.lose_wal_end(*node, *raft, until),
            Fault::WrongClock {
                node,
                seconds,
                lasts,
            } => {
                if let Some(index) = self.index(*node) {
                    let millis = i64::from(*seconds) * 1_000;
                    self.change(Change::StepClock(index, millis));
                    if !lasts.is_zero() {
                        self.plan(until, Change::StepClock(index, -millis));
                    }
                }
            }
            Fault::Stay {} => self.keep_faults(),
            Fault::TaskDies { node, task } => {
                if let Some(index) = self.running(*node) {
                    self.nodes[index].probe.trap.arm(*task);
                    self.plan(self.now + TRAP_ARMED_FOR, Change::Disarm(index));
                }
            }
            Fault::DeleteDirectory { node, .. } => self.delete_directory(*node, until),
            Fault::MixedProfiles {}
            | Fault::MemoryLimit { .. }
            | Fault::Bulk { .. }
            | Fault::DefaultProfile {}
            | Fault::DefaultBootstrap { .. }
            | Fault::MixedBuilds {}
            | Fault::Mistake { .. }
            | Fault::RestoreMajority {}
            | Fault::Platform { .. } => {}
            Fault::Damage { node, pages, .. } => self.plan_damage(*node, *pages, until),
            Fault::Reset {
                nodes,
                waits,
                lasts,
            } => {
                let latest = self.now + if *waits { RESET_WAITS } else { Duration::ZERO };
                self.reset(nodes.clone(), *lasts, latest);
            }
            Fault::DnsOutage { .. } => {
                self.fabric.1.outages.fetch_add(1, Ordering::Relaxed);
                self.plan(until, Change::Resolve);
            }
            Fault::Suspend { node, .. } => {
                if let Some(index) = self.running(*node) {
                    self.nodes[index].machine.pause();
                    self.plan(until, Change::Wake(index));
                }
            }
            Fault::FullDisk { node, .. } => {
                if let Some(index) = self.index(*node) {
                    let disk = &self.nodes[index].disk;
                    disk.full(Some(disk.used_bytes()));
                    self.plan(until, Change::Room(index));
                }
            }
            Fault::Pause { node, .. } => {
                if let Some(index) = self.running(*node) {
                    self.nodes[index].machine.pause();
                    self.plan(until, Change::Resume(index));
                }
            }
            Fault::Drift { node, ppm, .. } => {
                if let Some(index) = self.index(*node) {
                    self.nodes[index].machine.drift(*ppm);
                    self.plan(until, Change::Steady(index));
                }
            }
            Fault::Join { node } => {
                if self.index(*node).is_none() {
                    let root = self.rng.split("joins");
                    self.add(&root, *node, 0);
                    self.start(self.nodes.len() - 1);
                }
            }
            Fault::Depose { .. } => {
                let leads = |node: &Node| {
                    let cluster = node.probe.cluster();
                    cluster.is_some_and(|cluster| cluster.log_view().leadership.is_leader)
                };
                if let Some(index) = self.nodes.iter().position(leads) {
                    self.nodes[index].machine.pause();
                    self.plan(until, Change::Resume(index));
                }
            }
            Fault::UnhealthyReport { node, down, .. } => {
                if let Some(index) = self.running(*node) {
                    let health = if *down {
                        Health::Down
                    } else {
                        Health::Unhealthy
                    };
                    self.say(index, health);
                    self.plan(until, Change::Heal(index));
                }
            }
            Fault::Late { node, .. } => {
                if let Some(index) = self.running(*node) {
                    self.starve(index, until);
                }
            }
            Fault::Starve { node, late, .. } => {
                let most = profiles::timing(&self.faults).lease * *late / 100;
                for index in 0..self.nodes.len() {
                    if *node == 0 || self.nodes[index].number == *node {
                        self.keep_busy(index, most, until);
                    }
                }
            }
            Fault::RestartIntent { node, lasts, .. } => {
                self.operate(fault);
                let restart = Fault::Restart {
                    node: *node,
                    older: false,
                    lasts: *lasts,
                };
                self.plan(self.now + ANNOUNCED_BEFORE, Change::Fault(restart));
            }
            _ => {
                self.has_cancelled |= matches!(fault, Fault::Cancel {});
                self.operate(fault);
                if let Some(standing) = Standing::of(fault, id) {
                    self.take_back(standing, until);
                }
            }
        }
    }

    /// Shuts the application of a node down. The next process starts at `returns` or later.
    pub(super) fn stop(&mut self, number: u32, older: bool, returns: Duration) {
        let Some(index) = self.running(number) else {
            return;
        };
        let now = self.now;
        let node = &mut self.nodes[index];
        node.older = older;
        node.returns = Some(returns);
        // A process that is still starting has no cluster to stop yet.
        let since = node.probe.cluster().is_some().then_some(now);
        node.told_to_stop = node.told_to_stop.or(since);
        node.probe.stop();
    }

    /// Makes the application of node `index` report `health`.
    fn say(&mut self, index: usize, health: Health) {
        if let Some(cluster) = self.nodes[index].probe.cluster() {
            self.nodes[index].machine.also(async move {
                // The reason is shorter than the limit.
                drop(cluster.set_health(health, "drawn"));
            });
        }
    }

    /// Stalls node `index` for a moment, again and again until `until`.
    fn starve(&mut self, index: usize, until: Duration) {
        let resumes = self.now + STARVED_FOR;
        let again = self.now + STARVED_FOR + FED_FOR;
        if self.nodes[index].machine.is_running() {
            self.nodes[index].machine.pause();
            self.plan(resumes, Change::Resume(index));
        }
        if again < until {
            self.plan(again, Change::Starve(index, until));
        }
    }

    /// Returns whether a leader was paused, so that its view may not show yet what it has
    /// committed.
    pub(super) fn leader_waits(&self) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|node| node.led.is_some() && node.machine.is_late())
    }

    /// Stalls the machine of node `index` for random times of at most `most`, again and again until
    /// `until`.
    fn keep_busy(&mut self, index: usize, most: Duration, until: Duration) {
        if self.now >= until {
            return;
        }
        let resumes = self.now + self.rng.duration(Duration::ZERO..=most);
        if self.nodes[index].machine.is_running() && !self.nodes[index].machine.is_paused() {
            self.nodes[index].machine.pause();
            self.plan(resumes, Change::Resume(index));
        }
        let again = resumes + self.rng.duration(FED_FOR / 10..=FED_FOR);
        self.plan(again, Change::Busy(index, most, until));
    }

    /// Makes the operator revert `standing` at `at`, and again once no command that set it can
    /// still be in flight.
    fn take_back(&mut self, standing: Standing, at: Duration) {
        self.plan(at, Change::Lift(standing.clone()));
        self.plan(at + COMMAND_SETTLES, Change::Lift(standing));
    }

    /// Makes the operator revert `standing` through any running node, and check again later,
    /// because the command may get lost.
    fn lift(&mut self, standing: Standing) {
        let running = self.nodes.iter().enumerate();
        let running = running.filter_map(|(index, node)| Some((index, node.probe.cluster()?)));
        let running: Vec<(usize, ClusterKit)> = running.collect();
        let holds = |(_, node): &(usize, ClusterKit)| standing.holds(&node.log_view().state);
        if !running.is_empty() && !running.iter().any(holds) {
            return;
        }
        if let Some((index, cluster)) = self.rng.pick(&running).cloned() {
            let ended = end(cluster, standing.clone());
            self.nodes[index].machine.also(ended);
        }
        self.plan(self.now + LOOK_AGAIN, Change::Lift(standing));
    }

    /// Makes the operator of a secured cluster take the next pending step, through any running
    /// node. A command may get lost.
    pub(super) fn tend_keys(&mut self) {
        let Some(keys) = self.shared.keys.clone() else {
            return;
        };
        let Some(is_due) = keys.is_due(self.now) else {
            return;
        };
        self.plan(self.now + TEND_KEYS_EVERY, Change::TendKeys);
        let running = self.nodes.iter().enumerate();
        let running = running.filter_map(|(index, node)| Some((index, node.probe.cluster()?)));
        let running: Vec<(usize, ClusterKit)> = running.collect();
        if let Some((index, cluster)) = self.rng.pick(&running).cloned()
            && is_due
        {
            let under_way = Arc::clone(&self.commands);
            let name = format!("clients+{}", self.now.as_millis());
            self.nodes[index].machine.also(async move {
                keys.take_step(cluster, name).await;
                drop(under_way);
            });
        }
    }

    /// Carries out the operator's command through any running node.
    pub(super) fn operate(&mut self, fault: &Fault) {
        let running: Vec<usize> = (0..self.nodes.len())
            .filter(|&index| self.nodes[index].probe.cluster().is_some())
            .collect();
        let Some(&picked) = self.rng.pick(&running) else {
            return;
        };
        let index = match fault {
            // These commands must come from the node itself.
            Fault::LoseCopy { node, .. }
            | Fault::Drain {
                node, leave: true, ..
            } => match self.running(*node) {
                Some(index) => index,
                None => return,
            },
            _ => picked,
        };
        if let Fault::Remove { node, .. }
        | Fault::Drain {
            node, leave: true, ..
        } = fault
            && let Some(gone) = self.index(*node)
        {
            let left = self.nodes.iter().filter(|node| !node.dismissed).count();
            if left < 2 {
                return;
            }
            if matches!(fault, Fault::Remove { force: true, .. }) {
                self.count_lost_disk(*node);
                self.durability.give_up(*node, None, self.now);
            }
            self.nodes[gone].dismissed = true;
        }
        let Some(cluster) = self.nodes[index].probe.cluster() else {
            return;
        };
        let mut repeating = None;
        if let Fault::LoseCopy { node, partition } = *fault {
            let lost = PartitionId(partition % cluster.topology().partition_count());
            repeating = Some(self.durability.give_up(node, Some(lost), self.now));
        }
        let fault = fault.clone();
        let under_way = Arc::clone(&self.commands);
        self.nodes[index].machine.also(async move {
            command(cluster, fault).await;
            drop((under_way, repeating));
        });
    }

    fn reset(&mut self, nodes: Vec<u32>, lasts: Duration, latest: Duration) {
        let is_restoring = self
            .oracle
            .newest()
            .is_some_and(|state| state.data(RESTORE_KEY).is_some());
        // The check is repeated after a random pause and not at every turn, so that the reset hits
        // different steps of the restore.
        if !is_restoring && self.now < latest {
            let pause = self.rng.duration(TURN..=15 * TURN);
            return self.plan(self.now + pause, Change::Reset(nodes, lasts, latest));
        }
        self.note(format_args!("connections to {nodes:?} are reset"));
        for host in Vec::from_iter(nodes.iter().flat_map(|node| self.side(Side::Node(*node)))) {
            self.fabric.set_resetting(host, true);
            self.plan(self.now + lasts, Change::Accept(host));
        }
    }

    fn worsen(&mut self, worse: Weather, until: Duration) {
        self.fabric.weather(|weather| {
            weather.distance += worse.distance;
            weather.extra += worse.extra;
            weather.loss += worse.loss;
            weather.reorder += worse.reorder;
            weather.duplicate += worse.duplicate;
        });
        self.plan(until, Change::Clear(worse));
    }

    fn cut(&mut self, from: Side, to: Side, both: bool, until: Duration) {
        let mut pairs = Vec::new();
        for from in self.side(from) {
            for to in self.side(to) {
                if from != to {
                    pairs.push((from, to));
                    if both {
                        pairs.push((to, from));
                    }
                }
            }
        }
        for (from, to) in &pairs {
            self.fabric.cut(*from, *to);
        }
        self.plan(until, Change::Mend(pairs));
    }

    fn side(&self, side: Side) -> Vec<IpAddr> {
        let here = |node: &&Node| side.holds(node.place());
        self.nodes
            .iter()
            .filter(here)
            .map(|node| node.host)
            .chain((side == Side::Node(0)).then_some(ETCD_HOST))
            .collect()
    }

    pub(super) fn index(&self, number: u32) -> Option<usize> {
        self.nodes.iter().position(|node| node.number == number)
    }

    pub(super) fn running(&self, number: u32) -> Option<usize> {
        self.index(number)
            .filter(|&index| self.nodes[index].machine.is_running())
    }
}

/// Sends a command of the operator and ignores the result.
async fn command(cluster: ClusterKit, fault: Fault) {
    let result = match fault {
        Fault::Drain { leave: true, .. } => cluster.leave().await,
        Fault::Drain { node, on, .. } => match id(node) {
            Some(node) if on => cluster.admin().drain(&node).await,
            Some(node) => cluster.admin().undrain(&node).await,
            None => Ok(()),
        },
        Fault::Remove { node, force } => match id(node) {
            Some(node) => cluster.admin().remove(&node, force).await,
            None => Ok(()),
        },
        Fault::Weight { node, weight } => match id(node) {
            Some(node) => cluster.admin().set_weight(&node, weight).await,
            None => Ok(()),
        },
        Fault::Zone { node, zone } => match id(node) {
            Some(node) => {
                cluster
                    .admin()
                    .set_zone(&node, &format!("zone-{zone}"))
                    .await
            }
            None => Ok(()),
        },
        Fault::Factor { copies } => cluster.admin().set_replication_factor(copies).await,
        Fault::Policy { quorum, zones } => {
            cluster
                .admin()
                .set_write_policy(policy::of(quorum, zones))
                .await
        }
        Fault::Rebalance {} => cluster.admin().rebalance().await.map(|_| ()),
        Fault::PauseMoves { work, .. } => cluster.admin().pause(work, "drawn").await,
        Fault::Handover { node, force, .. } => match id(node) {
            Some(node) => cluster.admin().handover(&node, force).await,
            None => Ok(()),
        },
        Fault::RestartIntent { node, ttl, .. } => match id(node) {
            Some(node) => cluster.admin().restart_intent(&node, ttl, false).await,
            None => Ok(()),
        },
        Fault::LoseCopy { partition, .. } => {
            let count = cluster.topology().partition_count();
            let lost = PartitionId(partition % count);
            // The node does not serve the partition until a report has arrived.
            for _ in 0..REPORTS_MAX {
                if cluster.report_lost(&[lost]).await.is_ok() {
                    break;
                }
            }
            Ok(())
        }
        Fault::Cancel {} => {
            let going_on = cluster.admin().operations();
            let cancellable = going_on.iter().find(|operation| operation.cancellable);
            match cancellable {
                Some(operation) => cluster.admin().cancel(&operation.id).await,
                None => Ok(()),
            }
        }
        Fault::Deadline { limit, .. } => cluster.admin().configure(deadlines(Some(limit))).await,
        _ => Ok(()),
    };
    drop(result);
}
