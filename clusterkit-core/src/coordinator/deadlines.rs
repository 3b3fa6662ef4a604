//! The deadlines of moves. A transfer that times out is cancelled and retried later. A cleanup that
//! times out is closed without the acknowledgements of the former holders. A primary that does not
//! finish its work in time loses its role anyway, unless its hook may be making a final copy of the
//! data, in which case its move is cancelled. A broken link that is no longer reported expires. So
//! do the changes of the newest event, if they exceed `events_kept`.
//!
//! The timeout of a transfer counts from its last reported progress. A transfer that keeps
//! advancing is never cancelled, except by an operator.
//!
//! All of these timeouts are safe. A cancelled transfer leaves the current replicas unchanged. The
//! work of a former primary has lost its ownership token. A former holder has no role. If it has to
//! copy the partition again, its application sees that request after the earlier one, and the state
//! rejects a late acknowledgement because it names a closed stage.
//!
//! The leader counts from the moment it first saw the stage, by its own clock. A changed wall clock
//! or a new leader therefore makes nothing expire early.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::decision::{BATCH, LeaderDecision};
use crate::collections::CollectTree as _;
use crate::command::Command;
use crate::id::{EventSeq, LogIndex, PartitionId, StageId};
use crate::partition::Stage;
use crate::state::{CancelledMoves, ClusterState};
use crate::time::{Instant, UnixMillis};

/// How long a cancelled move waits before it starts again; doubles with each failure in a row.
pub(crate) const RETRY_FIRST: Duration = Duration::from_secs(10);

/// The longest wait before a cancelled move starts again.
pub(crate) const RETRY_MAX: Duration = Duration::from_secs(600);

/// The timeout of a final copy, as a multiple of `handover_deadline`. The primary's in-flight jobs
/// may use up the first `handover_deadline`, and the partition accepts no request during the whole
/// time.
const FINAL_COPY_DEADLINES: u32 = 3;

/// The minimum time for which a broken link stays in the state after its last report.
const LINK_EXPIRY: Duration = Duration::from_millis(1_500);

/// How long an event that exceeds `events_kept` stays complete, so that the hooks of all nodes can
/// take it.
const LARGE_EVENT_EXPIRY: Duration = Duration::from_secs(3);

/// When this leader first saw each open stage, or last saw it advance.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    open: BTreeMap<(PartitionId, StageId), Instant>,
    /// When this leader first saw each handover. The entry is kept if the primary is asked again to
    /// hand over.
    handovers: BTreeMap<(PartitionId, UnixMillis), Instant>,
    cancelled_moves: BTreeMap<PartitionId, (CancelledMoves, Instant)>,
    /// While there are broken links: a log index, and the time at which the links expire unless
    /// they were reported after that index.
    links: Option<(LogIndex, Instant)>,
    /// The last event that exceeded `events_kept`, and when its changes expire.
    large_event: Option<(EventSeq, Instant)>,
}

/// Returns how long a move waits after it was cancelled `times` times in a row.
pub(crate) fn retry_delay(times: u32) -> Duration {
    let doublings = times.saturating_sub(1).min(16);
    RETRY_FIRST.saturating_mul(1 << doublings).min(RETRY_MAX)
}

impl Deadlines {
    /// Clears everything when a new leadership begins.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Proposes to end every stage that is over its deadline.
    pub(super) fn decide(
        &mut self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        self.watch(state, now);
        self.expire_links(state, now, wall, decision);
        let config = state.config();
        let copy = Duration::from_millis(config.copy_deadline_ms);
        let cleanup = Duration::from_millis(config.cleanup_deadline_ms);
        let mut reverted = Vec::new();
        let mut abandoned = Vec::new();
        for (id, partition) in state.partitions().moving() {
            let mut is_over = |stage: StageId, limit: Duration| {
                let due = self.open.get(&(id, stage)).map(|&since| since + limit);
                match due {
                    Some(due) if due <= now => true,
                    Some(due) => {
                        decision.next = decision.next.min(due);
                        false
                    }
                    None => false,
                }
            };
            match &partition.stage {
                Stage::Stable => {}
                Stage::Syncing(migration) => {
                    let mut open = migration.joining.iter().filter(|joining| !joining.synced);
                    if open.any(|joining| is_over(joining.stage, copy)) {
                        reverted.push((id, migration.id));
                    }
                }
                Stage::Cleanup { id: stage, .. } => {
                    if is_over(*stage, cleanup) {
                        abandoned.push((id, *stage));
                    }
                }
            }
        }
        let handover = Duration::from_millis(config.handover_deadline_ms);
        for (id, open) in state.handovers() {
            let (limit, expired, stage) = match state.final_copy(id) {
                Some(migration) => (
                    handover.saturating_mul(FINAL_COPY_DEADLINES),
                    &mut reverted,
                    migration,
                ),
                None => (handover, &mut abandoned, open.stage),
            };
            match self.handovers.get(&(id, open.asked_at)) {
                Some(&since) if since + limit <= now => expired.push((id, stage)),
                Some(&since) => decision.next = decision.next.min(since + limit),
                None => {}
            }
        }
        reverted.truncate(BATCH);
        abandoned.truncate(BATCH);
        let at = wall;
        if !reverted.is_empty() {
            let stages = reverted;
            decision.commands.push(Command::Revert {
                stages,
                at,
                by: None,
            });
        }
        if !abandoned.is_empty() {
            let stages = abandoned;
            decision.commands.push(Command::Abandon {
                stages,
                at,
                by: None,
            });
        }
    }

