//! The world of one run: its machines, its time and the order of events.

mod start;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clusterkit::options::STOP_LIMIT;
use clusterkit_core::event::Event;
use clusterkit_core::id::{Incarnation, RaftId};
use clusterkit_core::lease::LeaseTerms;

use super::bootstraps::Seeding;
use super::durability::{DESTROY_DATA, Damage, Durability};
use super::external::EtcdSite;
use super::fabric::Fabric;
use super::faults::Change;
use super::hooks::Notes;
use super::keys::Keys;
use super::lasting::{self, Lasting};
use super::machine::{Machine, TURN};
use super::net::{CLUSTER_NAME, client_host, host, name};
use super::oracle::Oracle;
use super::owners::Tokens;
use super::plan::{Plan, Setting};
use super::program::{End, HTTP_PORT, Platform, Probe, Shared, SimClient};
use super::scenes::FAULTS_BEGIN;
use crate::coverage::{self, Cause, Checker, HINDERS};
use crate::disk::SimDisk;
use crate::full::sim_clock::WallShift;
use crate::seed_lists::SeedLists;
use crate::{
    Fault, FaultKind, FaultSchedule, Level, Rng, RunOptions, ScheduledFault, SeedOutcome,
    SeedReport, Trace, Unsynced, Violation,
};

/// The pause before an application that has exited is started again.
const RESTART_PAUSE: Duration = Duration::from_millis(300);
/// The additional time that an application may need to exit, after its shutdown timeout has
/// expired.
const CLOSING: Duration = Duration::from_millis(300);
/// The interval, in turns, at which the operator checks for lost disks and alarms.
const TEND_EVERY: usize = 350;
/// Time after the last fault within which the cluster must recover.
pub(super) const QUIET_MAX: Duration = Duration::from_secs(40);

/// A node of the run, with its machine and disk.
pub(super) struct Node {
    pub(super) number: u32,
    pub(super) host: IpAddr,
    pub(super) zone: u32,
    pub(super) disk: SimDisk,
    pub(super) machine: Machine,
    pub(super) probe: Arc<Probe>,
    pub(super) starts: u64,
    /// Version of the last view that was checked.
    seen: u64,
    applied: u64,
    /// The term in which it was the leader at the last check.
    pub(super) led: Option<u64>,
    /// Index of the hook record of its current process.
    pub(super) notes: usize,
    /// The member that its disk belongs to, once one of its processes was seen as a member.
    pub(super) member: Option<RaftId>,
    /// The last process that the cluster knew before the current one.
    earlier: Option<Incarnation>,
    /// The time since which the cluster state lists the node's current process as an active member.
    known_since: Option<Duration>,
    /// Whether its next process runs the older build.
    pub(super) older: bool,
    /// A crash that is planned for a later disk operation: its effect on unsynced data, and the
    /// time until the next start.
    pub(super) dies: Option<(Unsynced, Duration)>,
    /// Copies of the application's store, each with its time and the number of the process that ran
    /// then.
    pub(super) copies: Vec<(Duration, u64, SimDisk)>,
    /// Copies of its data directory, with their times.
    pub(super) backups: Vec<(Duration, SimDisk)>,
    pub(super) wall_shift: WallShift,
    /// The error of its wall clock, in milliseconds.
    pub(super) clock_error: i64,
    /// The node's own volume, while the node runs on an empty volume.
    pub(super) unmounted: Option<SimDisk>,
    /// If the operator has stopped the node, the earliest time at which it starts again.
    pub(super) returns: Option<Duration>,
    /// When its current process was told to stop.
    pub(super) told_to_stop: Option<Duration>,
    /// Whether it runs on a copied data directory of the node with the same number.
    pub(super) is_copy: bool,
    /// Whether one of its starts was refused because its directory is a copy.
    pub(super) was_refused: bool,
    /// Whether it never starts again.
    pub(super) retired: bool,
    /// Whether the operator asked to remove it. When it is not a member any more, it never starts
    /// again.
    pub(super) dismissed: bool,
}

impl Node {
    /// Returns its number and its zone.
    pub(super) const fn place(&self) -> (u32, u32) {
        (self.number, self.zone)
    }

    /// Returns true if no fault or command is about to end its current process.
    const fn stays(&self) -> bool {
        self.returns.is_none() && self.dies.is_none() && !self.dismissed
    }

    /// Returns true if the cluster has considered the node's current process up since `since`, and
    /// no fault or command is about to end that process.
    fn is_up_since(&self, since: Duration) -> bool {
        self.stays() && self.known_since.is_some_and(|known| known <= since)
    }
}

