//! The rules for [`Ack::Quorum`](crate::Ack::Quorum): the primary applies and acknowledges an
//! operation once more than half of the members have it, before it is committed. The cluster may
//! then promote an in-sync replica that lacks it.
//!
//! 1. The primary first tells the ISR how many members may lack such an operation: `may_lack` in
//!    [`Quorum`]. It acknowledges without a follower only after that follower has stored this
//!    number.
//! 2. A replica that has stored this number acts as primary only after reconciliation with
//!    `may_lack + 1` members, itself included, in sync or not. This read quorum intersects the
//!    write quorum. A replica that may have lost entries does not count. Reconciliation also ends
//!    when all members have responded, or were given up as in `unclean`. If at most `may_lack` of
//!    them still have their data, that is a loss, with an alarm.
//! 3. `may_lack` changes only while every applied entry is committed. It returns to 0 when a quorum
//!    needs the whole ISR, and when a later primary has committed an entry.
//! 4. Logs retain uncommitted entries, so every in-sync replica can get the rest from a log. A node
//!    that catches up fetches a snapshot of committed data only, and the log up to its own last
//!    position. Meanwhile, writes wait until they are committed.
//!
//! A new member has every operation, so the number of members that lack an operation never rises.
//! Before the partition gets fewer members, writes wait until they are committed.

use clusterkit::id::{Epoch, RaftId};
use clusterkit_core::planted;

use super::metadata::Quorum;
use super::state::ReplicaState;
use crate::position::Position;

impl ReplicaState {
    /// Marks the last entry as a write with `Ack::Quorum`, which is applied as soon as a quorum has
    /// it.
    pub(crate) fn mark_quorum_write(&mut self) {
        if let Some(primary) = &mut self.primary {
            let writes = primary.quorum_writes.get_or_insert_default();
            debug_assert!(
                writes.back() <= Some(&self.log.last().seq),
                "quorum writes are in the order of the log"
            );
            writes.push_back(self.log.last().seq);
        }
        self.revise_quorum();
    }

    /// Marks the last entry as a write with the acknowledgement level that the cluster has set.
    pub(crate) fn mark_default_write(&mut self) {
        if self.assignment.acks_quorum {
            self.mark_quorum_write();
        }
    }

    /// Returns whether quorum writes may be gone, because only `keepers` of the members that have
    /// responded, this one included, still have their data. `known_loss` is the epoch of the last
    /// loss that the cluster has recorded.
    pub(crate) fn has_unrecorded_loss(&self, keepers: usize, known_loss: Option<Epoch>) -> bool {
        planted!(QuorumLossIsSilent => return false);
        self.quorum
            .is_some_and(|quorum| quorum.may_lack >= keepers && known_loss <= Some(quorum.epoch))
    }

    /// Returns whether the entry `seq` is applied, while another in-sync replica may still need it
    /// from this log.
    pub(crate) fn is_applied_uncommitted(&self, seq: u64) -> bool {
        self.is_assigned() && self.may_lack() > 0 && self.commit < seq && seq <= self.applied.seq
    }

    /// Returns whether a successor of this primary would look for quorum writes on members that are
    /// about to leave the partition.
    pub(crate) fn needs_leaving_members(&self) -> bool {
        let mut followers = self
            .primary
            .iter()
            .flat_map(|primary| primary.followers.values());
        self.assignment.is_shrinking
            && followers.any(|follower| {
                self.may_lack() > 0 || follower.quorum_received != self.own_quorum()
            })
    }

    /// Returns how many followers are known to have the acknowledged write at `position`, and how
    /// many are in sync.
    pub(crate) fn followers_with(&self, position: Position) -> (usize, usize) {
        let in_sync = self.assignment.in_sync.saturating_sub(1);
        let holders = if self
            .log
            .position(position.seq)
            .is_some_and(|found| found != position)
        {
            0
        } else if self.commit >= position.seq || !self.is_assigned() {
            // A partition loses a member only after its writes are committed.
            in_sync
        } else {
            let followers = self
                .primary
                .iter()
                .flat_map(|primary| primary.followers.values());
            followers
                .filter(|follower| follower.match_seq >= position.seq)
                .count()
        };
        (holders, in_sync)
    }

    /// Returns the quorum announcement to persist in the WAL.
    pub(crate) const fn quorum(&self) -> Option<Quorum> {
        self.quorum
    }

    /// Sets the quorum announcement that the WAL had at startup.
    pub(crate) const fn set_quorum(&mut self, quorum: Option<Quorum>) {
        self.quorum = quorum;
    }

