//! The data directory and the memory of a node.

use std::path::PathBuf;
use std::time::Duration;

use super::Options;

/// # Disk and memory
impl Options {
    /// Sets the directory that holds the node's identity and Raft log. Default `./clusterkit-data`.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = dir.into();
        self
    }

    /// Sets the memory by which the node sizes its logs, buffers, caches and request bodies. The
    /// application's own data is not limited. Default: the limit of the container or service (its
    /// cgroup), if it has one. It must be at least 4 KiB.
    pub const fn memory(mut self, bytes: usize) -> Self {
        self.memory = Some(bytes);
        self
    }

    /// Sets the memory of each `OnDisk` store of `clusterkit-replica`: half for its write buffer,
    /// and half for its cache. A store of `clusterkit-sqlite` uses the same amount for its
    /// connections. Default: an eighth of [`memory`](Self::memory), and at most 64 MiB. It must be
    /// at least 4 KiB.
    pub const fn store_memory(mut self, bytes: usize) -> Self {
        self.store_memory = Some(bytes);
        self
    }

    /// Sets the minimum duration of a scrub, in which `clusterkit-replica` checks all data of this
    /// node for damage and divergence. Default 1 hour; zero turns scrubbing off. A pass takes
    /// longer if it would otherwise slow the node down.
    pub const fn scrub_interval(mut self, time: Duration) -> Self {
        self.scrub_interval = time;
        self
    }
}
