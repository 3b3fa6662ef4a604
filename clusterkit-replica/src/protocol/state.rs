//! [`ReplicaState`]: the protocol state of one replica, and what it does in either role. `primary`,
//! `progress` and `follower` have the rest.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, RaftId, StageId};
use clusterkit_core::planted;
use clusterkit_core::time::Instant;

use super::checks::Checks;
use super::followers::Followers;
use super::log::{Entry, Log, LogLimits};
use super::metadata::{Assignment, Checkpoint, Quorum};
use crate::position::Position;

/// One replica of one partition. The default is an empty replica without a WAL.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaState {
    pub(super) assignment: Assignment,
    /// The highest epoch seen. Primaries of lower epochs are fenced.
    pub(super) max_epoch: Epoch,
    pub(super) log: Log,
    /// The commit index.
    pub(super) commit: u64,
    pub(super) applied: Position,
    /// How much of the log is durable. `None`: the replica has no WAL.
    pub(super) durable: Option<Mark>,
    /// Present while this replica acts as the primary.
    pub(super) primary: Option<Box<PrimaryState>>,
    /// The stage and the epoch in which a primary has admitted this replica to the ISR.
    pub(super) admitted: Option<(StageId, Epoch)>,
    pub(super) quorum: Option<Quorum>,
    /// Whether acknowledged operations may be missing: the replica started from a WAL, or its
    /// primary acknowledges quorum writes.
    pub(super) may_be_stale: bool,
    /// Whether the WAL may have lost its end: see `unclean`.
    pub(super) is_unclean: bool,
    /// The number of snapshots from a backup that keep this replica from acting as primary: see
    /// `replace`.
    pub(super) suspensions: u32,
    /// The last checkpoint in the WAL.
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) checks: Checks,
    pub(crate) log_limits: LogLimits,
}

/// The state that only a primary has. It lasts for one epoch.
#[derive(Clone, Debug)]
pub(super) struct PrimaryState {
    pub(super) epoch: Epoch,
    /// This primary's latest no-op entry: from its promotion, or from when the ISR grew back to
    /// `min_in_sync`.
    pub(super) noop_seq: u64,
    /// Once this entry is applied, so is everything that was acknowledged before this epoch.
    pub(super) inherited_seq: u64,
    /// The uncommitted entries that were written with `Ack::Primary`.
    pub(super) may_be_lost: BTreeSet<u64>,
    pub(super) followers: Followers<Progress>,
    /// For each node that is fetching a snapshot: the entry after which it needs the log, and when
    /// that pin expires.
    pub(super) pins: BTreeMap<RaftId, (u64, Instant)>,
    /// The unapplied entries that were written with `Ack::Quorum`. `None` if this primary has never
    /// had such a write.
    pub(super) quorum_writes: Option<VecDeque<u64>>,
}

/// What the primary knows about one follower.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// The next entry to send when no request is in flight: Raft's `nextIndex`.
    pub(super) next_seq: u64,
    /// The number of requests in flight.
    pub(super) in_flight: u32,
    /// The last entry in the requests in flight. `None` if one of these requests has failed: the
    /// others must end before more is sent.
    pub(super) sent_seq: Option<u64>,
    /// The follower's log matches the primary's up to this entry: Raft's `matchIndex`.
    pub(super) match_seq: u64,
    /// The commit index that the follower has received.
    pub(super) known_commit: u64,
    /// The last entry whose hashes the follower has received. `sent_hashes` is the last entry whose
    /// hashes are on their way.
    pub(super) known_hashes: u64,
    pub(super) sent_hashes: u64,
    /// The stage under which the follower catches up. `None` once it is promotable.
    pub(super) stage: Option<StageId>,
    /// Whether commits wait for the follower so that it can be admitted.
    pub(super) is_awaited: bool,
    pub(super) is_admitted: bool,
    pub(super) knows_admission: bool,
    /// The newest [`Quorum`] that the follower has received. A build without quorum writes does not
    /// store it.
    pub(super) quorum_received: Option<Quorum>,
    /// The newest [`Quorum`] that the follower has stored.
    pub(super) quorum_stored: Option<Quorum>,
    /// Since when the follower has responded without accepting entries.
    pub(super) rejecting_since: Option<Instant>,
    /// When the follower was last reported to the control plane as lagging.
    pub(super) reported_at: Option<Instant>,
}

impl Progress {
    /// Returns the entry after which the next request begins, or `None` if that request must wait.
    pub(super) fn sends_after(&self) -> Option<u64> {
        let sent = if self.in_flight == 0 {
            0
        } else {
            self.sent_seq?
        };
        Some(sent.max(self.next_seq - 1))
    }

