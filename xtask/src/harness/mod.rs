//! [`Cluster`]: `kv` processes on this machine, which can be started, killed, paused, restarted and
//! observed. They can also run another application that reads the environment variables of `kv`.
//!
//! [`Cluster`] owns every process that it starts and kills all of them when it is dropped. So an
//! error, a panic or Ctrl-C leaves no process behind. If `setpriv` is installed, the kernel kills
//! them even when xtask is killed. `convergence` checks the views of the nodes, and `kv` reads and
//! writes records.

mod browser;
mod build;
mod burners;
mod containers;
mod disk;
mod etcd;
mod hiqlite;
mod log_lines;
mod movement;
mod net;
mod nginx;
mod node_args;
mod observe;
mod old_builds;
mod operator;
mod ports;
mod process;
mod prometheus;
mod python;
mod secured;
mod service_proxy;
mod shutdown;
mod systemd;
mod valkey;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use clusterkit_base::clock::Stopwatch;
use clusterkit_http::client::HttpClient;
use tempfile::TempDir;

pub use browser::Browser;
pub use build::{ProgramArgs, build_example, build_small};
pub use burners::Burners;
pub use containers::Containers;
pub use etcd::Etcd;
pub use hiqlite::{build_hiqlite, hiqlite_rates};
pub use log_lines::Line;
use log_lines::LineCollector;
pub use movement::{Mark, Movement};
use net::Endpoint;
pub use net::{Network, NetworkArg};
pub use nginx::Nginx;
pub use node_args::{ControlPlane, NodeArgs, PeerTransport, Profile, Store};
#[cfg(test)]
pub use observe::NodeRow;
pub use observe::{PartitionRow, View};
pub use old_builds::{
    Builds, FORMAT_1_RELEASE, PREVIOUS_RELEASE, build_released_kv, check_history, check_out,
};
use ports::Ports;
pub use process::installed;
use process::{Process, SpawnOptions};
pub use prometheus::Prometheus;
pub use python::PythonServer;
pub use secured::build_key_eraser;
use service_proxy::ServiceProxy;
pub use systemd::SystemdContainer;
use tokio::sync::mpsc::Receiver;
pub use valkey::{Valkey, resp, valkey_command};

use crate::skipped::Skipped;

/// Interval between two checks of a condition.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// The interval between two checks once [`POLL_CLOSELY`] has passed. It is longer, because checks
/// also cost the cluster time.
const POLL_LATER_EVERY: Duration = Duration::from_millis(100);
/// Time for which a condition is checked at the short interval.
const POLL_CLOSELY: Duration = Duration::from_secs(2);

/// Log filter with which `kv` logs the calls of its hooks.
pub const HOOK_LOG_FILTER: &str = "info,openraft=warn,kv=debug";

/// One member of a [`Cluster`], running or not.
#[derive(Debug)]
pub struct Member {
    /// The node's id.
    pub id: String,
    /// The port of the node's HTTP address.
    pub http_port: u16,
    /// The port of the key-value service.
    pub kv_port: u16,
    /// The node id that its process uses. The clone of a node uses the id of the original.
    node_id: String,
    endpoint: Endpoint,
    seeds: Vec<String>,
    control_plane: ControlPlane,
    peer_transport: PeerTransport,
    /// Further options of its application, as environment variables.
    options: BTreeMap<&'static str, String>,
    /// The proxy in front of its key-value service, if the other nodes use one.
    service_proxy: Option<ServiceProxy>,
    data: PathBuf,
    log: PathBuf,
    process: Option<Process>,
    paused: bool,
}

impl Member {
    /// Returns the node's HTTP address.
    pub fn address(&self) -> String {
        format!("{}:{}", self.endpoint.host, self.http_port)
    }

    /// Returns the address of the node's key-value service.
    pub fn kv_address(&self) -> String {
        format!("{}:{}", self.endpoint.host, self.kv_port)
    }

    /// Returns the process id while the process runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// Returns every partition for which the hook of this node was called. `kv` must have been
    /// started with the log filter [`HOOK_LOG_FILTER`].
    pub fn partitions_with_hooks(&self) -> anyhow::Result<BTreeSet<usize>> {
        let log = self.read_log()?;
        let partitions = log.lines().filter_map(|line| {
            let (_, value) = line.split_once(" hook partition=")?;
            value.split(' ').next()?.parse().ok()
        });
        Ok(partitions.collect())
    }

