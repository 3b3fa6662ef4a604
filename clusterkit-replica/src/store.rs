//! What the application implements: a [`State`] for one partition in memory, or a [`Store`] for all
//! partitions.

pub(crate) mod answer;
pub mod buffer;
mod error;
pub(crate) mod in_memory;
pub(crate) mod internals;
mod journal;
mod per_partition;
mod savepoint;
pub(crate) mod scratch;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit_base::codec::{self, value};
use clusterkit_core::planted;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::position::{Position, Write};
use crate::store::buffer::WriteBuffer;
pub use crate::store::error::StoreError;
use crate::store::internals::StoreInternals;
pub(crate) use crate::store::per_partition::PerPartition;

/// The size of a page of a snapshot, in bytes.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// A replicated state machine: the data of one partition, in memory.
///
/// [`Self::apply`] must be deterministic, because every replica runs it: it may use only the
/// current data and the operation. It must not read a clock (use [`Write::time`]), draw random
/// numbers or look at other data. The replicas check that, and raise the alarm `divergence`. If it
/// panics, the partition returns to its state before the operation, and the writer gets
/// [`Error::Unknown`](crate::Error::Unknown).
#[doc(alias = "StateMachine")]
pub trait State: Clone + Default + Serialize + DeserializeOwned + Send + 'static {
    /// An operation that changes the data. Use `bytes::Bytes` for binary data: see
    /// [`Error::TooLarge`](crate::Error::TooLarge).
    type Op: Serialize + DeserializeOwned + Send + 'static;
    /// The result of an operation, which is returned to the writer.
    type Answer: Send + 'static;

    /// The version of the meaning of operations and data: see the manual's page "Change your
    /// application". Raise it when `apply` gets a new rule, and keep the old rule for a lower
    /// [`Write::version`]. The default is 0.
    const VERSION: u32 = 0;

    /// Decides whether the next operation is applied. The default accepts every operation.
    ///
    /// # Errors
    /// The answer that the writer gets instead of an answer from [`Self::apply`], usually a
    /// [`Rejection`](crate::typed::Rejection).
    #[doc(alias("reject", "validate"))]
    fn check(&self, _write: &Write<Self::Op>) -> Result<(), Self::Answer> {
        Ok(())
    }

    /// Applies the next operation. A [`Rejection`](crate::typed::Rejection) undoes its changes,
    /// which costs a copy of the partition, so reject in [`Self::check`] instead.
    fn apply(&mut self, write: Write<Self::Op>) -> Self::Answer;

    /// Returns the version that `op` needs. Until the cluster uses that version, the write gets
    /// [`Error::NotUpgraded`](crate::Error::NotUpgraded). The default is 0.
    fn needs_version(_op: &Self::Op) -> u32 {
        0
    }

    /// Converts the data from the version `from` to the higher one `to`. Every replica calls it
    /// between the same two operations, also for an empty partition, so it must be deterministic.
    /// The default does nothing.
    fn upgrade(&mut self, _from: u32, _to: u32) {}

    /// Returns whether `op` only removes data. Such an operation is also written when the disk is
    /// full, while others get [`Error::DiskFull`](crate::Error::DiskFull). The default is false.
    fn is_delete(_op: &Self::Op) -> bool {
        false
    }

    /// Returns the next timer: the time at which the state wants an operation to be written, and
    /// that operation. The primary writes it once, and not before that time. No other write can run
    /// between this call and the operation, so a cancelled timer never fires. The operation must
    /// move or remove the timer.
    ///
    /// This method is called after every write, so it should be fast: see
    /// [`Timers`](crate::timers::Timers). The default is `None`.
    #[doc(alias("expiry", "TTL", "reminder"))]
    fn next_timer(&self) -> Option<(UnixMillis, Self::Op)> {
        None
    }

    /// Returns the operations of the first `limit` timers that are due at `now`. While the timer
    /// from [`Self::next_timer`] is overdue, the primary writes these operations instead of that
    /// timer's operation, in one commit and with no other write between them. It may write only the
    /// first few, and then call this method again. No operation may move or cancel the timer of a
    /// later operation.
    ///
    /// The default returns none, so that each timer takes a commit of its own.
    fn due_timers(&self, _now: UnixMillis, _limit: usize) -> Vec<Self::Op> {
        Vec::new()
    }

    /// Returns what replicas compare, without regard to the order of its maps and sets. The default
    /// is the whole state. Leave out what may differ between replicas, such as a cache, or return
    /// `None` to compare nothing.
    #[doc(alias = "verify")]
    fn canonical(&self) -> Option<impl Serialize> {
        Some(self)
    }

    /// Deletes the data of every routing key for which `belongs` is false, and returns true. That
    /// lets a backup be restored into a cluster with a multiple of its partitions. The default
    /// returns false: the state cannot be split.
    #[doc(alias("split", "reshard"))]
    fn retain_keys(&mut self, _belongs: &dyn Fn(&[u8]) -> bool) -> bool {
        false
    }
}

