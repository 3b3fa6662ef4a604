//! [`StoreInternals`]: what the node needs from the stores of ClusterKit beyond [`Store`], which returns it.

use std::thread::ThreadId;

use clusterkit::id::PartitionId;

use crate::position::Write;
use crate::store::{Store, StoreError};

/// The methods that only the stores of ClusterKit implement. Every other store has the defaults.
pub trait StoreInternals {
    /// Called at startup if the store has kept nothing of `partition`, but should have. Returns true
    /// if only this partition is lost, which is then [damaged](Store::damaged). Otherwise the node
    /// does not start.
    fn mark_lost(&self, _partition: PartitionId) -> bool {
        false
    }

    /// Returns a warning for the status, and what ends it. Called often, and must not block.
    fn warning(&self) -> Option<(String, &'static str)> {
        None
    }

    /// Returns the threads on which the store has made progress since the last call, so that their
    /// calls do not count as hung.
    fn take_busy_threads(&self) -> Vec<ThreadId> {
        Vec::new()
    }

    /// Returns whether the timers delete request ids, so that a forward step of the clock must not
    /// fire them.
    fn timers_forget_ids(&self) -> bool {
        false
    }

    /// Returns the migrator of a store whose upgrades can read the time. The entry of an upgrade then
    /// has the current time. Otherwise it has the time of the entry before it.
    fn migrator(&self) -> Option<&dyn Migrator> {
        None
    }

    /// Returns a field of `page`, the whole snapshot, that [`Store::restore`] would drop.
    ///
    /// # Errors
    /// The restore would change a value.
    fn ignored_field(&self, _page: &[u8]) -> Result<Option<String>, StoreError> {
        Ok(None)
    }

    /// Returns whether another build has written `page`, the whole snapshot, so that its canonical
    /// snapshot may differ too.
    fn is_from_other_build(&self, _page: &[u8]) -> bool {
        false
    }
}

impl StoreInternals for () {}

/// Runs schema migrations, which can read the time of their entry.
pub trait Migrator {
    /// Migrates `partition` to the version `write.op`, in place of [`Store::upgrade`].
    ///
    /// # Errors
    /// As [`Store::apply_batch`].
    fn migrate(&self, partition: PartitionId, write: Write<u32>) -> Result<(), StoreError>;
}

/// Applies the entry of an upgrade, whose operation is the new version.
pub(crate) fn upgrade(
    store: &impl Store,
    partition: PartitionId,
    write: Write<u32>,
) -> Result<(), StoreError> {
    match store.internals().migrator() {
        Some(migrator) => migrator.migrate(partition, write),
        None => store.upgrade(partition, write.position, write.version, write.op),
    }
}
