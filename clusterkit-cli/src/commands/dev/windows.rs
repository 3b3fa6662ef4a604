//! Processes and console events on Windows. `unix.rs` has the same items.

use std::io;
use std::path::Path;
use std::process::ExitStatus;

use process_wrap::tokio::{ChildWrapper, CommandWrap, CreationFlags, JobObject, KillOnDrop};
use send_ctrlc::Interruptible;
use tokio::process::Command;
use tokio::signal::windows::{CtrlBreak, CtrlC, ctrl_break, ctrl_c};

const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;

/// Does nothing. A death can be proven only on Linux, so the cluster waits for the lease to expire.
#[allow(clippy::unused_async, reason = "the same signature as on Unix")]
pub(super) async fn report_death(_directory: &Path) {}

/// A process with its descendants, in a job object. They end with this process at the latest.
#[derive(Debug)]
pub(super) struct ProcessGroup(Box<dyn ChildWrapper>);

impl ProcessGroup {
    /// Starts `command` where Ctrl-C does not reach it.
    pub(super) fn spawn(command: Command) -> io::Result<Self> {
        let mut command = CommandWrap::from(command);
        command.wrap(CreationFlags(CREATE_NEW_PROCESS_GROUP));
        command.wrap(KillOnDrop).wrap(JobObject).spawn().map(Self)
    }

    pub(super) fn leader(&mut self) -> &mut dyn ChildWrapper {
        self.0.inner_mut()
    }

    /// Asks all processes to shut down gracefully. Without a console, Ctrl-Break cannot be sent,
    /// and they are killed.
    pub(super) fn terminate(&mut self) {
        if Interruptible::terminate(self).is_err() {
            self.kill();
        }
    }

    pub(super) fn kill(&mut self) {
        // The call fails if all processes have already exited.
        let _ = self.0.start_kill();
    }

    pub(super) fn has_exited(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

impl Interruptible for ProcessGroup {
    fn pid(&mut self) -> io::Result<Option<u32>> {
        Ok(self.0.id())
    }
}

pub(super) fn describe(status: ExitStatus) -> String {
    status.to_string()
}

/// The events that end the cluster.
pub(super) struct StopSignals(CtrlC, CtrlBreak);

impl StopSignals {
    pub(super) fn listen() -> io::Result<Self> {
        Ok(Self(ctrl_c()?, ctrl_break()?))
    }

    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }
}
