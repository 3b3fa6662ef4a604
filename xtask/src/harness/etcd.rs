//! [`Etcd`]: the local etcd of a cluster, with the faults that scenarios inject and the counters
//! that benches read.
//!
//! `tests/etcd_server.rs` runs its processes. Every call but [`Etcd::counters`] blocks.

#[path = "../../../tests/etcd_server.rs"]
mod server;

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clusterkit_http::client::{HttpClient, HttpRequest};

use super::process::installed;
use server::EtcdServer;

const MEMBERS: usize = 3;
/// The settings of `deploy/compose.etcd.yml`.
const FLAGS: [&str; 3] = [
    "--election-timeout=300",
    "--heartbeat-interval=30",
    "--auto-compaction-retention=1h",
];
/// The quota of [`Etcd::start_small`], and the size of each value with which [`Etcd::fill`] exceeds
/// it.
const SMALL_QUOTA_BYTES: usize = 8 << 20;
const FILLER_BYTES: usize = 512 << 10;
const FILLER_KEY: &str = "/filler";

/// A running etcd, which starts with three members. Dropping it ends them, and deletes their data.
pub struct Etcd(EtcdServer);

/// Counters from the metrics of etcd.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// The newest revision of any member.
    pub revision: f64,
    /// The gRPC calls that clients have made to all members.
    pub requests: f64,
}

impl Etcd {
    /// Returns an error that says how to install etcd, unless it is on PATH.
    pub fn check_installed() -> anyhow::Result<()> {
        let mut programs = ["etcd", "etcdctl"].into_iter();
        programs.try_for_each(|program| installed(program, "etcd-server etcd-client").map(drop))
    }

    /// Starts the members, and waits until they are ready.
    pub fn start() -> anyhow::Result<Self> {
        Ok(Self(EtcdServer::start(MEMBERS, &FLAGS)?))
    }

    /// Starts an etcd with its own default timeouts.
    pub fn start_with_defaults() -> anyhow::Result<Self> {
        Ok(Self(EtcdServer::start(MEMBERS, &[])?))
    }

    /// Starts an etcd with a quota that [`Self::fill`] reaches quickly.
    pub fn start_small() -> anyhow::Result<Self> {
        let quota = format!("--quota-backend-bytes={SMALL_QUOTA_BYTES}");
        let flags = [&FLAGS[..], &[&quota]].concat();
        Ok(Self(EtcdServer::start(MEMBERS, &flags)?))
    }

    /// Returns the client URLs, separated by commas.
    pub fn urls(&self) -> String {
        self.0.endpoints()
    }

    /// Returns the client ports, on 127.0.0.1.
    pub(super) fn ports(&self) -> Vec<u16> {
        (0..self.0.size())
            .map(|member| self.0.port(member))
            .collect()
    }

    fn addresses(&self) -> Vec<String> {
        let ports = self.ports().into_iter();
        ports.map(|port| format!("127.0.0.1:{port}")).collect()
    }

    /// Returns the client addresses of the leader and of the other members.
    pub fn leader_and_followers(&self) -> anyhow::Result<(String, Vec<String>)> {
        let mut addresses = self.addresses();
        Ok((addresses.remove(self.0.leader()?), addresses))
    }

    /// Returns the process ids of the running members.
    pub fn pids(&self) -> Vec<u32> {
        (0..self.0.size())
            .filter_map(|member| self.0.pid(member))
            .collect()
    }

    /// Copies the logs of the members to `directory`.
    pub(super) fn copy_logs(&self, directory: &Path) {
        for member in 0..self.0.size() {
            let copy = directory.join(format!("etcd-{member}.txt"));
            // An error here is ignored, because the failure for which the logs are kept matters
            // more.
            let _ = std::fs::copy(self.0.log(member), copy);
        }
    }

    /// Kills the leader with SIGKILL.
    pub fn kill_leader(&mut self) -> anyhow::Result<()> {
        let leader = self.0.leader()?;
        self.0.kill(leader);
        Ok(())
    }

    /// Kills the member with this client address with SIGKILL.
    pub fn kill(&mut self, address: &str) -> anyhow::Result<()> {
        let member = self
            .addresses()
            .iter()
            .position(|candidate| candidate == address);
        self.0
            .kill(member.with_context(|| format!("etcd has no member at {address}"))?);
        Ok(())
    }

