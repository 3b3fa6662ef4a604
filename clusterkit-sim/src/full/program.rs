//! [`Program`]: what the nodes and clients of a run execute, and which invariants must hold.
//!
//! [`Process`] and [`SimClient`] give the application access to the simulated machines.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::disk::Directory;
use clusterkit::hooks::Subscriber;
use clusterkit::options::{Entropy, Environment, Execution, Profile};
use clusterkit::{ClusterKit, Options};
use clusterkit_base::net::Network;
use clusterkit_core::id::PartitionId;
use clusterkit_core::node::Node;
use tokio::sync::watch;

use super::bootstraps::Seeding;
use super::durability::Excuses;
use super::external::Configure;
use super::fabric::Fabric;
use super::hooks::{Recorded, Recorder};
use super::keys::{self, ClientNetwork, Keys};
use super::net::{CLUSTER_NAME, SimNetwork, name};
use crate::full::sim_clock::{SimClock, TaskTrap, WallShift};
use crate::seed_lists::SeedLists;
use crate::{Fault, FaultKind, FaultSchedule, OpenChecks, Rng, Violation};

/// Port of the embedded node.
pub const HTTP_PORT: u16 = 8_080;
/// The timeout for joining. When it expires, the application exits and is started again.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an application failed.
pub type ProgramError = Box<dyn std::error::Error + Send + Sync>;

/// The application under test: what runs on every node of a cluster, its clients and its
/// invariants.
///
/// One value serves the whole run: all nodes and clients call methods of the same value, in one
/// thread. So the data that they store in it (behind a `Mutex`) is a consistent snapshot of the
/// whole simulation, on which invariants can be checked.
///
/// The application's code must take time, randomness, files and connections from [`Process`] and
/// [`SimClient`]. Otherwise the same seed gives different runs. Timers of tokio are part of the
/// simulation.
#[doc(alias = "Application")]
#[async_trait]
pub trait Program: Send + Sync + 'static {
    /// Runs one process of the application, from the boot of its machine until [`Process::stopped`]
    /// returns because the operator stops it. A process that exits on its own is restarted after a
    /// moment, as by a supervisor.
    ///
    /// # Errors
    /// Any error that ends the process. The trace shows it.
    async fn node(&self, process: Process) -> Result<(), ProgramError>;

    /// Runs one client until [`SimClient::is_closing`]. The default does nothing.
    async fn client(&self, client: SimClient) {
        drop(client);
    }

    /// Checks the invariants that must hold at all times. Called after every turn of the
    /// simulation, so it should be fast. The default returns `Ok`.
    ///
    /// # Errors
    /// The violated invariant.
    fn check(&self, now: Duration) -> Result<(), Violation> {
        let _ = now;
        Ok(())
    }

    /// Checks the final state, after the last fault, when all clients have finished and the cluster
    /// has recovered. `client` can send requests to the nodes. The default returns `Ok`.
    ///
    /// # Errors
    /// The violated invariant.
    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        drop(client);
        Ok(())
    }
}

/// The application of a run, with its clients and limits.
pub struct Cast {
    /// What the nodes and the clients run.
    pub program: Arc<dyn Program>,
    /// Description of the application for the trace.
    pub about: String,
    /// The number of clients.
    pub clients: u32,
    /// Faults that are never drawn for this application.
    pub unwanted: Vec<FaultKind>,
    /// Whether its records are in the files of `clusterkit-replica`, which faults may then replace
    /// or damage.
    pub has_store: bool,
    /// Whether its clients have tokens, so that the cluster may be secured.
    pub has_tokens: bool,
    /// Whether its runs also draw the faults of one bad disk, clock, setting or network, and check
    /// the status.
    pub has_accidents: bool,
    /// Whether the application has a bug that makes its replicas diverge.
    pub may_diverge: bool,
    /// Whether every node serves `POST /kv/set`.
    pub serves_records: bool,
    /// Whether its control plane is etcd.
    pub is_on_etcd: bool,
}

impl fmt::Debug for Cast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cast")
            .field("about", &self.about)
            .finish_non_exhaustive()
    }
}

