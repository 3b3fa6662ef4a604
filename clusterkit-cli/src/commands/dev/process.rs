//! [`Node`]: a process of the application, with its options in the environment and its output in a
//! file.

use std::fs::OpenOptions;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use clusterkit_base::input::escaped;
use console::style;
use tokio::process::Command;
use tokio::time::sleep;

use super::os::{ProcessGroup, describe, report_death};
use super::tracebacks::Tracebacks;
use crate::failure::Failure;
use crate::output::note;

/// The options that identify a node, which `dev` controls. All other options may come from the
/// user's environment.
const FIXED: [&str; 10] = [
    "ADVERTISE_ADDR",
    "BOOTSTRAP",
    "DATA_DIR",
    "EXPECT",
    "HTTP_ADDR",
    "HTTP_PORT",
    "JOIN_ADDR",
    "NODE_ID",
    "NODE_NAME",
    "RAFT_ADDR",
];

/// Makes replicas that diverge fail at the first call. The user may turn it off, for example for a
/// benchmark.
const CHECK_EVERY_WRITE: &str = "CLUSTERKIT_CHECK_EVERY_WRITE";

/// The settings of a node, which stay the same across restarts.
#[derive(Debug)]
pub(super) struct NodeConfig {
    pub(super) number: u16,
    pub(super) port: u16,
    pub(super) app_port: u16,
    pub(super) directory: PathBuf,
    pub(super) log: PathBuf,
    pub(super) zone: Option<String>,
    pub(super) seeds: String,
    /// The number of nodes with which the cluster starts.
    pub(super) expected: u16,
    /// The prefix of the cluster's keys, if it runs on etcd and the user has chosen none.
    pub(super) etcd_prefix: Option<String>,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) config: NodeConfig,
    /// The processes of the last start.
    group: ProcessGroup,
    /// The process id of the group's leader, until its exit has been handled.
    pid: Option<u32>,
    tracebacks: Tracebacks,
}

/// The interval and the maximum number of the polls of the process group after its leader has
/// exited.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
const GROUP_POLLS_MAX: usize = 250;

impl Node {
    pub(super) fn start(config: NodeConfig, program: &[String]) -> Result<Self, Failure> {
        let tracebacks = Tracebacks::from_end_of(&config.log);
        let mut group = spawn(&config, program)?;
        Ok(Self {
            pid: group.leader().id(),
            group,
            config,
            tracebacks,
        })
    }

    pub(super) fn id(&self) -> String {
        format!("node-{}", self.config.number)
    }

    pub(super) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.config.port)
    }

    /// Returns the id of the process, `None` if it does not run.
    pub(super) const fn pid(&self) -> Option<u32> {
        self.pid
    }

    pub(super) fn restart(&mut self, program: &[String]) -> Result<(), Failure> {
        if self.pid.is_some() {
            return Err(Failure::Refused(format!(
                "{} is already running",
                self.id()
            )));
        }
        // Kill any processes that the previous start has left behind.
        self.group.kill();
        self.group = spawn(&self.config, program)?;
        self.pid = self.group.leader().id();
        note(format!(
            "{} starts, pid {}",
            self.id(),
            self.pid().unwrap_or_default()
        ));
        Ok(())
    }

    /// Kills the process, as a crash would. Does nothing if it does not run.
    pub(super) async fn kill(&mut self) {
        self.group.kill();
        if self.pid.take().is_some() {
            // The process has already exited or is about to, so this wait is short.
            let _ = self.group.leader().wait().await;
            report_death(&self.config.directory).await;
            note(format!("{} is killed", self.id()));
        }
    }

    /// Waits until the process has exited on its own. [`Self::take_exit`] then has the status.
    pub(super) async fn exited(&mut self) {
        if self.pid.is_none() || self.group.leader().wait().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the exit status, once, if the process has exited on its own.
    pub(super) async fn take_exit(&mut self) -> Option<String> {
        self.pid?;
        let status = self.group.leader().try_wait().ok().flatten()?;
        self.pid = None;
        // On Unix, this forgets the id of the process group, which the system may reuse.
        self.group.has_exited();
        report_death(&self.config.directory).await;
        Some(describe(status))
    }

    /// Asks the process group to shut down gracefully.
    pub(super) fn terminate(&mut self) {
        self.group.terminate();
    }

    /// Waits until the whole process group has exited.
    pub(super) async fn wait_for_exit(&mut self) {
        let _ = self.group.leader().wait().await;
        self.pid = None;
        for _ in 0..GROUP_POLLS_MAX {
            if self.group.has_exited() {
                return;
            }
            sleep(GROUP_POLL_INTERVAL).await;
        }
        self.group.kill();
    }

    /// Prints the tracebacks that the application has logged since the last call.
    pub(super) fn print_tracebacks(&mut self) {
        for line in self.tracebacks.poll(&self.config.log) {
            note(format!("{} | {}", style(self.id()).red(), printable(&line)));
        }
    }

    pub(super) fn last_lines(&self, count: usize) -> String {
        let text = std::fs::read(&self.config.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(count)..];
        let last: Vec<String> = last
            .iter()
            .map(|line| format!("  {}", printable(line)))
            .collect();
        last.join("\n")
    }
}

/// Escapes a line of a log, which can contain text from requests.
fn printable(line: &str) -> String {
    escaped(&line.replace('\t', "    "))
}

fn spawn(config: &NodeConfig, program: &[String]) -> Result<ProcessGroup, Failure> {
    let (name, args) = program
        .split_first()
        .ok_or_else(|| Failure::Usage(String::from("give the program after `--`")))?;
    let log = std::fs::create_dir_all(&config.directory).and_then(|()| {
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(&config.log)
    });
    let logs = log.and_then(|log| Ok((log.try_clone()?, log)));
    let (output, errors) = logs.map_err(|error| {
        Failure::Refused(format!("cannot write {}: {error}", config.log.display()))
    })?;
    let mut command = Command::new(name);
    for fixed in FIXED {
        // The prefixed variables of the user's shell would take precedence.
        command
            .env_remove(fixed)
            .env_remove(format!("CLUSTERKIT_{fixed}"));
    }
    command
        .args(args)
        .env("NODE_ID", format!("node-{}", config.number))
        .env("HTTP_ADDR", format!("127.0.0.1:{}", config.port))
        .env("JOIN_ADDR", &config.seeds)
        .env("EXPECT", config.expected.to_string())
        .env("DATA_DIR", &config.directory)
        .env("PORT", config.app_port.to_string())
        .env("NO_COLOR", "1")
        // Without backtraces, an error takes one line. A panic still shows its location.
        .env("RUST_LIB_BACKTRACE", "0")
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors);
    if std::env::var_os(CHECK_EVERY_WRITE).is_none() {
        command.env(CHECK_EVERY_WRITE, "true");
    }
    if let Some(zone) = &config.zone {
        command.env("ZONE", zone);
    }
    if let Some(prefix) = &config.etcd_prefix {
        command.env("CLUSTERKIT_ETCD_PREFIX", prefix);
    }
    ProcessGroup::spawn(command)
        .map_err(|error| Failure::Refused(format!("cannot start {name}: {error}")))
}
