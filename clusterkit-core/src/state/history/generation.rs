//! Recovery from permanent quorum loss: the cluster continues in a new generation, from the state
//! of one survivor.
//!
//! The survivor may lack the last Raft entries, so the indexes and epochs that those entries may
//! have used are skipped. A restore from a backup skips epochs for the same reason.

use alloc::vec::Vec;

use crate::command::Command;
use crate::event::LeaveReason;
use crate::id::{Epoch, EventSeq, LogIndex, PartitionId, RaftId};
use crate::level::FLOOR;
use crate::node::Node;
use crate::state::change::Change;
use crate::state::records::Segment;
use crate::state::{ClusterState, Loss};
use crate::time::UnixMillis;

/// How far log indexes and epochs skip ahead. A cluster needs years to write this many entries.
const LEAP: u64 = 1_000_000_000_000;

impl ClusterState {
    /// Returns the partitions whose in-sync replicas are all on nodes for which `survives` is
    /// false.
    #[must_use]
    pub fn without_complete_copy(&self, survives: impl Fn(RaftId) -> bool) -> Vec<PartitionId> {
        let lost = self.partitions_by_id().filter(|(_, partition)| {
            !partition.is_unplaced() && !partition.in_sync().any(&survives)
        });
        lost.map(|(id, _)| id).collect()
    }

    /// Returns the Raft log index at which the current generation began, 0 for the first one.
    /// Members that joined before it and are no longer in the state were abandoned.
    #[must_use]
    pub const fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns whether a recovery has removed the former member `node`. A recovery is recognised by
    /// the loss of data that it records at the same moment.
    pub(in crate::state) fn was_lost_with_quorum(&self, node: &Node) -> bool {
        let mut losses = self
            .partitions_by_id()
            .flat_map(|(id, _)| self.last_loss(id));
        node.raft_id.0 < self.generation && losses.any(|loss| loss.at == node.status_since)
    }

    /// Raises the epochs past all epochs that another cluster may have used since it was at the
    /// epoch `above`.
    pub(in crate::state) fn raise_epochs(&mut self, above: Epoch, change: &mut Change) {
        // Using the time in microseconds makes the epochs also exceed the epochs of an earlier
        // restore. They are still small enough to be exact in JSON.
        let floor = above
            .0
            .saturating_add(1)
            .max(change.at.0.saturating_mul(1_000));
        change.next = change.next.max(Epoch(floor));
        change.published = true;
        for index in 0..self.partitions.len() {
            if !self.partitions[index].is_unplaced() {
                self.partitions[index].epoch = change.next;
            }
        }
        self.record_restore(Loss {
            epoch: change.next,
            at: change.at,
        });
    }

    /// Begins a new generation without the nodes `lost`. `last` is the last log index that this
    /// node knows. Returns the last log index that the recovery uses.
    ///
    /// Every partition gets a new epoch, because a lost entry may have given it to another primary.
    /// Event sequence numbers skip ahead too, and hooks are notified about every partition again.
    pub fn begin_generation(
        &mut self,
        lost: &[RaftId],
        last: LogIndex,
        at: UnixMillis,
    ) -> LogIndex {
        if self.feature_level < FLOOR {
            // Raise the level first, because the rules of lower feature levels record no losses. No
            // node replays a recovery: its result is a snapshot.
            let _ = self.apply(self.applied, &Command::RaiseLevel { level: FLOOR, at });
        }
        self.begin_segment(Segment::Skipped);
        self.generation = last.0 + LEAP;
        self.epoch = Epoch(self.epoch.0 + LEAP);
        while self.events.len() > 0 {
            self.drop_oldest();
        }
        self.last_event = EventSeq(self.last_event.0 + LEAP);
        self.condensed = self.last_event;
        for index in 0..self.partitions.len() {
            if !self.partitions[index].is_unplaced() {
                self.partitions[index].epoch = self.epoch;
                self.partitions[index].last_event = self.last_event;
                // A lost entry may have taken the survivors out of the ISR.
                if !lost.is_empty() {
                    self.record_loss(PartitionId::from_index(index), &[], at);
                }
            }
        }
        let mut index = LogIndex(self.generation + 1);
        let down = Command::MarkDown {
            nodes: lost.to_vec(),
            promotions: Vec::new(),
            at,
        };
        // This does nothing for nodes that are already down.
        let _ = self.apply(index, &down);
        for node in lost {
            // `Command::Remove` cannot be used: it refuses to remove the last running node, and the
            // survivor starts only afterwards.
            let Some(node) = self.nodes.get(node).cloned() else {
                continue;
            };
            index = LogIndex(index.0 + 1);
            let mut change = Change::new(self, index, at, None);
            let before = self.enforces_min_in_sync.then(|| self.partitions.clone());
            self.expel(&node, LeaveReason::Removed, &mut change);
            // Later commands revise only the handovers that they affect.
            self.revise_handovers(None, &mut change);
            if let Some(before) = before {
                self.revise_eligible(&before, false);
            }
            change.finish(self, false);
            self.applied = index;
        }
        index
    }
}
