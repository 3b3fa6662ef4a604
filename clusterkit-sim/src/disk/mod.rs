//! A simulated disk that can lose unsynced data, tear writes, fail, fill up and be slow.
//!
//! A [`SimDisk`] belongs to the machine: the harness crashes, wipes and slows it. A node uses its
//! [`directory`](SimDisk::directory), which belongs to one process. When the process or the machine
//! has died, every operation on it fails, so a value that is dropped late cannot write any more.
//! [`clusterkit_base::disk`] defines what is durable and when. The simulated disk keeps exactly
//! that and not a byte more. All randomness comes from the generator that the disk was created
//! with.
//!
//! ```
//! use clusterkit_sim::disk::SimDisk;
//! use clusterkit_sim::{Rng, Unsynced};
//!
//! # fn main() -> std::io::Result<()> {
//! let disk = SimDisk::new("node-1", Rng::new(7).split("disk"));
//! let directory = disk.directory();
//! directory.publish("kept", b"synced")?;
//! directory.create("lost")?.write(0, b"not synced, nor is its name")?;
//! disk.crash(Unsynced::Lost);
//! assert!(directory.read("kept").is_err(), "the old process cannot use the disk");
//! assert_eq!(disk.directory().read("kept")?.as_deref(), Some(&b"synced"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! [`SimDisk::crash_after`] injects a crash *within* an operation of an application: after a number
//! of disk operations, all of them fail. The harness sees that through [`SimDisk::is_dead`] and
//! crashes the machine.

mod crash;
mod file;
mod image;
mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::disk::Directory;

pub use self::crash::CrashReport;
use self::crash::Fate;
use self::file::Inode;
use self::image::PAGE;
use self::node::Handle;
use crate::{Rng, Unsynced};

/// The disk of one simulated machine. Clones refer to the same disk.
#[derive(Clone, Debug)]
pub struct SimDisk {
    path: PathBuf,
    state: Arc<Mutex<State>>,
}

/// A copy of a file, made by [`SimDisk::copy`].
#[derive(Clone, Debug)]
pub struct FileCopy(Inode);

/// Counters of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskStats {
    /// Operations that change something, syncs included.
    pub operations: u64,
    /// Writes to files.
    pub writes: u64,
    /// Bytes written to files.
    pub written_bytes: u64,
    /// Syncs of files and of the directory.
    pub syncs: u64,
    /// Operations that failed because the harness injected a failure.
    pub failures: u64,
    /// Crashes of the process, with or without the machine.
    pub crashes: u64,
}

type File = Arc<Mutex<Inode>>;
type Names = BTreeMap<String, File>;

#[derive(Debug)]
struct State {
    rng: Rng,
    /// Number of the process that may use the disk.
    boot: u64,
    names: Names,
    durable_names: Names,
    unsynced_names: Vec<NameChange>,
    locks: BTreeSet<String>,
    /// Distinguishes the locks of this disk from those of its duplicates.
    device: u64,
    /// Serves as the machine's boot id. A lock proves nothing about a process that ran before a
    /// power failure.
    power_failures: u64,
    /// Number of operations until all of them fail.
    dies_after: Option<u64>,
    /// Number of operations until one of them fails.
    fails_after: Option<u64>,
    capacity_bytes: Option<u64>,
    allows_ballast: bool,
    sync_takes: RangeInclusive<Duration>,
    /// The time until the hanging syncs complete.
    hangs_for: Duration,
    figures: DiskStats,
}

#[derive(Clone, Debug)]
enum NameChange {
    Create(String, File),
    Rename(String, String),
    Remove(String),
}

