//! What a primary and its replicas send each other about one partition. `crate::net::envelope`
//! wraps it.

use clusterkit::id::{Epoch, PartitionId, StageId};
use serde::{Deserialize, Serialize};

use super::checks::Hashes;
use super::metadata::Quorum;
use crate::position::Position;
use crate::protocol::log::Entry;

/// Entries for a follower, like Raft's `AppendEntries`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) partition: PartitionId,
    pub(crate) epoch: Epoch,
    /// The position before the entries: Raft's `prevLogTerm` and `prevLogIndex`.
    pub(super) after: Position,
    pub(super) entries: Vec<Entry>,
    /// The primary's commit index.
    pub(super) commit: u64,
    /// The stage under which the primary has admitted the follower to the ISR.
    pub(super) admitted: Option<StageId>,
    /// The primary's quorum announcement, which is sent until the follower has stored it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) quorum: Option<Quorum>,
    /// The primary's result hashes for committed entries, at most up to the last entry of this
    /// request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) hashes: Vec<Hashes>,
    /// The last entry for which the follower has been sent hashes. Only the primary uses it.
    #[serde(skip)]
    pub(super) hashed_seq: u64,
    /// The stage under which the follower catches up. Only the primary uses it.
    #[serde(skip)]
    pub(super) follows: Option<StageId>,
    /// Whether an earlier request was in flight, which this request may overtake. Only the primary
    /// uses this field.
    #[serde(skip)]
    pub(super) is_pipelined: bool,
}

/// What the primary remembers about an [`Append`] until the reply arrives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(super) epoch: Epoch,
    pub(super) commit: u64,
    pub(super) hashed_seq: u64,
    pub(super) has_admission: bool,
    pub(super) quorum: Option<Quorum>,
    pub(super) stage: Option<StageId>,
    pub(super) is_pipelined: bool,
}

impl Append {
    pub(crate) const fn sent(&self) -> Sent {
        Sent {
            epoch: self.epoch,
            commit: self.commit,
            hashed_seq: self.hashed_seq,
            has_admission: self.admitted.is_some(),
            quorum: self.quorum,
            stage: self.follows,
            is_pipelined: self.is_pipelined,
        }
    }

    /// Returns the size of the entries, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.entries.iter().map(Entry::size).sum()
    }
}

/// The response to an [`Append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// Success: the follower's log matches the primary's up to this sequence number.
    Held(u64),
    /// As `Held`, and the follower has stored the [`Quorum`] of the request.
    Keeps(u64),
    /// Log mismatch, with a hint: the logs may match up to this position.
    Differs(Position),
    /// The follower needs a snapshot: it has applied entries that the primary lacks, or the logs
    /// share no position.
    Useless,
    /// The primary is fenced: the follower has seen a later epoch.
    Refused,
    /// Retry later: the follower does not know its assignment yet, is installing a snapshot, or has
    /// no disk space.
    Later,
}

/// The reason why a node rejected a catch-up request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum NotFollowed {
    /// This node is not the primary, or does not know it yet.
    #[error("the node is not the primary")]
    NotPrimary,
    /// The primary knows another stage for the node, or cannot provide a snapshot yet.
    #[error("the primary does not know the stage yet")]
    UnknownStage,
    /// The node needs a snapshot: the primary's log starts later, or the logs have diverged.
    #[error("the replica needs a snapshot")]
    NeedsData,
}
