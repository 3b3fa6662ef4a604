//! The application's processes, and console events, on Windows. `unix.rs` has the same items.
//!
//! The application runs in a job object, whose processes the system kills when the agent ends.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};

use anyhow::Context;
use process_wrap::tokio::{ChildWrapper, CommandWrap, CreationFlags, JobObject, KillOnDrop};
use send_ctrlc::Interruptible;
use tokio::process::Command;
use tokio::signal::windows::{ctrl_break, ctrl_c};

use super::NotStarted;

/// Shields the application from Ctrl-C, because it must keep serving until the handover is
/// complete.
const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;

/// The exit code of a process that does not handle Ctrl-Break.
const STATUS_CONTROL_C_EXIT: i32 = 0xC000_013A_u32.cast_signed();

pub(super) struct ProcessGroup {
    job: Box<dyn ChildWrapper>,
    _lock: File,
}

impl ProcessGroup {
    /// Starts `command`, and holds `lock` for it.
    pub(super) fn spawn(
        mut command: Command,
        lock: File,
        _lock_path: PathBuf,
    ) -> anyhow::Result<Self> {
        let not_started = NotStarted::of(command.stdin(Stdio::null()));
        let mut command = CommandWrap::from(command);
        command.wrap(CreationFlags(CREATE_NEW_PROCESS_GROUP));
        let job = command.wrap(KillOnDrop).wrap(JobObject).spawn();
        Ok(Self {
            job: job.context(not_started)?,
            _lock: lock,
        })
    }

    /// Waits until the first process exits.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.job.inner_mut().wait().await
    }

    pub(super) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.job.inner_mut().try_wait()
    }

    /// Returns whether any process of the application still runs.
    pub(super) fn has_processes(&mut self) -> bool {
        matches!(self.job.try_wait(), Ok(None))
    }

    /// Sends Ctrl-Break. Without a console that is impossible, and the processes are killed
    /// instead.
    pub(super) fn terminate(&mut self) {
        if Interruptible::terminate(self).is_err() {
            self.kill();
        }
    }

    pub(super) fn kill(&mut self) {
        let _ = self.job.start_kill();
    }

    /// Returns the exit code for `status`. It is 0 if the process `was_terminated` by the agent and
    /// has died of that Ctrl-Break.
    pub(super) fn exit_code(status: ExitStatus, was_terminated: bool) -> i32 {
        match status.code() {
            Some(STATUS_CONTROL_C_EXIT) if was_terminated => 0,
            code => code.unwrap_or(1),
        }
    }
}

impl Interruptible for ProcessGroup {
    fn pid(&mut self) -> io::Result<Option<u32>> {
        Ok(self.job.id())
    }
}

/// The job object makes a watchdog unnecessary.
pub(crate) const fn run_watchdog_if_asked() {}

/// Starts to catch Ctrl-Break and Ctrl-C, and returns a future that waits for one of them.
pub(crate) fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = ctrl_break()?;
    let mut interrupt = ctrl_c()?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
