//! The data directory and the memory of a node.

use std::path::PathBuf;
use std::time::Duration;

use clusterkit_raft::Execution;

use super::Options;
use crate::config::memory::MemoryBudget;

/// # Disk and memory
impl Options {
    /// Sets the directory that holds the node's identity and Raft log. Default `./clusterkit-data`.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = dir.into();
        self
    }

    /// Sets the memory by which the node sizes its logs, buffers, caches and request bodies. The application's own data is
    /// not limited. Default: the limit of the container or service (its cgroup), if it has one. It must be at least 4 KiB.
    pub const fn memory(mut self, bytes: usize) -> Self {
        self.memory = Some(bytes);
        self
    }

    /// Sets the memory of each `OnDisk` store of `clusterkit-replica`: half for its write buffer, and half for its cache.
    /// A store of `clusterkit-sqlite` takes as much for its connections.
    /// Default: an eighth of [`memory`](Self::memory), and at most 64 MiB. It must be at least 4 KiB.
    pub const fn store_memory(mut self, bytes: usize) -> Self {
        self.store_memory = Some(bytes);
        self
    }

    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub const DEFAULT_STORE_MEMORY: usize = 64 << 20;

    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    #[must_use]
    pub fn memory_budget(&self) -> MemoryBudget {
        // A simulation must not depend on its machine.
        if self.memory.is_some() || self.environment.execution == Execution::Inline {
            return MemoryBudget(self.memory);
        }
        MemoryBudget::of_cgroup()
    }

    /// Sets the shortest time in which `clusterkit-replica` checks all data of this node for damage and divergence. Default
    /// 1 hour; zero turns that off. A pass takes longer if it would otherwise slow the node down.
    pub const fn scrub_interval(mut self, time: Duration) -> Self {
        self.scrub_interval = time;
        self
    }

    /// Names a file in the data directory that, if it exists, must stay while the node runs.
    ///
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub fn lasting_file(mut self, name: String) -> Self {
        self.lasting_files.push(name);
        self
    }
}
