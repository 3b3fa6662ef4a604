//! Followers check their primary: each replica hashes the result of every operation, the primary
//! sends its hashes with the commit index, and a follower notes where its own hashes differ.
//!
//! Such a [`Mismatch`] is only a suspicion, because the answers of equal replicas may differ.
//! `backup::verdict` compares the states.

use std::collections::VecDeque;

use clusterkit::id::Epoch;
use serde::{Deserialize, Serialize};

use super::state::ReplicaState;
use crate::position::Position;

/// How many hashes a replica keeps after they have been used. If it becomes the next primary, it
/// sends them again.
const TAIL: usize = 16;

/// The maximum number of hashes that are kept for a peer that lags. Further entries stay unchecked.
const BACKLOG_MAX: usize = 8_192;

/// The kind of an operation: the state to which it belongs, and its variant if that state's
/// operations are an enum. Both are indexes on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OpKind {
    pub(crate) state: u16,
    pub(crate) variant: Option<u16>,
}

/// The bits of an answer's hash that cover the sizes of its structs. The other bits cover its
/// values.
pub(crate) const SHAPE_BITS: u32 = 0xff00_0000;

/// The sequence number of an entry, the hash of its answer, and a hash of its
/// [effect](crate::internal::StoreInternals::effect), or 0 if the replica has computed none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hashes(pub(crate) u64, pub(crate) u32, pub(crate) u32);

/// An operation that this replica has applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checked {
    pub(crate) epoch: Epoch,
    pub(crate) kind: OpKind,
    pub(crate) hashes: Hashes,
}

/// The kind of difference that raised a suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trigger {
    Answer(OpKind),
    /// The answer has different fields, which can also happen during the rollout of a correct
    /// application.
    Shape(OpKind),
    Effect(OpKind),
    Scrub,
}

/// The entries with one trigger that wait for a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mismatch {
    pub(crate) trigger: Trigger,
    pub(crate) first: Position,
    last: Position,
    /// Whether the entry at `first` is the likely cause, and does not only reveal an earlier
    /// difference.
    pub(crate) is_cause: bool,
}

/// When a follower was last known to equal its primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Equal {
    /// The follower has not been known to be equal since the start of its process, the last change
    /// of the primary, or the last mismatch.
    Unknown,
    /// The follower was equal earlier. For the operations since then, only the answers were
    /// compared.
    Earlier,
    #[default]
    Now,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Checks {
    own: VecDeque<Checked>,
    /// The sequence number of the last entry in `own`. It is cached here because it is read far
    /// more often than the entries are.
    last: u64,
    /// The primary's hashes of the entries that this replica has not applied yet.
    pending: VecDeque<Hashes>,
    /// The primary's hashes up to this entry have been compared.
    compared: (Epoch, u64),
    equal: Equal,
    mismatches: Vec<Mismatch>,
}

impl Trigger {
    pub(crate) const fn kind(self) -> Option<OpKind> {
        match self {
            Self::Answer(kind) | Self::Shape(kind) | Self::Effect(kind) => Some(kind),
            Self::Scrub => None,
        }
    }
}

impl Checks {
    /// Records that the replica has started from its WAL.
    pub(super) const fn doubt(&mut self) {
        self.equal = Equal::Unknown;
    }

    /// Forgets everything about the data that a snapshot replaces. If the replica keeps its log, it
    /// also keeps the pending hashes from its primary.
    pub(super) fn restart(&mut self, keeps_log: bool) {
        let pending = std::mem::take(&mut self.pending);
        *self = Self {
            pending: if keeps_log { pending } else { VecDeque::new() },
            compared: (self.compared.0, 0),
            ..Self::default()
        };
    }

    /// Returns the last entry with a hash.
    pub(super) const fn last(&self) -> u64 {
        self.last
    }

