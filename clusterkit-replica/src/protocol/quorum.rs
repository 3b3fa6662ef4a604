//! The rules for [`Ack::Quorum`](crate::Ack::Quorum): the primary applies and acknowledges an operation when more than half
//! of the members have it, before it is committed. The cluster may then promote a copy that lacks it.
//!
//! 1. The primary first tells the copies in sync how many members may lack such an operation ([`Quorum`]). It goes on
//!    without a copy only after that copy has stored this number.
//! 2. A copy with this number becomes primary only after a comparison with one member more than that, itself included, in
//!    sync or not. One of them has the operation. A copy that may have lost what it once had does not count. If all members
//!    have answered, the comparison ends, too.
//! 3. The number changes only while everything that is applied is committed. It is 0 again when the primary needs all copies
//!    in sync for a majority, and when a later primary has committed an entry.
//! 4. Logs keep what is not committed, so every copy in sync can get the rest from a log. A node copies only data that is
//!    committed, with the log up to its own last position. While it does, operations wait until they are committed.
//!
//! A new member has everything, so the number of members that lack an operation never rises. Before the partition gets fewer
//! members, operations wait until they are committed.

use super::Copy;
use super::record::Quorum;
use clusterkit_core::planted;

impl Copy {
    /// Lets the operation that was added last be applied as soon as more than half of the members have it.
    pub(crate) fn wait_for_majority(&mut self) {
        if let Some(primacy) = &mut self.primacy {
            let waiting = primacy.for_majority.get_or_insert_default();
            waiting.push_back(self.log.last().seq);
        }
        self.revise_quorum();
    }

    /// Returns whether the entry `seq` is applied, and another copy in sync may still need it from this log.
    pub(crate) fn is_ahead(&self, seq: u64) -> bool {
        self.takes_part() && self.may_lack() > 0 && self.commit < seq && seq <= self.applied.seq
    }

    /// Returns what this copy must keep on its disk.
    pub(crate) const fn quorum(&self) -> Option<Quorum> {
        self.quorum
    }

    /// Sets what was on the disk.
    pub(crate) const fn set_quorum(&mut self, quorum: Option<Quorum>) {
        self.quorum = quorum;
    }

    /// Returns how many members may lack an acknowledged operation, if this copy may be one of them.
    pub(crate) fn may_lack(&self) -> usize {
        self.quorum.map_or(0, |it| it.may_lack)
    }

    /// Returns whether this copy still has every acknowledged operation that it once had.
    pub(crate) fn is_intact(&self) -> bool {
        planted!(EmptiedCopyCounts => return true);
        self.record.is_trusted && self.log.last().seq > 0
    }

    /// Returns whether a comparison may end after the answers of `answered` other members, `intact` of which are intact.
    pub(crate) fn has_heard_enough(&self, answered: usize, intact: usize) -> bool {
        let members = self.record.members;
        planted!(QuorumAsksInSyncOnly => let members = self.record.complete.len() + 1);
        intact >= self.may_lack() || answered + 1 >= members
    }

    /// Returns how many members this primary wants to go on without.
    fn wanted(&self) -> usize {
        let is_used = self.primacy.iter().any(|it| it.for_majority.is_some());
        let majority = self.record.members / 2 + 1;
        match is_used && !self.record.shrinks && self.record.complete.len() >= majority {
            true => self.record.members.saturating_sub(majority),
            false => 0,
        }
    }

    /// Changes the number as rule 3 says.
    pub(super) fn revise_quorum(&mut self) {
        if let Some(quorum) = &mut self.quorum
            && let Some(committed) = self.log.position(self.commit)
            && committed.epoch > quorum.epoch
        {
            quorum.may_lack = 0;
        }
        let Some(primacy) = &self.primacy else { return };
        let may_lack = self.wanted();
        if may_lack != self.may_lack() && self.commit >= primacy.first.max(self.applied.seq) {
            self.quorum = Some(Quorum {
                epoch: primacy.epoch,
                version: self.quorum.map_or(0, |it| it.version + 1),
                may_lack,
            });
        }
    }

    /// Returns what this primary tells its copies.
    pub(super) fn own_quorum(&self) -> Option<Quorum> {
        self.quorum.filter(|it| self.is_primary_in(it.epoch))
    }

    /// Takes what a primary has `told`. Returns whether this copy keeps it.
    pub(super) fn take_quorum(&mut self, told: Option<Quorum>) -> bool {
        self.quorum = self.quorum.max(told);
        self.revise_quorum();
        told.is_some() && self.quorum == told
    }

    /// Returns whether this primary may apply the entry `seq`, which it has itself, before it is committed.
    pub(super) fn has_majority(&self, seq: u64) -> bool {
        let (Some(primacy), Some(quorum)) = (&self.primacy, self.own_quorum()) else {
            return false;
        };
        let next = primacy.for_majority.as_ref().and_then(|it| it.front());
        let is_next = next == Some(&seq) && self.commit >= primacy.first;
        if !is_next || quorum.may_lack != self.wanted() || !self.record.copying.is_empty() {
            return false;
        }
        let mut lacking = primacy.others.values().filter(|it| it.held < seq);
        let holders = 1 + primacy.others.len() - lacking.clone().count();
        let all_aware = lacking.all(|it| it.keeps == Some(quorum));
        planted!(QuorumSkipsUnawareCopy => let all_aware = true);
        holders + quorum.may_lack >= self.record.members && all_aware
    }
}
