//! The application's processes, and signals, on Unix. `windows.rs` has the same items.
//!
//! The application runs in the process group of a watchdog: a second process of this binary, which
//! kills the group when its pipe from the agent closes. If the watchdog was killed too, the
//! application's standard input still holds a lock, by which the next agent finds the orphan.

use std::fs::File;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::LazyLock;

use anyhow::Context;
use futures_util::future::select_all;
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::unistd::{Pid, getpid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind, signal};

use super::NotStarted;

/// The only argument of a watchdog.
const WATCHDOG: &str = "--watchdog";

/// The path of the agent's binary. It is read only once, because Linux reports the path as deleted
/// after an upgrade has replaced the file.
static THIS_BINARY: LazyLock<io::Result<PathBuf>> = LazyLock::new(std::env::current_exe);

/// The signals that are forwarded to the application immediately. SIGTERM is sent only after the
/// handover.
const FORWARDED: [Signal; 5] = [
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGWINCH,
];

/// After signal N, shells exit with this code plus N.
const SIGNALLED: i32 = 128;

pub(super) struct ProcessGroup {
    leader: Child,
    /// The watchdog is never reaped, so that the id of its process group is not reused.
    _watchdog: Child,
    id: Pid,
    /// The file whose lock the application holds.
    lock_path: PathBuf,
    signals: Vec<(Signal, unix::Signal)>,
}

impl ProcessGroup {
    /// Starts `command`, which holds `lock` for as long as it runs.
    pub(super) fn spawn(
        mut command: Command,
        lock: File,
        lock_path: PathBuf,
    ) -> anyhow::Result<Self> {
        let listen = |kind: Signal| Ok((kind, signal(SignalKind::from_raw(kind as i32))?));
        let signals = FORWARDED
            .into_iter()
            .map(listen)
            .collect::<io::Result<_>>()?;
        let mut watchdog = Command::new(
            THIS_BINARY
                .as_ref()
                .context("cannot find the agent's binary")?,
        );
        watchdog
            .arg(WATCHDOG)
            .stdin(Stdio::piped())
            .process_group(0);
        let watchdog = watchdog
            .spawn()
            .context("cannot start the watchdog of the application")?;
        let id = pid(&watchdog).context("the watchdog of the application has ended")?;
        let leader = command.stdin(lock).process_group(id.as_raw()).spawn();
        Ok(Self {
            leader: leader.context(NotStarted::of(&command))?,
            _watchdog: watchdog,
            id,
            lock_path,
            signals,
        })
    }

    /// Forwards signals until the first process exits.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            let signals = self.signals.iter_mut().map(|(kind, listener)| {
                Box::pin(async move {
                    listener.recv().await;
                    *kind
                })
            });
            let kind = tokio::select! {
                status = self.leader.wait() => return status,
                (kind, ..) = select_all(signals) => kind,
            };
            if let Some(pid) = pid(&self.leader) {
                let _ = kill(pid, kind);
            }
        }
    }

    pub(super) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.leader.try_wait()
    }

    /// Returns whether any process of the application still runs.
    pub(super) fn has_processes(&mut self) -> bool {
        File::open(&self.lock_path).is_ok_and(|lock| lock.try_lock_shared().is_err())
    }

    pub(super) fn terminate(&mut self) {
        let _ = killpg(self.id, Signal::SIGTERM);
    }

    pub(super) fn kill(&mut self) {
        let _ = killpg(self.id, Signal::SIGKILL);
    }

    /// Returns the exit code for `status`. It is 0 if the process `was_terminated` by the agent and
    /// has died of that SIGTERM.
    pub(super) fn exit_code(status: ExitStatus, was_terminated: bool) -> i32 {
        match status.signal() {
            Some(signal) if was_terminated && signal == Signal::SIGTERM as i32 => 0,
            Some(signal) => SIGNALLED + signal,
            None => status.code().unwrap_or(1),
        }
    }
}

/// Runs the watchdog and never returns, if this process was started as a watchdog.
pub(crate) fn run_watchdog_if_asked() {
    if std::env::args_os().skip(1).eq([WATCHDOG]) {
        // Block all signals, because the SIGTERM that is sent to the process group reaches the
        // watchdog too.
        let _ = SigSet::all().thread_block();
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = killpg(getpid(), Signal::SIGKILL);
        std::process::exit(1);
    }
}

/// Starts to catch SIGTERM and Ctrl-C, and returns a future that waits for one of them.
pub(crate) fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

fn pid(process: &Child) -> Option<Pid> {
    Some(Pid::from_raw(process.id()?.try_into().ok()?))
}
