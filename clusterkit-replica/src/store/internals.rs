//! [`StoreInternals`]: what the node needs from the stores of ClusterKit beyond [`Store`], which
//! returns it.

use std::thread::ThreadId;

use bytes::Bytes;
use clusterkit::id::PartitionId;

use crate::position::{Position, Write};
use crate::store::{Store, StoreError};

/// The methods that only the stores of ClusterKit implement. Every other store has the defaults.
pub trait StoreInternals {
    /// Called at startup if the store has kept nothing of `partition`, but should have. Returns
    /// true if only this partition is lost, which is then [damaged](Store::damaged). Otherwise the
    /// node does not start.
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

    /// Returns the migrator of a store whose upgrades can read the time. The entry of an upgrade
    /// then has the current time. Otherwise it has the time of the entry before it.
    fn migrator(&self) -> Option<&dyn Migrator> {
        None
    }

    /// Returns a field of `page`, the whole snapshot, that [`Store::restore`] would drop, and that
    /// is not `removed`.
    ///
    /// # Errors
    /// The restore would change a value.
    fn ignored_field(
        &self,
        _page: &[u8],
        _removed: &[String],
    ) -> Result<Option<String>, StoreError> {
        Ok(None)
    }

    /// Returns whether this build computes the `canonical` snapshot from `page`, the whole
    /// snapshot. If another replica has sent both and the result is false, the digests of that
    /// replica cannot be compared with the digests of this one.
    fn computes_canonical(&self, _page: &[u8], _canonical: &[u8]) -> bool {
        true
    }

    /// Returns a hash that differs between replicas on which the operation at `position` has left
    /// different data. It is called once, after the operation's batch. If `is_eager`, it may take
    /// much longer than the operation.
    fn effect(&self, _partition: PartitionId, _position: Position, _is_eager: bool) -> Option<u64> {
        None
    }

    /// Returns the rollback interface of a store that may need the WAL to undo an operation. Such a
    /// store gets batches of one operation.
    fn rollback(&self) -> Option<&dyn Rollback> {
        None
    }
}

impl StoreInternals for () {}

/// Undoes an operation that has panicked or rejected, in a store without transactions.
pub trait Rollback {
    /// Says that the node has a WAL, so that the store needs no copy of its data in advance.
    fn rely_on_wal(&self);

    /// Returns whether `partition` has the changes of a failed operation. Nothing may use its data
    /// until [`Self::rebuild`].
    fn is_torn(&self, partition: PartitionId) -> bool;

    /// Replaces the data of `partition` by the snapshot `page`, followed by `steps`.
    ///
    /// # Errors
    /// The page or an operation cannot be decoded.
    fn rebuild(
        &self,
        partition: PartitionId,
        page: Option<Bytes>,
        steps: Vec<Write<Step>>,
    ) -> Result<(), StoreError>;
}

/// An entry that [`Rollback::rebuild`] repeats.
#[derive(Debug)]
#[allow(
    clippy::exhaustive_enums,
    reason = "only the stores of ClusterKit see it"
)]
pub enum Step {
    /// Applies the operation in this record.
    Apply(Bytes),
    /// Converts the data to this version.
    Upgrade(u32),
}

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