    /// Returns the output of all processes that have run as this member.
    pub fn read_log(&self) -> anyhow::Result<String> {
        let log = std::fs::read_to_string(&self.log);
        log.with_context(|| format!("cannot read {}", self.log.display()))
    }

    /// Returns the binary that the process runs, as the kernel reports it.
    pub fn program(&self) -> anyhow::Result<PathBuf> {
        let pid = self.pid();
        let pid = pid.with_context(|| format!("{} is not running", self.id))?;
        let program = std::fs::read_link(format!("/proc/{pid}/exe"));
        program.with_context(|| format!("cannot read the program of {}", self.id))
    }

    /// Returns true if the process runs and is not paused.
    pub fn is_up(&self) -> bool {
        self.process.is_some() && !self.paused
    }
}

/// The processes of one cluster with their directories and logs.
#[derive(Debug)]
pub struct Cluster {
    binary: PathBuf,
    /// The command-line arguments of the binary.
    args: Vec<String>,
    directory: Directory,
    node_args: NodeArgs,
    members: BTreeMap<String, Member>,
    etcd: Option<Etcd>,
    http: HttpClient,
    /// Whether `http` authenticates its requests.
    is_secured: bool,
    collector: Option<LineCollector>,
    network: Option<Network>,
    /// Whether all members listen on the same ports. This needs a network with one host per member.
    same_ports: bool,
    ports: Ports,
    /// Every cluster id that a member has shown, with the first member that showed it.
    clusters: Mutex<BTreeMap<String, String>>,
}

#[derive(Debug)]
enum Directory {
    Temporary(TempDir),
    Kept(PathBuf),
}

