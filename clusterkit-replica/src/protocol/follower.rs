//! Accepting entries from another replica: as a follower from the primary, or during reconciliation
//! (rule 7) from the member with the newest log. `progress` is the primary's side.

use clusterkit::id::{Epoch, StageId};
use clusterkit_core::planted;

use super::log::Entry;
use super::messages::{Append, Reply};
use super::state::ReplicaState;
use crate::position::Position;

impl ReplicaState {
    /// Handles entries from a primary, like Raft's `AppendEntries`. Send the reply only once they
    /// are durable.
    pub(crate) fn handle_append(&mut self, append: Append) -> Reply {
        let is_fenced = append.epoch < self.max_epoch;
        planted!(ObeyLowerEpoch => let is_fenced = false);
        if is_fenced {
            return Reply::Refused;
        }
        if !self.assignment.is_assigned {
            return Reply::Later;
        }
        if append.epoch > self.max_epoch {
            self.step_down(append.epoch);
            planted!(CutAtOwnCommit => self.truncate_after(self.commit));
        }
        let previous = append.after;
        let local = self.log.position(previous.seq);
        planted!(NoLogMatching => let local = local.and(Some(previous)));
        if local != Some(previous) {
            return match self.log.last_possible_match(previous) {
                Some(hint) if hint.seq >= self.applied.seq => Reply::Differs(hint),
                _ => Reply::Useless,
            };
        }
        let Some(match_seq) = self.merge_entries(previous, append.entries) else {
            return Reply::Useless;
        };
        debug_assert!(
            match_seq <= self.last().seq,
            "the reply would claim a missing entry"
        );
        self.commit = self.commit.max(append.commit.min(match_seq));
        self.checks.receive(append.epoch, append.hashes);
        if let Some(stage) = append.admitted {
            self.admitted = Some((stage, append.epoch));
        }
        // `may_lack` holds only for replicas that have every committed entry.
        let quorum = append.quorum.filter(|_| match_seq >= append.commit);
        let has_stored_quorum = self.accept_quorum(quorum);
        self.log.trim(self.completed_seq(), self.log_limits);
        self.is_unclean &= match_seq < append.commit || self.log.last().epoch != append.epoch;
        self.may_be_stale = self.may_lack() > 0 || self.is_unclean;
        self.assert_positions();
        if has_stored_quorum {
            Reply::Keeps(match_seq)
        } else {
            Reply::Held(match_seq)
        }
    }

    /// Appends the `entries` that follow `previous` in another log, and truncates this log only at
    /// a conflict. Returns the sequence number of the last of these entries, or `None` if an
    /// applied entry conflicts.
    pub(crate) fn merge_entries(&mut self, previous: Position, entries: Vec<Entry>) -> Option<u64> {
        let mut seq = previous.seq;
        for entry in entries {
            seq += 1;
            if self
                .log
                .entry(seq)
                .is_some_and(|existing| existing.epoch() == entry.epoch())
            {
                continue;
            }
            if seq <= self.applied.seq {
                return None;
            }
            self.truncate_after(seq - 1);
            self.log.push(entry);
        }
        Some(seq)
    }

    fn step_down(&mut self, newer_epoch: Epoch) {
        debug_assert!(newer_epoch > self.max_epoch, "the fence only rises");
        self.max_epoch = newer_epoch;
        self.primary = None;
    }

    /// Returns whether the primary of `epoch` has admitted this replica to the ISR under `stage`.
    pub(crate) fn is_admitted(&self, stage: StageId, epoch: Epoch) -> bool {
        self.admitted == Some((stage, epoch))
    }

    /// Returns whether this replica has been named primary, but must first reconcile its log with
    /// the other members.
    pub(crate) const fn needs_reconciliation(&self) -> bool {
        self.may_be_stale && self.assignment.is_primary && self.suspensions == 0
    }

    /// Handles the request of a reconciling primary of `epoch`, which fences earlier primaries.
    /// Returns the last position in this log, or `None` if that primary is fenced itself.
    pub(crate) fn handle_compare(&mut self, epoch: Epoch) -> Option<Position> {
        if epoch < self.max_epoch {
            return None;
        }
        if epoch > self.max_epoch {
            self.step_down(epoch);
        }
        Some(self.log.last())
    }

    /// Records that this replica has everything that the other members have, so that it can act as
    /// primary.
    pub(crate) fn finish_reconciliation(&mut self) {
        self.may_be_stale = false;
        self.is_unclean = false;
        self.set_assignment(self.assignment.clone());
    }
}