impl Cast {
    /// Returns an application without a store, on Raft.
    pub fn new(program: impl Program, about: String, clients: u32) -> Self {
        Self {
            program: Arc::new(program),
            about,
            clients,
            unwanted: Vec::new(),
            has_store: false,
            has_tokens: false,
            has_accidents: false,
            may_diverge: false,
            serves_records: false,
            is_on_etcd: false,
        }
    }

    /// Allows some runs of this application to use a secured cluster.
    pub const fn with_tokens(mut self) -> Self {
        self.has_tokens = true;
        self
    }
}

/// Data that all processes of a run share.
pub(super) struct Shared {
    pub(super) fabric: Arc<Fabric>,
    pub(super) program: Arc<dyn Program>,
    /// Number of nodes at the start.
    pub(super) begun_with: u32,
    /// Maximum number of voters and of standbys.
    pub(super) log: (u32, u32),
    pub(super) on_etcd: Option<Configure>,
    /// The tokens of a secured cluster. `None` if the cluster is not secured.
    pub(super) keys: Option<Arc<Keys>>,
    /// Whether every clock stays within the margin that leases tolerate, so that tokens are
    /// reliable.
    pub(super) clocks_are_kept: bool,
    /// Whether clients must end.
    pub(super) closing: AtomicBool,
    /// Number of disks that were lost permanently.
    pub(super) disks_lost: AtomicUsize,
    /// What the faults excuse, and what they do not.
    pub(super) verdicts: Mutex<Verdicts>,
    /// Whether the nodes announce host names instead of addresses.
    pub(super) uses_names: bool,
    /// Whether the run has lasting faults: see `liveness`.
    pub(super) has_lasting_faults: bool,
    /// Whether the run begins with a node that the cluster must bypass.
    pub(super) has_slow_node: bool,
    /// See [`Fault::DefaultBootstrap`](crate::Fault::DefaultBootstrap).
    pub(super) seeding: Option<Seeding>,
    /// Whether the machines are distant from each other for a while.
    pub(super) has_latency: bool,
    /// Whether a disk is full for a while.
    pub(super) has_full_disk: bool,
    /// The memory limit of each node, in bytes.
    pub(super) memory: Option<usize>,
    /// The platform that runs the nodes, if there is one.
    pub(super) platform: Option<Platform>,
    /// The number of machines over which the platform spreads the pods, or 0 if the pods do not
    /// know their machine.
    pub(super) machines: u32,
    /// The numbers of the platform's pods that run the newer of the two builds in `builds`.
    pub(super) upgraded: Mutex<BTreeSet<u32>>,
    /// Whether a fault destroys the data of a node.
    pub(super) destroys_data: bool,
    /// Lines for the trace.
    pub(super) notes: Mutex<Vec<String>>,
}

/// The kind of Kubernetes workload that `platform.rs` uses to run the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Platform {
    /// Each pod has a new name and an empty disk, and is ephemeral.
    Deployment,
    /// The pods are numbered, may keep their disks, and run `clusterkit prestop`.
    StatefulSet,
}

impl Platform {
    pub(super) const FORGET_DELAY: Duration = Duration::from_secs(5);

    pub(super) fn of(faults: &FaultSchedule) -> Option<Self> {
        faults
            .faults()
            .iter()
            .find_map(|scheduled| match scheduled.fault {
                Fault::Platform { ephemeral: true } => Some(Self::Deployment),
                Fault::Platform { ephemeral: false } => Some(Self::StatefulSet),
                _ => None,
            })
    }
}

