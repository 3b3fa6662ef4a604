//! The primary's side of replication: sends entries, tracks the [`Progress`] of each follower,
//! retains the log for catch-up, and detects lag. `follower` is the other side.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit::id::{Epoch, PartitionId, RaftId, StageId};
use clusterkit_core::planted;
use clusterkit_core::time::Instant;

use super::messages::{Append, NotFollowed, Reply, Sent};
use super::state::{Progress, ReplicaState};
use crate::position::Position;

/// How long a required follower may accept no entries before the primary asks to remove it from the
/// ISR.
pub(super) const LAG_TIMEOUT: Duration = Duration::from_millis(500);

/// The lag timeout if the follower or the primary is known to be slow. The slow node has its role
/// only because the partition needs it.
const SLOW_LAG_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the log stays pinned for a node that fetches a snapshot, after each chunk.
pub(super) const PIN_TIMEOUT: Duration = Duration::from_secs(60);

impl ReplicaState {
    /// Returns the next request for `node`, with about `max_bytes` of entries, or `None` if there
    /// is nothing to send now. Each request must end with [`Self::handle_reply`] or
    /// [`Self::handle_no_reply`], in any order.
    pub(crate) fn next_append(
        &mut self,
        partition: PartitionId,
        node: RaftId,
        max_bytes: usize,
    ) -> Option<Append> {
        planted!(AckBeforeCopies if self.is_established() =>
            self.primary.as_ref()?.followers.get(node)?.stage?);
        let quorum = self.own_quorum();
        let last_hashed = self.last_hashed();
        let primary = self.primary.as_mut()?;
        let progress = primary.followers.get_mut(node)?;
        let after = self.log.position(progress.sends_after()?)?;
        let entries = self.log.slice(after.seq, max_bytes);
        let is_pipelined = progress.in_flight > 0;
        let is_informed = progress.known_commit >= self.commit
            && progress.known_hashes >= last_hashed
            && (progress.knows_admission || !progress.is_admitted)
            && progress.quorum_received == quorum;
        if entries.is_empty() && (is_informed || is_pipelined) {
            return None;
        }
        progress.in_flight += 1;
        let end = after.seq + entries.len() as u64;
        progress.sent_seq = Some(end);
        let hashed_seq = last_hashed.min(end).max(progress.sent_hashes);
        let hashed_after = std::mem::replace(&mut progress.sent_hashes, hashed_seq);
        Some(Append {
            partition,
            epoch: primary.epoch,
            after,
            entries,
            commit: self.commit,
            admitted: progress.stage.filter(|_| progress.is_admitted),
            quorum: quorum.filter(|_| progress.quorum_stored != quorum),
            hashes: self.checks.between(hashed_after, hashed_seq),
            hashed_seq,
            follows: progress.stage,
            is_pipelined,
        })
    }

    /// Records that `sent` has failed or timed out, so that its entries are sent again.
    pub(crate) fn handle_no_reply(&mut self, node: RaftId, sent: Sent) {
        self.end_request(node, sent, false);
    }

    fn end_request(&mut self, node: RaftId, sent: Sent, was_accepted: bool) {
        let primary = self
            .primary
            .as_mut()
            .filter(|primary| primary.epoch == sent.epoch);
        if let Some(progress) = primary.and_then(|primary| primary.followers.get_mut(node)) {
            // The request may have been sent before this `Progress` was created, so the count
            // saturates.
            progress.in_flight = progress.in_flight.saturating_sub(1);
            progress.sent_seq = progress.sent_seq.filter(|_| was_accepted);
            if !was_accepted {
                progress.sent_hashes = progress.known_hashes;
            }
        }
    }

    /// Handles the reply of `node` to `sent`. Returns false if `node` needs a snapshot.
    pub(crate) fn handle_reply(
        &mut self,
        node: RaftId,
        sent: Sent,
        reply: Reply,
        now: Instant,
    ) -> bool {
        self.end_request(
            node,
            sent,
            matches!(reply, Reply::Held(_) | Reply::Keeps(_)),
        );
        let Some(primary) = self
            .primary
            .as_mut()
            .filter(|primary| primary.epoch == sent.epoch)
        else {
            return true;
        };
        // A late reply from an earlier stage says nothing about this one: the follower may have
        // lost its log since.
        let progress = primary.followers.get_mut(node);
        let Some(progress) = progress.filter(|progress| progress.stage == sent.stage) else {
            return true;
        };
        match reply {
            Reply::Held(seq) | Reply::Keeps(seq) => {
                progress.quorum_received = progress.quorum_received.max(sent.quorum);
                if reply == Reply::Keeps(seq) {
                    progress.quorum_stored = progress.quorum_stored.max(sent.quorum);
                }
                progress.next_seq = progress.next_seq.max(seq + 1);
                progress.known_commit = progress.known_commit.max(sent.commit);
                progress.known_hashes = progress.known_hashes.max(sent.hashed_seq);
                progress.knows_admission |= sent.has_admission;
                if seq > progress.match_seq {
                    progress.match_seq = seq;
                    progress.rejecting_since = None;
                }
                // Under constant writes, a distant or slow follower reaches the commit index only
                // if the commit index waits for it.
                progress.is_awaited |= progress.stage.is_some() && seq >= sent.commit;
                self.admit_followers();
                self.advance_commit();
                self.trim(now);
            }
            // The rejection of a pipelined request is ignored: the follower may only have lacked
            // the entries of the earlier request.
            Reply::Differs(_) | Reply::Useless if sent.is_pipelined => {}
            Reply::Differs(hint) => match self.log.last_possible_match(hint) {
                Some(position) => progress.next_seq = position.seq + 1,
                None => return false,
            },
            Reply::Useless => return false,
            Reply::Refused | Reply::Later => {
                progress.rejecting_since.get_or_insert(now);
            }
        }
        true
    }

