//! Pending outgoing work: the partitions with entries for a peer ([`Outbox`]), and snapshots being sent
//! ([`SnapshotTransfer`]).

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::{PartitionId, StageId, UnixMillis};
use clusterkit_core::time::Instant;
use tokio::sync::Notify;

use crate::position::Position;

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
#[derive(Debug)]
pub(crate) struct SnapshotTransfer {
    pub(crate) stage: Option<StageId>,
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    /// When the node last requested a chunk.
    pub(crate) requested_at: Instant,
    /// The unsent chunks, and whether a page of the snapshot ends with each.
    pub(crate) chunks: VecDeque<(Bytes, bool)>,
    pub(crate) next: u32,
}
