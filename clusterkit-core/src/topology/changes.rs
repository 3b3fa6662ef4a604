//! Derives a [`Topology`] from an earlier one, and finds the rows in which two topologies may
//! differ. Both operations spend time only on the blocks of rows that changed.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{BLOCK, NO_NODE, RowSource, Topology, TopologyRow};
use crate::collections::SharedSort as _;
use crate::id::{Epoch, PartitionId, RaftId};
use crate::node::Node;

impl Topology {
    /// Returns, in order, the partitions whose rows may differ from their rows in `base`. There are
    /// few such partitions if one snapshot was derived from the other.
    pub fn unshared<'a>(&'a self, base: &'a Self) -> impl Iterator<Item = PartitionId> {
        let count = self.partition_count() as usize;
        let is_shared = move |at: usize| {
            let known = base.blocks.get(at);
            known.is_some_and(|known| Arc::ptr_eq(known, &self.blocks[at]))
        };
        let blocks = (0..self.blocks.len()).filter(move |&at| !is_shared(at));
        let rows = blocks.flat_map(move |at| at * BLOCK..count.min((at + 1) * BLOCK));
        rows.map(PartitionId::from_index)
    }

    /// Returns the snapshot for `epoch` with these `nodes` and changed `rows`. It shares the other
    /// rows with this one.
    ///
    /// Returns `None` if a node was removed, or if a list or row is invalid: use [`Self::new`]
    /// then.
    #[must_use]
    pub fn updated(
        &self,
        epoch: Epoch,
        nodes: Vec<Arc<Node>>,
        rows: &[(PartitionId, TopologyRow)],
    ) -> Option<Self> {
        let rows = rows.iter().map(|(id, row)| {
            let row = RowSource {
                primary: row.primary,
                replicas: &row.replicas,
                behind: row.behind.iter().copied(),
                joining: row.joining.iter().copied(),
                epoch: row.epoch,
            };
            (*id, row)
        });
        self.with_rows(epoch, nodes, rows)
    }

    /// Does what [`Self::updated`] does, with borrowed rows.
    pub(crate) fn with_rows<'a, B, J>(
        &self,
        epoch: Epoch,
        nodes: Vec<Arc<Node>>,
        rows: impl Iterator<Item = (PartitionId, RowSource<'a, B, J>)>,
    ) -> Option<Self>
    where
        B: Iterator<Item = RaftId> + Clone,
        J: Iterator<Item = RaftId>,
    {
        // Rows name nodes by their positions, so new nodes may only be appended.
        let known = nodes.get(..self.nodes.len())?;
        let stays = |(a, b): (&Arc<Node>, &Arc<Node>)| a.raft_id == b.raft_id && a.id == b.id;
        let is_sorted = nodes.is_sorted_by(|a, b| a.raft_id < b.raft_id);
        if !is_sorted || !known.iter().zip(&self.nodes).all(stays) {
            return None;
        }
        let count = u16::try_from(nodes.len())
            .ok()
            .filter(|&count| count < NO_NODE)?;
        let mut next = Self {
            epoch,
            nodes,
            ..self.clone()
        };
        if next.nodes.len() > self.nodes.len() {
            next.by_id.extend((0..count).skip(self.nodes.len()));
            next.by_id
                .order_by_key(|&at| &next.nodes[usize::from(at)].id);
        }
        for (id, row) in rows {
            self.row(id)?;
            let block = Arc::make_mut(&mut next.blocks[id.index() / BLOCK]);
            block.set(id.index() % BLOCK, row, &next.nodes).ok()?;
        }
        Some(next)
    }
}
