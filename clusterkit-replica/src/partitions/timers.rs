//! Submits the operations that the states ask for with
//! [`Store::next_timer`](crate::Store::next_timer).
//!
//! The primary asks its states for their next timers whenever it has applied entries. It appends a
//! timer's operation only directly after the last of these entries, so no write can run between
//! `next_timer` and its operation. A timer thus fires once, and never after a write has cancelled
//! it, whichever primary commits it. If writes are in flight when a timer is due, new writes wait
//! until it has fired.
//!
//! An operation changes only its own state. So the timers of all states fire in the same commit,
//! and no state waits for the backlog of another. A state that declares its timers independent
//! ([`Store::due_timers`](crate::Store::due_timers)) fires a batch.
//!
//! One task serves all partitions, and sleeps until the first timer is due.

use std::collections::BTreeSet;
use std::time::Duration;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::planted;

use crate::machine::adapter::TimerOp;
use crate::machine::operation::{Dedup, Encoded};
use crate::partitions::Partitions;
use crate::partitions::alarms::{Timer, Timing};
use crate::partitions::local::LocalPartition;
use crate::position::Position;

/// The backoff after an operation could not be appended, in milliseconds.
const RETRY_MS: u64 = 100;

/// The longest sleep, after which the task notices that the wall clock was set forward.
const SLEEP_MAX: Duration = Duration::from_secs(5);

impl Partitions {
    /// Returns the next timer of each state. The states have applied the entries up to `after`, and
    /// the log ends at `last`.
    pub(super) fn next_timers(
        &self,
        partition: PartitionId,
        after: Position,
        last: Position,
    ) -> Vec<Timer> {
        let states = self.machine.states.iter().enumerate();
        let timers = states.filter_map(|(index, state)| {
            let encode = |op: TimerOp| {
                let op = self.machine.encode(
                    index,
                    Dedup::None,
                    &op.record,
                    op.is_delete,
                    self.host.has_atomic_entries(),
                );
                op.inspect_err(|error| tracing::error!(%partition, %error, "a timer cannot fire"))
                    .ok()
            };
            let version = state.versions.before(partition, after.seq + 1);
            let (due, op) = state.store.next_timer(partition, version)?;
            planted!(TimerFiresEarly => let due = UnixMillis(due.0.saturating_sub(200)));
            let now = self.host.node().wall();
            // With writes in flight, no batch is read, because the state is asked again before
            // anything fires.
            let batch = if due <= now && after == last {
                let ops = state.store.due_timers(partition, version, now);
                Some((now, ops.into_iter().map_while(encode).collect()))
            } else {
                None
            };
            Some(Timer {
                due,
                state: index,
                op: encode(op)?,
                batch,
                after,
            })
        });
        timers.collect()
    }

    /// Returns when `timer` may fire.
    fn fires_at(&self, timing: &Timing, timer: &Timer) -> UnixMillis {
        let due = timing.fires_at(timer);
        planted!(StepForgetsIds => return due);
        if !self.machine.states[timer.state]
            .store
            .internals()
            .timers_forget_ids()
        {
            return due;
        }
        let lead = self.host.wall_and_lead();
        lead.map_or(due, |(_, lead)| lead.postpone(due))
    }

    /// Replaces the timers of `partition`.
    pub(super) fn set_timers(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
        mut next: Vec<Timer>,
    ) {
        if next.is_empty() && local.timing.is_none() {
            return;
        }
        let timing = local.timing.get_or_insert_default();
        // The states take turns if a commit has no room for all of them.
        next.order_by_key(|timer| timing.fired_at(timer.state));
        let alarm = next.iter().map(|timer| self.fires_at(timing, timer)).min();
        timing.holds_writes &= alarm.is_some_and(|alarm| alarm <= timing.rang_at);
        self.alarms.set(partition, timing, alarm);
        timing.next = next;
        if timing.next.is_empty() {
            local.timing = None;
        }
    }

    /// Waits for states whose first write would be the operation of a timer, and returns them. Only
    /// one task may wait.
    pub(crate) async fn unused_states_with_timers(&self) -> BTreeSet<usize> {
        let mut unused = self.alarms.unused.subscribe();
        drop(unused.wait_for(|states| !states.is_empty()).await);
        self.alarms.unused.send_replace(BTreeSet::new())
    }

    /// Fires the timers of the partitions whose primary is this node. `submit` returns whether it
    /// has appended the operation.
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
                    tokio::select! {
                        biased;
                        () = self.alarms.has_earlier.notified() => {}
                        () = self.host.handle().time_advanced() => {}
                        () = tokio::time::sleep(sleep) => {}
                    }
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
        // Timers fire only with an ownership token, because a handover must see the end of the log.
        let ownership = self.host.node().ownership(partition);
        let epoch = ownership.ok().map(|token| token.epoch());
        self.update(partition, |local| {
            // The timing is taken out, because it may hold back writes, and the primary must accept
            // the timer's operation.
            let Some(mut timing) = local.timing.take() else {
                return;
            };
            timing.holds_writes = false;
            timing.rang_at = now;
            let timers = std::mem::take(&mut timing.next);
            let last = local.replica.last();
            for timer in &timers {
                let Some(epoch) = epoch.filter(|_| self.fires_at(&timing, timer) <= now) else {
                    continue;
                };
                let state = &self.machine.states[timer.state];
                let is_current = timer.after == last;
                planted!(TimerIgnoresLog => let is_current = true);
                if !state.is_used() {
                    self.alarms
                        .unused
                        .send_if_modified(|states| states.insert(timer.state));
                } else if is_current {
                    let ops = timer.ops(now).iter();
                    let count = ops
                        .take_while(|op| submit(partition, local, (epoch, now), op))
                        .count();
                    if count > 0 {
                        let lag = now.saturating_since(timer.due);
                        self.host.metrics.record_timers(&state.name, count, lag);
                        timing.record_firing(partition, timer);
                    }
                } else {
                    timing.holds_writes =
                        local.has_min_in_sync() && local.condition().is_complete();
                }
            }
            // Keep the timers if nothing was appended. Otherwise all states are asked again when
            // the new entries are applied.
            if local.replica.last() == last {
                timing.next = timers;
            }
            let retry = UnixMillis(now.0 + RETRY_MS);
            let times = timing
                .next
                .iter()
                .map(|timer| self.fires_at(&timing, timer));
            let alarm = times
                .map(|time| if time <= now { retry } else { time })
                .min();
            self.alarms.set(partition, &mut timing, alarm);
            local.timing = Some(timing);
        });
    }
}
