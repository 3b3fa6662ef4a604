//! Everything that xtask does differently on Windows: signals and process groups.
//! `tests/etcd_server.rs` has its own code for these.

use std::io;
use std::process::Command;

#[derive(Clone, Copy, Debug)]
pub enum Signal {
    Terminate,
    Kill,
    Stop,
    Continue,
}

#[cfg(unix)]
pub fn send(pid: u32, signal: Signal) -> anyhow::Result<()> {
    use anyhow::Context as _;
    use nix::sys::signal::{SIGCONT, SIGKILL, SIGSTOP, SIGTERM, kill};
    let signal = match signal {
        Signal::Terminate => SIGTERM,
        Signal::Kill => SIGKILL,
        Signal::Stop => SIGSTOP,
        Signal::Continue => SIGCONT,
    };
    kill(nix::unistd::Pid::from_raw(pid.try_into()?), signal)
        .with_context(|| format!("cannot send {signal} to {pid}"))
}

#[cfg(windows)]
pub fn send(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let reason = format!("cannot send {signal:?} to {pid}: signals need Unix");
    Err(crate::skipped::Skipped(reason).into())
}

/// Puts the process of `command` into its own process group, so that Ctrl-C in the terminal does
/// not reach it.
pub fn in_own_process_group(command: &mut Command) -> &mut Command {
    #[cfg(unix)]
    return std::os::unix::process::CommandExt::process_group(command, 0);
    #[cfg(windows)]
    {
        const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
        std::os::windows::process::CommandExt::creation_flags(command, CREATE_NEW_PROCESS_GROUP)
    }
}

/// Starts to catch the signals that end xtask. The future returns the name of the first one.
#[cfg(unix)]
pub fn stop_signal() -> io::Result<impl Future<Output = &'static str>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => "Ctrl-C",
            _ = terminate.recv() => "SIGTERM",
            _ = hangup.recv() => "SIGHUP",
        }
    })
}

#[cfg(windows)]
pub fn stop_signal() -> io::Result<impl Future<Output = &'static str>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move {
        interrupt.recv().await;
        "Ctrl-C"
    })
}
