//! What a primary and its replicas send each other about one partition. `crate::net::envelope` wraps it.

use clusterkit::{Epoch, PartitionId, StageId};
use serde::{Deserialize, Serialize};

use super::record::Quorum;
use crate::position::Position;
use crate::protocol::log::Entry;

/// Operations for another copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) partition: PartitionId,
    pub(crate) epoch: Epoch,
    /// The position before the entries.
    pub(super) after: Position,
    pub(super) entries: Vec<Entry>,
    pub(super) commit: u64,
    /// The stage under which the primary has admitted the copy.
    pub(super) admitted: Option<StageId>,
    /// Sent until the copy keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) quorum: Option<Quorum>,
    /// The stage under which the copy follows. Only the primary uses it.
    #[serde(skip)]
    pub(super) follows: Option<StageId>,
}

/// What the primary remembers about an [`Append`] until the answer arrives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(super) epoch: Epoch,
    pub(super) commit: u64,
    pub(super) tells_admission: bool,
    pub(super) quorum: Option<Quorum>,
    pub(super) follows: Option<StageId>,
}

impl Append {
    pub(crate) const fn sent(&self) -> Sent {
        Sent {
            epoch: self.epoch,
            commit: self.commit,
            tells_admission: self.admitted.is_some(),
            quorum: self.quorum,
            follows: self.follows,
        }
    }

    /// Returns the size of the operations.
    pub(crate) fn size(&self) -> usize {
        self.entries.iter().map(Entry::size).sum()
    }
}

/// The answer to an [`Append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The copy has the log of the primary up to this number.
    Held(u64),
    /// As `Held`, and the copy keeps the [`Quorum`] that came with the operations.
    Keeps(u64),
    /// The logs differ. They may be the same up to this position.
    Differs(Position),
    /// The copy has applied operations that the primary does not have, or too few for its log.
    Useless,
    /// The copy has seen a later primary.
    Refused,
    /// The copy does not know yet that it belongs to the partition.
    Later,
}

/// Why a node cannot follow a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum NotFollowed {
    /// This node is not the primary, or does not know it yet.
    #[error("the node is not the primary")]
    NotPrimary,
    /// The primary does not know the stage, or a later one.
    #[error("the primary does not know the stage yet")]
    UnknownStage,
    /// The log of the primary begins later, or the copy has other operations.
    #[error("the copy needs all data")]
    NeedsData,
}
