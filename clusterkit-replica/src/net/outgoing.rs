//! Pending outgoing work: the partitions with entries for a peer ([`Outbox`]), and snapshots being sent
//! ([`SnapshotTransfer`]).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::{Epoch, PartitionId, StageId, UnixMillis};
use clusterkit_core::time::Instant;
use tokio::sync::{Notify, oneshot};

use crate::net::envelope::Follow;
use crate::position::Position;
use crate::protocol::NotFollowed;
use crate::store::{PAGE_BYTES, Snapshot, StoreError};

/// A request to follow a primary that waits for the next batch, and the channel for its result: see `follows`.
pub(crate) type QueuedFollow = (Follow, oneshot::Sender<Result<Epoch, NotFollowed>>);

/// A round-robin queue of partitions without duplicates: those with a request for one peer, or with work for one of the
/// engine's background tasks.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    due: Mutex<Due>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Due {
    partitions: BTreeSet<PartitionId>,
    /// The next partition to take, so that all get their turn.
    next: PartitionId,
    /// Since when the peer has not responded.
    unresponsive_since: Option<Instant>,
}

impl Outbox {
    fn due(&self) -> MutexGuard<'_, Due> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, partitions: impl IntoIterator<Item = PartitionId>) {
        let mut due = self.due();
        let before = due.partitions.len();
        due.partitions.extend(partitions);
        if before == 0 && !due.partitions.is_empty() {
            self.changed.notify_one();
        }
    }

    /// Waits until there are partitions. Only one task may wait.
    pub(crate) async fn filled(&self) {
        while self.due().partitions.is_empty() {
            self.changed.notified().await;
        }
    }

    /// Takes at most `max` partitions.
    pub(crate) fn take(&self, max: usize) -> Vec<PartitionId> {
        let mut due = self.due();
        let later = due.partitions.range(due.next..);
        let taken = later.chain(due.partitions.range(..due.next)).take(max);
        let taken: Vec<PartitionId> = taken.copied().collect();
        for partition in &taken {
            due.partitions.remove(partition);
            due.next = PartitionId(partition.value() + 1);
        }
        taken
    }

    /// Records that a request was sent at `now`.
    pub(crate) fn record_request(&self, now: Instant) {
        self.due().unresponsive_since.get_or_insert(now);
    }

    /// Records that the peer has responded for `partitions`. They may have been queued again while the request was in
    /// flight, so they are removed: the caller adds those that still have something to send.
    pub(crate) fn record_response(&self, partitions: impl Iterator<Item = PartitionId>) {
        let mut due = self.due();
        due.unresponsive_since = None;
        for partition in partitions {
            due.partitions.remove(&partition);
        }
    }

    /// Returns since when the peer has not responded.
    pub(crate) fn unresponsive_since(&self) -> Option<Instant> {
        self.due().unresponsive_since
    }
}

/// A snapshot that another node is fetching.
pub(crate) struct SnapshotTransfer {
    pub(crate) stage: Option<StageId>,
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    /// When the node last requested a chunk.
    pub(crate) requested_at: Instant,
    pub(crate) chunks: Arc<Mutex<Chunks>>,
    /// The size of the first page: an estimate of the memory that the transfer takes.
    pub(crate) page_bytes: usize,
    pub(crate) next: u32,
}

/// Cuts a snapshot into chunks of at most [`PAGE_BYTES`]. It reads one page ahead, and no more. Its methods block.
pub(crate) struct Chunks {
    snapshot: Box<dyn Snapshot>,
    /// What is left of the current page. `None` after the last one.
    page: Option<Bytes>,
}

/// A piece of a page. An empty snapshot has one chunk, without bytes, that ends no page.
pub(crate) struct Chunk {
    pub(crate) bytes: Bytes,
    pub(crate) ends_page: bool,
    pub(crate) is_last: bool,
}

impl Chunks {
    pub(crate) fn new(mut snapshot: Box<dyn Snapshot>) -> Result<Self, StoreError> {
        let page = snapshot.next_page(PAGE_BYTES)?;
        Ok(Self { snapshot, page })
    }

    pub(crate) fn buffered(&self) -> usize {
        self.page.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the next chunk. After an error, the snapshot is of no use.
    pub(crate) fn next_chunk(&mut self) -> Result<Chunk, StoreError> {
        let (bytes, ends_page) = match &mut self.page {
            Some(page) => (page.split_to(page.len().min(PAGE_BYTES)), page.is_empty()),
            None => (Bytes::new(), false),
        };
        if ends_page {
            self.page = self.snapshot.next_page(PAGE_BYTES)?;
        }
        let is_last = self.page.is_none();
        Ok(Chunk {
            bytes,
            ends_page,
            is_last,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Has 100 pages of one and a half chunks, and counts those that were read.
    struct Counted(Arc<AtomicUsize>);

    impl Snapshot for Counted {
        fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
            let has_more = self.0.fetch_add(1, Ordering::Relaxed) < 100;
            Ok(has_more.then(|| vec![0; PAGE_BYTES / 2 * 3].into()))
        }
    }

    #[test]
    fn a_snapshot_is_read_only_one_page_ahead() {
        let read = Arc::new(AtomicUsize::new(0));
        let mut chunks = Chunks::new(Box::new(Counted(Arc::clone(&read)))).unwrap();
        for page in 1..=100 {
            assert_eq!(read.load(Ordering::Relaxed), page);
            for expected in [
                (PAGE_BYTES, false, false),
                (PAGE_BYTES / 2, true, page == 100),
            ] {
                let chunk = chunks.next_chunk().unwrap();
                assert_eq!(
                    (chunk.bytes.len(), chunk.ends_page, chunk.is_last),
                    expected
                );
            }
        }
    }
}
