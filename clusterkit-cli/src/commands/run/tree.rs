//! The process tree below `clusterkit run`, from Linux's `/proc`. On other systems it looks empty.

use std::ffi::OsStr;
use std::path::PathBuf;

use clusterkit_core::lease::ProcessRecord;
use rustix::process::Pid;

/// A data directory's lock file that a process has open. Such a process is a node.
pub(super) struct OpenLock {
    pub(super) process: Pid,
    pub(super) directory: PathBuf,
    /// The entry in `/proc/PID/fd`.
    descriptor: PathBuf,
}

impl OpenLock {
    fn of(process: Pid, descriptor: PathBuf) -> Option<Self> {
        let file = std::fs::read_link(&descriptor).ok()?;
        let is_lock = file.file_name() == Some(OsStr::new(ProcessRecord::LOCK_FILE));
        let directory = file.parent().filter(|_| is_lock)?.to_owned();
        Some(Self {
            process,
            directory,
            descriptor,
        })
    }

    pub(super) fn is_open(&self) -> bool {
        Self::of(self.process, self.descriptor.clone()).is_some()
    }
}

/// Makes this process the parent of descendants whose own parent exits.
pub(super) fn adopt_orphans() {
    // If this fails, orphans go to the init process, and are not supervised.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
}

/// Returns the lock files that `process` and its descendants have open.
pub(super) fn open_locks(process: Pid) -> Vec<OpenLock> {
    let own = entries(process, "fd").filter_map(|descriptor| OpenLock::of(process, descriptor));
    own.chain(children(process).into_iter().flat_map(open_locks))
        .collect()
}

pub(super) fn children(process: Pid) -> Vec<Pid> {
    let lists = entries(process, "task").map(|thread| thread.join("children"));
    let lists: Vec<String> = lists
        .filter_map(|path| std::fs::read_to_string(path).ok())
        .collect();
    let ids = lists.iter().flat_map(|list| list.split_whitespace());
    ids.filter_map(|id| Pid::from_raw(id.parse().ok()?))
        .collect()
}

fn entries(process: Pid, name: &str) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(format!("/proc/{}/{name}", process.as_raw_nonzero()));
    entries
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}
