//! The parts of a node that an application can replace.

use std::sync::Arc;

use clusterkit_base::disk::Directory;
use clusterkit_base::storage::Storage;
use clusterkit_core::placement::PlacementStrategy;

use super::Options;
use crate::config::environment::Environment;

/// # Replaceable parts
impl Options {
    /// Sets how this node computes placements while it is the leader. Default
    /// [`MinimalMove`](crate::placement::MinimalMove): the fewest moves to a perfect balance.
    pub fn strategy(mut self, strategy: Arc<dyn PlacementStrategy>) -> Self {
        self.strategy = strategy;
        self
    }

    /// Sets the storage of the Raft log, in place of a redb file in the data directory.
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.storage = Some(storage);
        self
    }

    /// Sets the storage for the node's files, in place of a directory of the operating system.
    /// [`data_dir`](Self::data_dir) then has no effect. Used for simulated disks.
    pub fn directory(mut self, directory: Arc<dyn Directory>) -> Self {
        self.directory = Some(directory);
        self
    }

    /// Sets the network, the clock, the source of randomness and the threads that the node uses.
    /// Default: those of the operating system.
    pub fn environment(mut self, environment: Environment) -> Self {
        self.environment = environment;
        self
    }
}
