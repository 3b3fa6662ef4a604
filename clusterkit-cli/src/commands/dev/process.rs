//! [`Node`]: a process of the user's program, with its options in the environment and its output in a file.

use std::fs::OpenOptions;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::sleep;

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

/// What is fixed for a node, also when it starts again.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) number: u16,
    pub(super) port: u16,
    pub(super) program_port: u16,
    pub(super) directory: PathBuf,
    pub(super) log: PathBuf,
    pub(super) zone: Option<String>,
    pub(super) seeds: String,
    /// The number of nodes with which the cluster starts.
    pub(super) expected: u16,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) place: Place,
    child: Option<Child>,
    /// The process with those that it has started. A shell script ends before its program does.
    group: Option<Pid>,
}

/// How often and for how long a node waits for the end of processes that its program has left behind.
const REST: Duration = Duration::from_millis(20);
const RESTS: usize = 250;

impl Node {
    pub(super) fn start(place: Place, program: &[String]) -> Result<Self, Failure> {
        let mut node = Self {
            place,
            child: None,
            group: None,
        };
        node.spawn(program)?;
        Ok(node)
    }

    fn spawn(&mut self, program: &[String]) -> Result<(), Failure> {
        // What the last process may have left behind.
        self.signal(Signal::SIGKILL);
        let child = spawn(&self.place, program)?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        self.group = pid.map(Pid::from_raw);
        self.child = Some(child);
        Ok(())
    }

    pub(super) fn id(&self) -> String {
        format!("node-{}", self.place.number)
    }

    pub(super) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.place.port)
    }

    /// Returns the id of the process, `None` if it does not run.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref()?.id()
    }

    pub(super) fn start_again(&mut self, program: &[String]) -> Result<(), Failure> {
        if self.child.is_some() {
            return Err(Failure::Refused(format!("{} runs already", self.id())));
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
            note(format!("{} is killed", self.id()));
        }
    }

    /// Returns how the process ended, once, if nothing had asked it to.
    pub(super) fn has_ended(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        self.child = None;
        self.forget_ended_group();
        Some(describe(status))
    }

    /// Sends `signal` to the process and to those that it has started.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(group) = self.group {
            // It fails if all of them have ended.
            let _ = killpg(group, signal);
        }
    }

    /// Another program may get the number of a group that has ended.
    fn forget_ended_group(&mut self) {
        self.group = self.group.filter(|group| killpg(*group, None).is_ok());
    }

    /// Waits until the process has ended, with those that it has started.
    pub(super) async fn wait_for_end(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.wait().await;
            self.child = None;
        }
        for _ in 0..RESTS {
            self.forget_ended_group();
            if self.group.is_none() {
                return;
            }
            sleep(REST).await;
        }
        self.signal(Signal::SIGKILL);
        self.group = None;
    }

    pub(super) fn last_lines(&self, count: usize) -> String {
        let text = std::fs::read(&self.place.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(count)..];
        let last: Vec<String> = last.iter().map(|line| format!("  {line}")).collect();
        last.join("\n")
    }
}

fn spawn(place: &Place, program: &[String]) -> Result<Child, Failure> {
    let (name, args) = program
        .split_first()
        .ok_or_else(|| Failure::Usage(String::from("give the program after `--`")))?;
    let log = std::fs::create_dir_all(&place.directory).and_then(|()| {
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(&place.log)
    });
    let logs = log.and_then(|log| Ok((log.try_clone()?, log)));
    let (output, errors) = logs.map_err(|error| {
        Failure::Refused(format!("cannot write {}: {error}", place.log.display()))
    })?;
    let mut command = Command::new(name);
    for fixed in FIXED {
        // Those of the user's shell would count more.
        command
            .env_remove(fixed)
            .env_remove(format!("CLUSTERKIT_{fixed}"));
    }
    command
        .args(args)
        .env("NODE_ID", format!("node-{}", place.number))
        .env("HTTP_ADDR", format!("127.0.0.1:{}", place.port))
        .env("JOIN_ADDR", &place.seeds)
        .env("EXPECT", place.expected.to_string())
        .env("DATA_DIR", &place.directory)
        .env("PORT", place.program_port.to_string())
        .env("NO_COLOR", "1")
        // Errors are one line. A panic still shows its place.
        .env("RUST_LIB_BACKTRACE", "0")
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        // Ctrl-C reaches only this program, which stops the nodes in good order.
        .process_group(0)
        .kill_on_drop(true);
    if let Some(zone) = &place.zone {
        command.env("ZONE", zone);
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