impl NameChange {
    fn apply(&self, names: &mut Names) {
        match self {
            Self::Create(name, file) => {
                names.insert(name.clone(), Arc::clone(file));
            }
            Self::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Self::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

impl SimDisk {
    /// Returns an empty disk. `path` appears only in messages.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>, rng: Rng) -> Self {
        let path: PathBuf = path.into();
        let device = rng.split(&path.to_string_lossy()).u64();
        Self {
            path,
            state: Arc::new(Mutex::new(State {
                rng,
                boot: 0,
                names: Names::new(),
                durable_names: Names::new(),
                unsynced_names: Vec::new(),
                locks: BTreeSet::new(),
                device,
                power_failures: 0,
                dies_after: None,
                fails_after: None,
                capacity_bytes: None,
                allows_ballast: false,
                sync_takes: Duration::ZERO..=Duration::ZERO,
                hangs_for: Duration::ZERO,
                figures: DiskStats::default(),
            })),
        }
    }

    /// Returns the directory for the current process. Each returned directory tracks its own
    /// pending latency, for each task.
    #[must_use]
    pub fn directory(&self) -> Arc<dyn Directory> {
        let boot = self.lock().boot;
        Arc::new(Handle::new(
            self.path.clone(),
            Arc::clone(&self.state),
            boot,
        ))
    }

    /// Crashes the process. With [`Unsynced::Kept`] the machine stays up: locks are released, reads
    /// still return what was written, and unsynced data is still not durable. Otherwise the machine
    /// loses power too, and any subset of the unsynced data survives: whole writes
    /// ([`Unsynced::Lost`]) or single sectors ([`Unsynced::Torn`]).
    ///
    /// Cancels [`crash_after`](Self::crash_after) and [`fail_after`](Self::fail_after).
    pub fn crash(&self, unsynced: Unsynced) -> CrashReport {
        let mut guard = self.lock();
        let state = &mut *guard;
        let mut report = CrashReport::default();
        state.figures.crashes += 1;
        state.next_boot();
        let torn = match unsynced {
            Unsynced::Kept => return report,
            Unsynced::Lost => false,
            Unsynced::Torn => true,
        };
        state.power_failures += 1;
        let mut fate = Fate::new(&mut state.rng, torn);
        let kept = fate.names(state.unsynced_names.len());
        let mut names = std::mem::take(&mut state.durable_names);
        for change in &state.unsynced_names[..kept] {
            change.apply(&mut names);
        }
        report.names_undone = (state.unsynced_names.len() - kept) as u64;
        for file in names.values_mut() {
            let left = lock(file).crashed(&mut fate, &mut report);
            *file = Arc::new(Mutex::new(left));
        }
        state.durable_names.clone_from(&names);
        state.names = names;
        state.unsynced_names.clear();
        report
    }

    /// Crashes the process and replaces the disk by an empty one.
    pub fn wipe(&self) {
        let mut state = self.lock();
        state.names.clear();
        state.durable_names.clear();
        state.unsynced_names.clear();
        state.figures.crashes += 1;
        state.next_boot();
    }

    /// Lets the next `operations` changes succeed. After them every operation fails, including
    /// reads, until the next [`crash`](Self::crash) or [`wipe`](Self::wipe).
    pub fn crash_after(&self, operations: u64) {
        self.lock().dies_after = Some(operations);
    }

    /// Lets the next `operations` changes succeed and the one after them fail. It is random what a
    /// failed write leaves in its range, and whether the data of a failed sync ever becomes
    /// durable.
    pub fn fail_after(&self, operations: u64) {
        self.lock().fails_after = Some(operations);
    }

    /// Cancels [`crash_after`](Self::crash_after), if it has not taken effect yet.
    pub fn spare(&self) {
        let mut inner = self.lock();
        inner.dies_after = inner.dies_after.filter(|&left| left == 0);
    }

    /// Returns true if all operations fail because of [`crash_after`](Self::crash_after).
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.lock().dies_after == Some(0)
    }

    /// Sets the capacity: a write fails if all files together would need more than `bytes`. `None`
    /// removes the limit.
    pub fn full(&self, bytes: Option<u64>) {
        self.lock().capacity_bytes = bytes;
    }

    /// Lets [`Directory::reserve`] take up space. By default it does nothing, because ballast would
    /// absorb the few writes of most tests.
    pub fn allow_ballast(&self) {
        self.lock().allows_ballast = true;
    }

    /// Returns the size of all files in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// Gives every sync a random duration in this range: see [`Directory::pending_latency`].
    pub fn slow(&self, sync_takes: RangeInclusive<Duration>) {
        self.lock().sync_takes = sync_takes;
    }

    /// Makes all syncs from now on hang and complete together, after `time`. Call it again as time
    /// passes, and finally with zero.
    pub fn hang(&self, time: Duration) {
        self.lock().hangs_for = time;
    }

    /// Flips one bit in the durable content of the file `name`. Returns its position.
    pub fn corrupt(&self, name: &str) -> Option<u64> {
        let mut guard = self.lock();
        let at = guard.rng.u64();
        let bit = guard.rng.below(8);
        let file = guard.names.get(name)?;
        let offset = lock(file).corrupt(at, u8::try_from(bit).unwrap_or(0));
        drop(guard);
        offset
    }

    /// Picks an offset in the file `name` at which `target` accepts the next bytes. Flips one bit
    /// there, or zeroes the whole page if `whole_page` is set. Returns the offset.
    pub(crate) fn spoil(
        &self,
        name: &str,
        target: fn(&[u8]) -> bool,
        whole_page: bool,
        rng: &mut Rng,
    ) -> Option<u64> {
        lock(self.lock().names.get(name)?).spoil(target, whole_page, rng)
    }

    /// Returns the names of the files that contain a nonzero byte.
    pub(crate) fn names_with_content(&self) -> Vec<String> {
        let state = self.lock();
        let files = state
            .names
            .iter()
            .filter(|(_, file)| lock(file).has_content());
        files.map(|(name, _)| name.clone()).collect()
    }

    /// Returns a copy of the file `name` as reads see it, or `None` if the file does not exist.
    #[must_use]
    pub fn copy(&self, name: &str) -> Option<FileCopy> {
        let state = self.lock();
        let copied = lock(state.names.get(name)?).copied();
        Some(FileCopy(copied))
    }

    /// Returns another disk with a durable copy of every file as reads see it.
    #[must_use]
    pub fn duplicate(&self, path: impl Into<PathBuf>, rng: Rng) -> Self {
        let other = Self::new(path, rng);
        let names: Vec<String> = self.lock().names.keys().cloned().collect();
        for name in names {
            other.put(&name, self.copy(&name).as_ref());
        }
        other
    }

    /// Replaces the file `name` with `copy`, or removes the file if `copy` is `None`. The change is
    /// durable at once. No process may be running.
    pub fn put(&self, name: &str, copy: Option<&FileCopy>) {
        let mut state = self.lock();
        match copy {
            Some(FileCopy(file)) => {
                let file = Arc::new(Mutex::new(file.clone()));
                state.names.insert(String::from(name), file);
            }
            None => drop(state.names.remove(name)),
        }
        state.sync_names();
    }

    /// Returns the counters.
    #[must_use]
    pub fn figures(&self) -> DiskStats {
        self.lock().figures
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl State {
    fn next_boot(&mut self) {
        self.boot += 1;
        self.locks.clear();
        self.dies_after = None;
        self.fails_after = None;
    }

    fn used_bytes(&self) -> u64 {
        let pages = self.names.values().map(|file| lock(file).allocated());
        pages.map(|pages| (pages * PAGE) as u64).sum()
    }

    /// Returns how many more pages can be allocated.
    fn free_pages(&self) -> usize {
        let Some(capacity) = self.capacity_bytes else {
            return usize::MAX;
        };
        let free = capacity.saturating_sub(self.used_bytes()) / PAGE as u64;
        usize::try_from(free).unwrap_or(usize::MAX)
    }

    /// Returns an error unless process number `boot` may use the disk.
    fn admit(&self, boot: u64) -> io::Result<()> {
        if self.boot != boot {
            return Err(io::Error::other(
                "the process that opened this directory has died",
            ));
        }
        if self.dies_after == Some(0) {
            return Err(io::Error::other("the machine has lost its disk"));
        }
        Ok(())
    }

    /// Like [`Self::admit`], for an operation that changes something. Counts the operation, and
    /// returns true if it must fail.
    fn admit_change(&mut self, boot: u64) -> io::Result<bool> {
        self.admit(boot)?;
        if let Some(left) = &mut self.dies_after {
            *left -= 1;
        }
        self.figures.operations += 1;
        match self.fails_after {
            Some(0) => {
                self.fails_after = None;
                self.figures.failures += 1;
                Ok(true)
            }
            Some(left) => {
                self.fails_after = Some(left - 1);
                Ok(false)
            }
            None => Ok(false),
        }
    }

    fn change_names(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    fn sync_names(&mut self) {
        // There are few files, so copying all names is cheap.
        self.durable_names.clone_from(&self.names);
        self.unsynced_names.clear();
    }

    /// Counts a sync. Returns its duration if the disk is slow or hangs.
    fn count_sync(&mut self) -> Option<Duration> {
        self.figures.syncs += 1;
        if *self.sync_takes.end() > Duration::ZERO {
            return Some(self.rng.duration(self.sync_takes.clone()));
        }
        // `pending_latency` extends this duration to the end of the hang.
        if !self.hangs_for.is_zero() {
            Some(Duration::ZERO)
        } else {
            None
        }
    }
}

fn broken() -> io::Error {
    io::Error::other("the medium failed")
}