/// The data of all partitions on one node, for applications with their own storage engine.
/// [`InMemory`](crate::InMemory) makes a store from a [`State`], and `OnDisk` (feature `redb`) is a
/// store on disk.
///
/// The store need not be durable: each start then empties it with [`Self::clear`], and refills it
/// from the WAL (`replica.log`) or from other nodes. A durable store says so in [`Self::kept`].
///
/// Calls may block: see [`Self::is_blocking`]. Calls for different partitions may overlap. Test an
/// implementation with [`check_store`](crate::check_store). A method that cannot return its
/// database's error reports it through [`Self::failure`]. The crate `clusterkit-sqlite` has a
/// complete store.
///
/// Five methods are required: [`apply`](Self::apply), [`view`](Self::view),
/// [`snapshot`](Self::snapshot), [`restore`](Self::restore) and [`clear`](Self::clear). The others
/// have defaults:
///
/// | subject | optional methods |
/// | --- | --- |
/// | applying operations | [`apply_batch`](Self::apply_batch), [`is_blocking`](Self::is_blocking), [`is_delete`](Self::is_delete) |
/// | durability | [`kept`](Self::kept), [`may_keep`](Self::may_keep), [`sync`](Self::sync), [`keeps_snapshots`](Self::keeps_snapshots), [`keep_snapshot`](Self::keep_snapshot), [`write_buffer`](Self::write_buffer) |
/// | faults | [`failure`](Self::failure), [`damaged`](Self::damaged), [`canonical_snapshot`](Self::canonical_snapshot), [`drop_cache`](Self::drop_cache), [`reclaim_space`](Self::reclaim_space) |
/// | timers | [`next_timer`](Self::next_timer), [`due_timers`](Self::due_timers) |
/// | versions | [`VERSION`](Self::VERSION), [`needs_version`](Self::needs_version), [`upgrade`](Self::upgrade) |
/// | backups | [`import`](Self::import), [`check_page`](Self::check_page), [`retain_keys`](Self::retain_keys), [`is_partition_empty`](Self::is_partition_empty) |
/// | balancing | [`partition_size`](Self::partition_size) |
pub trait Store: Send + Sync + 'static {
    /// An operation that changes the data. Use `bytes::Bytes` for binary data: see
    /// [`Error::TooLarge`](crate::Error::TooLarge).
    type Op: Serialize + DeserializeOwned + Send + 'static;
    /// The result of an operation, which is returned to the writer.
    type Answer: Send + 'static;
    /// What a read sees of one partition.
    type View: ?Sized;

    // Required.

    /// Applies the next operation of `partition`. Must be deterministic: see [`State`]. An
    /// operation that panics or answers with a [`Rejection`](crate::typed::Rejection) must leave no
    /// change.
    ///
    /// A store whose database can fail implements [`Self::apply_batch`], or reports a
    /// [failure](Self::failure). A panic that does not occur on the other replicas halts this
    /// replica until a restart.
    fn apply(&self, partition: PartitionId, write: Write<Self::Op>) -> Self::Answer;

    /// Calls `read` with the current data of `partition`.
    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&Self::View) -> T) -> T;

    /// Returns a snapshot of `partition`, to be read while operations continue. Called between two
    /// operations.
    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot>;

    /// Adds one page of a snapshot to `partition`, which [`Self::clear`] has emptied before the
    /// first page.
    ///
    /// # Errors
    /// Any error of the store. The snapshot transfer starts over.
    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError>;

    /// Deletes the data of `partition`, if there is any.
    ///
    /// # Errors
    /// Any error of the store. The call is retried; during startup, the start fails.
    fn clear(&self, partition: PartitionId) -> Result<(), StoreError>;

    // Applying operations.

    /// Applies the next operations of `partition`, for example in one transaction. Returns one
    /// result for each: `None` if it panicked. The effect must not depend on how operations are
    /// grouped. The default calls [`Self::apply`].
    ///
    /// # Errors
    /// The database has failed, or cannot apply one of the operations. If the store [keeps
    /// snapshots](Self::keeps_snapshots), and [`Self::kept`] shows that it has undone the batch,
    /// only this replica halts at that operation, and keeps retrying it. If `partition` is
    /// [damaged](Self::damaged), only that replica stops.
    ///
    /// Otherwise the node stops, as it does after a panic of this function or a
    /// [failure](Self::failure): other nodes take over. The next start applies the operations that
    /// the store has not kept, and halts the replica at an operation that fails again.
    fn apply_batch(
        &self,
        partition: PartitionId,
        writes: Vec<Write<Self::Op>>,
    ) -> Result<Vec<Option<Self::Answer>>, StoreError> {
        let apply = |write: Write<_>| {
            catch_apply(partition, write.position, || self.apply(partition, write))
        };
        Ok(writes.into_iter().map(apply).collect())
    }

    /// Returns whether calls may block, for example on a disk. The default is true: operations are
    /// then applied in batches on a pool of threads, in order within each partition. No call
    /// occupies a thread that runs async tasks, except for the closure of
    /// [`Replica::read`](crate::Replica::read). Otherwise [`Self::apply`] runs on whichever thread
    /// commits the operation, which is faster. The result must never change.
    fn is_blocking(&self) -> bool {
        true
    }

    /// Returns whether `op` only removes data. Such an operation is also written when the disk is
    /// full, while others get [`Error::DiskFull`](crate::Error::DiskFull). The default is false.
    fn is_delete(_op: &Self::Op) -> bool {
        false
    }

    // Durability.

    /// Returns the [position](Write::position) of the last operation of `partition` that would
    /// survive a power failure now. The WAL then needs no snapshot of the data, and after a restart
    /// only later operations are replayed. The default is `None`: the store is not durable.
    ///
    /// - [`Self::apply`] must write the position in one transaction with the change, and
    ///   [`Self::clear`] must delete it in one transaction with the data. Neither needs to fsync,
    ///   if a crash loses only the last transactions.
    /// - After [`Self::restore`], it may return `None` until the next operation.
    /// - This function is called rarely: at startup, and between two operations during WAL
    ///   compaction. It may fsync the store first. If the position is far behind, the WAL gets a
    ///   snapshot instead.
    #[doc(alias = "last_applied")]
    fn kept(&self, _partition: PartitionId) -> Option<Position> {
        None
    }

    /// Returns false if [`Self::kept`] always returns `None`. The WAL then need not store the
    /// answers of operations. The default is true.
    fn may_keep(&self) -> bool {
        true
    }

    /// Makes the applied operations of `partition` durable, so that [`Self::kept`] returns the last
    /// of them. WAL compaction calls it only if `kept` is far behind, so one fsync can serve many
    /// partitions. The default does nothing.
    ///
    /// # Errors
    /// Any error of the store. The compaction is retried later.
    fn sync(&self, _partition: PartitionId) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns whether the store implements [`Self::keep_snapshot`]. A snapshot from another node
    /// then streams through a temporary file. Otherwise it is buffered in memory, and written to
    /// the WAL too. The default is false.
    fn keeps_snapshots(&self) -> bool {
        false
    }

    /// Makes the pages that [`Self::restore`] has added durable, and `position` with them:
    /// [`Self::kept`] must return it from now on. Called after the last page, if
    /// [`Self::keeps_snapshots`] returns true.
    ///
    /// # Errors
    /// Any error of the store. The snapshot transfer starts over.
    fn keep_snapshot(
        &self,
        _partition: PartitionId,
        _position: Position,
    ) -> Result<(), StoreError> {
        Err("the store does not implement keep_snapshot".into())
    }

    /// Returns the buffer in which a [blocking](Self::is_blocking), durable store collects changes
    /// before it writes them. The result must never change. The default is `None`.
    fn write_buffer(&self) -> Option<&dyn WriteBuffer> {
        None
    }

    // Faults.

    /// Returns the error that has made the store unusable until it is opened again, if there is
    /// one. Called often, and must not block. The default is `None`.
    ///
    /// Any method can fail in this way: it records the error, and returns an arbitrary value. The
    /// node does not use that value, and deletes nothing. It stops, or does not start, with this
    /// error.
    fn failure(&self) -> Option<String> {
        None
    }

    /// Returns the partitions in which the store has found damage since it last
    /// [cleared](Self::clear) them. The node fetches them again from other replicas; until then,
    /// the store must fail every call that would use damaged data. Called often, and must not
    /// block. The default is none.
    fn damaged(&self) -> BTreeSet<PartitionId> {
        BTreeSet::new()
    }

    /// Returns a snapshot whose pages, joined, are the same bytes on all replicas with the same
    /// data, so that `clusterkit verify` can compare them. It is only hashed, never restored.
    /// Called between two operations. The default is `None`.
    #[doc(alias = "verify")]
    fn canonical_snapshot(&self, _partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        None
    }

    /// Makes the next reads come from the file, so that the scrub finds damage under cached pages.
    /// Called once in each pass. The default does nothing.
    ///
    /// # Errors
    /// Any error of the store. The scrub continues.
    fn drop_cache(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the space of deleted data to the file system. Called repeatedly while the disk is
    /// full, so it should do nothing unless data was deleted since the last call. The default does
    /// nothing.
    ///
    /// # Errors
    /// Any error of the store. The call is repeated.
    #[doc(alias("compact", "vacuum"))]
    fn reclaim_space(&self) -> Result<(), StoreError> {
        Ok(())
    }

    // Timers.

    /// Returns the next timer of `partition`: see [`State::next_timer`]. Called between two
    /// operations. The default is `None`.
    fn next_timer(&self, _partition: PartitionId) -> Option<(UnixMillis, Self::Op)> {
        None
    }

    /// Returns a batch of the timers of `partition`: see [`State::due_timers`]. Called between two
    /// operations. The default returns none.
    fn due_timers(
        &self,
        _partition: PartitionId,
        _now: UnixMillis,
        _limit: usize,
    ) -> Vec<Self::Op> {
        Vec::new()
    }

    // Versions.

    /// See [`State::VERSION`].
    const VERSION: u32 = 0;

    /// See [`State::needs_version`].
    fn needs_version(_op: &Self::Op) -> u32 {
        0
    }

    /// Converts the data of `partition`: see [`State::upgrade`]. A durable store writes `position`
    /// with the change, as for an operation. The default does nothing.
    ///
    /// # Errors
    /// As [`Self::apply_batch`].
    fn upgrade(
        &self,
        _partition: PartitionId,
        _position: Position,
        _from: u32,
        _to: u32,
    ) -> Result<(), StoreError> {
        Ok(())
    }

    // Backups.

    /// Returns the pages that take the place of this page of a backup, and changes nothing. That
    /// lets a restore convert the data of another kind of store: see
    /// [`InMemory::decode`](crate::InMemory::decode). The default returns the page itself.
    ///
    /// # Errors
    /// The store cannot convert the page. The restore is refused.
    #[doc(alias = "migrate")]
    fn import(&self, page: Bytes) -> Result<Vec<Bytes>, StoreError> {
        Ok(vec![page])
    }

    /// Returns true if [`Self::restore`] can read this page of a backup, and changes nothing. The
    /// default is false: the store cannot tell, so a restore keeps a copy of each partition until
    /// the store has accepted the partition's new data.
    ///
    /// # Errors
    /// The store cannot read the page. The restore is refused.
    fn check_page(&self, _page: Bytes) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Returns this page of a backup with only the data of the routing keys for which `belongs` is
    /// true, and changes nothing: see [`State::retain_keys`].
    ///
    /// # Errors
    /// The store cannot split the page, which is the default. The restore is refused.
    fn retain_keys(
        &self,
        _page: Bytes,
        _belongs: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Bytes, StoreError> {
        Err("the application does not implement `Store::retain_keys`".into())
    }

    /// Returns whether `partition` has no data. A restore from a backup does not replace a
    /// partition that has data, unless the operator says so. The default is whether its snapshot
    /// has no page.
    ///
    /// # Errors
    /// Any error of the store. The restore fails.
    fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, StoreError> {
        Ok(self.snapshot(partition).next_page(PAGE_BYTES)?.is_none())
    }

    // Balancing.

    /// Returns about how many bytes `partition` takes. Called once in each load interval, if the
    /// partition has changed, so it should not read all of the data. The default is `None`: its
    /// size in the WAL counts.
    fn partition_size(&self, _partition: PartitionId) -> Option<u64> {
        None
    }

    /// Returns the further methods that only the stores of ClusterKit implement.
    #[doc(hidden)]
    fn internals(&self) -> &dyn StoreInternals {
        &()
    }
}

/// The data of one partition at one moment.
pub trait Snapshot: Send {
    /// Returns the next page, about `max_bytes` long, or `None` after the last one.
    ///
    /// # Errors
    /// Any error of the store. The snapshot transfer starts over.
    fn next_page(&mut self, max_bytes: usize) -> Result<Option<Bytes>, StoreError>;
}

/// A snapshot that could not be opened fails its transfer, and the node keeps running.
impl<S: Snapshot> Snapshot for Result<S, StoreError> {
    fn next_page(&mut self, max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        self.as_mut()
            .map_err(|error| describe(&**error))?
            .next_page(max_bytes)
    }
}

/// Returns a field of `record` that `T` ignores, and that is not `removed`. `again` is the decoded
/// value, encoded again. Fails if `T` changes a value.
pub(crate) fn ignored_field<T: Serialize + DeserializeOwned>(
    record: &[u8],
    again: &[u8],
    removed: &[String],
) -> Result<Option<String>, String> {
    let decodes = |bytes: &[u8]| value::decode::<T>("record", bytes).is_ok();
    let changed = codec::changed_value(record, again, recode::<T>);
    planted!(MisreadValue => let changed = None);
    changed.map_or_else(
        || Ok(codec::ignored_field(record, again, removed, decodes).map(String::from)),
        Err,
    )
}

fn recode<T: Serialize + DeserializeOwned>(record: &[u8]) -> Option<Vec<u8>> {
    value::encode("record", &value::decode::<T>("record", record).ok()?).ok()
}

thread_local! {
    /// The entry that this thread is applying.
    static APPLYING: Cell<Option<(PartitionId, Position)>> = const { Cell::new(None) };
}

/// Installs a panic hook that logs the entry whose `apply` has panicked. Only a hook can do that if
/// the panic aborts the process.
pub(crate) fn name_panicking_entries() {
    static HOOK: Once = Once::new();
    let name_entry = |(partition, position)| {
        tracing::error!(
            "the application panicked in apply; if that ends every node, start them with \
             CLUSTERKIT_SKIP_ENTRIES={partition}:{position}"
        );
    };
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            APPLYING.get().into_iter().for_each(name_entry);
            previous(panic);
        }));
    });
}

/// Runs the application's `apply`. Returns `None` if it panics.
pub(crate) fn catch_apply<A>(
    partition: PartitionId,
    position: Position,
    apply: impl FnOnce() -> A,
) -> Option<A> {
    APPLYING.set(Some((partition, position)));
    let answer = catch_unwind(AssertUnwindSafe(apply)).ok();
    APPLYING.set(None);
    answer
}
