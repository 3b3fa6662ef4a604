//! [`ReadWal`]: how `rebuild` gets a partition from the WAL. `persist::partition` implements it.

use std::collections::BTreeMap;

use bytes::Bytes;
use clusterkit::id::PartitionId;

use crate::position::Position;
use crate::protocol::log::Entry;
use crate::store::StoreError;

/// What the WAL has of one partition.
#[derive(Default)]
pub(crate) struct Logged {
    /// The last entry in `pages`.
    pub(crate) pages_at: Position,
    pub(crate) pages: Vec<Bytes>,
    pub(crate) entries: BTreeMap<u64, Entry>,
}

/// Reads a partition from the WAL, and blocks meanwhile.
pub(crate) trait ReadWal {
    fn read_partition(&self, partition: PartitionId) -> Result<Logged, StoreError>;
}
