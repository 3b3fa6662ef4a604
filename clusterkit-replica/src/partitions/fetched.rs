//! [`FetchedSnapshot`]: a snapshot on its way into this node. `install` adds its pages, and installs it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;

use crate::persist::spool::Spool;
use crate::position::Position;
use crate::protocol::log::Entry;

/// A snapshot of a partition at `position`, from another node or a backup. The default is an empty partition.
#[derive(Default)]
pub(crate) struct FetchedSnapshot {
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    /// The pages for the WAL, and those that stay out of it.
    pub(crate) pages: Vec<Bytes>,
    pub(super) unlogged: Vec<Bytes>,
    /// The pages of the stores that keep snapshots, and their states.
    pub(super) spool: Option<Spool>,
    pub(super) spooled: BTreeSet<usize>,
    /// The disk space that other snapshots leave to this one.
    pub(super) claim: Option<Arc<i64>>,
    /// The log after it.
    pub(crate) entries: Vec<Entry>,
    /// Whether the replica keeps its own log after it instead.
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