    /// Returns the hashes of the entries after `after`, up to `until`.
    pub(super) fn between(&self, after: u64, until: u64) -> Vec<Hashes> {
        // Look only at the newest hashes, which are in the processor's cache. There is at most one
        // hash for each entry.
        let most = usize::try_from(self.last.saturating_sub(after)).unwrap_or(usize::MAX);
        let newest = self.own.range(self.own.len().saturating_sub(most)..);
        let later = newest
            .map(|own| own.hashes)
            .skip_while(|hashes| hashes.0 <= after);
        later.take_while(|hashes| hashes.0 <= until).collect()
    }

    /// Drops the hashes up to the entry that `needless` returns, except for a tail. Does nothing
    /// until there are many hashes to drop.
    fn trim(&mut self, needless: impl FnOnce() -> u64) {
        if self.own.len() < 2 * TAIL {
            return;
        }
        let seq = needless();
        while self.own.len() > TAIL && self.own.pop_front_if(|own| own.hashes.0 <= seq).is_some() {}
        if self.own.capacity() > 8 * self.own.len().max(TAIL) {
            self.own.shrink_to(4 * self.own.len());
        }
    }

    /// Handles the `hashes` from the primary of `epoch`.
    pub(super) fn receive(&mut self, epoch: Epoch, hashes: Vec<Hashes>) {
        if epoch != self.compared.0 {
            self.compared = (epoch, 0);
            self.pending.clear();
            if !self.own.is_empty() {
                self.doubt();
            }
        }
        // The usual case. Reuse the buffer of the request: it is in the processor's cache, unlike a
        // buffer that this replica has kept.
        if self.pending.is_empty() && hashes.first().is_some_and(|first| first.0 > self.last) {
            self.pending = hashes.into();
            self.pending.truncate(BACKLOG_MAX);
            return;
        }
        for theirs in hashes {
            if theirs.0 <= self.last() {
                if let Ok(index) = self.own.binary_search_by_key(&theirs.0, |own| own.hashes.0) {
                    self.compare(self.own[index], theirs);
                }
            } else if self.pending.len() < BACKLOG_MAX
                && let Err(index) = self
                    .pending
                    .binary_search_by_key(&theirs.0, |hashes| hashes.0)
            {
                self.pending.insert(index, theirs);
            }
        }
        let compared = self.compared.1;
        self.trim(|| compared);
    }

    fn compare(&mut self, own: Checked, theirs: Hashes) {
        let Hashes(seq, answer, effect) = own.hashes;
        let is_next = seq > self.compared.1;
        self.compared.1 = self.compared.1.max(seq);
        let has_effects = effect != 0 && theirs.2 != 0;
        let trigger = if has_effects {
            if effect != theirs.2 {
                Some(Trigger::Effect(own.kind))
            } else {
                None
            }
        } else if (answer ^ theirs.1) & SHAPE_BITS != 0 {
            Some(Trigger::Shape(own.kind))
        } else {
            if answer != theirs.1 {
                Some(Trigger::Answer(own.kind))
            } else {
                None
            }
        };
        let Some(trigger) = trigger else {
            if is_next && has_effects && self.mismatches.is_empty() {
                self.equal = Equal::Now;
            } else if is_next {
                self.equal = self.equal.min(Equal::Earlier);
            }
            return;
        };
        let needed = if answer == theirs.1 {
            Equal::Now
        } else {
            Equal::Earlier
        };
        let position = Position {
            epoch: own.epoch,
            seq,
        };
        self.suspect(trigger, position, self.equal >= needed);
    }

    fn suspect(&mut self, trigger: Trigger, position: Position, is_cause: bool) {
        self.doubt();
        let mut known = self.mismatches.iter_mut();
        match known.find(|mismatch| mismatch.trigger == trigger) {
            Some(known) => known.last = known.last.max(position),
            None => self.mismatches.push(Mismatch {
                trigger,
                first: position,
                last: position,
                is_cause,
            }),
        }
    }
}