    /// Returns how many members may lack an acknowledged operation, if this replica may be one of
    /// them.
    pub(crate) fn may_lack(&self) -> usize {
        self.quorum.map_or(0, |quorum| quorum.may_lack)
    }

    /// Returns whether this replica still has every acknowledged operation that it once had.
    pub(crate) fn is_intact(&self) -> bool {
        planted!(EmptiedCopyCounts => return true);
        self.assignment.is_trusted && !self.is_unclean && self.log.last().seq > 0
    }

    /// Returns whether reconciliation may end after `responded` other members have responded,
    /// `intact` of them intact.
    pub(crate) fn has_read_quorum(&self, responded: usize, intact: usize) -> bool {
        let members = self.assignment.members;
        planted!(QuorumAsksInSyncOnly => let members = self.assignment.promotable.len() + 1);
        let needed = self.may_lack() + usize::from(self.is_unclean && self.may_lack() > 0);
        intact >= needed || responded + 1 >= members
    }

    /// Returns the value of `may_lack` that suits the current assignment.
    fn target_may_lack(&self) -> usize {
        let assignment = &self.assignment;
        // If quorum writes are the cluster's setting, the followers learn the value in advance,
        // before the first write needs it.
        let is_used = assignment.acks_quorum
            || self
                .primary
                .iter()
                .any(|primary| primary.quorum_writes.is_some());
        let quorum_size = assignment.members / 2 + 1;
        if is_used && !assignment.is_shrinking && assignment.promotable.len() >= quorum_size {
            assignment.members.saturating_sub(quorum_size)
        } else {
            0
        }
    }

    /// Changes `may_lack` as rule 3 says.
    pub(super) fn revise_quorum(&mut self) {
        if let Some(quorum) = &mut self.quorum
            && let Some(committed) = self.log.position(self.commit)
            && committed.epoch > quorum.epoch
        {
            quorum.may_lack = 0;
        }
        let Some(primary) = &self.primary else { return };
        let may_lack = self.target_may_lack();
        if may_lack != self.may_lack() && self.commit >= primary.noop_seq.max(self.applied.seq) {
            debug_assert!(
                may_lack == 0 || 2 * may_lack < self.assignment.members,
                "a write quorum is a majority"
            );
            self.quorum = Some(Quorum {
                epoch: primary.epoch,
                version: self.quorum.map_or(0, |quorum| quorum.version + 1),
                may_lack,
            });
        }
    }

    /// Returns the quorum announcement that this primary sends to its followers.
    pub(super) fn own_quorum(&self) -> Option<Quorum> {
        self.quorum
            .filter(|quorum| self.is_primary_in(quorum.epoch))
    }

    /// Handles a quorum announcement from a primary. Returns whether this replica now stores it.
    pub(super) fn accept_quorum(&mut self, received: Option<Quorum>) -> bool {
        self.quorum = self.quorum.max(received);
        self.revise_quorum();
        received.is_some() && self.quorum == received
    }

    /// Returns whether this primary may apply the entry `seq` before it is committed. The primary
    /// itself must already have the entry.
    pub(super) fn has_quorum(&self, seq: u64) -> bool {
        let (Some(primary), Some(quorum)) = (&self.primary, self.own_quorum()) else {
            return false;
        };
        let next = primary
            .quorum_writes
            .as_ref()
            .and_then(|writes| writes.front());
        let is_next = next == Some(&seq) && self.commit >= primary.noop_seq;
        // A bypassed follower counts as if it were down.
        let is_bypassed = |node: &RaftId| {
            self.assignment.bypassed == Some(*node)
                && primary
                    .followers
                    .get(*node)
                    .is_none_or(|progress| !progress.is_required(*node, &self.assignment))
        };
        if !is_next
            || quorum.may_lack != self.target_may_lack()
            || !self.assignment.catching_up.keys().all(is_bypassed)
        {
            return false;
        }
        let followers = primary
            .followers
            .iter()
            .filter_map(|(node, progress)| (!is_bypassed(&node)).then_some(progress));
        let mut lacking = followers
            .clone()
            .filter(|progress| progress.match_seq < seq);
        let holders = 1 + followers.count() - lacking.clone().count();
        let all_aware = lacking.all(|progress| progress.quorum_stored == Some(quorum));
        planted!(QuorumSkipsUnawareCopy => let all_aware = true);
        holders + quorum.may_lack >= self.assignment.members && all_aware
    }
}
