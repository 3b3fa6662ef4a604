//! The content of WAL records ([`Change`]), and their replay at startup. `wal` has the framing.

use std::collections::BTreeMap;

use bytes::Bytes;
use clusterkit::{PartitionId, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::persist::space::Space;
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::protocol::{Checkpoint, Quorum};

/// One item of a WAL record. Golden files pin its encoding: see `protocol::formats`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Truncates the log after this sequence number, and appends these entries.
    Log(PartitionId, u64, Vec<Entry>),
    /// Installs a snapshot and discards the log. Later entries have at least this timestamp.
    Data(PartitionId, Position, UnixMillis, Vec<Bytes>),
    /// A snapshot taken by a compaction. Only the compacted file gets it: the current one has the changes that led to
    /// it.
    Again(PartitionId, Position, UnixMillis, Vec<Bytes>),
    Owner(Owner),
    /// As `Again`, but without pages: the application's store has the data durably.
    Kept(PartitionId, Position, UnixMillis),
    /// The [`Quorum`] from the primary. A snapshot does not reset it.
    Quorum(PartitionId, Option<Quorum>),
    /// The commit index. Written from feature level 5 on.
    Checkpoint(PartitionId, Checkpoint),
}

impl Change {
    /// Returns the size of the entries or pages, in bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Log(.., entries) => entries.iter().map(Entry::size).sum(),
            Self::Data(.., pages) | Self::Again(.., pages) => pages.iter().map(Bytes::len).sum(),
            Self::Owner(_) | Self::Kept(..) | Self::Quorum(..) | Self::Checkpoint(..) => 0,
        }
    }

    pub(super) fn count_in(&self, space: &mut Space) {
        match self {
            Self::Log(partition, ..) => space.appended(*partition, self.size()),
            Self::Data(partition, ..) => space.replaced(*partition, self.size()),
            Self::Again(partition, ..) | Self::Kept(partition, ..) => {
                space.snapshotted(*partition, self.size());
            }
            Self::Owner(_) | Self::Quorum(..) | Self::Checkpoint(..) => {}
        }
    }
}

/// The cluster and the node that the WAL belongs to. A change of the cluster discards all earlier records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) cluster: Option<String>,
    /// The label by which the node recognises its store: see [`clusterkit::ProgramStore`].
    pub(crate) label: Option<String>,
}

/// One replica as recovered from the WAL.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    /// The pages of the snapshot.
    pub(crate) pages: Vec<Bytes>,
    /// Whether the store has the data, and the WAL has no pages.
    pub(crate) is_in_store: bool,
    /// Whether the replica was deleted before these entries. A crash may have undone that in the store.
    pub(crate) was_emptied: bool,
    pub(crate) entries: Vec<Entry>,
    /// The last of the entries that a durable store has applied.
    pub(crate) applied: Option<Position>,
    pub(crate) quorum: Option<Quorum>,
    pub(crate) checkpoint: Option<Checkpoint>,
}

/// The result of replaying the WAL.
#[derive(Debug, Default)]
pub(super) struct Replayed {
    pub(super) owner: Owner,
    pub(super) replicas: BTreeMap<PartitionId, Recovered>,
}

impl Replayed {
    /// Discards the data and the log of a replica, which continues after `position`.
    fn restart(
        &mut self,
        partition: PartitionId,
        position: Position,
        time: UnixMillis,
    ) -> &mut Recovered {
        let replica = self.replicas.entry(partition).or_default();
        *replica = Recovered {
            position,
            time,
            quorum: replica.quorum,
            ..Recovered::default()
        };
        replica
    }

    pub(super) fn replay(&mut self, change: Change) {
        match change {
            Change::Log(partition, after, entries) => {
                let replica = self.replicas.entry(partition).or_default();
                let kept = after.saturating_sub(replica.position.seq);
                replica.entries.truncate(usize::try_from(kept).unwrap_or(0));
                // The snapshot covers these entries already.
                let known = usize::try_from(replica.position.seq.saturating_sub(after));
                let new = entries.into_iter().skip(known.unwrap_or(usize::MAX));
                replica.entries.extend(new);
            }
            Change::Data(partition, position, time, pages) => {
                let replica = self.restart(partition, position, time);
                (replica.pages, replica.was_emptied) = (pages, position == Position::default());
            }
            Change::Again(partition, position, time, pages) => {
                self.restart(partition, position, time).pages = pages;
            }
            Change::Kept(partition, position, time) => {
                self.restart(partition, position, time).is_in_store = true;
            }
            Change::Quorum(partition, quorum) => {
                // A compacted file has nothing else about a deleted replica.
                let deleted = || Recovered {
                    was_emptied: true,
                    ..Recovered::default()
                };
                self.replicas
                    .entry(partition)
                    .or_insert_with(deleted)
                    .quorum = quorum;
            }
            Change::Checkpoint(partition, checkpoint) => {
                if let Some(replica) = self.replicas.get_mut(&partition) {
                    replica.checkpoint = Some(checkpoint);
                }
            }
            Change::Owner(owner) => {
                if owner.cluster != self.owner.cluster {
                    self.replicas.clear();
                }
                self.owner = owner;
            }
        }
    }
}