/// The whole state of a run.
pub(super) struct World {
    seed: u64,
    pub(super) now: Duration,
    pub(super) rng: Rng,
    pub(super) trace: Trace,
    pub(super) fabric: Arc<Fabric>,
    pub(super) shared: Arc<Shared>,
    pub(super) nodes: Vec<Node>,
    pub(super) clients: Vec<Machine>,
    pub(super) etcd: Option<Box<dyn EtcdSite>>,
    clients_wanted: u32,
    /// Description of the application for the trace.
    about: String,
    pub(super) oracle: Oracle,
    /// Every event of the log.
    pub(super) committed: Vec<Event>,
    /// The hook record of every process.
    pub(super) notes: Vec<Notes>,
    pub(super) tokens: Tokens,
    turns: usize,
    pub(super) faults: FaultSchedule,
    pub(super) changes: BTreeMap<(Duration, u64), Change>,
    changes_made: u64,
    /// Counts the operator's commands in progress: each of them holds a clone.
    pub(super) commands: Arc<()>,
    /// Whether the operator has cancelled an operation, which may have been a plan.
    pub(super) has_cancelled: bool,
    /// Nodes whose data is lost, because of their disk or a forced removal.
    pub(super) wiped: BTreeSet<u32>,
    pub(super) durability: Durability,
    /// The Raft voters when the first fault began.
    pub(super) first_voters: Option<Vec<RaftId>>,
    /// See `Cast::has_store`.
    pub(super) has_store: bool,
    /// See `Cast::may_diverge`.
    pub(super) may_diverge: bool,
    /// Whether the status is checked, which is the case for our own applications. A user's
    /// application may have reasons for an unhealthy status.
    pub(super) checks_status: bool,
    pub(super) lasting: Lasting,
    /// The deferred changes, which would end the lasting faults.
    pub(super) deferred: Vec<Change>,
    pub(super) damage: Option<Damage>,
    /// Whether the store of a node was ever lost or replaced.
    pub(super) was_spoiled: bool,
    /// Members whose disk is lost, and whether that has cost the cluster its quorum of voters.
    pub(super) without_disk: BTreeSet<RaftId>,
    pub(super) is_lost: bool,
    /// Whether the cluster has had two histories, so that its nodes cannot be compared.
    pub(super) has_forked: bool,
    /// Number of machines that got a new address or were added for a copy.
    moves: u16,
    /// Whether a node was seen as a member. From then on no node may form a cluster.
    formed: bool,
    lists: SeedLists,
}

