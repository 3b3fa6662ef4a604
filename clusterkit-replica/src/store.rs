//! What the program writes: a [`State`] for one partition in memory, or a [`Store`] for all partitions.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;
use clusterkit::PartitionId;
use clusterkit_raft::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::position::{Position, Write};

/// The size of a page of a snapshot, in bytes.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// The reason why a store could not carry out a request.
pub type StoreError = Box<dyn Error + Send + Sync>;

/// The data of one partition in memory.
///
/// [`Self::apply`] must be deterministic, because every copy runs it: it may use only the present data and the
/// operation. It must read no clock ([`Write::time`] is the time), draw no random number and look at no other data. If it
/// panics, the data keeps what it had changed by then, on every copy, and the writer gets
/// [`Error::Unknown`](crate::Error::Unknown).
pub trait State: Clone + Default + Serialize + DeserializeOwned + Send + 'static {
    /// A change of the data.
    type Op: Serialize + DeserializeOwned + Send + 'static;
    /// What the change answers to the writer.
    type Answer: Send + 'static;

    /// Applies the next operation.
    fn apply(&mut self, write: Write<Self::Op>) -> Self::Answer;

    /// Returns whether `op` only removes data. Such an operation is also written when the disk is full, while others get
    /// [`Error::DiskFull`](crate::Error::DiskFull). The default is false.
    fn is_delete(_op: &Self::Op) -> bool {
        false
    }
}

/// The data of all partitions on one node, for programs that store them in a way of their own. [`InMemory`] makes a
/// store from a [`State`].
///
/// The store need not be durable: each start then empties it with [`Self::clear`], and fills it again from `replica.log` or
/// from other nodes. A store that keeps its data over a restart says so in [`Self::kept`].
pub trait Store: Send + Sync + 'static {
    /// A change of the data.
    type Op: Serialize + DeserializeOwned + Send + 'static;
    /// What the change answers to the writer.
    type Answer: Send + 'static;
    /// What a read sees of one partition.
    type View: ?Sized;

    /// Applies the next operation of `partition`. Must be deterministic: see [`State`].
    ///
    /// If the database fails, end the process with [`std::process::abort`]: other nodes take over, and the next start applies
    /// the operation again. After a panic, this copy would go on without the operation.
    fn apply(&self, partition: PartitionId, write: Write<Self::Op>) -> Self::Answer;

    /// Returns whether `op` only removes data. Such an operation is also written when the disk is full, while others get
    /// [`Error::DiskFull`](crate::Error::DiskFull). The default is false.
    fn is_delete(_op: &Self::Op) -> bool {
        false
    }

    /// Lets `read` see the present data of `partition`.
    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&Self::View) -> T) -> T;

    /// Returns the [position](Write::position) of the last operation of `partition` that would survive a power failure now.
    /// `replica.log` then needs no copy of the data, and after a restart the store gets only the later operations. The default
    /// is `None`: the store keeps nothing.
    ///
    /// - [`Self::apply`] must write the position in one transaction with the change, and [`Self::clear`] must delete it in one
    ///   transaction with the data. Neither needs to sync, if a crash loses only the last transactions.
    /// - After [`Self::restore`], it may return `None` until the next operation.
    /// - This function is called rarely: at the start, and between two operations when `replica.log` is shortened. It may sync
    ///   the store first. If the position is far behind, `replica.log` gets a snapshot instead.
    fn kept(&self, _partition: PartitionId) -> Option<Position> {
        None
    }

    /// Returns the present data of `partition`, to be read while operations go on. Called between two operations.
    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot>;

    /// Adds one page of a snapshot to `partition`, which [`Self::clear`] has emptied before the first page.
    ///
    /// # Errors
    /// Any error of the store. The copy begins again.
    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError>;

    /// Deletes the data of `partition`, if there is any.
    ///
    /// # Errors
    /// Any error of the store. The request is repeated; during a start, the start fails.
    fn clear(&self, partition: PartitionId) -> Result<(), StoreError>;
}

/// The data of one partition at one moment.
pub trait Snapshot: Send {
    /// Returns the next page, about `max_bytes` long, or `None` after the last one.
    ///
    /// # Errors
    /// Any error of the store. The copy begins again.
    fn next_page(&mut self, max_bytes: usize) -> Result<Option<Bytes>, StoreError>;
}

/// A [`Store`] that keeps one [`State`] for each partition in memory.
///
/// [`Replica::start`](crate::Replica::start) also keeps every operation on the disk, and gives the data back to this store
/// after a restart.
pub struct InMemory<T>(RwLock<BTreeMap<PartitionId, Arc<Mutex<T>>>>);

impl<T> Default for InMemory<T> {
    fn default() -> Self {
        Self(RwLock::default())
    }
}

impl<T> fmt::Debug for InMemory<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InMemory").finish_non_exhaustive()
    }
}

impl<T: State> InMemory<T> {
    fn of(&self, partition: PartitionId) -> Arc<Mutex<T>> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(state) = known.get(&partition) {
            return Arc::clone(state);
        }
        drop(known);
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(
            all.entry(partition)
                .or_insert_with(|| Arc::new(Mutex::new(T::default()))),
        )
    }

    fn with<R>(&self, partition: PartitionId, work: impl FnOnce(&mut T) -> R) -> R {
        let state = self.of(partition);
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        work(&mut state)
    }
}

impl<T: State> Store for InMemory<T> {
    type Op = T::Op;
    type Answer = T::Answer;
    type View = T;

    fn apply(&self, partition: PartitionId, write: Write<T::Op>) -> T::Answer {
        self.with(partition, |state| state.apply(write))
    }

    fn is_delete(op: &T::Op) -> bool {
        T::is_delete(op)
    }

    fn view<R>(&self, partition: PartitionId, read: impl FnOnce(&T) -> R) -> R {
        self.with(partition, |state| read(state))
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        Box::new(Whole(Some(self.with(partition, |state| state.clone()))))
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        let restored = codec::decode("state", &page)?;
        self.with(partition, |state| *state = restored);
        Ok(())
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        all.remove(&partition);
        Ok(())
    }
}

/// The snapshot of a state in memory: one page.
struct Whole<T>(Option<T>);

impl<T: State> Snapshot for Whole<T> {
    fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let Some(state) = self.0.take() else {
            return Ok(None);
        };
        Ok(Some(codec::encode("state", &state)?.into()))
    }
}