/// The facts that the world gives the application for its final checks, and the results that these
/// checks report back.
#[derive(Clone, Debug, Default)]
pub struct Verdicts {
    /// Whether the Raft quorum is lost for good.
    pub is_cluster_lost: bool,
    /// The losses that the faults excuse.
    pub excuses: Excuses,
    /// The excused partitions that have really lost writes, each with the evidence.
    pub(super) losses: BTreeMap<PartitionId, String>,
    /// The time ranges in which every partition had to accept writes, although a fault was in
    /// force.
    pub must_serve: Vec<Range<Duration>>,
    /// The time ranges of rollouts and scalings, in which no node may respond to a write with 504.
    pub must_know_outcomes: Vec<Range<Duration>>,
    /// For each kind of request, the time range in which it has only failed: see `status`.
    pub(super) failing: BTreeMap<String, Range<Duration>>,
    /// The checks that gave no verdict.
    pub open_checks: OpenChecks,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("begun_with", &self.begun_with)
            .finish_non_exhaustive()
    }
}

impl Shared {
    pub(super) fn upgraded(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.upgraded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn verdicts(&self) -> MutexGuard<'_, Verdicts> {
        self.verdicts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, text: fmt::Arguments<'_>) {
        let mut notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        notes.push(text.to_string());
    }

    /// Returns the new lines since the last call.
    pub(super) fn take_notes(&self) -> Vec<String> {
        let mut notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *notes)
    }
}

/// The settings of one start of one node.
pub(super) struct Start {
    pub(super) number: u32,
    pub(super) host: IpAddr,
    pub(super) boot: u64,
    pub(super) zone: String,
    pub(super) began: Duration,
    pub(super) wall_shift: WallShift,
    /// Whether the node may form a cluster. Once a cluster exists, a node with an empty disk must
    /// not form another.
    pub(super) may_form: bool,
    /// Whether it runs the previous release, which has a lower feature level.
    pub(super) older: bool,
    pub(super) profile: Profile,
    /// Addresses of the seeds.
    pub(super) seeds: Vec<String>,
    pub(super) lists: SeedLists,
    pub(super) shared: Arc<Shared>,
    pub(super) directory: Arc<dyn Directory>,
    pub(super) rng: Rng,
    pub(super) probe: Arc<Probe>,
    pub(super) recorder: Arc<Recorder>,
}

/// One process of a [`Program`], with access to its machine.
#[derive(Debug)]
pub struct Process {
    number: u32,
    host: IpAddr,
    zone: String,
    may_form: bool,
    older: bool,
    profile: Profile,
    seeds: Vec<String>,
    lists: SeedLists,
    shared: Arc<Shared>,
    environment: Environment,
    directory: Arc<dyn Directory>,
    probe: Arc<Probe>,
    recorder: Arc<Recorder>,
}

impl Process {
    fn new(start: Start) -> Self {
        let mut environment = Environment::default();
        let fabric = Arc::clone(&start.shared.fabric);
        let network = SimNetwork::new(fabric, start.host, start.boot);
        environment.network = Arc::new(network);
        environment.clock = Arc::new(SimClock::new(
            start.began,
            start.wall_shift,
            Arc::clone(&start.probe.trap),
        ));
        environment.entropy = Arc::new(SimEntropy(Mutex::new(start.rng)));
        environment.execution = Execution::Inline;
        Self {
            number: start.number,
            host: start.host,
            zone: start.zone,
            may_form: start.may_form,
            older: start.older,
            profile: start.profile,
            seeds: start.seeds,
            lists: start.lists,
            shared: start.shared,
            environment,
            directory: start.directory,
            probe: start.probe,
            recorder: start.recorder,
        }
    }

    /// Returns the number of its node, counted from 1. It is the same after a restart.
    #[must_use]
    pub const fn number(&self) -> u32 {
        self.number
    }

    /// Returns the id of its node: `node-` followed by the number.
    #[must_use]
    pub fn id(&self) -> String {
        format!("node-{}", self.number)
    }