    /// Returns whether this follower, on `node`, is in the ISR or about to join it.
    pub(super) fn is_required(&self, node: RaftId, assignment: &Assignment) -> bool {
        self.is_awaited || self.is_admitted || assignment.promotable.contains(&node)
    }
}

/// A point in the log of one replica, which identifies a WAL write when its fsync completes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mark {
    /// The number of times that the log had been truncated. A truncation invalidates earlier marks.
    truncations: u64,
    seq: u64,
}

impl ReplicaState {
    /// Returns a replica whose WAL has a snapshot at `position`, followed by `entries`.
    pub(crate) fn from_wal(position: Position, entries: Vec<Entry>) -> Self {
        let mut replica = Self {
            durable: Some(Mark::default()),
            ..Self::default()
        };
        replica.reset_to(position);
        for entry in entries {
            replica.log.push(entry);
        }
        replica.log.take_unpersisted();
        replica.durable = Some(replica.mark());
        replica.may_be_stale = true;
        if replica.last() != Position::START {
            replica.checks.doubt();
        }
        planted!(RestoredStoreIsTruth => replica.may_be_stale = false);
        replica
    }

    /// Discards the log, and continues after a snapshot at `applied`.
    pub(crate) fn reset_to(&mut self, applied: Position) {
        self.checks.restart(false);
        self.restart_log(applied);
    }

    fn restart_log(&mut self, applied: Position) {
        self.log = Log::after(applied);
        if let Some(durable) = &mut self.durable {
            durable.truncations += 1;
            durable.seq = applied.seq;
        }
        self.applied = applied;
        self.commit = applied.seq;
        self.primary = None;
        self.admitted = None;
        self.checkpoint = None;
    }

    /// Checks the order of the positions, in debug builds. Two orderings that one might expect do
    /// not hold: a quorum write is applied before it is committed, and after a loss of data, a new
    /// primary may truncate the log below the commit index.
    pub(crate) fn assert_positions(&self) {
        let base = self.log.base().seq;
        let durable = self.durable_seq();
        debug_assert!(
            base <= self.completed_seq(),
            "an incomplete entry was dropped"
        );
        debug_assert!(
            durable <= self.last().seq,
            "an entry beyond the log is durable"
        );
        if let Some(primary) = &self.primary {
            debug_assert!(
                self.assignment.is_primary && primary.epoch == self.assignment.epoch,
                "a replica acts as primary without its assignment"
            );
            debug_assert!(
                primary.epoch >= self.max_epoch,
                "a fenced primary still acts"
            );
            debug_assert!(
                primary.noop_seq <= self.last().seq,
                "a primary lacks its no-op entry"
            );
        }
        planted!(CutAtOwnCommit => return);
        debug_assert!(
            self.log_contains(self.applied),
            "an applied entry was replaced"
        );
        debug_assert!(self.applied.seq <= durable, "the store is ahead of the WAL");
    }

    /// Returns the epoch of the partition.
    pub(crate) const fn epoch(&self) -> Epoch {
        self.assignment.epoch
    }

    /// Returns whether this node is a member of the partition, or is joining it.
    pub(crate) const fn is_assigned(&self) -> bool {
        self.assignment.is_assigned
    }

    /// Returns whether the control plane has named this replica the primary, even if it does not
    /// act as that yet.
    pub(crate) const fn is_named_primary(&self) -> bool {
        self.assignment.is_primary
    }

    pub(crate) const fn is_catching_up(&self) -> bool {
        self.assignment.is_catching_up
    }

    pub(crate) fn isr_size(&self) -> u32 {
        u32::try_from(self.assignment.in_sync).unwrap_or(u32::MAX)
    }

    pub(crate) const fn applied(&self) -> Position {
        self.applied
    }

    /// Records that a durable store already has the data up to `position`, which is in the log.
    pub(crate) const fn set_applied(&mut self, position: Position) {
        self.applied = position;
    }

    /// Returns the position before the first entry in the log.
    pub(crate) const fn log_base(&self) -> Position {
        self.log.base()
    }

    /// Returns the last position in the log.
    pub(crate) fn last(&self) -> Position {
        self.log.last()
    }

    pub(crate) fn applied_and_last(&self) -> (Position, Position) {
        (self.applied, self.log.last())
    }

    /// Returns the last entry that is both committed and applied. The log must retain all later
    /// ones.
    pub(crate) fn completed_seq(&self) -> u64 {
        self.commit.min(self.applied.seq)
    }

