//! The messages between the copies of a partition.

use bytes::Bytes;
use clusterkit::{Epoch, PartitionId, RaftId, StageId, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::position::Position;
use crate::protocol::log::Entry;
use crate::protocol::{Append, NotFollowed, Reply};

/// The name under which members exchange these messages.
pub(crate) const PROTOCOL: &str = "replica-1";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Operations of several partitions.
    Append(Vec<Append>),
    /// A node wants to follow the primary.
    Follow {
        partition: PartitionId,
        stage: StageId,
        /// The last position that it has applied.
        applied: Position,
        /// The last position in its log.
        last: Position,
    },
    /// A node asks for the next part of all data; 0 is the first one. Without a stage, it compares its copy.
    Copy {
        partition: PartitionId,
        stage: Option<StageId>,
        part: u32,
    },
    /// The primary of each epoch compares its copy, and asks for the last position in the log.
    Compare(Vec<(PartitionId, Epoch)>),
    /// The primary asks for the entries after a position.
    After(PartitionId, Position),
    /// A node asks for a position that every present read must have applied.
    Newest(PartitionId),
    /// After a comparison, the primary asks which of these copies have lost nothing.
    Intact(Vec<PartitionId>),
    /// An encoded request for a member that the sender does not reach.
    Relay { to: RaftId, request: Bytes },
    /// An encoded request that the sender relays.
    Relayed { from: RaftId, request: Bytes },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// One answer for each [`Append`].
    Appended(Vec<Reply>),
    /// The node follows the primary of this epoch.
    Following(Epoch),
    /// A part of the data as of `position`.
    Part {
        position: Position,
        /// No later operation has an earlier time.
        #[serde(default)]
        time: UnixMillis,
        bytes: Bytes,
        /// Whether a page of the snapshot ends with this part.
        ends_page: bool,
        is_last: bool,
    },
    Newest(Position),
    /// One answer for each partition. `None`: the copy has seen a later primary.
    Compared(Vec<Option<Position>>),
    /// The next entries, or `None` if the log does not have the position.
    Entries(Option<Vec<Entry>>),
    NotFollowed(NotFollowed),
    /// The node has too much to do now.
    Busy,
    Intact(Vec<PartitionId>),
}
