//! The rules for replacing the data of a partition by a snapshot from a backup. `crate::backup`
//! drives them.
//!
//! 1. The primary gives the snapshot a new position of its epoch, after its whole log. So log
//!    matching holds: no other log has that position with other data, and a replica without the
//!    snapshot shares no position with one that has it.
//! 2. The primary first *suspends* its role. A suspended primary forgets its admissions, so no
//!    replica may be catching up at that time.
//! 3. The primary installs the snapshot, and then the ISR does. Each replica is suspended
//!    meanwhile, so that none is promoted with a snapshot that its store may still reject.
//! 4. The primary resumes with a no-op entry, which commits the snapshot. A follower without the
//!    snapshot cannot accept that entry: it leaves the ISR and catches up.
//!
//! After a failover in between, the new primary has either the snapshot or the earlier data. Both
//! are allowed, as for any uncommitted entry, and rule 4 makes the other replicas follow.

use clusterkit::id::RaftId;

use super::state::ReplicaState;
use crate::position::Position;

impl ReplicaState {
    /// Returns the position for a snapshot that had `seq` in its backup, if this primary can
    /// suspend its role now.
    pub(crate) fn replacement_position(&self, seq: u64) -> Option<Position> {
        let is_ready = self.is_established() && self.assignment.catching_up.is_empty();
        if is_ready {
            Some(Position {
                epoch: self.assignment.epoch,
                seq: self.log.last().seq.max(seq) + 1,
            })
        } else {
            None
        }
    }

    /// Returns whether this replica may install the snapshot that a primary has given `position`.
    pub(crate) fn accepts_replacement(&self, position: Position) -> bool {
        self.is_assigned() && self.max_epoch == position.epoch && self.log.last() < position
    }

    /// Returns the other replicas that may be promoted.
    pub(crate) fn promotable(&self) -> &[RaftId] {
        &self.assignment.promotable
    }

    /// Keeps this replica from acting as primary until [`Self::resume`]. Calls may nest.
    pub(crate) fn suspend(&mut self) {
        self.suspensions += 1;
        self.primary = None;
    }

    pub(crate) fn resume(&mut self) {
        self.suspensions -= 1;
        self.set_assignment(self.assignment.clone());
    }

    /// Returns whether the log reaches back to the start, and has no operation.
    pub(crate) fn was_never_written(&self) -> bool {
        self.log.base() == Position::START && !self.has_operation_after(0)
    }

    /// Returns whether the log has an operation after the entry `seq`.
    pub(crate) fn has_operation_after(&self, seq: u64) -> bool {
        let mut entries = (seq + 1..=self.log.last().seq).filter_map(|seq| self.log.entry(seq));
        entries.any(|entry| entry.op().is_some())
    }
}
