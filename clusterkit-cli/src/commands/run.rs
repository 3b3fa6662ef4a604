//! `clusterkit run`: runs an application as its parent process, and reports the death of its node
//! to the cluster at once.
//!
//! It is also a container's init process, like tini: it forwards signals, reaps orphans, and exits
//! as the application did. If the application is a script that exits before its node, the node is
//! supervised in its place.
//!
//! The module `signals` receives and forwards signals, `tree` finds processes and their data
//! directories, and `death` sends the report.

mod signals;
mod tree;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use clusterkit_base::input;
use futures_util::StreamExt;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait};
use tokio::time::interval;

use super::death;
use crate::failure::{Answer, Failure};
use crate::output::{tell, warn};
use tree::OpenLock;

/// The shortest and the longest backoff between searches of the application's open files, until it
/// has opened a data directory.
const SEARCH_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// How often a node is polled if its parent is a script, so that its exit sends this process no
/// SIGCHLD.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The number of polls (2 s in total) during which a process that a script has left behind may
/// still turn out to be a node.
const STARTUP_POLLS: u32 = 80;

/// The exit codes that shells use: for a program that cannot be executed, for one that does not
/// exist, and the base to which N is added after signal N.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
const SIGNALLED: i32 = 128;

pub(crate) async fn run(program: &[OsString]) -> Result<Answer, Failure> {
    let (name, args) = program
        .split_first()
        .ok_or_else(|| Failure::Usage(String::from("give the program after `--`")))?;
    // Listen for signals before the application starts, because it may exit at once.
    let mut signals = signals::listen()
        .map_err(|error| Failure::Refused(format!("cannot wait for signals: {error}")))?;
    let mut supervisor = Supervisor {
        inherited: tree::children(getpid()),
        ..Supervisor::default()
    };
    tree::adopt_orphans();
    match Command::new(name)
        .args(args)
        .spawn()
        .map(|child| Pid::from_child(&child))
    {
        Ok(child) => supervisor.supervised.push(child),
        Err(error) => {
            warn(Failure::Refused(format!(
                "cannot start {}: {error}",
                name.display()
            )));
            return Ok(Answer::Exit(match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => NOT_FOUND,
                _ => NOT_EXECUTABLE,
            }));
        }
    }
    let mut polls = interval(POLL_INTERVAL);
    let mut backoff = SEARCH_BACKOFF.0;
    while !supervisor.supervised.is_empty() {
        tokio::select! {
            Some(signal) = signals.next() => match signal {
                Signal::CHILD => {
                    if supervisor.reap() {
                        polls.reset_immediately();
                    }
                }
                signal => supervisor.forward(signal),
            },
            _ = polls.tick(), if supervisor.needs_polls() => {
                supervisor.poll().await;
                let is_searching = supervisor.locks.is_empty()
                    && supervisor.startup_polls.is_none();
                polls.reset_after(if is_searching { backoff } else { POLL_INTERVAL });
                backoff = if is_searching {
                    (backoff * 9 / 8).min(SEARCH_BACKOFF.1)
                } else {
                    SEARCH_BACKOFF.0
                };
            }
        }
    }
    if supervisor.directories.is_empty() {
        supervisor.directories.extend(directory_from_env());
    }
    for directory in &supervisor.directories {
        death::report(directory).await;
    }
    let code = supervisor.code.and_then(|code| u8::try_from(code).ok());
    Ok(Answer::Exit(code.unwrap_or(u8::MAX)))
}

#[derive(Default)]
struct Supervisor {
    /// The children that get the signals. When none is left, the supervisor exits.
    supervised: Vec<Pid>,
    /// The children that this process inherited across an `exec`. They are not the application's.
    inherited: Vec<Pid>,
    /// The numbers of the signals that were forwarded.
    forwarded: BTreeSet<i32>,
    /// The lock files that the application has open.
    locks: Vec<OpenLock>,
    /// Every data directory that the application has had open.
    directories: BTreeSet<PathBuf>,
    /// The number of startup polls left. It is set while the supervised processes are leftovers of
    /// a script, and none of them is known to be a node.
    startup_polls: Option<u32>,
    code: Option<i32>,
}

impl Supervisor {
    fn forward(&mut self, signal: Signal) {
        for &process in &self.supervised {
            if signals::forward(signal, process) {
                self.forwarded.insert(signal.as_raw());
            }
        }
    }