    fn expire_links(
        &mut self,
        state: &ClusterState,
        now: Instant,
        at: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let reports = state.broken_links().iter().map(|link| link.reported_in);
        let Some(oldest) = reports.min() else {
            self.links = None;
            return;
        };
        let known = self.links.filter(|(until, _)| oldest <= *until);
        let (until, due) = known.unwrap_or_else(|| (state.applied(), now + LINK_EXPIRY));
        self.links = Some((until, due));
        if due <= now {
            decision.commands.push(Command::ExpireLinks { until, at })
        } else {
            decision.next = decision.next.min(due);
        }
    }

    /// Proposes to drop the changes of the newest event once they have expired, if there are too
    /// many.
    pub(super) fn condense_events(
        &mut self,
        state: &ClusterState,
        now: Instant,
        at: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let command = Command::CondenseEvents { at };
        if !state.exceeds_events_kept() {
            return;
        }
        let newest = state.last_event();
        let known = self.large_event.filter(|(event, _)| *event == newest);
        let due = known.map_or(now + LARGE_EVENT_EXPIRY, |(_, due)| due);
        self.large_event = Some((newest, due));
        if due <= now {
            decision.commands.push(command)
        } else {
            decision.next = decision.next.min(due);
        }
    }

    /// Records that the copy of `partition` under `stage` advanced: its deadline counts from `now`.
    pub(super) fn advanced(&mut self, partition: PartitionId, stage: StageId, now: Instant) {
        if let Some(since) = self.open.get_mut(&(partition, stage)) {
            *since = now;
        }
    }

    /// Returns whether the move of `partition` may start again.
    pub(super) fn may_start(&self, partition: PartitionId, now: Instant) -> bool {
        self.retry_at(partition).is_none_or(|at| at <= now)
    }

    /// Returns when the move of `partition` may start again after it was cancelled.
    pub(super) fn retry_at(&self, partition: PartitionId) -> Option<Instant> {
        let (cancelled, seen) = self.cancelled_moves.get(&partition)?;
        Some(*seen + retry_delay(cancelled.times))
    }

    /// Returns the earliest time after `now` at which a cancelled move may start again.
    pub(super) fn next_retry(&self, now: Instant) -> Option<Instant> {
        let all = self
            .cancelled_moves
            .keys()
            .filter_map(|&id| self.retry_at(id));
        all.filter(|&at| at > now).min()
    }

    fn watch(&mut self, state: &ClusterState, now: Instant) {
        let mut open = BTreeMap::new();
        for (id, partition) in state.partitions().moving() {
            let mut see = |stage: StageId| {
                let since = self.open.get(&(id, stage)).copied().unwrap_or(now);
                open.insert((id, stage), since);
            };
            match &partition.stage {
                Stage::Stable => {}
                Stage::Syncing(migration) => {
                    let copying = migration.joining.iter().filter(|joining| !joining.synced);
                    copying.for_each(|joining| see(joining.stage));
                }
                Stage::Cleanup { id, .. } => see(*id),
            }
        }
        self.open = open;
        let handovers = state.handovers().map(|(id, open)| (id, open.asked_at));
        let first_seen = |key| (key, self.handovers.get(&key).copied().unwrap_or(now));
        self.handovers = handovers.map(first_seen).collect_tree();
        let seen =
            |(id, cancelled): (PartitionId, CancelledMoves)| match self.cancelled_moves.get(&id) {
                Some(&known) if known.0 == cancelled => (id, known),
                Some(_) | None => (id, (cancelled, now)),
            };
        self.cancelled_moves = state.cancelled_moves().map(seen).collect_tree();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_move_is_retried_at_growing_intervals_without_end() {
        let waits: [u64; 8] = core::array::from_fn(|at| {
            let times = u32::try_from(at).unwrap();
            retry_delay(times).as_secs()
        });
        assert_eq!(waits, [10, 10, 20, 40, 80, 160, 320, 600]);
        assert_eq!(retry_delay(u32::MAX), RETRY_MAX);
    }
}