impl ReplicaState {
    /// Records the result of the next operation.
    pub(crate) fn record_result(&mut self, checked: Checked) {
        let checks = &mut self.checks;
        if checks.own.len() == BACKLOG_MAX {
            checks.own.pop_front();
        }
        checks.own.push_back(checked);
        checks.last = checked.hashes.0;
        while let Some(theirs) = checks
            .pending
            .pop_front_if(|theirs| theirs.0 <= checked.hashes.0)
        {
            if theirs.0 == checked.hashes.0 {
                checks.compare(checked, theirs);
            }
        }
        if checks.pending.is_empty() {
            checks.pending = VecDeque::new();
        }
        let compared = checks.compared.1;
        checks.trim(|| {
            self.primary.as_ref().map_or(compared, |primary| {
                let followers = primary.followers.values();
                followers.fold(u64::MAX, |seq, progress| seq.min(progress.known_hashes))
            })
        });
    }

    /// Returns the mismatches that wait for a verdict, the oldest first.
    pub(crate) fn mismatches(&self) -> &[Mismatch] {
        &self.checks.mismatches
    }

    /// Records that the scrub has found this follower to differ.
    pub(crate) fn suspect_after_scrub(&mut self) {
        self.checks.suspect(Trigger::Scrub, self.applied, false);
    }

    /// Forgets the mismatches up to `seq`, for which there is a verdict.
    pub(crate) fn settle_mismatches(&mut self, seq: u64) {
        self.checks.mismatches.retain_mut(|mismatch| {
            if mismatch.first.seq <= seq {
                mismatch.first = mismatch.last;
            }
            mismatch.last.seq > seq
        });
        if self.checks.mismatches.is_empty() {
            self.checks.equal = self.checks.equal.max(Equal::Earlier);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch(3);
    const KIND: OpKind = OpKind {
        state: 0,
        variant: Some(1),
    };

    /// Returns the mismatch of a follower with the hashes `own`. It is the same whether the
    /// follower's or the primary's hashes arrive first.
    fn mismatch(own: &[(u32, u32)], theirs: &[(u32, u32)]) -> Option<(Trigger, u64, bool)> {
        let numbered = |hashes: &[(u32, u32)]| {
            Vec::from_iter(
                (1..)
                    .zip(hashes)
                    .map(|(seq, hashes)| Hashes(seq, hashes.0, hashes.1)),
            )
        };
        let [early, late] = [true, false].map(|is_primary_first| {
            let mut follower = ReplicaState::default();
            follower.checks.receive(
                EPOCH,
                if is_primary_first {
                    numbered(theirs)
                } else {
                    Vec::new()
                },
            );
            for hashes in numbered(own) {
                follower.record_result(Checked {
                    epoch: EPOCH,
                    kind: KIND,
                    hashes,
                });
            }
            follower.checks.receive(EPOCH, numbered(theirs));
            follower
                .mismatches()
                .first()
                .map(|found| (found.trigger, found.first.seq, found.is_cause))
        });
        assert_eq!(early, late);
        early
    }

    #[test]
    fn effects_decide_where_both_replicas_have_them() {
        assert_eq!(mismatch(&[(1, 7), (2, 8)], &[(5, 7), (2, 0)]), None);
        let differing = mismatch(&[(1, 7), (2, 8)], &[(1, 7), (2, 9)]);
        assert_eq!(differing, Some((Trigger::Effect(KIND), 2, true)));
        let unsampled = mismatch(&[(1, 0), (2, 8)], &[(1, 0), (3, 0)]);
        assert_eq!(unsampled, Some((Trigger::Answer(KIND), 2, true)));
        let reshaped = mismatch(&[(2, 0)], &[(SHAPE_BITS | 3, 0)]);
        assert_eq!(reshaped, Some((Trigger::Shape(KIND), 1, true)));
    }

    #[test]
    fn a_sample_after_unsampled_entries_blames_no_operation() {
        let found = mismatch(&[(1, 0), (2, 8)], &[(1, 0), (2, 9)]);
        assert_eq!(found, Some((Trigger::Effect(KIND), 2, false)));
    }
}
