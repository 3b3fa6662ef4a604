//! Converts the partitions of a state into rows for a placement, which identifies nodes by their
//! positions.

use alloc::vec::Vec;

use crate::id::RaftId;
use crate::partition::Partition;
use crate::placement::Rows;
use crate::state::ClusterState;

/// The nodes of a state, in the order of their positions.
pub(super) struct NodeIndex(pub(super) Vec<RaftId>);

impl NodeIndex {
    pub(super) fn of(state: &ClusterState) -> Self {
        Self(state.nodes().map(|node| node.raft_id).collect())
    }

    pub(super) fn position(&self, id: RaftId) -> Option<u16> {
        let found = self.0.binary_search(&id).ok();
        found.and_then(|at| u16::try_from(at).ok())
    }

    /// Appends a row that consists of `primary`, if there is one, and the `others`.
    pub(super) fn push_with_primary(
        &self,
        rows: &mut Rows,
        primary: Option<RaftId>,
        others: impl Iterator<Item = RaftId>,
    ) {
        let primary = primary.and_then(|id| self.position(id));
        rows.push_with_primary(primary, others.filter_map(|id| self.position(id)));
    }

    /// Appends a row with the members of `partition`. A replica other than the primary is included
    /// only if `counts` returns `true` for it.
    pub(super) fn push_members(
        &self,
        rows: &mut Rows,
        partition: &Partition,
        counts: impl Fn(RaftId) -> bool,
    ) {
        let others = partition.replicas.iter().copied();
        self.push_with_primary(rows, partition.primary, others.filter(|&id| counts(id)));
    }

    /// Appends a row of these nodes. The first one that still exists is the primary.
    pub(super) fn push(&self, rows: &mut Rows, nodes: impl Iterator<Item = RaftId>) {
        let row: Vec<u16> = nodes.filter_map(|id| self.position(id)).collect();
        rows.push(&row);
    }
}
