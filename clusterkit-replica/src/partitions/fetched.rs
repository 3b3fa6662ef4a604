//! [`FetchedSnapshot`]: a snapshot on its way into this node. `install` adds its pages, and
//! installs it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;

use crate::persist::spool::Spool;
use crate::position::Position;
use crate::protocol::log::Entry;

/// A snapshot of a partition at `position`, from another node or a backup. The default is an empty
/// partition.
#[derive(Default)]
pub(crate) struct FetchedSnapshot {
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    /// The pages for the WAL. `unlogged` has the pages that stay out of the WAL.
    pub(crate) pages: Vec<Bytes>,
    pub(super) unlogged: Vec<Bytes>,
    /// The pages of the stores that keep snapshots. `spooled` has the indexes of their states.
    pub(super) spool: Option<Spool>,
    pub(super) spooled: BTreeSet<usize>,
    /// The disk space that this snapshot has claimed, and that other snapshots must leave free.
    pub(super) claim: Option<Arc<i64>>,
    /// The log entries after the snapshot.
    pub(crate) entries: Vec<Entry>,
    /// Whether the replica keeps its own log after the snapshot, instead of taking `entries`.
    pub(crate) keeps_log: bool,
}

impl FetchedSnapshot {
    /// Returns a snapshot at `position` that has no pages yet.
    pub(crate) fn empty_at(position: Position, time: UnixMillis) -> Self {
        Self {
            position,
            time,
            ..Self::default()
        }
    }
}