    /// Returns `host:port` for a port of this machine.
    #[must_use]
    pub fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.host)
    }

    /// Returns the options for its embedded node: id, address, zone, seeds, disk and the simulated
    /// environment, with the profile `fast` unless a fault chooses another. The application adds
    /// its own options.
    pub fn options(&self) -> Options {
        let mut options = Options::new(self.id(), self.address(HTTP_PORT))
            .environment(self.environment.clone())
            .directory(Arc::clone(&self.directory))
            .profile(self.profile)
            .max_voters(self.shared.log.0)
            .standbys(self.shared.log.1)
            .zone(self.zone.clone())
            .ephemeral(self.shared.platform == Some(Platform::Deployment))
            .check_every_write(true)
            .join_timeout(JOIN_TIMEOUT);
        if !self.may_form && self.shared.seeding.is_none() {
            options = options.bootstrap(false);
        }
        if self.shared.platform.is_some() {
            options = options
                .forget_delay(Platform::FORGET_DELAY)
                .kubernetes(true);
        }
        if let Some(machine) = self.number.checked_rem(self.shared.machines) {
            options = options.machine(format!("machine-{machine}"));
        }
        if let Some(configure) = self.shared.on_etcd {
            options = configure(options, self.network());
        }
        if self.shared.has_lasting_faults {
            // No operator gives up the nodes that stay down.
            options = options.await_replicas(false);
        } else if self.shared.platform == Some(Platform::Deployment) && !self.shared.has_slow_node {
            options = options.await_replicas(true);
        }
        if self.shared.uses_names {
            options = options.advertise(format!("{}:{HTTP_PORT}", name(self.number)));
        }
        if let Some(bytes) = self.shared.memory {
            options = options.memory(bytes);
        }
        if self.older {
            options = options.feature_level(clusterkit_core::level::FLOOR);
        }
        let seeds = match self.lists {
            // The log in etcd names the members, so users give no seeds.
            _ if self.shared.on_etcd.is_some() => Vec::new(),
            _ if self.shared.seeding == Some(Seeding::FirstHasNone) && self.number == 1 => {
                Vec::new()
            }
            SeedLists::OneName => vec![format!("{CLUSTER_NAME}:{HTTP_PORT}")],
            lists => lists.written(&self.seeds, &self.address(HTTP_PORT)),
        };
        for seed in seeds {
            options = options.join(seed);
        }
        // A member needs its join token only once, so the operator removes the token from every
        // second node after it has joined.
        let has_joined = || matches!(self.directory.open("operator"), Ok(Some(_)));
        if let Some(keys) = &self.shared.keys
            && !(self.number.is_multiple_of(2) && has_joined())
        {
            options = options.token(&keys.joining);
        }
        options
    }

    /// Returns whether its pod has the new build, if it belongs to a Deployment.
    #[doc(hidden)]
    pub fn is_upgraded(&self) -> Option<bool> {
        if self.shared.platform == Some(Platform::Deployment) {
            Some(self.shared.upgraded().contains(&self.number))
        } else {
            None
        }
    }

    /// As [`SimClient::is_closing`].
    #[doc(hidden)]
    pub fn is_closing(&self) -> bool {
        self.shared.closing.load(Ordering::Relaxed)
    }

    /// Returns whether the nodes have neither `expect` nor `bootstrap(false)`.
    #[doc(hidden)]
    pub fn has_default_bootstrap(&self) -> bool {
        self.shared.seeding.is_some()
    }

    /// Returns whether the run has a secured cluster.
    #[doc(hidden)]
    pub fn is_secured(&self) -> bool {
        self.shared.keys.is_some()
    }

    /// Returns `hooks`, wrapped in a recorder. The run then checks that the hooks receive every
    /// event at least once and in order for each partition, even after crashes.
    #[must_use]
    pub fn watched<S: Subscriber>(&self, hooks: S) -> impl Subscriber + use<S> {
        Recorded::new(Arc::new(hooks), Arc::clone(&self.recorder))
    }

    /// Returns the number of nodes at the start of the run.
    #[must_use]
    pub fn nodes(&self) -> u32 {
        self.shared.begun_with
    }

    /// Returns the network, clock, randomness and threads of the machine.
    #[must_use]
    pub fn environment(&self) -> Environment {
        self.environment.clone()
    }

    /// Returns the network of the machine.
    #[must_use]
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::clone(&self.environment.network)
    }

    /// Returns the disk of the machine. Unsynced data may be lost in a crash.
    #[must_use]
    pub fn directory(&self) -> Arc<dyn Directory> {
        Arc::clone(&self.directory)
    }

    /// Returns the observer of the run, for hooks and tasks of the process.
    #[must_use]
    pub fn observer(&self) -> Observer {
        Observer {
            who: self.id(),
            shared: Arc::clone(&self.shared),
        }
    }

    /// Returns the virtual time of the simulation, like [`Observer::true_time`].
    #[must_use]
    pub fn true_time(&self) -> Duration {
        self.shared.fabric.now()
    }

    /// Registers the embedded node with the simulator, which checks it from then on and sends the
    /// operator's commands through it. Without this call the run fails with a violation, because
    /// the node never started.
    pub fn started(&self, cluster: &ClusterKit) {
        self.probe.lock().cluster = Some(cluster.clone());
    }

    /// Resolves when the operator stops the process, which should then shut down gracefully.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn stopped(&self) {
        let mut stop = self.probe.stop.subscribe();
        // The sender is never dropped before the probe.
        let _ = stop.wait_for(|stop| *stop).await;
    }
}