    /// Reaps all children that have exited, including orphans. Returns whether any of them was
    /// supervised.
    fn reap(&mut self) -> bool {
        let mut has_changed = false;
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            self.inherited.retain(|child| *child != pid);
            if self.supervised.contains(&pid) {
                self.supervised.retain(|child| *child != pid);
                self.handle_exit(pid, status);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Records the exit of a supervised process, and supervises the node that it has left behind.
    fn handle_exit(&mut self, pid: Pid, status: WaitStatus) {
        let signal = status.terminating_signal();
        // Of the processes that a script leaves behind, only a node decides the exit code.
        if self.code.is_none() || (self.startup_polls.is_none() && !self.directories.is_empty()) {
            self.code = status.exit_status().or_else(|| Some(SIGNALLED + signal?));
        }
        let mut orphans = self.children();
        orphans.retain(|orphan| !self.supervised.contains(orphan));
        // A shell without a trap dies of the signal that was meant for its node, so the node must
        // be sent that signal. A shell with a trap has forwarded it already, and a second SIGTERM
        // would abort the graceful shutdown.
        let unhandled = signal
            .filter(|number| self.forwarded.contains(number))
            .and_then(signals::from_raw);
        self.search();
        let is_node = |process: Pid| !tree::open_locks(process).is_empty();
        if orphans.iter().copied().any(is_node) {
            // Only the nodes get the signal, because the other orphans, such as `tee`, may be
            // needed until the node has stopped.
            orphans.retain(|orphan| is_node(*orphan));
        }
        for orphan in orphans {
            let is_node = is_node(orphan);
            if let Some(signal) = unhandled {
                let _ = kill_process(orphan, signal);
            }
            if is_node || self.directories.is_empty() {
                self.supervised.push(orphan);
                let pid = pid.as_raw_nonzero();
                let orphan = orphan.as_raw_nonzero();
                tell(format_args!(
                    "clusterkit run: process {pid} has exited, and {orphan} still runs: waiting \
                     for it"
                ));
            }
            if self.directories.is_empty() && unhandled.is_none() {
                self.startup_polls.get_or_insert(STARTUP_POLLS);
            }
        }
    }

    /// Returns whether something can happen that no SIGCHLD announces.
    fn needs_polls(&self) -> bool {
        let is_supervised = |lock: &OpenLock| self.supervised.contains(&lock.process);
        self.startup_polls.is_some()
            || self.locks.is_empty()
            || !self.locks.iter().all(is_supervised)
    }

    /// Reports the death of a node whose parent is a script, and looks for a node that has just
    /// started.
    async fn poll(&mut self) {
        for lock in std::mem::take(&mut self.locks) {
            if lock.is_open() {
                self.locks.push(lock)
            } else {
                death::report(&lock.directory).await
            }
        }
        if self.locks.is_empty() {
            self.search();
        }
        let Some(left) = self.startup_polls.take() else {
            return;
        };
        if !self.locks.is_empty() {
            self.supervised
                .retain(|process| !tree::open_locks(*process).is_empty());
        } else if left > 0 {
            self.startup_polls = Some(left - 1);
            if left == STARTUP_POLLS
                && let Some(directory) = directory_from_env()
            {
                // The process that has exited may have been a node of another user.
                death::report(&directory).await;
            }
        } else if !directory_from_env().is_some_and(|directory| death::is_locked(&directory)) {
            tell("clusterkit run: no remaining process is a node; leaving them running");
            self.supervised.clear();
        }
    }

    /// Finds the data directories that the application has open.
    fn search(&mut self) {
        self.locks = self
            .children()
            .into_iter()
            .flat_map(tree::open_locks)
            .collect();
        for OpenLock { directory, .. } in &self.locks {
            if self.directories.insert(directory.clone()) {
                let directory = input::escaped(&directory.to_string_lossy());
                tell(format_args!(
                    "clusterkit run: supervising the node in {directory}"
                ));
            }
        }
    }

    /// Returns the children that are the application's.
    fn children(&self) -> Vec<Pid> {
        let mut children = tree::children(getpid());
        children
            .retain(|child| !self.inherited.contains(child) && !self.supervised.contains(child));
        // The supervised children are added explicitly, because the kernel may not list children.
        children.extend(&self.supervised);
        children
    }
}

/// Returns the data directory that the variables name, for an application whose open files this
/// process may not list.
fn directory_from_env() -> Option<PathBuf> {
    let value = |name: &str| {
        std::env::var(name)
            .ok()
            .and_then(|text| input::path(&text).ok())
    };
    value("CLUSTERKIT_DATA_DIR").or_else(|| value("DATA_DIR"))
}
