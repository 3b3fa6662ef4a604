//! [`WriteBuffer`]: lets a durable [`Store`](crate::Store) collect changes in memory, and write
//! many at once.

use clusterkit::id::PartitionId;

use crate::store::error::StoreError;

/// The write buffer (memtable) of a store: see [`Store::write_buffer`](crate::Store::write_buffer).
///
/// The node keeps half of the buffer free, by flushing on a dedicated thread while operations
/// continue. A flush has two steps: [`Self::freeze`] and [`Self::flush`]. In between, the node
/// writes the answers of the frozen operations to the WAL, because a restart does not apply those
/// operations again. Request ids and the change feed need the answers.
///
/// If a batch finds more than [`Self::capacity`] bytes in the buffer, the store should flush before
/// it applies the batch. The WAL has all earlier answers then.
#[doc(alias = "memtable")]
pub trait WriteBuffer: Sync {
    /// Returns how many bytes the buffer may have. The WAL may grow by as much. The result must
    /// never change.
    fn capacity(&self) -> usize;

    /// Returns how many bytes the buffer has, including frozen ones. Must not block.
    fn bytes(&self) -> usize;

    /// Returns a partition that should be flushed, at least if the buffer has more than
    /// `max_bytes`.
    fn due(&self, max_bytes: usize) -> Option<PartitionId>;

    /// Sets the current changes of `partition` aside for the next flush, together with the changes
    /// of any other partitions that can share its fsync. Returns false if `partition` has no
    /// changes.
    fn freeze(&self, partition: PartitionId) -> bool;

    /// Makes the frozen changes durable with their [positions](crate::Store::kept). It must not
    /// make any later change durable.
    ///
    /// # Errors
    /// The database has failed. The node stops.
    fn flush(&self) -> Result<(), StoreError>;
}