    /// Returns whether the entries after [`Self::completed_seq`] take at most `max_bytes`.
    pub(crate) fn has_in_flight_at_most(&self, max_bytes: usize) -> bool {
        self.log.size() <= max_bytes || self.log.size_after(self.completed_seq()) <= max_bytes
    }

    /// Returns the size of the entries in memory.
    pub(crate) const fn log_bytes(&self) -> usize {
        self.log.size()
    }

    /// Returns the size of the applied entries after `seq`, which is in the log and applied.
    pub(crate) fn applied_bytes_after(&self, seq: u64) -> usize {
        debug_assert!(seq <= self.applied.seq, "the entry is not applied");
        self.log.size_after(seq) - self.log.size_after(self.applied.seq)
    }

    /// Also keeps the entries after `seq` in memory, for a compaction. `None` ends this retention.
    pub(crate) fn retain_log_after(&mut self, seq: Option<u64>) {
        let known = self.log.retained_after;
        self.log.retained_after = seq.map(|seq| known.map_or(seq, |retained| retained.min(seq)));
    }

    /// Sets whether a member is behind and could catch up from the log, provided that the log's
    /// tail is long enough.
    pub(crate) const fn set_awaits_member(&mut self, awaits: bool) {
        self.log.awaits_member = awaits;
    }

    /// Drops the completed entries except for a tail, unless this is the primary: see
    /// [`Self::trim`].
    pub(crate) fn trim_as_follower(&mut self) {
        // A replica that catches up does not trim: after a lost response, the primary sends it
        // committed entries again.
        if self.primary.is_none() && !self.assignment.is_catching_up {
            self.log.trim(self.completed_seq(), self.log_limits);
        }
    }

    pub(crate) fn log_contains(&self, position: Position) -> bool {
        self.log.position(position.seq) == Some(position)
    }

    /// See [`Log::has_passed`].
    pub(crate) fn has_passed(&self, position: Position) -> Option<bool> {
        self.log.has_passed(position)
    }

    /// Returns the position of the last applied operation, or of the snapshot that contains it.
    /// Returns `None` if there is neither.
    pub(crate) fn last_write(&self) -> Option<Position> {
        self.last_write_until(self.applied)
    }

    /// As [`Self::last_write`], but the operation need not be committed.
    pub(crate) fn last_logged_write(&self) -> Option<Position> {
        self.last_write_until(self.last())
    }

    /// As [`Self::last_write`], but never returns the position of a snapshot that may end with a
    /// no-op entry.
    pub(crate) fn last_known_write(&self) -> Option<Position> {
        self.log
            .last_write_until(self.applied.seq)
            .or(self.log.trimmed_write)
    }

    /// Sets the last operation before the log, as the WAL had it at startup.
    pub(crate) const fn restore_trimmed_write(&mut self, write: Option<Position>) {
        self.log.trimmed_write = write;
    }

    /// Counts the whole log as committed, so that it can be set aside. Returns its end.
    pub(crate) fn commit_tail(&mut self) -> Position {
        self.commit = self.last().seq;
        self.last()
    }

    fn last_write_until(&self, end: Position) -> Option<Position> {
        let snapshot = Some(self.log.base()).filter(|base| base.seq > 0);
        self.log.last_write_until(end.seq).or(snapshot)
    }

    /// Returns about `max_bytes` of the entries after `position`, or `None` if the log does not
    /// contain `position`.
    pub(crate) fn entries_after(&self, position: Position, max_bytes: usize) -> Option<Vec<Entry>> {
        if self.log_contains(position) {
            Some(self.log.slice(position.seq, max_bytes))
        } else {
            None
        }
    }

    /// Returns the operations after the applied position.
    pub(crate) fn unapplied(&self) -> impl Iterator<Item = (Position, &[u8])> {
        (self.applied.seq + 1..=self.log.last().seq)
            .filter_map(|seq| Some((self.log.position(seq)?, self.log.entry(seq)?.op()?)))
    }

    /// Returns whether the log still has an operation that is applied.
    pub(crate) fn retains_applied_operation(&self) -> bool {
        (self.log.base().seq + 1..=self.applied.seq)
            .any(|seq| self.log.entry(seq).and_then(Entry::op).is_some())
    }

    /// Returns the lower bound for the timestamp of the next entry.
    pub(crate) fn time(&self) -> UnixMillis {
        self.log.time()
    }

    /// Raises the lower bound for the next entry's timestamp to `time`, the timestamp of a
    /// snapshot.
    pub(crate) fn advance_time(&mut self, time: UnixMillis) {
        self.log.advance_time(time);
    }

