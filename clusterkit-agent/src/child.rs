//! [`Child`]: the application as a child of the agent. Neither outlives the other.
//!
//! The application runs in the process group of a watchdog: a second process of this binary, which kills the group when its
//! pipe from the agent closes. If the watchdog was killed too, the application's standard input still holds a lock, by
//! which the next agent finds the orphan.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, bail};
use clusterkit::disk::Directory;
use futures_util::future::select_all;
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::unistd::{Pid, getpid};
use tokio::net::TcpStream;
use tokio::process::{self, Command};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::{sleep, timeout};

/// The only argument of a watchdog.
const WATCHDOG: &str = "--watchdog";

/// Read once: after an upgrade has replaced the file, Linux reports the path as deleted.
static THIS_BINARY: LazyLock<io::Result<PathBuf>> = LazyLock::new(std::env::current_exe);

const LOCK_FILE: &str = "application.lock";

/// How often, and how many times, an earlier application is looked for. Its watchdog may be about to kill it.
const ORPHAN_INTERVAL: Duration = Duration::from_millis(50);
const ORPHAN_TRIES: usize = 40;

/// How long the application may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The application gets these at once, but SIGTERM only after the handover.
const FORWARDED: [Signal; 5] = [
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGWINCH,
];

/// The exit codes of shells: for a program that cannot be executed or does not exist, and, plus N, after signal N.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
const SIGNALLED: i32 = 128;

pub(crate) struct Child {
    process: process::Child,
    /// Never reaped, so the id of its group is not reused.
    _watchdog: process::Child,
    group: Pid,
    /// The file whose lock the application holds.
    lock: PathBuf,
    signals: Vec<(Signal, unix::Signal)>,
}

/// The context of an error that has its own exit code.
#[derive(Debug)]
struct NotStarted(String);

impl std::fmt::Display for NotStarted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "cannot start `{}`", self.0)
    }
}

impl Child {
    /// Starts `command`, unless an earlier application of `directory` still runs, or something listens at `upstream`.
    pub(crate) async fn spawn(
        mut command: Command,
        directory: &dyn Directory,
        upstream: &str,
    ) -> anyhow::Result<Self> {
        let lock = lock_alone(directory, upstream).await?;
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
        let group = pid(&watchdog).context("the watchdog of the application has ended")?;
        let name = command.as_std().get_program().display().to_string();
        let process = command.stdin(lock).process_group(group.as_raw()).spawn();
        Ok(Self {
            process: process.context(NotStarted(name))?,
            _watchdog: watchdog,
            group,
            lock: directory.path().join(LOCK_FILE),
            signals,
        })
    }

    /// Forwards signals until the application exits.
    async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            let signals = self.signals.iter_mut().map(|(kind, listener)| {
                Box::pin(async move {
                    listener.recv().await;
                    *kind
                })
            });
            let kind = tokio::select! {
                status = self.process.wait() => return status,
                (kind, ..) = select_all(signals) => kind,
            };
            if let Some(pid) = pid(&self.process) {
                let _ = kill(pid, kind);
            }
        }
    }

    /// Ends the application, and returns its exit code.
    pub(crate) async fn stop(mut self) -> io::Result<ExitCode> {
        let is_running = self.process.try_wait()?.is_none();
        self.signal_group(Signal::SIGTERM);
        let ending = async {
            let _ = self.wait().await;
            // A wrapper, such as a shell, exits before the real application.
            while is_running && File::open(&self.lock).is_ok_and(|it| it.try_lock_shared().is_err())
            {
                sleep(ORPHAN_INTERVAL).await;
            }
        };
        let has_ended = timeout(STOP_TIMEOUT, ending).await.is_ok();
        if !has_ended {
            tracing::warn!(
                "the application has not ended {STOP_TIMEOUT:?} after SIGTERM: killing it"
            );
        }
        self.signal_group(Signal::SIGKILL);
        let status = self.wait().await?;
        let code = match status.signal() {
            // It has done what it was asked for.
            Some(signal) if is_running && signal == Signal::SIGTERM as i32 => 0,
            Some(signal) => SIGNALLED + signal,
            None => status.code().unwrap_or(1),
        };
        Ok(ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)))
    }

    /// Kills all processes of the application. [`exit`] then returns.
    pub(crate) fn kill(&self) {
        self.signal_group(Signal::SIGKILL);
    }

    fn signal_group(&self, signal: Signal) {
        let _ = killpg(self.group, signal);
    }
}

/// Waits until the application exits, if the agent has started it. Then kills what it has left behind.
pub(crate) async fn exit(child: &mut Option<Child>) -> io::Result<ExitStatus> {
    let Some(child) = child else {
        return std::future::pending().await;
    };
    let status = child.wait().await;
    child.signal_group(Signal::SIGKILL);
    status
}

/// Returns the exit code of the agent after `error`.
pub(crate) fn exit_code_of(error: &anyhow::Error) -> ExitCode {
    match error
        .downcast_ref::<io::Error>()
        .filter(|_| error.is::<NotStarted>())
    {
        Some(cause) if cause.kind() == io::ErrorKind::NotFound => NOT_FOUND.into(),
        Some(_) => NOT_EXECUTABLE.into(),
        None => ExitCode::FAILURE,
    }
}

/// Never returns if this process is a watchdog.
pub(crate) fn run_watchdog_if_asked() {
    if std::env::args_os().skip(1).eq([WATCHDOG]) {
        // The group gets SIGTERM, too.
        let _ = SigSet::all().thread_block();
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = killpg(getpid(), Signal::SIGKILL);
        std::process::exit(1);
    }
}

/// Returns the locked file of `directory`, once no earlier application holds it and `upstream` is free.
async fn lock_alone(directory: &dyn Directory, upstream: &str) -> anyhow::Result<File> {
    let path = directory.path().join(LOCK_FILE);
    let open = || {
        File::options()
            .create(true)
            .append(true)
            .read(true)
            .open(&path)
    };
    let lock = directory.make().and_then(|()| open());
    let (lock, path) = (
        lock.with_context(|| format!("cannot open {}", path.display()))?,
        path.display(),
    );
    let mut obstacle = String::new();
    for _ in 0..ORPHAN_TRIES {
        let is_taken = async || {
            matches!(
                timeout(STOP_TIMEOUT, TcpStream::connect(upstream)).await,
                Ok(Ok(_))
            )
        };
        obstacle = match lock.try_lock() {
            Err(TryLockError::WouldBlock) => format!(
                "the application of another agent still runs on this data directory (`fuser {path}` finds it): give each node its own directory, or stop the application if its agent is gone"
            ),
            Err(TryLockError::Error(error)) => bail!("cannot lock {path}: {error}"),
            Ok(()) if is_taken().await => format!(
                "another process already listens at --upstream {upstream}: stop it, or leave out the command to run beside it"
            ),
            Ok(()) => return Ok(lock),
        };
        sleep(ORPHAN_INTERVAL).await;
    }
    bail!(obstacle)
}

fn pid(process: &process::Child) -> Option<Pid> {
    Some(Pid::from_raw(process.id()?.try_into().ok()?))
}
