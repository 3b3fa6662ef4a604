//! Processes and signals on Unix. `windows.rs` has the same items.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind, signal};

pub(super) use crate::commands::death::report as report_death;

/// A process with its descendants: a wrapper script may exit before the application does.
#[derive(Debug)]
pub(super) struct ProcessGroup {
    leader: Child,
    /// The id of the process group. It is `None` once all processes have exited, because the id may
    /// then be reused.
    id: Option<Pid>,
    /// Kills the group when its pipe from this process closes, which happens even if this process
    /// gets SIGKILL.
    watchdog: Option<Child>,
}

impl ProcessGroup {
    /// Starts `command` where Ctrl-C does not reach it.
    pub(super) fn spawn(mut command: Command) -> io::Result<Self> {
        let leader = command.process_group(0).kill_on_drop(true).spawn()?;
        let id = leader.id().and_then(|pid| i32::try_from(pid).ok());
        Ok(Self {
            leader,
            id: id.map(Pid::from_raw),
            // A machine without a shell still runs the cluster.
            watchdog: id.and_then(|id| spawn_watchdog(id).ok()),
        })
    }

    pub(super) const fn leader(&mut self) -> &mut Child {
        &mut self.leader
    }

    /// Asks all processes to shut down gracefully.
    pub(super) fn terminate(&mut self) {
        self.signal(Some(Signal::SIGTERM));
    }

    pub(super) fn kill(&mut self) {
        self.signal(Some(Signal::SIGKILL));
        self.forget();
    }

    pub(super) fn has_exited(&mut self) -> bool {
        self.signal(None);
        self.id.is_none()
    }

    fn signal(&mut self, signal: Option<Signal>) {
        if self.id.is_some_and(|id| killpg(id, signal).is_err()) {
            self.forget();
        }
    }

    fn forget(&mut self) {
        self.id = None;
        if let Some(mut watchdog) = self.watchdog.take() {
            let _ = watchdog.start_kill();
        }
    }
}

/// Starts the watchdog. It is a shell in a process group of its own, so that it survives when this
/// program is killed by name or by group.
fn spawn_watchdog(group: i32) -> io::Result<Child> {
    Command::new("/bin/sh")
        .args(["-c", &format!("read _; kill -s KILL -- -{group}")])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
}

pub(super) fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}

/// The signals that end the cluster.
pub(super) struct StopSignals([unix::Signal; 3]);

impl StopSignals {
    pub(super) fn listen() -> io::Result<Self> {
        Ok(Self([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::hangup())?,
        ]))
    }

    pub(super) async fn next(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    }
}