    /// Admits the followers that have caught up, except for one that is bypassed.
    pub(super) fn admit_followers(&mut self) {
        let Some(primary) = &mut self.primary else {
            return;
        };
        // The threshold is the no-op entry even while that is not committed, because this primary
        // may need this very follower to commit it.
        let caught_up_at = self.commit.max(self.applied.seq).max(primary.noop_seq);
        for (node, progress) in primary.followers.iter_mut() {
            let may_join = progress.stage.is_some() && self.assignment.bypassed != Some(node);
            progress.is_awaited &= may_join;
            progress.is_admitted |= may_join && progress.match_seq >= caught_up_at;
        }
    }

    /// Returns the size of the entries that the bypassed follower lacks.
    pub(crate) fn bypassed_lag_bytes(&self) -> usize {
        let lag = self
            .lags()
            .find(|(node, _)| Some(*node) == self.assignment.bypassed);
        lag.map_or(0, |(_, entries)| {
            self.log.size_after(self.log.last().seq - entries)
        })
    }

    /// Stops retaining entries for the bypassed follower. It asks to follow again, and may need a
    /// snapshot.
    pub(crate) fn drop_bypassed(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.followers.retain(|node, progress| {
                Some(node) != self.assignment.bypassed
                    || progress.is_required(node, &self.assignment)
            });
        }
    }

    /// Returns the followers that need a request at once: they lack entries, or do not know of
    /// their admission.
    pub(crate) fn followers_to_send(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.followers_where(|progress| {
            progress
                .sends_after()
                .is_some_and(|seq| seq < self.log.last().seq)
                || (progress.is_admitted && !progress.knows_admission && progress.in_flight == 0)
        })
    }

    /// Returns the followers that lack the current commit index, hashes or
    /// [`Quorum`](super::metadata::Quorum).
    pub(crate) fn followers_to_notify(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.followers_where(|progress| {
            progress.known_commit < self.commit
                || progress.known_hashes < self.last_hashed()
                || progress.quorum_received != self.own_quorum()
        })
    }

    /// Returns the last entry whose hashes may be sent. Another primary could replace an entry that
    /// is not committed.
    fn last_hashed(&self) -> u64 {
        self.checks.last().min(self.commit)
    }

    fn followers_where<'a>(
        &'a self,
        predicate: impl Fn(&Progress) -> bool + 'a,
    ) -> impl Iterator<Item = RaftId> + 'a {
        let followers = self
            .primary
            .iter()
            .flat_map(|primary| primary.followers.iter());
        followers.filter_map(move |(node, progress)| predicate(progress).then_some(node))
    }

    /// Returns each follower with the number of entries that it has not acknowledged.
    pub(crate) fn lags(&self) -> impl Iterator<Item = (RaftId, u64)> + '_ {
        let last = self.log.last().seq;
        let followers = self
            .primary
            .iter()
            .flat_map(|primary| primary.followers.iter());
        followers.map(move |(node, progress)| (node, last.saturating_sub(progress.next_seq - 1)))
    }

    /// Returns whether this replica needs no timer: it has no follower to notify or report, and no
    /// pin to expire.
    pub(crate) fn is_idle(&self) -> bool {
        let last = self.log.last().seq;
        let mut behind = self
            .followers_where(|progress| progress.match_seq < last)
            .chain(self.followers_to_notify());
        behind.next().is_none() && self.primary.iter().all(|primary| primary.pins.is_empty())
    }

    /// Returns the required followers that lack entries and have accepted none for [`LAG_TIMEOUT`],
    /// each with the epoch of this primary. A follower that stays in the ISR is returned again
    /// after another timeout.
    pub(crate) fn take_lagging(
        &mut self,
        unresponsive_since: &BTreeMap<RaftId, Instant>,
        now: Instant,
    ) -> Vec<(Epoch, RaftId)> {
        let last = self.log.last().seq;
        let Some(primary) = &mut self.primary else {
            return Vec::new();
        };
        let mut lagging = Vec::new();
        for (node, progress) in primary.followers.iter_mut() {
            let timeout = if self.assignment.is_slow || self.assignment.slow == Some(node) {
                SLOW_LAG_TIMEOUT
            } else {
                LAG_TIMEOUT
            };
            let has_expired = |since: Instant| now.saturating_since(since) >= timeout;
            planted!(AckBeforeCopies if progress.match_seq < last =>
                progress.rejecting_since.get_or_insert(now));
            let is_stuck = unresponsive_since
                .get(&node)
                .copied()
                .is_some_and(has_expired)
                || progress.rejecting_since.is_some_and(has_expired);
            // A follower that was admitted before its bypass began is reported too, because only a
            // new stage ends that admission.
            let is_unwanted = progress.is_admitted && self.assignment.bypassed == Some(node);
            if progress.is_required(node, &self.assignment)
                && progress.match_seq < last
                && (is_stuck || is_unwanted)
                && progress
                    .reported_at
                    .is_none_or(|at| now.saturating_since(at) >= LAG_TIMEOUT)
            {
                progress.reported_at = Some(now);
                lagging.push((primary.epoch, node));
            }
        }
        lagging
    }

    /// Starts replicating to `node`, which catches up under `stage`, has applied up to `applied`,
    /// and whose log ends at `last`. Returns the epoch of this primary.
    pub(crate) fn handle_follow(
        &mut self,
        node: RaftId,
        stage: StageId,
        applied: Position,
        last: Position,
    ) -> Result<Epoch, NotFollowed> {
        let primary = self.primary.as_mut().ok_or(NotFollowed::NotPrimary)?;
        if self.assignment.catching_up.get(&node) != Some(&stage) {
            return Err(NotFollowed::UnknownStage);
        }
        // Log matching: two logs that share a position share everything before it.
        let shared = [last, applied]
            .into_iter()
            .find(|position| self.log.position(position.seq) == Some(*position))
            .ok_or(NotFollowed::NeedsData)?;
        primary.pins.remove(&node);
        let known = primary.followers.get(node);
        let progress = Progress {
            next_seq: shared.seq + 1,
            match_seq: shared.seq,
            stage: Some(stage),
            // An admission is never withdrawn here: the follower may know of it, and report it at
            // any time.
            is_admitted: known
                .is_some_and(|progress| progress.stage == Some(stage) && progress.is_admitted),
            ..Progress::default()
        };
        // A joining node that has reported that it is in sync is required, whatever it says now.
        let is_promotable = self.assignment.promotable.contains(&node);
        match primary.followers.get_mut(node) {
            Some(known) if is_promotable => known.next_seq = known.next_seq.min(progress.next_seq),
            Some(known) => *known = progress,
            None => _ = primary.followers.get_or_insert(node, progress),
        }
        Ok(primary.epoch)
    }

    /// Retains the log after the applied position for `node`, which fetches a snapshot under
    /// `stage`. Returns that position. `is_halted` says that this primary applies no further
    /// entries.
    pub(crate) fn pin_log(
        &mut self,
        node: RaftId,
        stage: StageId,
        is_halted: bool,
        now: Instant,
    ) -> Result<Position, NotFollowed> {
        let primary = self.primary.as_mut().ok_or(NotFollowed::NotPrimary)?;
        if self.assignment.catching_up.get(&node) != Some(&stage) {
            return Err(NotFollowed::UnknownStage);
        }
        // A snapshot has only committed entries, and normally includes the no-op entry. But a
        // primary that cannot commit may need this very replica in order to commit. The replica
        // then also fetches the log up to its own last position, and so loses nothing.
        let cannot_commit = self.assignment.is_below_minimum
            || primary
                .followers
                .values()
                .any(|progress| progress.reported_at.is_some());
        let min_applied = if cannot_commit || is_halted {
            0
        } else {
            primary.noop_seq
        };
        if !(min_applied..=self.commit).contains(&self.applied.seq) {
            // The node retries.
            return Err(NotFollowed::UnknownStage);
        }
        primary
            .pins
            .insert(node, (self.applied.seq, now + PIN_TIMEOUT));
        Ok(self.applied)
    }

    /// Renews the pin of `node`, which is still fetching its snapshot.
    pub(crate) fn extend_pin(&mut self, node: RaftId, now: Instant) {
        if let Some(primary) = &mut self.primary
            && let Some((_, expires_at)) = primary.pins.get_mut(&node)
        {
            *expires_at = now + PIN_TIMEOUT;
        }
    }

    /// Drops the prefix of the in-memory log that no follower needs.
    pub(crate) fn trim(&mut self, now: Instant) {
        let completed = self.completed_seq();
        let Some(primary) = &mut self.primary else {
            return;
        };
        if !primary.pins.is_empty() {
            primary.pins.retain(|_, (_, expires_at)| now < *expires_at);
        }
        if self.log.size() > self.log_limits.retained {
            // Followers that are not required must start over with a snapshot.
            primary
                .followers
                .retain(|node, progress| progress.is_required(node, &self.assignment));
            primary.pins.clear();
        }
        let replicated = primary
            .followers
            .values()
            .map(|progress| progress.next_seq - 1);
        let pinned = primary.pins.values().map(|(seq, _)| *seq);
        let unneeded = replicated.chain(pinned).fold(completed, u64::min);
        debug_assert!(
            primary
                .followers
                .iter()
                .all(|(node, progress)| progress.stage.is_some()
                    || self.assignment.promotable.contains(&node)),
            "a follower is neither promotable nor catching up"
        );
        self.log.trim(unneeded, self.log_limits);
    }
}