/// Access to the true time and the trace, which no real application has. A [`Program`] uses it to
/// record what happens.
#[derive(Clone, Debug)]
pub struct Observer {
    who: String,
    shared: Arc<Shared>,
}

impl Observer {
    /// Returns the virtual time since the start of the run, which no clock of a machine shows.
    #[must_use]
    pub fn true_time(&self) -> Duration {
        self.shared.fabric.now()
    }

    /// Adds a line to the trace of the run.
    pub fn note(&self, text: fmt::Arguments<'_>) {
        self.shared.note(format_args!("{}: {text}", self.who));
    }

    /// Counts a check that the application does not run, as [`OpenChecks::skipped`].
    pub fn skipped(&self, check: fmt::Arguments<'_>) {
        self.shared.note(format_args!("skipped: {check}"));
        self.shared.verdicts().open_checks.skipped += 1;
    }

    /// Counts a check that reached no verdict, as [`OpenChecks::undecided`].
    pub fn undecided(&self, check: fmt::Arguments<'_>) {
        self.note(format_args!("undecided: {check}"));
        self.shared.verdicts().open_checks.undecided += 1;
    }
}

/// One client of a [`Program`]. It has its own machine, which faults do not stop. Faults of the
/// network affect its connections.
#[derive(Debug)]
pub struct SimClient {
    number: u32,
    network: Arc<dyn Network>,
    rng: Rng,
    seeds: Vec<String>,
    shared: Arc<Shared>,
}

impl SimClient {
    pub(super) fn new(
        number: u32,
        host: IpAddr,
        boot: u64,
        rng: Rng,
        seeds: Vec<String>,
        shared: Arc<Shared>,
    ) -> Self {
        let fabric = Arc::clone(&shared.fabric);
        let network = ClientNetwork {
            plain: Arc::new(SimNetwork::new(fabric, host, boot)),
            keys: shared.keys.clone(),
            port: HTTP_PORT,
            seed: keys::seed(&mut rng.split("key")),
        };
        Self {
            number,
            network: Arc::new(network),
            rng,
            seeds,
            shared,
        }
    }

    /// Returns its number, counted from 0.
    #[must_use]
    pub const fn number(&self) -> u32 {
        self.number
    }