    /// Returns whether the entry after the applied one may be applied. A store is never ahead of
    /// the WAL.
    pub(crate) fn can_apply(&self) -> bool {
        let seq = self.applied.seq + 1;
        seq <= self.durable_seq() && (seq <= self.commit || self.has_quorum(seq))
    }

    /// Returns the entry after the applied one.
    pub(crate) fn next_entry(&self) -> Option<(Position, Entry)> {
        let seq = self.applied.seq + 1;
        Some((self.log.position(seq)?, self.log.entry(seq)?.clone()))
    }

    /// Returns whether this follower can continue its own log after a snapshot at `position`.
    pub(crate) fn can_skip_to(&self, position: Position) -> bool {
        self.primary.is_none()
            && self.log_contains(position)
            && (self.applied.seq..=self.commit).contains(&position.seq)
    }

    /// As [`Self::reset_to`], but keeps the later entries and the commit index.
    pub(crate) fn skip_to(&mut self, position: Position) {
        let entries = self.log.slice(position.seq, usize::MAX);
        let commit = self.commit;
        self.checks.restart(true);
        self.restart_log(position);
        entries.into_iter().for_each(|entry| self.log.push(entry));
        self.commit = commit;
        self.assert_positions();
    }

    /// Counts the entry at `position`, which [`Self::next_entry`] has returned, as applied.
    pub(crate) fn mark_applied(&mut self, position: Position) {
        debug_assert!(
            self.can_apply() && position.seq == self.applied.seq + 1,
            "the entry may not be applied"
        );
        if let Some(primary) = &mut self.primary
            && let Some(quorum_writes) = &mut primary.quorum_writes
        {
            quorum_writes.pop_front_if(|next| *next == position.seq);
        }
        self.applied = position;
    }

    /// Returns the next entry that may be applied, and counts it as applied.
    #[cfg(test)]
    pub(crate) fn next_to_apply(&mut self) -> Option<(Position, Entry)> {
        if !self.can_apply() {
            return None;
        }
        let (position, entry) = self.next_entry()?;
        self.mark_applied(position);
        Some((position, entry))
    }

    /// Undoes [`Self::mark_applied`] for `entries`, which follow `position`, because the store has
    /// not applied them.
    pub(crate) fn unapply_after(&mut self, position: Position, entries: Vec<Entry>) {
        debug_assert!(
            position.seq <= self.applied.seq,
            "the entries were never applied"
        );
        self.log.extend_back_to(position, entries);
        self.applied = position;
    }

    /// Returns the last durable entry. Without a WAL, that is the last entry.
    pub(super) fn durable_seq(&self) -> u64 {
        planted!(HeldBeforeFsync => return self.mark().seq);
        self.durable.unwrap_or_else(|| self.mark()).seq
    }

    /// Returns whether this replica has the entry at `position` durably, as the protocol's rule 5
    /// (durability) requires.
    pub(crate) fn is_durable(&self, position: Position) -> bool {
        position.seq <= self.durable_seq() && position <= self.log.last()
    }

    fn mark(&self) -> Mark {
        Mark {
            truncations: self.durable.map_or(0, |durable| durable.truncations),
            seq: self.log.last().seq,
        }
    }

    /// Returns what to write to the WAL next: the sequence number before the entries, the entries,
    /// and the mark to pass to [`Self::handle_persisted`] after the fsync.
    pub(crate) fn take_unpersisted(&mut self) -> Option<(u64, Vec<Entry>, Mark)> {
        self.durable?;
        let (after, entries) = self.log.take_unpersisted()?;
        Some((after, entries, self.mark()))
    }

    /// Makes [`Self::take_unpersisted`] return all entries after `seq` again, for a compaction.
    /// Returns their size.
    pub(crate) fn persist_again_after(&mut self, seq: u64) -> usize {
        self.log.persist_again_after(seq);
        self.checkpoint = None;
        self.log.size_after(seq)
    }

    /// Records that the WAL is durable up to `mark`.
    pub(crate) fn handle_persisted(&mut self, mark: Mark) {
        if let Some(durable) = &mut self.durable
            && durable.truncations == mark.truncations
        {
            debug_assert!(
                mark.seq <= self.log.last().seq,
                "the log was truncated without a new mark"
            );
            durable.seq = durable.seq.max(mark.seq);
            self.advance_commit();
        }
    }

    /// Removes the entries after `seq`.
    pub(super) fn truncate_after(&mut self, seq: u64) {
        if seq >= self.log.last().seq {
            return;
        }
        self.log.truncate_after(seq);
        if let Some(durable) = &mut self.durable {
            durable.truncations += 1;
            durable.seq = durable.seq.min(seq);
        }
    }
}
