//! [`Node`]: a process of the application, with its options in the environment and its output in a file.

use std::fs::OpenOptions;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use clusterkit_http::input::escaped;
use console::style;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::tracebacks::Tracebacks;
use crate::commands::death;
use crate::failure::Failure;
use crate::output::note;

/// The options that say which node a process is. The others may come from the environment of the user.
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
    child: Option<Child>,
    /// The process group: a wrapper script may exit before the application does.
    group: Option<Pid>,
    tracebacks: Tracebacks,
}

/// How often, and how many times, the process group is polled after its leader has exited.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
const GROUP_POLLS_MAX: usize = 250;

impl Node {
    pub(super) fn start(config: NodeConfig, program: &[String]) -> Result<Self, Failure> {
        let mut node = Self {
            tracebacks: Tracebacks::from_end_of(&config.log),
            config,
            child: None,
            group: None,
        };
        node.spawn(program)?;
        Ok(node)
    }

    fn spawn(&mut self, program: &[String]) -> Result<(), Failure> {
        // What the last process may have left behind.
        self.signal(Signal::SIGKILL);
        let child = spawn(&self.config, program)?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        self.group = pid.map(Pid::from_raw);
        self.child = Some(child);
        Ok(())
    }

    pub(super) fn id(&self) -> String {
        format!("node-{}", self.config.number)
    }

    pub(super) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.config.port)
    }

    /// Returns the id of the process, `None` if it does not run.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref()?.id()
    }

    pub(super) fn restart(&mut self, program: &[String]) -> Result<(), Failure> {
        if self.child.is_some() {
            return Err(Failure::Refused(format!(
                "{} is already running",
                self.id()
            )));
        }
        self.spawn(program)?;
        note(format!(
            "{} starts, pid {}",
            self.id(),
            self.pid().unwrap_or_default()
        ));
        Ok(())
    }

    /// Kills the process, as a crash would. Does nothing if it does not run.
    pub(super) async fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        self.group = None;
        if let Some(mut child) = self.child.take() {
            // It has ended, or ends now.
            let _ = child.wait().await;
            death::report(&self.config.directory).await;
            note(format!("{} is killed", self.id()));
        }
    }

    /// Returns the exit status, once, if the process has exited on its own.
    pub(super) async fn take_exit(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        self.child = None;
        self.forget_exited_group();
        death::report(&self.config.directory).await;
        Some(describe(status))
    }

    /// Sends `signal` to the process group.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(group) = self.group {
            // It fails if all of them have ended.
            let _ = killpg(group, signal);
        }
    }

    /// The id of a process group that has exited may be reused.
    fn forget_exited_group(&mut self) {
        self.group = self.group.filter(|group| killpg(*group, None).is_ok());
    }

    /// Waits until the whole process group has exited.
    pub(super) async fn wait_for_exit(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.wait().await;
            self.child = None;
        }
        for _ in 0..GROUP_POLLS_MAX {
            self.forget_exited_group();
            if self.group.is_none() {
                return;
            }
            sleep(GROUP_POLL_INTERVAL).await;
        }
        self.signal(Signal::SIGKILL);
        self.group = None;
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

fn spawn(config: &NodeConfig, program: &[String]) -> Result<Child, Failure> {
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
        // Errors are one line. A panic still shows its location.
        .env("RUST_LIB_BACKTRACE", "0")
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        // Ctrl-C reaches only this process, which shuts the nodes down gracefully.
        .process_group(0)
        .kill_on_drop(true);
    if let Some(zone) = &config.zone {
        command.env("ZONE", zone);
    }
    if let Some(prefix) = &config.etcd_prefix {
        command.env("CLUSTERKIT_ETCD_PREFIX", prefix);
    }
    command
        .spawn()
        .map_err(|error| Failure::Refused(format!("cannot start {name}: {error}")))
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}