    /// Returns the network of its machine, for [`HttpSource::over`] and [`HttpClient::over`].
    ///
    /// [`HttpSource::over`]: clusterkit_client::HttpSource::over
    /// [`HttpClient::over`]: clusterkit_http::client::HttpClient::over
    #[must_use]
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::clone(&self.network)
    }

    /// Returns the address of the service `name` of `node`. If the application has announced no
    /// address for it, returns the node's cluster address.
    #[must_use]
    pub fn service<'a>(&self, node: &'a Node, name: &str) -> &'a str {
        node.service(name).unwrap_or(&node.address)
    }

    /// Returns the addresses of the seeds, from which a client can fetch the topology.
    #[must_use]
    pub fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// Returns its source of randomness.
    pub const fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// Returns the observer of the run.
    #[must_use]
    pub fn observer(&self) -> Observer {
        Observer {
            who: format!("client {}", self.number),
            shared: Arc::clone(&self.shared),
        }
    }

    /// Returns the virtual time of the simulation, like [`Observer::true_time`].
    #[must_use]
    pub fn true_time(&self) -> Duration {
        self.shared.fabric.now()
    }

    /// Returns true if the client must finish its current call and exit.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.shared.closing.load(Ordering::Relaxed)
    }

    /// Returns true if every clock of the run stays within the drift margin that leases tolerate.
    /// Otherwise two processes may hold live tokens of one partition at the same time.
    #[must_use]
    pub fn clocks_are_kept(&self) -> bool {
        self.shared.clocks_are_kept
    }

    /// Returns the number of disks that were lost permanently. Data without a replica elsewhere is
    /// lost with them.
    #[must_use]
    pub fn disks_lost(&self) -> usize {
        self.shared.disks_lost.load(Ordering::Relaxed)
    }

    /// Returns true if the faults may have destroyed every replica of an acknowledged write, or the
    /// Raft quorum, or if an operator has forced such a loss. Otherwise an application that
    /// replicates its data must still have all of it, whatever events the cluster has emitted.
    #[must_use]
    pub fn may_have_lost_data(&self) -> bool {
        let verdicts = self.shared.verdicts();
        verdicts.is_cluster_lost || verdicts.excuses.partitions() > 0
    }

    #[doc(hidden)]
    pub fn faults_add_latency(&self) -> bool {
        self.shared.has_latency
    }

    #[doc(hidden)]
    pub fn faults_fill_disks(&self) -> bool {
        self.shared.has_full_disk
    }

    #[doc(hidden)]
    pub fn faults_destroy_data(&self) -> bool {
        self.shared.destroys_data
    }

    #[doc(hidden)]
    pub fn verdicts(&self) -> MutexGuard<'_, Verdicts> {
        self.shared.verdicts()
    }
}

/// The connection between the world and one process.
#[derive(Debug)]
pub(super) struct Probe {
    state: Mutex<ProbeState>,
    stop: watch::Sender<bool>,
    pub(super) trap: Arc<TaskTrap>,
}

#[derive(Debug, Default)]
struct ProbeState {
    cluster: Option<ClusterKit>,
    end: Option<End>,
}

/// How a process ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The operator stopped it.
    Stopped,
    /// It ended on its own.
    Ended,
    /// It failed with this error.
    Failed(String),
}

impl Default for Probe {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            stop: watch::Sender::new(false),
            trap: Arc::default(),
        }
    }
}

impl Probe {
    fn lock(&self) -> MutexGuard<'_, ProbeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the embedded node, once it has started.
    pub(super) fn cluster(&self) -> Option<ClusterKit> {
        self.lock().cluster.clone()
    }

    /// Returns how the process ended, `None` while it runs.
    pub(super) fn end(&self) -> Option<End> {
        self.lock().end.clone()
    }

    /// Tells the application to shut down, without leaving its cluster.
    pub(super) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Drops the embedded node.
    pub(super) fn clear(&self) {
        let cluster = self.lock().cluster.take();
        drop(cluster);
    }
}

/// Draws node identities from the seed.
#[derive(Debug)]
struct SimEntropy(Mutex<Rng>);

impl Entropy for SimEntropy {
    fn id(&self) -> [u8; 16] {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .bytes16()
    }

    fn seed(&self) -> Option<[u8; 32]> {
        let mut rng = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Some(keys::seed(&mut rng))
    }
}

/// Runs a process of the application until it ends.
pub(super) async fn run(start: Start) {
    let probe = Arc::clone(&start.probe);
    let program = Arc::clone(&start.shared.program);
    let ended = program.node(Process::new(start)).await;
    let stopped = *probe.stop.borrow();
    let mut state = probe.lock();
    state.end = Some(match ended {
        Err(error) => End::Failed(error.to_string()),
        Ok(()) if stopped => End::Stopped,
        Ok(()) => End::Ended,
    });
    let cluster = state.cluster.take();
    drop(state);
    drop(cluster);
}
