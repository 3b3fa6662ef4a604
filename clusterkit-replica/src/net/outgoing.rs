//! What this node has for other nodes: operations ([`Outbox`]) and the data of copies ([`Sending`]).

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::{PartitionId, StageId, UnixMillis};
use clusterkit_core::time::Instant;
use tokio::sync::Notify;

use crate::position::Position;

/// The partitions that have something for one node.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    due: Mutex<Due>,
    news: Notify,
}

#[derive(Debug, Default)]
struct Due {
    partitions: BTreeSet<PartitionId>,
    /// The next partition to take, so that all get their turn.
    next: PartitionId,
    /// Since when the node has not answered.
    silent_since: Option<Instant>,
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
            self.news.notify_one();
        }
    }

    /// Waits until there are partitions. Only one task may wait.
    pub(crate) async fn filled(&self) {
        while self.due().partitions.is_empty() {
            self.news.notified().await;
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

    /// Takes the news that a request was sent at `now`.
    pub(crate) fn asked(&self, now: Instant) {
        self.due().silent_since.get_or_insert(now);
    }

    /// Takes the news that the node has answered about `partitions`. They were added again if they lacked this answer,
    /// so they are removed: the caller adds those that still have something for the node.
    pub(crate) fn answered(&self, partitions: impl Iterator<Item = PartitionId>) {
        let mut due = self.due();
        due.silent_since = None;
        for partition in partitions {
            due.partitions.remove(&partition);
        }
    }

    /// Returns since when the node has not answered.
    pub(crate) fn silent_since(&self) -> Option<Instant> {
        self.due().silent_since
    }
}

/// Data that another node is copying.
#[derive(Debug)]
pub(crate) struct Sending {
    pub(crate) stage: Option<StageId>,
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    /// When the node asked last.
    pub(crate) asked_at: Instant,
    /// The parts that are not sent yet, and whether a page of the snapshot ends with each.
    pub(crate) parts: VecDeque<(Bytes, bool)>,
    pub(crate) next: u32,
}
