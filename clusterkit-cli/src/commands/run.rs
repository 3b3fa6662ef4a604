//! `clusterkit run`: runs an application as its parent process, and reports its death to the cluster at once.
//!
//! It is also a container's init process: it forwards signals, reaps orphans, and exits as the application did.
//! `death` sends the report.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clusterkit_core::lease::ProcessRecord;
use clusterkit_http::input;
use futures_util::stream::{self, StreamExt};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::interval;

use super::death;
use crate::failure::{Answer, Failure};
use crate::output::tell;

/// The signals that are passed on to the application.
const FORWARDED: [Signal; 8] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGWINCH,
];

/// The signals that a terminal sends to the application itself. A second Ctrl-C would abort its graceful shutdown.
const FROM_TERMINAL: [Signal; 3] = [Signal::SIGINT, Signal::SIGQUIT, Signal::SIGWINCH];

/// The shortest and the longest backoff between searches of the application's open files, until it has opened a data
/// directory.
const SEARCH_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// Shells report the end by signal N as this exit code plus N.
const SIGNALLED: i32 = 128;

pub(crate) async fn run(program: &[OsString]) -> Result<Answer, Failure> {
    let (name, args) = program
        .split_first()
        .ok_or_else(|| Failure::Usage(String::from("give the program after `--`")))?;
    // Before the application starts: it may exit at once.
    let mut listeners = Vec::new();
    for kind in FORWARDED.into_iter().chain([Signal::SIGCHLD]) {
        if kind == Signal::SIGHUP && ignores_hangup() {
            // As under `nohup`. With a handler here, the application would get the default action.
            continue;
        }
        let mut listener = signal(SignalKind::from_raw(kind as i32))
            .map_err(|error| Failure::Refused(format!("cannot wait for signals: {error}")))?;
        let received = stream::poll_fn(move |context| listener.poll_recv(context));
        listeners.push(received.map(move |()| kind));
    }
    let mut signals = stream::select_all(listeners);
    let child = Command::new(name).args(args).spawn().map(|it| it.id());
    let child = child
        .map_err(|error| Failure::Refused(format!("cannot start {}: {error}", name.display())))?;
    let child = Pid::from_raw(child.cast_signed());
    let mut directories = BTreeSet::new();
    let mut backoff = SEARCH_BACKOFF.0;
    let mut searches = interval(backoff);
    let code = loop {
        tokio::select! {
            Some(signal) = signals.next() => {
                if signal == Signal::SIGCHLD {
                    if let Some(code) = reap(child) {
                        break code;
                    }
                } else if !(FROM_TERMINAL.contains(&signal) && gets_terminal_signals(child)) {
                    // The id is not reused before the child is reaped.
                    let _ = kill(child, signal);
                }
            }
            _ = searches.tick(), if directories.is_empty() => {
                find_directories(&child.to_string(), &mut directories);
                backoff = (backoff * 9 / 8).min(SEARCH_BACKOFF.1);
                searches.reset_after(backoff);
                for directory in &directories {
                    let directory = input::escaped(&directory.to_string_lossy());
                    tell(format_args!("clusterkit run: supervising the node in {directory}"));
                }
            }
        }
    };
    if directories.is_empty() {
        directories.extend(directory_from_env());
    }
    for directory in &directories {
        death::report(directory).await;
    }
    Ok(Answer::Exit(u8::try_from(code).unwrap_or(u8::MAX)))
}

/// Reaps all children that have exited, among them the orphans that an init process inherits. Returns the exit code of
/// `child` if it is one of them.
fn reap(child: Pid) -> Option<i32> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => return Some(code),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => {
                return Some(SIGNALLED + signal as i32);
            }
            Ok(WaitStatus::StillAlive) => return None,
            // The child is gone, by a real-time signal that `nix` cannot name.
            Err(nix::Error::ECHILD) => return Some(SIGNALLED),
            Err(_) if kill(child, None) == Err(nix::Error::ESRCH) => return Some(SIGNALLED),
            Ok(_) | Err(_) => {}
        }
    }
}

/// Returns whether this process was started with SIGHUP ignored.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|it| u64::from_str_radix(it.trim(), 16).ok());
    mask.is_some_and(|it| it & 1 != 0)
}

/// Returns whether the process group of `child` is in the foreground of a terminal.
fn gets_terminal_signals(child: Pid) -> bool {
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{child}/stat")) else {
        return std::io::IsTerminal::is_terminal(&std::io::stdin());
    };
    // After the name: state, parent, group, session, terminal, and the terminal's foreground group.
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    matches!(fields[..], [_, _, group, _, _, foreground, ..] if group == foreground)
}

/// Adds the data directories whose lock file the process `pid` or one of its descendants has open.
fn find_directories(pid: &str, found: &mut BTreeSet<PathBuf>) {
    let entries = |name: &str| {
        let entries = std::fs::read_dir(format!("/proc/{pid}/{name}"));
        entries.into_iter().flatten().flatten().map(|it| it.path())
    };
    let files = entries("fd").filter_map(|link| std::fs::read_link(link).ok());
    let locks = files.filter(|file| file.file_name() == Some(OsStr::new(ProcessRecord::LOCK_FILE)));
    found.extend(locks.filter_map(|lock| lock.parent().map(Path::to_path_buf)));
    for thread in entries("task") {
        let children = std::fs::read_to_string(thread.join("children")).unwrap_or_default();
        for child in children.split_whitespace() {
            find_directories(child, found);
        }
    }
}

/// Returns the data directory that the variables name, for an application whose open files this process may not list.
fn directory_from_env() -> Option<PathBuf> {
    let value = |name: &str| {
        std::env::var(name)
            .ok()
            .and_then(|it| input::path(&it).ok())
    };
    value("CLUSTERKIT_DATA_DIR").or_else(|| value("DATA_DIR"))
}
