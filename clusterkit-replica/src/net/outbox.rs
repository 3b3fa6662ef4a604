//! [`Outbox`]: what waits to be sent to one peer, and whether that peer responds.
//! `replication::sender` empties it.

use std::sync::atomic::{AtomicU64, Ordering};

use clusterkit_core::time::Instant;

use crate::rt::queue::PartitionQueue;

/// The value of `requested_at` while no request is outstanding.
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

    pub(crate) fn set_unresponsive_since(&self, since: Option<Instant>) {
        self.requested_at.store(
            since.map_or(RESPONSIVE, Instant::as_nanos),
            Ordering::Relaxed,
        );
    }

    pub(super) fn unresponsive_since(&self) -> Option<Instant> {
        let nanos = self.requested_at.load(Ordering::Relaxed);
        if nanos != RESPONSIVE {
            Some(Instant::from_nanos(nanos))
        } else {
            None
        }
    }
}
