//! The rules for a partition whose in-sync replica set (ISR) is below `min_in_sync`.
//!
//! 1. The commit index never advances past an operation that the loss of one disk could undo. So
//!    the members that have left the ISR keep every committed operation, and the cluster can
//!    promote them. The commit index does advance past operations with
//!    [`Ack::Primary`](crate::Ack::Primary), which may be lost, and past operations that a quorum
//!    has.
//! 2. A new primary cannot tell whether the operations after its commit index were acknowledged. If
//!    there are any, it serves no reads until the ISR has grown.
//! 3. So that a restart does not lead to the situation of rule 2, every replica keeps a
//!    [`Checkpoint`] in its WAL. A checkpoint of the primary also says that the rest of its log was
//!    never acknowledged.
//! 4. When the ISR has grown, the primary appends a no-op entry, and commits nothing until that
//!    entry is durable. This invalidates its checkpoint.

use clusterkit_core::planted;

use super::metadata::Checkpoint;
use super::state::ReplicaState;

impl ReplicaState {
    /// Returns whether the ISR is too small to commit an operation.
    pub(crate) const fn is_below_minimum(&self) -> bool {
        self.assignment.is_below_minimum
    }

    /// Marks the last entry as a write with `Ack::Primary`, which may be committed below the
    /// minimum.
    pub(crate) fn mark_primary_write(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.may_be_lost.insert(self.log.last().seq);
        }
        self.advance_commit();
    }

    /// Returns whether an operation is waiting for the ISR to grow. Every later operation would
    /// have to wait too.
    pub(crate) fn is_held_back(&self) -> bool {
        let last = self.log.last().seq;
        self.committable(last) < last
    }

    /// Returns how far the commit index may advance if all required replicas have the log up to
    /// `replicated`.
    pub(super) fn committable(&self, replicated: u64) -> u64 {
        planted!(CommitBelowMinimum => return replicated);
        let Some(primary) = self.primary.as_ref().filter(|_| self.is_below_minimum()) else {
            return replicated;
        };
        let is_held_back = |seq: &u64| {
            let has_operation = self
                .log
                .entry(*seq)
                .is_some_and(|entry| entry.op().is_some());
            has_operation && !primary.may_be_lost.contains(seq)
        };
        let first = (self.commit.max(self.applied.seq) + 1..=replicated).find(is_held_back);
        first.map_or(replicated, |seq| seq - 1)
    }

    /// Returns the entry that a new primary with this log must have applied before it serves reads
    /// below the minimum.
    pub(super) fn acknowledged_until(&self) -> u64 {
        let last = self.log.last();
        match self
            .checkpoint
            .filter(|checkpoint| checkpoint.held_back == Some(last))
        {
            Some(checkpoint) => checkpoint.committed.seq,
            None => last.seq + 1,
        }
    }

    /// Returns whether [`Self::take_checkpoint`] may have something new.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.durable.is_some() && self.next_checkpoint().is_some()
    }

    /// Returns the checkpoint to append to the WAL, if it differs from the last one.
    pub(crate) fn take_checkpoint(&mut self) -> Option<Checkpoint> {
        let next = self.next_checkpoint()?;
        self.checkpoint = Some(next);
        Some(next)
    }

    fn next_checkpoint(&self) -> Option<Checkpoint> {
        let committed = self.log.position(self.completed_seq())?;
        let is_acknowledged = self
            .primary
            .iter()
            .any(|primary| !primary.may_be_lost.is_empty());
        // A checkpoint holds entries back only while the applied position equals the commit index.
        // Otherwise reads will still see a committed entry that waits for the store, or have
        // already seen a quorum write before its commit.
        let is_settled = self.is_established() && self.applied.seq == self.commit;
        let holds_back = is_settled && self.is_held_back() && !is_acknowledged;
        let next = Checkpoint {
            committed,
            held_back: holds_back.then(|| self.log.last()),
        };
        let is_new = match self.checkpoint {
            Some(known) => committed > known.committed || (holds_back && next != known),
            None => committed.seq > 0 || holds_back,
        };
        is_new.then_some(next)
    }

    /// Sets the checkpoint that the WAL had at startup.
    pub(crate) fn restore_checkpoint(&mut self, checkpoint: Option<Checkpoint>) {
        self.checkpoint = checkpoint.filter(|checkpoint| self.log_contains(checkpoint.committed));
        if let Some(checkpoint) = self.checkpoint {
            self.commit = self.commit.max(checkpoint.committed.seq);
        }
    }
}
