//! Submits the operations that the states ask for with [`Store::next_timer`](crate::Store::next_timer).
//!
//! The primary asks its states whenever it has applied entries. It appends the operation only directly after the last
//! of these, so the operation meets exactly the data that asked for it. It thus fires once, and never after a write
//! has cancelled it, whichever primary commits it. If writes are in flight when it is due, new ones wait for it.
//!
//! One task serves all partitions, and sleeps until the first timer is due.

use std::time::Duration;

use clusterkit::{Epoch, PartitionId, UnixMillis};
use clusterkit_core::planted;

use crate::machine::operation::Encoded;
use crate::partitions::Partitions;
use crate::partitions::alarms::{REPEATS_MAX, STUCK_MS, Timer};
use crate::partitions::local::LocalPartition;
use crate::position::Position;

/// The backoff after an operation could not be appended, in milliseconds.
const RETRY_MS: u64 = 100;

/// The longest sleep, after which the task notices that the wall clock was set forward.
const SLEEP_MAX: Duration = Duration::from_secs(5);

impl Partitions {
    /// Asks the states, which have applied the entries up to `after`.
    pub(super) fn next_timer(&self, partition: PartitionId, after: Position) -> Option<Timer> {
        let timers = self.machine.used();
        let timers = timers.filter_map(|(index, state)| {
            let version = state.versions.before(partition, after.seq + 1);
            Some((state.store.next_timer(partition, version)?, index))
        });
        let ((due, record, is_delete), state) = timers.min_by_key(|it| it.0.0)?;
        let op = self.machine.encode(state, None, &record, is_delete);
        let op = op.inspect_err(|error| tracing::error!(%partition, %error, "a timer cannot fire"));
        planted!(TimerFiresEarly => let due = UnixMillis(due.0.saturating_sub(200)));
        Some(Timer {
            due,
            state,
            op: op.ok()?,
            after,
        })
    }

    /// Replaces the timer of `partition`.
    pub(super) fn set_timer(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
        next: Option<Timer>,
    ) {
        if next.is_none() && local.timing.is_none() {
            return;
        }
        let timing = local.timing.get_or_insert_default();
        let alarm = next.as_ref().map(|next| {
            let is_stuck = timing.repeats >= REPEATS_MAX && timing.fired == next.identity();
            match is_stuck {
                true => UnixMillis(timing.rang_at.0 + STUCK_MS),
                false => next.due,
            }
        });
        timing.holds_writes &= next.as_ref().is_some_and(|it| it.due <= timing.rang_at);
        let alarm = if timing.holds_writes {
            Some(timing.rang_at)
        } else {
            alarm
        };
        self.alarms.set(partition, timing, alarm);
        timing.next = next;
        if timing.next.is_none() {
            local.timing = None;
        }
    }

    /// Fires the timers of the partitions whose primary this node is. `submit` returns whether it has appended one.
    pub(crate) async fn run_timers(
        &self,
        submit: impl Fn(PartitionId, &mut LocalPartition, (Epoch, UnixMillis), &Encoded) -> bool,
    ) {
        loop {
            let now = self.host.node().wall();
            let first = self.alarms.times().first().copied();
            match first {
                Some((time, partition)) if time <= now => {
                    self.ring(partition, now, &submit);
                    tokio::task::consume_budget().await;
                }
                Some((time, _)) => {
                    let sleep = Duration::from_millis(time.0 - now.0).min(SLEEP_MAX);
                    let _ = tokio::time::timeout(sleep, self.alarms.has_earlier.notified()).await;
                }
                None => self.alarms.has_earlier.notified().await,
            }
        }
    }

    fn ring(
        &self,
        partition: PartitionId,
        now: UnixMillis,
        submit: impl Fn(PartitionId, &mut LocalPartition, (Epoch, UnixMillis), &Encoded) -> bool,
    ) {
        // A handover must see the end of the log.
        let epoch = self.host.node().ownership(partition).map(|it| it.epoch());
        self.update(partition, |local| {
            // Without it, the primary accepts an operation.
            let Some(mut timing) = local.timing.take() else {
                return;
            };
            (timing.holds_writes, timing.rang_at) = (false, now);
            let mut alarm = timing
                .next
                .as_ref()
                .map(|it| it.due.max(UnixMillis(now.0 + RETRY_MS)));
            if let (Some(timer), Ok(epoch)) =
                (timing.next.as_ref().filter(|it| it.due <= now), epoch)
            {
                let is_current = timer.after == local.replica.last();
                planted!(TimerIgnoresLog => let is_current = true);
                if !is_current {
                    timing.holds_writes = local.has_min_in_sync() && !local.is_restoring;
                } else if submit(partition, local, (epoch, now), &timer.op) {
                    self.host
                        .metrics
                        .record_timer(&self.machine.states[timer.state].name);
                    timing.record_firing(partition);
                    alarm = None;
                }
            }
            self.alarms.set(partition, &mut timing, alarm);
            local.timing = Some(timing);
        });
    }
}
