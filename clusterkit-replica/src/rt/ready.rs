//! [`Ready`]: the partitions whose entries wait for a blocking store. `partitions::pool` has the
//! threads that take them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};

use clusterkit::id::PartitionId;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, OwnedRwLockWriteGuard, RwLock};

use crate::rt::queue::PartitionQueue;

pub(crate) type Exclusive = OwnedRwLockWriteGuard<()>;

#[derive(Default)]
pub(crate) struct Ready {
    pub(crate) queue: PartitionQueue,
    /// Notifies a second task that a partition was queued.
    pub(crate) added: Notify,
    /// The partitions that wait for their data lock. No thread waits with them, so they delay no
    /// other partition, and a busy thread does not delay them.
    locking: Mutex<BTreeMap<PartitionId, BoxFuture<'static, Exclusive>>>,
    /// How often a thread has taken a partition, and how often it has found none.
    taken: AtomicU64,
    drained: AtomicU64,
}

/// How far the threads have come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) taken: u64,
    pub(crate) drained: u64,
}

/// Queues a partition again when its data lock is free.
struct Requeue(Weak<Ready>, PartitionId);

impl Wake for Requeue {
    fn wake(self: Arc<Self>) {
        if let Some(ready) = self.0.upgrade() {
            ready.add(self.1);
        }
    }
}

impl Ready {
    pub(crate) fn add(&self, partition: PartitionId) {
        self.queue.add([partition]);
        self.added.notify_one();
    }

    pub(crate) fn pop(&self) -> Option<PartitionId> {
        let next = self.queue.pop();
        let counter = next.map_or(&self.drained, |_| &self.taken);
        counter.fetch_add(1, Ordering::Relaxed);
        next
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress {
            taken: self.taken.load(Ordering::Relaxed),
            drained: self.drained.load(Ordering::Relaxed),
        }
    }

    /// Locks `data`, the data lock of `partition`. If that has to wait, returns `None`, and queues
    /// the partition again when it is its turn.
    pub(crate) fn lock(
        self: &Arc<Self>,
        partition: PartitionId,
        data: &Arc<RwLock<()>>,
    ) -> Option<Exclusive> {
        if let Ok(exclusive) = Arc::clone(data).try_write_owned() {
            return Some(exclusive);
        }
        let mut locking = self.locking.lock().unwrap_or_else(PoisonError::into_inner);
        let waiting = locking.entry(partition).or_insert_with(|| {
            // Only a free lock may wake it: with a spent budget, it would not join the lock's
            // queue.
            tokio::task::unconstrained(Arc::clone(data).write_owned()).boxed()
        });
        let waker = Waker::from(Arc::new(Requeue(Arc::downgrade(self), partition)));
        let Poll::Ready(exclusive) = waiting.poll_unpin(&mut Context::from_waker(&waker)) else {
            return None;
        };
        locking.remove(&partition);
        Some(exclusive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_with_readers_is_queued_again_and_precedes_later_readers() {
        let ready = Arc::<Ready>::default();
        let data = Arc::default();
        let partition = PartitionId(7);
        drop(ready.lock(partition, &data).unwrap());
        let reader = data.try_read().unwrap();
        assert!(ready.lock(partition, &data).is_none());
        assert_eq!(ready.pop(), None);
        drop(reader);
        data.try_read().unwrap_err();
        assert_eq!(ready.pop(), Some(partition));
        drop(ready.lock(partition, &data).unwrap());
        drop(data.try_read().unwrap());
    }
}