impl World {
    pub(super) fn new(
        seed: u64,
        RunOptions {
            nodes,
            faults,
            trace: lines,
            hours: _,
        }: RunOptions,
        plan: impl FnOnce(Setting<'_>) -> Plan,
    ) -> Self {
        let root = Rng::new(seed);
        let mut rng = root.split("world");
        fastrand::seed(root.split("fastrand").u64());
        let count = nodes.unwrap_or_else(|| {
            [3, 3, 3, 3, 3, 3, 4, 4, 5, 5, 5, 5, 1, 2, 6, 7, 8, 9][rng.index(18)]
        });
        let zones = if count >= 3 && rng.chance(300) { 3 } else { 0 };
        let Plan { cast, faults, etcd } = plan(Setting {
            root: &root,
            nodes: count,
            zones,
            faults,
        });
        let platform = Platform::of(&faults).filter(|_| count >= 3);
        let seeding = Seeding::of(&faults);
        let fabric = Arc::new(Fabric::new(root.split("network")));
        let clocks_are_kept = faults.faults().iter().all(|scheduled| {
            !matches!(scheduled.fault, Fault::Drift { ppm, .. }
                if ppm.unsigned_abs() > LeaseTerms::SLEW_PPM)
        });
        let shared = Arc::new(Shared {
            fabric: Arc::clone(&fabric),
            program: cast.program,
            begun_with: count,
            // Few voters, so that many nodes are observers.
            log: [(5, 2), (5, 2), (3, 2), (3, 1)][root.split("log").index(4)],
            keys: Keys::draw(root.split("keys"))
                .filter(|_| cast.has_tokens)
                .filter(|_| !faults.has(FaultKind::RestoreMajority))
                .map(Arc::new),
            on_etcd: etcd.as_ref().map(|site| site.configure()),
            clocks_are_kept,
            closing: AtomicBool::new(false),
            disks_lost: AtomicUsize::new(0),
            verdicts: Mutex::default(),
            platform,
            machines: platform
                .filter(|_| zones == 0)
                .map_or(0, |_| [0, 0, 2, 3][root.split("machines").index(4)]),
            upgraded: Mutex::default(),
            destroys_data: DESTROY_DATA.iter().any(|&kind| faults.has(kind)),
            has_latency: faults.has(FaultKind::Latency),
            memory: lasting::memory_limit(&faults),
            has_full_disk: faults.has(FaultKind::FullDisk),
            has_lasting_faults: cast.serves_records && faults.has(FaultKind::Stay),
            has_slow_node: cast.serves_records
                && super::slow_nodes::SlowFault::of(&faults).is_some(),
            seeding,
            uses_names: faults.has(FaultKind::DnsOutage),
            notes: Mutex::default(),
        });
        let mut world = Self {
            seed,
            now: Duration::ZERO,
            rng,
            trace: Trace::new(lines),
            fabric,
            shared,
            nodes: Vec::new(),
            clients: Vec::new(),
            etcd,
            clients_wanted: cast.clients,
            about: cast.about,
            oracle: Oracle::default(),
            committed: Vec::new(),
            notes: Vec::new(),
            tokens: Tokens::default(),
            turns: 0,
            faults,
            changes: BTreeMap::new(),
            changes_made: 0,
            wiped: BTreeSet::new(),
            durability: Durability::new(cast.has_store),
            first_voters: None,
            has_store: cast.has_store,
            may_diverge: cast.may_diverge,
            checks_status: cast.has_accidents,
            lasting: Lasting::default(),
            deferred: Vec::new(),
            damage: None,
            was_spoiled: false,
            without_disk: BTreeSet::new(),
            is_lost: false,
            has_forked: false,
            commands: Arc::default(),
            has_cancelled: false,
            moves: 0,
            formed: false,
            lists: match (platform, seeding) {
                (Some(_), _) => SeedLists::OneName,
                (None, Some(seeding)) => seeding.lists(),
                (None, None) => SeedLists::ALL[root.split("seeds").index(SeedLists::ALL.len())],
            },
        };
        for number in 1..=count {
            let zone = if zones == 0 {
                0
            } else {
                (number - 1) % zones + 1
            };
            world.add(&root, number, zone);
        }
        let disturbed: Vec<ScheduledFault> = world.faults.faults().to_vec();
        for ScheduledFault { at, fault } in disturbed {
            world.prepare(at, &fault);
            world.plan(at, Change::Fault(fault));
        }
        world
    }

    /// Adds the machine of node `number`. No process runs on it yet.
    pub(super) fn add(&mut self, root: &Rng, number: u32, zone: u32) {
        let rng = root.split_at("disk", u64::from(number));
        let disk = SimDisk::new(format!("node-{number}"), rng);
        self.add_on(disk, number, zone, host(number));
        self.name_nodes();
    }

    /// Adds a machine at `host` with `disk`, for a process of node `number`.
    pub(super) fn add_on(&mut self, disk: SimDisk, number: u32, zone: u32, host: IpAddr) {
        self.nodes.push(Node {
            number,
            host,
            zone,
            disk,
            machine: Machine::default(),
            probe: Arc::default(),
            starts: 0,
            seen: 0,
            applied: 0,
            led: None,
            notes: 0,
            member: None,
            earlier: None,
            known_since: None,
            older: false,
            dies: None,
            copies: Vec::new(),
            backups: Vec::new(),
            wall_shift: WallShift::default(),
            clock_error: 0,
            unmounted: None,
            returns: None,
            told_to_stop: None,
            is_copy: false,
            was_refused: false,
            retired: false,
            dismissed: false,
        });
    }

    /// Returns an address that no machine has had.
    pub(super) fn new_host(&mut self) -> IpAddr {
        self.moves += 1;
        let [high, low] = self.moves.to_be_bytes();
        IpAddr::V4(Ipv4Addr::new(10, 1, high, low))
    }

    /// Updates the host names to the current addresses of the nodes.
    pub(super) fn name_nodes(&self) {
        for node in self.nodes.iter().filter(|node| !node.is_copy) {
            self.fabric.1.set(&name(node.number), vec![node.host]);
        }
        let hosts = self.seeds().map(|node| node.host).collect();
        self.fabric.1.set(CLUSTER_NAME, hosts);
    }

    /// Runs the simulation to its end.
    pub(super) fn run(mut self) -> SeedReport {
        coverage::begin();
        let violation = self.play().err();
        if let Some(violation) = &violation {
            self.trace
                .line(self.now, format_args!("violation {violation}"));
        }
        let hash = self.fabric.hash();
        let figures = self.fabric.figures();
        self.trace
            .line(self.now, format_args!("network {hash:016x} {figures:?}"));
        let mut outcome = SeedOutcome::new(
            self.seed,
            Level::Full,
            violation,
            self.now,
            self.trace.hash(),
        );
        outcome.open_checks = self.shared.verdicts().open_checks;
        outcome.collect_checks(&self.faults);
        // Everything in a runtime must be dropped before another runtime ends and wakes it.
        for node in &mut self.nodes {
            node.probe.clear();
            node.machine.kill();
        }
        for client in &mut self.clients {
            client.kill();
        }
        SeedReport::new(outcome, self.faults, self.trace)
    }

    fn play(&mut self) -> Result<(), Violation> {
        let (voters, standbys) = self.shared.log;
        self.trace.line(
            self.now,
            format_args!(
                "{} nodes, at most {voters} voters and {standbys} standbys, {}",
                self.nodes.len(),
                self.about
            ),
        );
        self.open_etcd();
        for index in 0..self.nodes.len() {
            self.start(index);
        }
        if self.faults.has(FaultKind::RestoreMajority) && self.has_store {
            return self.play_fork();
        }
        self.start_clients();
        self.tend_keys();
        self.play_platform()?;
        self.check_slow_node_bypassed()?;
        let end = self
            .faults
            .ends_at()
            .max(FAULTS_BEGIN + Duration::from_secs(2));
        // An application that exits repeatedly, or an operator without a cluster, plans new changes
        // forever, so the loop does not wait for such changes. The final checks cover these cases.
        let goes_on = |change: &Change| !change.repeats();
        while self.now < end || self.changes.values().any(goes_on) {
            self.turn()?;
        }
        self.check_liveness()?;
        self.settle()
    }

    /// Advances the world by at least `time`.
    pub(super) fn wait(&mut self, time: Duration) -> Result<(), Violation> {
        let until = self.now + time;
        while self.now < until {
            self.turn()?;
        }
        Ok(())
    }

    /// Advances the world by one turn.
    pub(super) fn turn(&mut self) -> Result<(), Violation> {
        self.now += TURN;
        self.turns += 1;
        while let Some(entry) = self.changes.first_entry()
            && entry.key().0 <= self.now
        {
            let change = entry.remove();
            if let Some(change) = self.unless_deferred(change) {
                self.change(change);
            }
            // A process that the change has resumed has run already, and other nodes may be checked
            // before it. So the leaders' views are recorded first.
            for index in 0..self.nodes.len() {
                self.look_at_leader(index);
            }
        }
        self.fabric.advance(self.now);
        if let Some(etcd) = &mut self.etcd {
            etcd.drive(self.now);
        }
        for index in 0..self.nodes.len() {
            self.nodes[index].machine.drive(self.now);
            self.attend(index)?;
            if !self.has_forked {
                self.look(index)?;
            }
        }
        if !self.has_forked {
            self.watch_durability();
            self.watch_awaited_replicas();
            self.check_last_copies()?;
            self.check_no_divergence()?;
            self.check_fast_nodes_stay()?;
            self.check_deleted_directory()?;
        }
        if self.turns.is_multiple_of(TEND_EVERY) {
            self.give_up_lost_disks();
            self.reset_time_if_ahead();
            self.check_failures_shown()?;
            self.check_answers(self.turns / TEND_EVERY)?;
        }
        for client in &mut self.clients {
            client.drive(self.now);
        }
        for line in self.shared.take_notes() {
            self.trace.line(self.now, format_args!("{line}"));
        }
        self.shared.program.check(self.now)
    }

    /// Handles a crash of the disk of node `index`, and the end of its application.
    fn attend(&mut self, index: usize) -> Result<(), Violation> {
        let node = &mut self.nodes[index];
        if let Some((unsynced, lasts)) = node.dies
            && node.disk.is_dead()
        {
            node.dies = None;
            self.crash(index, unsynced);
            self.plan(self.now + lasts, Change::Start(index));
            return Ok(());
        }
        if !node.machine.has_ended() {
            return Ok(());
        }
        let end = node.probe.end();
        let number = node.number;
        let pause = RESTART_PAUSE;
        let text = format!("{end:?}");
        self.trace
            .line(self.now, format_args!("node-{number} ended {text}"));
        self.take_down(index, Unsynced::Kept, false);
        if let Some(End::Failed(text)) = &end
            && !self.replace_damaged_disk(index, text)
            && text.contains("is damaged")
        {
            let detail = format!("node-{number}: {text}");
            return Err(Violation::new("disk-damaged", detail, self.now));
        }
        if matches!(&end, Some(End::Failed(text)) if text.contains("is a copy")) {
            self.handle_refused_copy(index);
        }
        match end {
            // Its pod is deleted.
            _ if self.nodes[index].retired => {}
            Some(End::Stopped) => {
                self.check_stop(index)?;
                if let Some(at) = self.nodes[index].returns.take() {
                    self.plan(at.max(self.now), Change::Start(index));
                }
            }
            Some(End::Ended | End::Failed(_)) | None => {
                let stays = self.is_member(number);
                let node = &mut self.nodes[index];
                // If the cluster refused the older build, the operator installs the newer one.
                node.older = false;
                if node.dismissed && !stays {
                    // A removed node stays away, because another start would make it a new node.
                    // But the command may have been refused.
                    node.retired = true;
                    self.lose_disk(index);
                } else {
                    self.plan(self.now + pause, Change::Start(index));
                }
            }
        }
        Ok(())
    }

    /// Checks that a process exits within the shutdown timeout after it is told to stop, whatever
    /// the other nodes do. Does not apply if a fault slows processes down.
    fn check_stop(&self, index: usize) -> Result<(), Violation> {
        let node = &self.nodes[index];
        let Some(since) = node.told_to_stop else {
            return Ok(());
        };
        let hinders = |scheduled: &ScheduledFault| {
            let kind = scheduled.fault.kind();
            HINDERS.contains(&kind) && scheduled.at <= self.now
        };
        let took = self.now - since;
        if self.faults.faults().iter().any(hinders) {
            Checker::StopsEndInTime.skip(Cause::SlowProcess);
            return Ok(());
        }
        // If a starved process is stalled when the faults become lasting, it stays paused for as
        // long as they last.
        if self.faults.has(FaultKind::Starve) && self.faults.has(FaultKind::Stay) {
            Checker::StopsEndInTime.skip(Cause::Prolonged);
            return Ok(());
        }
        Checker::StopsEndInTime.ran();
        if took <= STOP_LIMIT + CLOSING {
            return Ok(());
        }
        let detail = format!("node-{} took {took:?} to stop", node.number);
        Err(Violation::new("stop-takes-too-long", detail, self.now))
    }

    /// Returns true if node `number` is a member in the newest state that any node has shown.
    fn is_member(&self, number: u32) -> bool {
        let id = format!("node-{number}");
        let newest = self.oracle.newest();
        newest.is_some_and(|state| state.node_by_id(&id).is_some())
    }

    fn start_clients(&mut self) {
        for number in 0..self.clients_wanted {
            let client = self.client(number);
            let program = Arc::clone(&self.shared.program);
            let mut machine = Machine::default();
            let mut rng = self.rng.split_at("client machine", u64::from(number));
            machine.start(self.now, &mut rng, || async move {
                program.client(client).await;
            });
            self.clients.push(machine);
        }
    }

    /// Returns client `number`, on a new machine.
    pub(super) fn client(&self, number: u32) -> SimClient {
        let host = client_host(number);
        let boot = self.fabric.boot(host);
        let rng = self.rng.split_at("client", u64::from(number));
        let shared = Arc::clone(&self.shared);
        // The addresses of nodes may change during the life of a client, so it gets their host
        // names.
        let seeds = self.seeds();
        let seeds = seeds.map(|node| format!("{}:{HTTP_PORT}", name(node.number)));
        SimClient::new(number, host, boot, rng, seeds.collect(), shared)
    }

    /// Ends the process of node `index`. Unless unsynced data is kept, its machine crashes, too.
    pub(super) fn crash(&mut self, index: usize, unsynced: Unsynced) {
        let silent = unsynced != Unsynced::Kept && self.rng.chance(700);
        self.take_down(index, unsynced, silent);
        let number = self.nodes[index].number;
        self.trace.line(
            self.now,
            format_args!("node-{number} crashes, {unsynced:?}"),
        );
    }

    /// Ends the process of node `index`. The network and the disk must reject the process first, so
    /// that its values cannot use them while they are dropped.
    pub(super) fn take_down(&mut self, index: usize, unsynced: Unsynced, silent: bool) {
        self.miss_leader(index);
        let node = &mut self.nodes[index];
        self.fabric.died(node.host, silent);
        node.disk.crash(unsynced);
        node.dies = None;
        node.machine.kill();
        node.probe.clear();
        self.tokens.died(index, self.now);
    }

    pub(super) fn plan(&mut self, at: Duration, change: Change) {
        self.changes_made += 1;
        self.changes.insert((at, self.changes_made), change);
    }

    pub(super) fn note(&mut self, text: fmt::Arguments<'_>) {
        self.trace.line(self.now, text);
    }
}