    /// Kills every member with SIGKILL.
    pub fn kill_all(&mut self) {
        (0..self.0.size()).for_each(|member| self.0.kill(member));
    }

    /// Starts the killed members on their data, and waits until they are ready.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        Ok(self.0.restart_all()?)
    }

    /// Pauses every member with SIGSTOP.
    pub fn pause(&mut self) -> anyhow::Result<()> {
        Ok((0..self.0.size()).try_for_each(|member| self.0.pause(member))?)
    }

    /// Continues every member with SIGCONT.
    pub fn resume(&mut self) -> anyhow::Result<()> {
        Ok((0..self.0.size()).try_for_each(|member| self.0.resume(member))?)
    }

    /// Writes until etcd raises its alarm `NOSPACE`.
    pub fn fill(&self) -> anyhow::Result<()> {
        let filler = vec![b'x'; FILLER_BYTES];
        for _ in 0..4 * SMALL_QUOTA_BYTES / FILLER_BYTES {
            let is_refused = self.0.put(FILLER_KEY, &filler).is_err();
            if is_refused && self.0.etcdctl(&["alarm", "list"])?.contains("NOSPACE") {
                return Ok(());
            }
        }
        bail!("etcd is not full after four times {SMALL_QUOTA_BYTES} bytes");
    }

    /// Undoes [`Self::fill`], as an operator does: compacts, defragments and clears the alarm.
    pub fn free(&self) -> anyhow::Result<()> {
        self.0.compact()?;
        self.0.etcdctl(&["defrag"])?;
        self.0.etcdctl(&["alarm", "disarm"])?;
        Ok(())
    }

    /// Saves a backup, and returns its file.
    pub fn back_up(&self) -> anyhow::Result<PathBuf> {
        Ok(self.0.snapshot()?)
    }

    /// Kills the members, and starts them on the data of `backup`.
    pub fn restore(&mut self, backup: &Path) -> anyhow::Result<()> {
        Ok(self.0.restore(backup)?)
    }

    /// Continues as a single member with etcd's default cluster id. An etcd that is restored on
    /// other ports can have the same id.
    pub fn use_default_id(&mut self) -> anyhow::Result<()> {
        Ok(self.0.restore_with_default_id(&self.back_up()?)?)
    }

    /// Enables authentication, with a `user` that may use only the keys of ClusterKit.
    pub fn require_password(&mut self, user: &str, password: &str) -> anyhow::Result<()> {
        self.0
            .add_user(user, password, "readwrite", "/clusterkit/")?;
        Ok(self.0.enable_auth()?)
    }

    /// Changes the password of `user`, which ends its sessions.
    pub fn change_password(&self, user: &str, password: &str) -> anyhow::Result<()> {
        let change = ["user", "passwd", "--interactive=false", user];
        let line = format!("{password}\n");
        self.0.etcdctl_with_input(&change, line.as_bytes())?;
        Ok(())
    }

    /// Reads the counters of all members.
    pub async fn counters(&self) -> anyhow::Result<Counters> {
        let http = HttpClient::default();
        let mut counters = Counters::default();
        for address in self.addresses() {
            let response = http.send(&address, HttpRequest::get("/metrics")).await?;
            let response = response.require_success(&address)?;
            let metrics = String::from_utf8_lossy(response.body());
            let revision = sum(&metrics, "etcd_debugging_mvcc_current_revision")?;
            counters.revision = counters.revision.max(revision);
            counters.requests += sum(&metrics, "grpc_server_started_total")?;
        }
        Ok(counters)
    }
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Etcd").field(&self.urls()).finish()
    }
}

/// Adds up all series of the metric `name`, in the text format of Prometheus.
fn sum(metrics: &str, name: &str) -> anyhow::Result<f64> {
    let series = metrics.lines().filter_map(|line| line.strip_prefix(name));
    let series = series.filter(|rest| rest.starts_with([' ', '{']));
    let values = series.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok());
    let total = values.reduce(|total, value| total + value);
    total.with_context(|| format!("etcd has no metric {name}"))
}