impl Cluster {
    /// Prepares a cluster of processes of `binary` in a new temporary directory, and starts its
    /// etcd if it needs one.
    pub fn new(binary: &Path, node_args: NodeArgs) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("clusterkit-")
            .tempdir()
            .context("cannot create a temporary directory")?;
        let on_etcd = node_args.control_plane == ControlPlane::Etcd;
        Ok(Self {
            etcd: on_etcd.then(Etcd::start).transpose()?,
            binary: binary.to_owned(),
            args: node_args.args().map(str::to_owned).to_vec(),
            directory: Directory::Temporary(directory),
            node_args,
            members: BTreeMap::new(),
            http: HttpClient::default(),
            is_secured: false,
            collector: None,
            network: None,
            same_ports: false,
            ports: Ports::default(),
            clusters: Mutex::default(),
        })
    }

    /// Returns the binary that the nodes run.
    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// Lets the nodes that are started from now on run `binary`, without command-line arguments.
    pub fn run_program(&mut self, binary: &Path) {
        self.binary = binary.to_owned();
        self.args.clear();
    }

    /// Starts nodes with the shell command `script` from now on, in which `$0` is the binary.
    pub fn run_script(&mut self, script: &str) {
        let binary = std::mem::replace(&mut self.binary, PathBuf::from("sh"));
        self.args = vec!["-c".into(), script.into(), binary.display().to_string()];
    }

    /// Starts nodes as children of `clusterkit run` from now on. `cli` is the path of that command.
    pub fn run_under(&mut self, cli: &Path) -> anyhow::Result<()> {
        if !process::has_setpriv() {
            let reason = "setpriv is missing: without it, a node could outlive its parent";
            bail!(Skipped(reason.to_owned()));
        }
        let binary = std::mem::replace(&mut self.binary, cli.to_owned());
        let binary = binary.to_string_lossy();
        let words = [&["run", "--"][..], &process::DIE_WITH_PARENT, &[&binary]].concat();
        self.args.splice(..0, words.into_iter().map(str::to_owned));
        Ok(())
    }

    /// Connects the members that are added from now on to `network`.
    pub fn connect(&mut self, mut network: Network) -> anyhow::Result<()> {
        if let Some(etcd) = &self.etcd {
            network.add_etcd(&etcd.ports())?;
        }
        self.network = Some(network);
        Ok(())
    }

    /// Returns the etcd of the cluster.
    pub fn etcd(&self) -> anyhow::Result<&Etcd> {
        self.etcd.as_ref().context("the cluster runs on Raft")
    }

    /// Returns the etcd of the cluster, to inject a fault.
    pub fn etcd_mut(&mut self) -> anyhow::Result<&mut Etcd> {
        self.etcd.as_mut().context("the cluster runs on Raft")
    }

    /// Returns the URLs at which the nodes reach etcd.
    fn etcd_urls(&self) -> anyhow::Result<String> {
        let host = self.network.as_ref().and_then(Network::etcd_host);
        let urls = self.etcd()?.urls();
        Ok(urls.replace("127.0.0.1", host.unwrap_or("127.0.0.1")))
    }

    /// Gives the members that are added from now on the same ports, each on its own host.
    pub fn share_ports(&mut self) {
        self.same_ports = true;
    }

    /// Returns the network between the members.
    pub fn network(&self) -> anyhow::Result<&Network> {
        let network = self.network.as_ref();
        network.context("the nodes share the network of this machine")
    }

    /// Returns the output lines of nodes that are started from now on. Each has the time on `watch`
    /// at which it was read.
    pub fn listen(&mut self, watch: Stopwatch) -> Receiver<Line> {
        let (collector, lines) = LineCollector::start(watch);
        self.collector = Some(collector);
        lines
    }

    /// Returns the directory with the data and the logs.
    pub fn directory(&self) -> &Path {
        match &self.directory {
            Directory::Temporary(directory) => directory.path(),
            Directory::Kept(path) => path,
        }
    }

    /// Keeps the data and the logs when the cluster is dropped, and returns their directory.
    pub fn keep_directory(&mut self) -> PathBuf {
        let path = self.directory().to_owned();
        let before = std::mem::replace(&mut self.directory, Directory::Kept(path.clone()));
        if let Directory::Temporary(directory) = before {
            let _ = directory.keep();
        }
        if let Some(etcd) = &self.etcd {
            etcd.copy_logs(&path);
        }
        path
    }

    /// Adds a member with its own ports, without starting it.
    pub fn add(&mut self, id: &str) -> anyhow::Result<()> {
        let home = self.directory().join(id);
        let first = self.members.values().next().filter(|_| self.same_ports);
        let (http_port, kv_port) = match first {
            Some(first) => (first.http_port, first.kv_port),
            None => (self.ports.reserve()?, self.ports.reserve()?),
        };
        let endpoint = match &mut self.network {
            Some(network) => network.add(id, [http_port, kv_port])?,
            None => Endpoint::default(),
        };
        let member = Member {
            id: id.to_owned(),
            http_port,
            kv_port,
            node_id: id.to_owned(),
            endpoint,
            seeds: Vec::new(),
            control_plane: self.node_args.control_plane,
            peer_transport: self.node_args.peer_transport,
            options: BTreeMap::new(),
            service_proxy: None,
            data: home.join("data"),
            log: home.join("log.txt"),
            process: None,
            paused: false,
        };
        std::fs::create_dir_all(&home)
            .with_context(|| format!("cannot create {}", home.display()))?;
        self.members.insert(id.to_owned(), member);
        Ok(())
    }

    /// Starts the process of `id` with these seeds. Without seeds it bootstraps a cluster. On etcd,
    /// the seeds are not passed to it.
    pub fn start(&mut self, id: &str, seeds: &[String]) -> anyhow::Result<()> {
        let binary = self.binary.clone();
        let args = self.args.clone();
        let partitions = self.node_args.partitions;
        let collector = self.collector.clone();
        let on_etcd = self.member(id)?.control_plane == ControlPlane::Etcd;
        let etcd = on_etcd.then(|| self.etcd_urls()).transpose()?;
        let member = self.member_mut(id)?;
        if member.process.is_some() {
            bail!("{id} is already running");
        }
        member.seeds = seeds.to_vec();
        let mut env = vec![
            ("NODE_ID", member.node_id.clone()),
            (
                "HTTP_ADDR",
                format!("{}:{}", member.endpoint.listen, member.http_port),
            ),
            ("KV_PORT", member.kv_port.to_string()),
            ("DATA_DIR", member.data.display().to_string()),
        ];
        if !member.endpoint.listen.starts_with("127.") {
            // The test network has no untrusted hosts.
            env.push(("INSECURE_NETWORK", String::from("true")));
        }
        if member.endpoint.listen != member.endpoint.host {
            env.push(("ADVERTISE_ADDR", member.address()));
            env.push(("KV_ADVERTISE_ADDR", member.kv_address()));
        }
        if let Some(urls) = etcd {
            env.push(("CLUSTERKIT_ETCD", urls));
            // The sample data directories of the releases use the default cluster name.
            env.push((
                "CLUSTERKIT_CLUSTER_NAME",
                String::from("clusterkit-cluster"),
            ));
        } else if !member.seeds.is_empty() {
            env.push(("JOIN_ADDR", member.seeds.join(",")));
        }
        if member.peer_transport == PeerTransport::Grpc {
            env.push(("CLUSTERKIT_PEER_TRANSPORT", String::from("grpc")));
        }
        if let Some(partitions) = partitions {
            env.push(("CLUSTERKIT_PARTITIONS", partitions.to_string()));
        }
        let line_sender = collector.map(|collector| collector.line_sender(id));
        if line_sender.is_some() {
            env.push(("RUST_LOG", HOOK_LOG_FILTER.into()));
        }
        // Later variables replace earlier ones.
        env.extend(
            member
                .options
                .iter()
                .map(|(name, value)| (*name, value.clone())),
        );
        let options = SpawnOptions {
            args: &Vec::from_iter(args.iter().map(String::as_str)),
            env: &env,
            log: &member.log,
            namespace: member.endpoint.namespace.as_deref(),
            line_sender,
        };
        let process = Process::start(&binary, options)?;
        let pid = process.pid();
        member.process = Some(process);
        member.paused = false;
        if let Some(network) = &self.network {
            network.runs_as(id, pid);
        }
        Ok(())
    }

    /// Sets an environment variable for every start of `id` from now on.
    pub fn set_option(
        &mut self,
        id: &str,
        name: &'static str,
        value: impl Into<String>,
    ) -> anyhow::Result<()> {
        let member = self.member_mut(id)?;
        member.options.insert(name, value.into());
        Ok(())
    }

    /// Sets variables for the next start of every node.
    pub fn set_for_all(&mut self, options: &[(&'static str, &str)]) -> anyhow::Result<()> {
        for id in Vec::from_iter(self.members().map(|member| member.id.clone())) {
            for &(name, value) in options {
                self.set_option(&id, name, value)?;
            }
        }
        Ok(())
    }

    /// Sets the control plane of `id` for its next start.
    pub fn set_control_plane(
        &mut self,
        id: &str,
        control_plane: ControlPlane,
    ) -> anyhow::Result<()> {
        self.member_mut(id)?.control_plane = control_plane;
        Ok(())
    }

    /// Sets the peer transport of `id` for its next start.
    pub fn set_peer_transport(
        &mut self,
        id: &str,
        peer_transport: PeerTransport,
    ) -> anyhow::Result<()> {
        self.member_mut(id)?.peer_transport = peer_transport;
        Ok(())
    }

    /// Sets the seeds of `id` for its next start.
    pub fn set_seeds(&mut self, id: &str, seeds: &[String]) -> anyhow::Result<()> {
        self.member_mut(id)?.seeds = seeds.to_vec();
        Ok(())
    }

    /// Starts `id` with its current seeds.
    pub fn restart(&mut self, id: &str) -> anyhow::Result<()> {
        let seeds = self.member(id)?.seeds.clone();
        self.start(id, &seeds)
    }

    /// Pauses the process of `id` with SIGSTOP.
    pub fn pause(&mut self, id: &str) -> anyhow::Result<()> {
        let member = self.member_mut(id)?;
        member
            .process
            .as_ref()
            .with_context(|| format!("{id} is not running"))?
            .pause()?;
        member.paused = true;
        Ok(())
    }

    /// Continues a paused process with SIGCONT.
    pub fn resume(&mut self, id: &str) -> anyhow::Result<()> {
        let member = self.member_mut(id)?;
        member
            .process
            .as_ref()
            .with_context(|| format!("{id} is not running"))?
            .resume()?;
        member.paused = false;
        Ok(())
    }

    /// Gives `id` new ports for its next start.
    pub fn readdress(&mut self, id: &str) -> anyhow::Result<()> {
        self.stopped_member(id, "its address cannot change")?;
        let http_port = self.ports.reserve()?;
        let kv_port = self.ports.reserve()?;
        let member = self.member_mut(id)?;
        member.http_port = http_port;
        member.kv_port = kv_port;
        Ok(())
    }

    /// Gives every member the ports of another member for its next start.
    pub fn swap_addresses(&mut self) -> anyhow::Result<()> {
        let ids: Vec<String> = self.members.keys().cloned().collect();
        for id in &ids {
            self.stopped_member(id, "its address cannot change")?;
        }
        let members = self.members.values();
        let mut ports: Vec<(u16, u16)> = members
            .map(|member| (member.http_port, member.kv_port))
            .collect();
        ports.rotate_left(1);
        for (member, ports) in self.members.values_mut().zip(ports) {
            (member.http_port, member.kv_port) = ports;
        }
        Ok(())
    }

    /// Returns the member `id`.
    pub fn member(&self, id: &str) -> anyhow::Result<&Member> {
        self.members
            .get(id)
            .with_context(|| format!("the cluster has no member {id}"))
    }

    fn member_mut(&mut self, id: &str) -> anyhow::Result<&mut Member> {
        self.members
            .get_mut(id)
            .with_context(|| format!("the cluster has no member {id}"))
    }

    /// Returns every member by id, running or not.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the ids of the members that run and are not paused.
    pub fn up(&self) -> Vec<String> {
        self.members
            .values()
            .filter(|member| member.is_up())
            .map(|m| m.id.clone())
            .collect()
    }

    /// Returns the process ids of the running members.
    pub fn pids(&self) -> Vec<u32> {
        self.members().filter_map(Member::pid).collect()
    }

    /// Returns the HTTP addresses of the members that run and are not paused.
    pub fn seeds(&self) -> Vec<String> {
        self.members
            .values()
            .filter(|member| member.is_up())
            .map(Member::address)
            .collect()
    }

    /// Returns an error with the tail of the log if a process has exited unexpectedly.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        for member in self.members.values_mut() {
            let Some(process) = &mut member.process else {
                continue;
            };
            if let Some(status) = process.ended()? {
                member.process = None;
                let tail = log_tail(&member.log, 12);
                bail!(
                    "{} exited unexpectedly ({status}); the tail of its log:\n{tail}",
                    member.id
                );
            }
        }
        Ok(())
    }

    /// Returns an error if the members have shown more than one cluster.
    pub fn check_one_cluster(&self) -> anyhow::Result<()> {
        let clusters = self.clusters.lock().unwrap_or_else(PoisonError::into_inner);
        if clusters.len() > 1 {
            bail!(
                "the nodes have formed a second cluster; each cluster with a node that showed it: \
                 {clusters:?}"
            );
        }
        Ok(())
    }

    /// Returns an error if a process has panicked, even if it continued.
    pub fn check_no_panic(&self) -> anyhow::Result<()> {
        for member in self.members.values() {
            let log = std::fs::read(&member.log).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
                bail!("{} panicked: {line}", member.id);
            }
        }
        Ok(())
    }

    /// Polls `condition` until it returns `Ok`, for at most `timeout`. Returns the time taken, or
    /// the error of the last poll.
    pub async fn wait_until<F>(
        &mut self,
        what: &str,
        timeout: Duration,
        mut condition: F,
    ) -> anyhow::Result<Duration>
    where
        F: AsyncFnMut(&Self) -> anyhow::Result<()>,
    {
        let watch = Stopwatch::start();
        loop {
            self.check_alive()?;
            self.check_one_cluster()?;
            let missing = match condition(self).await {
                Ok(()) => return Ok(watch.elapsed()),
                Err(missing) => missing,
            };
            if watch.elapsed() > timeout {
                return Err(missing).with_context(|| format!("waited {timeout:?} for {what}"));
            }
            let is_close = watch.elapsed() < POLL_CLOSELY;
            tokio::time::sleep(if is_close {
                POLL_EVERY
            } else {
                POLL_LATER_EVERY
            })
            .await;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Kills all processes before waiting for any, so that none reacts to the death of another.
        for member in self.members.values_mut() {
            if let Some(process) = &mut member.process {
                process.kill();
            }
        }
        self.members.clear();
    }
}

/// Returns the last `lines` lines of a log.
pub fn log_tail(log: &Path, lines: usize) -> String {
    let content = std::fs::read(log).unwrap_or_default();
    let content = String::from_utf8_lossy(&content);
    let all: Vec<&str> = content.lines().collect();
    let from = all.len().saturating_sub(lines);
    all[from..]
        .iter()
        .map(|line| format!("  | {line}"))
        .collect::<Vec<_>>()
        .join("\n")
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
