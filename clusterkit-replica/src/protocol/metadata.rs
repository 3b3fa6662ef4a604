//! What a replica knows about its partition besides the log: from the control plane
//! ([`Assignment`]), from its primary ([`Quorum`]), and from its last run ([`Checkpoint`]).

use std::collections::BTreeMap;

use clusterkit::id::{Epoch, RaftId, StageId};
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::partition::Partition;
use serde::{Deserialize, Serialize};

use crate::position::Position;

/// The partition's record in the cluster state, as seen from one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Assignment {
    pub(crate) epoch: Epoch,
    /// Whether this node is the primary.
    pub(crate) is_primary: bool,
    /// Whether this node is a member, or is joining.
    pub(crate) is_assigned: bool,
    /// The other replicas that may be promoted: the ISR, and joining nodes that have reported that
    /// they are in sync.
    pub(super) promotable: Vec<RaftId>,
    /// The joining nodes and the members that catch up, each with its stage.
    pub(super) catching_up: BTreeMap<RaftId, StageId>,
    /// Whether this node is in `catching_up`.
    pub(super) is_catching_up: bool,
    /// The number of members, in sync or not.
    pub(crate) members: usize,
    /// The size of the ISR.
    pub(super) in_sync: usize,
    /// Whether the ISR is too small to commit an operation.
    pub(crate) is_below_minimum: bool,
    /// Whether a majority is enough for the writes that choose no acknowledgement level.
    pub(crate) acks_quorum: bool,
    /// Whether the partition has more members than the replication factor, or more members than
    /// there are nodes that take data.
    pub(crate) is_shrinking: bool,
    /// The node that the cluster has found slow.
    pub(crate) slow: Option<RaftId>,
    /// Whether this node is the slow node.
    pub(crate) is_slow: bool,
    /// The slow node, while this partition can spare it: it follows, but is not admitted to the
    /// ISR.
    pub(crate) bypassed: Option<RaftId>,
    /// Whether this node is a member whose disk was neither lost nor restored from a backup.
    pub(super) is_trusted: bool,
}

impl Assignment {
    pub(crate) fn of(partition: &Partition, me: RaftId) -> Self {
        let joining = partition.joining().iter();
        let synced = joining.clone().filter(|joining| joining.synced);
        let promotable = partition
            .in_sync()
            .chain(synced.map(|joining| joining.node));
        let joining = joining.map(|joining| (joining.node, joining.stage));
        let behind = partition.behind.iter();
        let behind = behind.filter_map(|behind| Some((behind.node, behind.stage?)));
        let catching_up: BTreeMap<RaftId, StageId> = joining.chain(behind).collect_tree();
        let mut distrusted = partition
            .behind
            .iter()
            .filter(|member| member.since == Epoch(0));
        Self {
            epoch: partition.epoch,
            is_primary: partition.primary == Some(me),
            is_assigned: partition.is_member(me) || catching_up.contains_key(&me),
            promotable: promotable.filter(|node| *node != me).collect(),
            is_catching_up: catching_up.contains_key(&me),
            catching_up,
            members: partition.members().count(),
            in_sync: partition.in_sync().count(),
            is_below_minimum: false,
            acks_quorum: false,
            is_shrinking: false,
            slow: None,
            is_slow: false,
            bypassed: None,
            is_trusted: partition.is_member(me) && distrusted.all(|member| member.node != me),
        }
    }
}

/// What a primary announces before it acknowledges quorum writes: see `quorum`. Later values
/// compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Quorum {
    pub(super) epoch: Epoch,
    pub(super) version: u64,
    /// How many members may lack an acknowledged operation.
    pub(super) may_lack: usize,
}

/// The commit index of a replica, persisted for its next start: see `minimum`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) committed: Position,
    /// As long as the log ends here, nothing after `committed` has been acknowledged.
    pub(crate) held_back: Option<Position>,
}
