//! The simulated application: the replicas on each node, and the acknowledged writes.
//!
//! The application follows the rules that ClusterKit sets for applications. A primary acknowledges
//! a write when every live member and every joining node in its view has the write. A node rejects
//! a write if it has seen a newer epoch. A node copies only from a primary that knows the stage and
//! is not stale.

use std::collections::BTreeMap;

use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_core::store::Label;

use crate::core_level::world::agenda::Slot;

/// Maximum number of writes per partition, one bit each.
pub(crate) const WRITES_MAX: usize = 128;

/// The writes of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Truth {
    /// The epoch of each write.
    pub(crate) epochs: Vec<Epoch>,
    /// Acknowledged writes, without those in `lost`.
    pub(crate) acknowledged: u128,
    /// Acknowledged writes that are lost, and whose loss the cluster has reported.
    pub(crate) lost: u128,
    /// Epoch of the last reported loss.
    pub(crate) lost_at: Epoch,
}

impl Truth {
    /// Returns the writes of epochs before `epoch`.
    pub(crate) fn before(&self, epoch: Epoch) -> u128 {
        let older = self
            .epochs
            .iter()
            .enumerate()
            .filter(|(_, of)| **of < epoch);
        older.fold(0, |mask, (bit, _)| mask | 1 << bit)
    }
}

/// One node's replica of one partition.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Held {
    pub(crate) writes: u128,
    /// The newest epoch in which the node accepted a write.
    pub(crate) seen: Epoch,
    /// The epoch in which the application reported its copy as lost.
    pub(crate) lost: Option<Epoch>,
}

#[derive(Debug)]
pub(crate) struct App {
    pub(crate) truth: Vec<Truth>,
    /// The replicas, indexed by slot and then by partition.
    held: Vec<BTreeMap<PartitionId, Held>>,
    /// By slot: copies of the store, made at the start of each of the last two processes.
    copies: Vec<[Option<Copy>; 2]>,
    keeps_copies: bool,
}

/// A copy of the store of one node.
type Copy = (Label, BTreeMap<PartitionId, Held>);

impl App {
    /// Returns empty stores. With `keeps_copies`, old copies can be restored later.
    pub(crate) fn new(partitions: usize, keeps_copies: bool) -> Self {
        Self {
            truth: vec![Truth::default(); partitions],
            held: Vec::new(),
            copies: Vec::new(),
            keeps_copies,
        }
    }

    pub(crate) fn add_slot(&mut self) {
        self.held.push(BTreeMap::new());
        self.copies.push([None, None]);
    }

    /// Copies the store of `slot`. A process has just written `label` into it.
    pub(crate) fn keep_copy(&mut self, slot: Slot, label: Label) {
        if self.keeps_copies {
            let at = slot as usize - 1;
            let copy = (label, self.held[at].clone());
            self.copies[at].rotate_left(1);
            self.copies[at][1] = Some(copy);
        }
    }

    /// Replaces the store of `slot` by the copy that was made at the start of the second-to-last
    /// process. Returns the label in that copy, or `None` if there is no copy.
    pub(crate) fn put_copy_back(&mut self, slot: Slot) -> Option<Label> {
        let at = slot as usize - 1;
        let (label, held) = self.copies[at][0].clone()?;
        if self.copies[at][1]
            .as_ref()
            .is_some_and(|(last, _)| *last == label)
        {
            // Two processes on copies of one directory have written the same label, so no node can
            // notice the change.
            return None;
        }
        self.held[at] = held;
        Some(label)
    }

    pub(crate) fn wipe(&mut self, slot: Slot) {
        self.held[slot as usize - 1].clear();
    }

    /// Replaces the store of `to` by a copy of the store of `from`.
    pub(crate) fn copy_store(&mut self, from: Slot, to: Slot) {
        self.held[to as usize - 1] = self.held[from as usize - 1].clone();
    }

    /// Deletes a copy that the application has reported as lost in `epoch`.
    pub(crate) fn lose_copy(&mut self, slot: Slot, id: PartitionId, epoch: Epoch) {
        let held = self.held_mut(slot, id);
        held.writes = 0;
        held.lost = Some(epoch);
    }

    /// Returns whether the application of `slot` serves the partition if it is primary in `epoch`.
    pub(crate) fn serves(&self, slot: Slot, id: PartitionId, epoch: Epoch) -> bool {
        let lost = self.held(slot, id).lost;
        lost.is_none_or(|lost| epoch > lost)
    }

    pub(crate) fn delete_copy(&mut self, slot: Slot, id: PartitionId) {
        self.held_mut(slot, id).writes = 0;
    }

    pub(crate) fn held_mut(&mut self, slot: Slot, id: PartitionId) -> &mut Held {
        self.held[slot as usize - 1].entry(id).or_default()
    }

    fn held(&self, slot: Slot, id: PartitionId) -> Held {
        let held = self.held[slot as usize - 1].get(&id);
        held.copied().unwrap_or_default()
    }

    pub(crate) fn holds(&self, slot: Slot, id: PartitionId) -> u128 {
        self.held(slot, id).writes
    }

    pub(crate) fn seen(&self, slot: Slot, id: PartitionId) -> Epoch {
        self.held(slot, id).seen
    }
}
