//! The options for changing the application: see the manual's page "Change your application".

use clusterkit_core::id::{Epoch, PartitionId};

use super::Options;

/// # Versions of the application
impl Options {
    /// Sets the version of an application with its own replication, for
    /// [`ClusterKit::application_version`](crate::ClusterKit::application_version). Default 0. The
    /// node does not start if the cluster uses a higher one. `clusterkit-replica` takes it from the
    /// state instead.
    pub fn application_version(self, version: u32) -> Self {
        self.state_version("default", version)
    }

    /// Sets whether this node keeps the cluster at its current version of the application, so that
    /// a rollback stays possible. Default false.
    pub const fn hold_version(mut self, holds: bool) -> Self {
        self.application.holds_version = holds;
        self
    }

    /// Declares that the application has removed the field `name` from a state or an operation.
    /// `clusterkit-replica` then deletes its stored values. Without this, a build that does not
    /// know a stored field refuses the data.
    pub fn removed_field(mut self, name: impl Into<String>) -> Self {
        self.removed_fields.push(name.into());
        self
    }

    /// Sets whether `clusterkit-replica` compares a small in-memory state after every write, and
    /// refuses a call as soon as that call has once made replicas differ. This is slow, and meant
    /// for development. Default false, but true under `clusterkit dev`, in a `TestCluster` and in
    /// the simulator.
    pub const fn check_every_write(mut self, checks: bool) -> Self {
        self.checks_every_write = checks;
        self
    }

    /// Makes `clusterkit-replica` skip the entry of `partition` at the position `epoch.seq`, which
    /// no build can apply. Its write is lost. Set it on all nodes.
    pub fn skip_entry(mut self, partition: PartitionId, epoch: Epoch, seq: u64) -> Self {
        self.skipped_entries.push((partition, epoch, seq));
        self
    }

    /// Skips the entries in a `list` such as `3:12.7,4:12.9`. Returns `None` if it is malformed.
    pub(super) fn skip_entries(self, list: &str) -> Option<Self> {
        clusterkit_base::input::list(list)
            .ok()?
            .into_iter()
            .try_fold(self, |options, entry| {
                let (partition, position) = entry.split_once(':')?;
                let (epoch, seq) = position.trim().split_once('.')?;
                Some(options.skip_entry(
                    PartitionId(partition.trim().parse().ok()?),
                    Epoch(epoch.parse().ok()?),
                    seq.parse().ok()?,
                ))
            })
    }
}
