//! What a copy must know about its partition: from the cluster ([`Record`]), from its primary ([`Quorum`]), and from its last run
//! ([`Checkpoint`]).

use std::collections::BTreeMap;

use clusterkit::{Epoch, RaftId, StageId};
use clusterkit_core::partition::Partition;
use serde::{Deserialize, Serialize};

use crate::position::Position;

/// What the log of the cluster says about the partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    pub(crate) epoch: Epoch,
    /// Whether this node is the primary.
    pub(crate) is_primary: bool,
    /// Whether this node has a copy, or makes one.
    pub(crate) takes_part: bool,
    /// The other copies that may be promoted: members in sync, and joining nodes that have reported.
    pub(super) complete: Vec<RaftId>,
    /// The nodes that copy, each with its stage.
    pub(super) copying: BTreeMap<RaftId, StageId>,
    /// The number of members, in sync or not.
    pub(crate) members: usize,
    /// The number of members that are in sync.
    pub(super) in_sync: usize,
    /// Whether these are too few to commit an operation.
    pub(crate) is_below_minimum: bool,
    /// Whether there are more members than the replication factor asks for.
    pub(crate) shrinks: bool,
    /// Whether this node is a member whose disk was neither lost nor replaced by an old copy.
    pub(super) is_trusted: bool,
}

impl Record {
    pub(crate) fn of(partition: &Partition, me: RaftId) -> Self {
        let joining = partition.joining().iter();
        let synced = joining.clone().filter(|joining| joining.synced);
        let complete = partition
            .in_sync()
            .chain(synced.map(|joining| joining.node));
        let joining = joining.map(|joining| (joining.node, joining.stage));
        let behind = partition.behind.iter();
        let behind = behind.filter_map(|behind| Some((behind.node, behind.stage?)));
        let copying: BTreeMap<RaftId, StageId> = joining.chain(behind).collect();
        let mut distrusted = partition.behind.iter().filter(|it| it.since == Epoch(0));
        Self {
            epoch: partition.epoch,
            is_primary: partition.primary == Some(me),
            takes_part: partition.is_member(me) || copying.contains_key(&me),
            complete: complete.filter(|node| *node != me).collect(),
            copying,
            members: partition.members().count(),
            in_sync: partition.in_sync().count(),
            is_below_minimum: false,
            shrinks: false,
            is_trusted: partition.is_member(me) && distrusted.all(|it| it.node != me),
        }
    }
}

/// What a primary has told its copies about the operations that it acknowledges without some of them. Later ones are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Quorum {
    pub(super) epoch: Epoch,
    pub(super) version: u64,
    /// How many members may lack an acknowledged operation.
    pub(super) may_lack: usize,
}

/// The commit index of a replica, for its next start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(super) committed: Position,
    /// As long as the log ends here, nothing after `committed` has been acknowledged.
    pub(super) held_back: Option<Position>,
}
