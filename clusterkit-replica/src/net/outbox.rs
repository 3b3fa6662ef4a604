//! [`Outbox`]: what waits to be sent to one peer, and whether that peer responds.
//! `replication::sender` empties it.

use std::sync::atomic::{AtomicU64, Ordering};

use clusterkit::internal::MemberStream;
use clusterkit_core::time::Instant;
use tokio::sync::mpsc;

use crate::rt::queue::PartitionQueue;

/// The value of `requested_at` while no request is outstanding.
const RESPONSIVE: u64 = u64::MAX;

const OFFERS_MAX: usize = 2;

/// What a peer offers to the task that empties its outbox.
pub(crate) enum Offer {
    /// The peer has opened this stream.
    Stream(Box<MemberStream>),
    /// The peer sends its entries as RPCs, so a stream would pay.
    Entries,
}

pub(crate) struct Outbox {
    /// The partitions with a request for the peer.
    pub(crate) due: PartitionQueue,
    /// When the oldest request without a response was sent, in nanoseconds.
    requested_at: AtomicU64,
    offers: mpsc::Sender<Offer>,
}

impl Outbox {
    pub(super) fn new() -> (Self, mpsc::Receiver<Offer>) {
        let (offers, offered) = mpsc::channel(OFFERS_MAX);
        let outbox = Self {
            due: PartitionQueue::default(),
            requested_at: AtomicU64::new(RESPONSIVE),
            offers,
        };
        (outbox, offered)
    }

    pub(crate) fn offer(&self, offer: Offer) {
        // If the task is behind, the peer continues with RPCs, and offers again.
        drop(self.offers.try_send(offer));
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
