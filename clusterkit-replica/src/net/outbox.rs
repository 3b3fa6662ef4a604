//! [`Outbox`]: what waits to be sent to one peer, and whether that peer responds. `replication::sender` empties it.

use std::sync::atomic::{AtomicU64, Ordering};

use clusterkit::PartitionId;
use clusterkit_core::time::Instant;

use crate::rt::queue::PartitionQueue;

/// In place of a time: no request is outstanding.
const RESPONSIVE: u64 = u64::MAX;

pub(crate) struct Outbox {
    /// The partitions with a request for the peer.
    pub(crate) due: PartitionQueue,
    /// When the oldest request without a response was sent, in nanoseconds.
    requested_at: AtomicU64,
}

impl Outbox {
    pub(super) fn new() -> Self {
        Self {
            due: PartitionQueue::default(),
            requested_at: AtomicU64::new(RESPONSIVE),
        }
    }

    /// Records that a request was sent at `now`.
    pub(crate) fn record_request(&self, now: Instant) {
        if self.unresponsive_since().is_none() {
            self.requested_at.store(now.as_nanos(), Ordering::Relaxed);
        }
    }

    /// Records that the peer has responded for `partitions`. They may have been queued again while the request was in
    /// flight, so they are removed: the caller adds those that still have something to send.
    pub(crate) fn record_response(&self, partitions: impl Iterator<Item = PartitionId>) {
        self.requested_at.store(RESPONSIVE, Ordering::Relaxed);
        self.due.remove(partitions);
    }

    pub(super) fn unresponsive_since(&self) -> Option<Instant> {
        let nanos = self.requested_at.load(Ordering::Relaxed);
        (nanos != RESPONSIVE).then(|| Instant::from_nanos(nanos))
    }
}
