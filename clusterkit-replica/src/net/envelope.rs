//! The requests and responses between nodes. Their encoding is pinned by golden files: see
//! `protocol::formats`.

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId, RaftId, StageId};
use serde::{Deserialize, Serialize};

use crate::position::Position;
use crate::protocol::log::Entry;
use crate::protocol::{Append, NotFollowed, Reply};

/// The name under which members exchange these messages.
pub(crate) const PROTOCOL: &str = "replica-1";

/// The fields of a [`Request::Follow`], with the applied and the last position as a pair.
pub(crate) type Follow = (PartitionId, StageId, (Position, Position));

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Entries for the followers of several partitions.
    Append(Vec<Append>),
    /// A replica outside the ISR asks the primary to replicate to it.
    Follow {
        partition: PartitionId,
        stage: StageId,
        /// The last position that it has applied.
        applied: Position,
        /// The last position in its log.
        last: Position,
    },
    /// Requests a chunk of a snapshot; 0 is the first one. Without a stage, the snapshot is for
    /// reconciliation.
    Copy {
        partition: PartitionId,
        stage: Option<StageId>,
        part: u32,
        /// Whether it is for `Purpose::Comparison`. Release 0.1.6 sends an ordinary snapshot.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_for_comparison: bool,
    },
    /// A reconciling primary requests the last log position of these partitions, each with its
    /// epoch.
    Compare(Vec<(PartitionId, Epoch)>),
    /// Requests the entries after a position.
    After(PartitionId, Position),
    /// Requests the primary's read index: the position that a current read must have applied.
    Newest(PartitionId),
    /// A reconciling primary asks which of these replicas have lost no entries.
    Intact(Vec<PartitionId>),
    /// An encoded request that the receiver should relay to a member that the sender cannot reach.
    Relay { to: RaftId, request: Bytes },
    /// An encoded request that the sender relays.
    Relayed { from: RaftId, request: Bytes },
    /// These replicas cannot catch up from the primary's log. Each comes with the primary's epoch
    /// and applied position.
    Stranded(Vec<(PartitionId, Epoch, Position)>),
    /// Several replicas ask to follow this primary.
    FollowAll(Vec<Follow>),
    /// Asks the primary of this epoch whether a position is part of its history.
    HasPassed(PartitionId, Epoch, Position),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// One reply for each [`Append`].
    Appended(Vec<Reply>),
    /// The node follows the primary of this epoch.
    Following(Epoch),
    /// A chunk of the snapshot at `position`.
    Part {
        position: Position,
        /// The lower bound for the timestamps of later entries.
        #[serde(default)]
        time: UnixMillis,
        bytes: Bytes,
        /// Whether a page of the snapshot ends with this chunk.
        ends_page: bool,
        is_last: bool,
    },
    Newest(Position),
    /// The last position for each partition. `None`: the replica has seen a later epoch.
    Compared(Vec<Option<Position>>),
    /// The next entries, or `None` if the log does not have the position.
    Entries(Option<Vec<Entry>>),
    NotFollowed(NotFollowed),
    /// The node cannot serve the request now; the sender retries.
    Busy,
    Intact(Vec<PartitionId>),
    /// The stranded replicas that the node takes out of the ISR itself.
    GivenUp(Vec<PartitionId>),
    /// For each replica, the epoch of the primary that it follows.
    FollowingAll(Vec<Result<Epoch, NotFollowed>>),
    /// Whether the position is part of the primary's history, or `None` if the primary no longer
    /// knows.
    HasPassed(Option<bool>),
}
