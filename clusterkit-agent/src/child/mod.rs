//! [`Child`]: the application as a child of the agent. Neither outlives the other.
//!
//! `os` has all that differs between Unix and Windows.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod os;

use std::fs::{File, TryLockError};
use std::io;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context, bail};
use clusterkit::disk::Directory;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use os::ProcessGroup;
pub(crate) use os::{run_watchdog_if_asked, stop_signal};

const LOCK_FILE: &str = "application.lock";

/// The interval and the number of the checks for an earlier application that is still running. Its
/// watchdog may be about to kill it.
const ORPHAN_INTERVAL: Duration = Duration::from_millis(50);
const ORPHAN_TRIES: usize = 40;

/// How long the application may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The exit codes of shells for a program that cannot be executed or does not exist.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

pub(crate) struct Child(ProcessGroup);

/// The error context for an application that could not be started. Such an error has its own exit
/// code.
#[derive(Debug)]
struct NotStarted(String);

impl NotStarted {
    fn of(command: &Command) -> Self {
        Self(command.as_std().get_program().display().to_string())
    }
}

impl std::fmt::Display for NotStarted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "cannot start `{}`", self.0)
    }
}

impl Child {
    /// Starts `command`, unless an earlier application of `directory` still runs, or something
    /// listens at `upstream`.
    pub(crate) async fn spawn(
        command: Command,
        directory: &dyn Directory,
        upstream: &str,
    ) -> anyhow::Result<Self> {
        let lock = lock_alone(directory, upstream).await?;
        ProcessGroup::spawn(command, lock, directory.path().join(LOCK_FILE)).map(Self)
    }

    /// Ends the application, and returns its exit code.
    pub(crate) async fn stop(self) -> io::Result<ExitCode> {
        let Self(mut group) = self;
        let is_running = group.try_wait()?.is_none();
        group.terminate();
        let ending = async {
            let _ = group.wait().await;
            // A wrapper, such as a shell, exits before the real application.
            while is_running && group.has_processes() {
                sleep(ORPHAN_INTERVAL).await;
            }
        };
        let has_ended = timeout(STOP_TIMEOUT, ending).await.is_ok();
        if !has_ended {
            tracing::warn!(
                "the application has not ended {STOP_TIMEOUT:?} after SIGTERM: killing it"
            );
        }
        group.kill();
        let code = ProcessGroup::exit_code(group.wait().await?, is_running);
        Ok(ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)))
    }

    /// Kills all processes of the application. [`exit`] then returns.
    pub(crate) fn kill(&mut self) {
        self.0.kill();
    }
}

/// Waits until the application exits, and then kills the processes that it has left behind. Never
/// returns if the agent has not started the application.
pub(crate) async fn exit(child: &mut Option<Child>) -> io::Result<ExitStatus> {
    let Some(child) = child else {
        return std::future::pending().await;
    };
    let status = child.0.wait().await;
    child.kill();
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

/// Locks the lock file in `directory` and returns it, once no earlier application holds the lock
/// and nothing listens at `upstream`.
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
    let lock = lock.with_context(|| format!("cannot open {}", path.display()))?;
    let path = path.display();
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
                "the application of another agent still runs on this data directory (`fuser \
                 {path}` finds it): give each node its own directory, or stop the application if \
                 its agent is gone"
            ),
            Err(TryLockError::Error(error)) => bail!("cannot lock {path}: {error}"),
            Ok(()) if is_taken().await => format!(
                "another process already listens at --upstream {upstream}: stop it, or leave out \
                 the command to run beside it"
            ),
            Ok(()) => return Ok(lock),
        };
        sleep(ORPHAN_INTERVAL).await;
    }
    bail!(obstacle)
}
