//! The rules for a partition whose in-sync replica set (ISR) is below `min_in_sync`.
//!
//! 1. The commit index passes no operation that one lost disk could undo. So the members that have left the ISR keep every
//!    committed operation, and the cluster can promote them. It does pass the operations of
//!    [`Ack::Primary`](crate::Ack::Primary), which may be lost, and those that a majority has.
//! 2. A new primary cannot tell whether the operations after its commit index were acknowledged. If there are any, it
//!    serves no reads until the ISR has grown.
//! 3. So that a restart does not end in that case, every replica keeps a [`Checkpoint`] in its WAL. A checkpoint of the
//!    primary also says that the rest of its log was never acknowledged.
//! 4. When the ISR has grown, the primary appends an entry and commits nothing before that one is durable. This makes its
//!    checkpoint void.

use clusterkit_core::planted;

use super::{Checkpoint, Copy};

impl Copy {
    /// Tells whether the partition has too few in-sync replicas to commit an operation.
    pub(crate) const fn is_below_minimum(&self) -> bool {
        self.record.is_below_minimum
    }

    /// Lets the operation that was added last be committed on fewer replicas than the minimum.
    pub(crate) fn accept_loss(&mut self) {
        if let Some(primacy) = &mut self.primacy {
            primacy.may_be_lost.insert(self.log.last().seq);
        }
        self.advance();
    }

    /// Tells whether an operation waits for the ISR to grow. So would every later one.
    pub(crate) fn is_held_back(&self) -> bool {
        let last = self.log.last().seq;
        self.committable(last) < last
    }

    /// Returns how far the commit index may advance if all required replicas hold the log up to `held`.
    pub(super) fn committable(&self, held: u64) -> u64 {
        planted!(CommitBelowMinimum => return held);
        let Some(primacy) = self.primacy.as_ref().filter(|_| self.is_below_minimum()) else {
            return held;
        };
        let is_held_back = |seq: &u64| {
            let has_operation = self.log.entry(*seq).is_some_and(|entry| entry.2.is_some());
            has_operation && !primacy.may_be_lost.contains(seq)
        };
        let first = (self.commit.max(self.applied.seq) + 1..=held).find(is_held_back);
        first.map_or(held, |seq| seq - 1)
    }

    /// Returns the entry up to which a primary that starts with this log must apply it before it serves reads below the
    /// minimum.
    pub(super) fn acknowledged_until(&self) -> u64 {
        let last = self.log.last();
        match self.checkpoint.filter(|it| it.held_back == Some(last)) {
            Some(checkpoint) => checkpoint.committed.seq,
            None => last.seq + 1,
        }
    }

    /// Tells whether [`Self::take_checkpoint`] may have something new.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.stored.is_some() && self.next_checkpoint().is_some()
    }

    /// Returns the checkpoint to append to the WAL, if it differs from the last one.
    pub(crate) fn take_checkpoint(&mut self) -> Option<Checkpoint> {
        let next = self.next_checkpoint()?;
        self.checkpoint = Some(next);
        Some(next)
    }

    fn next_checkpoint(&self) -> Option<Checkpoint> {
        let committed = self.log.position(self.finished())?;
        let is_acknowledged = self.primacy.iter().any(|it| !it.may_be_lost.is_empty());
        let holds_back = self.is_established() && self.is_held_back() && !is_acknowledged;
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

    /// Sets the checkpoint that the WAL had at the start.
    pub(crate) fn restore_checkpoint(&mut self, checkpoint: Option<Checkpoint>) {
        self.checkpoint = checkpoint.filter(|it| self.knows(it.committed));
        if let Some(checkpoint) = self.checkpoint {
            self.commit = self.commit.max(checkpoint.committed.seq);
        }
    }
}
