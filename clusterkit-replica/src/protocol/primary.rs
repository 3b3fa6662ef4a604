//! Becoming primary, appending operations, and the commit rule. `progress` sends the entries to the
//! followers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, RaftId};
use clusterkit_core::planted;

use super::followers::Followers;
use super::log::Entry;
use super::metadata::Assignment;
use super::state::{PrimaryState, Progress, ReplicaState};
use crate::position::Position;

impl ReplicaState {
    /// The commit rule: an entry is committed once every required replica has it, and also has the
    /// no-op entry of this primary.
    pub(super) fn advance_commit(&mut self) {
        let Some(primary) = &self.primary else { return };
        let replicated = self.replicated_seq(primary);
        if primary.has_appended(replicated) {
            let commit = self.committable(replicated);
            debug_assert!(commit <= self.durable_seq(), "a commit precedes its fsync");
            self.commit = self.commit.max(commit);
        }
        if let Some(primary) = &mut self.primary {
            primary.forget_committed(self.commit);
        }
        self.revise_quorum();
        self.assert_positions();
    }

    /// Returns the last entry that every required replica has, this one included.
    fn replicated_seq(&self, primary: &PrimaryState) -> u64 {
        primary
            .followers
            .iter()
            .filter(|(node, progress)| self.is_required(*node, progress))
            .map(|(_, progress)| progress.match_seq)
            .fold(self.durable_seq(), u64::min)
    }

    /// Returns whether a commit must wait for the replica on `node`: it is in the ISR, or admitted
    /// to it.
    fn is_required(&self, node: RaftId, progress: &Progress) -> bool {
        planted!(AckBeforeCopies => return false);
        planted!(AckBeforeReported if progress.reported_at.is_some() => return false);
        planted!(AdmitLate => return self.assignment.promotable.contains(&node));
        progress.is_required(node, &self.assignment)
    }

    /// Appends an operation as the primary, or a no-op entry for `None`.
    pub(crate) fn append(&mut self, op: Option<Bytes>, wall: UnixMillis) -> Position {
        let time = self.log.time().max(wall);
        self.log.push(Entry(self.assignment.epoch, time, op));
        self.advance_commit();
        self.log.last()
    }

    /// Appends a no-op entry after which timestamps continue from `wall`, even if that is earlier.
    pub(crate) fn reset_time(&mut self, wall: UnixMillis) {
        if self.is_primary() {
            self.log.push(Entry(self.assignment.epoch, wall, None));
            self.advance_commit();
        }
    }

    /// Applies the current assignment from the control plane, which may promote or demote this
    /// replica.
    pub(crate) fn set_assignment(&mut self, assignment: Assignment) {
        let epoch = assignment.epoch;
        let was_established = self.is_established();
        let commits_resume = self.is_held_back() && !assignment.is_below_minimum;
        self.max_epoch = self.max_epoch.max(epoch);
        if self.assignment.acks_quorum
            && !assignment.acks_quorum
            && let Some(primary) = &mut self.primary
        {
            // The writes in flight now wait for their commit. Once they are committed, a successor
            // needs no read quorum.
            primary.quorum_writes = None;
        }
        self.assignment = assignment;
        let must_wait = self.may_be_stale || self.suspensions > 0;
        if !self.assignment.is_primary || self.max_epoch > epoch || must_wait {
            self.primary = None;
            return;
        }
        if !self.is_primary_in(epoch) {
            self.become_primary(was_established);
        } else if commits_resume && let Some(primary) = &mut self.primary {
            // Rule 4 of `minimum`.
            primary.noop_seq = self.log.last().seq + 1;
            self.append(None, self.log.time());
        }
        if let Some(primary) = &mut self.primary {
            primary.update_followers(&self.assignment);
        }
        self.admit_followers();
        self.advance_commit();
    }

    /// Starts the epoch of the assignment with a no-op entry.
    fn become_primary(&mut self, was_established: bool) {
        debug_assert!(!self.may_be_stale, "a stale replica must reconcile first");
        debug_assert!(
            self.max_epoch == self.assignment.epoch,
            "a newer primary has fenced this one"
        );
        // A primary that only gets a new epoch still knows what it has acknowledged.
        let (inherited_seq, may_be_lost) = match self.primary.take() {
            Some(previous) if was_established => (self.applied.seq, previous.may_be_lost),
            _ => (self.acknowledged_until(), BTreeSet::new()),
        };
        let primary = self.primary.insert(Box::new(PrimaryState {
            epoch: self.assignment.epoch,
            noop_seq: self.log.last().seq + 1,
            inherited_seq,
            may_be_lost,
            followers: Followers::new(),
            pins: BTreeMap::new(),
            quorum_writes: None,
        }));
        // The followers are added before the no-op entry is appended. Otherwise a replica without a
        // WAL would commit the entry alone.
        primary.update_followers(&self.assignment);
        self.append(None, self.log.time());
    }

    pub(crate) const fn is_primary(&self) -> bool {
        self.primary.is_some()
    }

    pub(crate) fn is_primary_in(&self, epoch: Epoch) -> bool {
        self.primary
            .as_ref()
            .is_some_and(|primary| primary.epoch == epoch)
    }

    /// Returns whether this is a primary that has applied every write ever acknowledged, so that it
    /// may serve reads.
    pub(crate) fn is_established(&self) -> bool {
        let Some(primary) = &self.primary else {
            return false;
        };
        let needed = if self.is_below_minimum() {
            primary.inherited_seq
        } else {
            primary.noop_seq
        };
        self.applied.seq >= needed
    }

    /// Returns whether every required replica has the whole log of this primary. True on a
    /// follower.
    pub(crate) fn is_fully_replicated(&self) -> bool {
        self.primary
            .as_ref()
            .is_none_or(|primary| self.replicated_seq(primary) >= self.log.last().seq)
    }
}

impl PrimaryState {
    /// Returns whether this primary appended the entry `seq` itself. As in Raft, entries of earlier
    /// epochs are committed only with such an entry.
    fn has_appended(&self, seq: u64) -> bool {
        planted!(CommitEarlierEpochByCount => return true);
        seq >= self.noop_seq
    }

    fn forget_committed(&mut self, commit: u64) {
        while self.may_be_lost.first().is_some_and(|seq| *seq <= commit) {
            self.may_be_lost.pop_first();
        }
    }

    /// Tracks every promotable replica, and the replicas that still catch up under their current
    /// stage.
    fn update_followers(&mut self, assignment: &Assignment) {
        for &node in &assignment.promotable {
            let first = Progress {
                next_seq: self.noop_seq,
                ..Progress::default()
            };
            let progress = self.followers.get_or_insert(node, first);
            progress.is_admitted = false;
            progress.stage = None;
        }
        self.pins
            .retain(|node, _| assignment.catching_up.contains_key(node));
        self.followers.retain(|node, progress| {
            // A replica with a new stage must send a new `Follow` request.
            let stage = assignment.catching_up.get(&node);
            let is_catching_up = stage.is_some() && progress.stage.as_ref() == stage;
            is_catching_up || assignment.promotable.contains(&node)
        });
    }
}
