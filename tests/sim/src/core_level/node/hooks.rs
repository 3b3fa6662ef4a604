//! The hooks of one node: they take time and can fail.
//!
//! `clusterkit_core::hooks::HookOrder` decides which hook is called when, as in the embedded node.
//! Simulator events stand in for the tasks of the application.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::hooks::{DueCall, End, HookAck, HookKind, HookOrder, HookOutput};
use clusterkit_core::partition::Stage;
use clusterkit_core::time::Instant;
use clusterkit_sim::Checker;

use super::process::Phase;
use crate::core_level::oracles::violation::{Check, ensure};
use crate::core_level::world::World;
use crate::core_level::world::agenda::{HookCall, Purpose, Slot, What};

/// The time for which acknowledgements are collected before they are sent.
const ANSWER_COLLECT: Duration = Duration::from_millis(10);

/// Interval in which a hook checks whether the job on its partition has ended.
const WORK_CHECK: Duration = Duration::from_millis(5);

impl World {
    /// Passes the state that `slot` has applied to its hooks.
    pub(crate) fn feed(&mut self, slot: Slot) -> Check {
        let limits = self.settings.hooks;
        let has_hooks = self.settings.has_hooks;
        let process = self.process_mut(slot);
        let Some(me) = process.disk.raft_id else {
            return Ok(());
        };
        let view = Arc::clone(&process.view);
        let saved = process.disk.cursor;
        let hooks = process.hooks.get_or_insert_with(|| {
            let cursor = saved.unwrap_or_else(|| HookOrder::first_cursor(&view, me));
            let handles = BTreeSet::from_iter(has_hooks.then_some(HookKind::PartitionChange));
            Box::new(HookOrder::new(me, cursor, handles, limits).with_stale_cleanup(has_hooks))
        });
        // The node saves its cursor at intervals, so the disk may lag behind.
        process.disk.cursor = Some(hooks.cursor());
        hooks.take_state(view);
        self.call_hooks(slot)
    }

    /// Calls the hooks that are due.
    fn call_hooks(&mut self, slot: Slot) -> Check {
        let now = self.time_of(slot).now;
        let Some(hooks) = &mut self.process_mut(slot).hooks else {
            return Ok(());
        };
        let recalled = hooks.figures().recalled;
        let mut calls = Vec::new();
        while let Some(output) = hooks.poll(now) {
            match output {
                HookOutput::Call { id, call, .. } => {
                    let asked = match &call {
                        DueCall::Change(change) => change.asks_for(),
                        DueCall::Event(_) | DueCall::Missed(_) => None,
                    };
                    match asked {
                        Some((open, answer)) => calls.push(HookCall { id, open, answer }),
                        None => {
                            hooks.ended(id, End::Done, now);
                        }
                    }
                }
                HookOutput::Cancel(id) => {
                    hooks.ended(id, End::Cancelled, now);
                }
                HookOutput::Note(_) => {}
            }
        }
        let has_recalled = recalled != hooks.figures().recalled;
        for call in calls {
            let takes = self.hook_time(call.answer);
            self.plan(slot, takes, What::HookEnds(call));
        }
        if has_recalled && self.settings.has_hooks {
            self.check_open_stages(slot)?;
        }
        self.sleep_hooks(slot, now);
        Ok(())
    }

    fn sleep_hooks(&mut self, slot: Slot, local: Instant) {
        let now = self.now;
        let process = self.process_mut(slot);
        let Some(hooks) = &process.hooks else { return };
        let left = if hooks.has_answers() {
            ANSWER_COLLECT
        } else if hooks.wakes_at() == Instant::FAR_FUTURE {
            return;
        } else {
            hooks.wakes_at().saturating_since(local)
        };
        let at = process.clock.after(now, left) + Duration::from_nanos(1);
        if process.hooks_at.is_none_or(|planned| at < planned) {
            process.hooks_at = Some(at);
            self.plan(slot, at - now, What::Hooks);
        }
    }

    fn hook_time(&mut self, answer: HookAck) -> Duration {
        let longest = match answer {
            HookAck::Synced => self.settings.copy_max,
            HookAck::Released => self.settings.copy_max / 4,
            HookAck::WorkEnded => WORK_CHECK,
        };
        let octave = self.hooks_rng.below(8);
        self.hooks_rng
            .duration(Duration::from_micros(200)..=(longest / (1 << octave)))
    }

    /// Checks that the hooks of this node work on every stage that is open for it.
    fn check_open_stages(&self, slot: Slot) -> Check {
        let process = self.process(slot);
        let (Some(me), Some(hooks)) = (process.disk.raft_id, &process.hooks) else {
            return Ok(());
        };
        // A node that is marked down, or that has restarted, gets new stages when it returns.
        let node = process.view.node(me).filter(|node| node.status.is_live());
        let returned = node.is_some_and(|node| node.incarnation == process.disk.incarnation);
        // Further events wait in the state while half of the queue is full.
        if !returned || hooks.figures().queued > self.settings.hooks.queue as u64 / 2 {
            return Ok(());
        }
        for (id, partition) in process.view.partitions_by_id() {
            let mut joining = partition.joining().iter();
            let has_copied = joining.any(|joining| joining.node == me && joining.synced);
            let copies = partition.stage_of(me).filter(|_| !has_copied);
            let deletes = match &partition.stage {
                Stage::Cleanup { id, .. } => Some(*id),
                Stage::Syncing(migration) => Some(migration.id),
                Stage::Stable => None,
            };
            let deletes = deletes.filter(|_| partition.leaving().contains(&me));
            let handover = process.view.handover(id);
            let ends = handover.filter(|open| open.primary == me);
            let ends = ends.map(|open| open.stage);
            for stage in copies.into_iter().chain(deletes).chain(ends) {
                ensure(
                    hooks.works_on((id, stage)),
                    Checker::OpenStagesHaveHooks,
                    || format!("n{slot} works on no hook for stage {stage} of {id}: {partition:?}"),
                )?;
            }
        }
        Ok(())
    }

    /// Ends a call.
    pub(crate) fn end_hook(&mut self, slot: Slot, call: HookCall) -> Check {
        let HookCall { id, open, answer } = call;
        let hooks = self.process(slot).hooks.as_deref();
        if !hooks.is_some_and(|hooks| hooks.works_on(open)) {
            return Ok(());
        }
        let (partition, stage) = open;
        if answer == HookAck::WorkEnded && self.runs_job(slot, partition) {
            self.plan(slot, WORK_CHECK, What::HookEnds(call));
            return Ok(());
        }
        let fails = self.hooks_rng.chance(self.settings.hooks_fail_permille);
        let done = !fails
            && match answer {
                HookAck::Synced => self.copy(slot, partition, stage),
                HookAck::WorkEnded => true,
                HookAck::Released => {
                    self.app.delete_copy(slot, partition);
                    true
                }
            };
        if done {
            let numbers = [u64::from(slot), u64::from(partition.0), stage.0];
            self.trace.step(self.now, "hook", &numbers, || {
                format!("n{slot}, {answer:?}: {partition} under {stage}")
            });
        }
        let admitted_by = self.process(slot).copies.admitted_by.get(&partition);
        let end = match (done, answer, admitted_by) {
            (false, ..) => End::Failed,
            (true, HookAck::Synced, Some(epoch)) if self.settings.admits => End::Admitted(*epoch),
            (true, ..) => End::Done,
        };
        let now = self.time_of(slot).now;
        if let Some(hooks) = &mut self.process_mut(slot).hooks {
            hooks.ended(id, end, now);
        }
        self.call_hooks(slot)
    }

    /// Wakes the hooks of `slot` at the time that they requested, and proposes their
    /// acknowledgements.
    pub(crate) fn wake_hooks(&mut self, slot: Slot) -> Check {
        let now = self.now;
        let local = self.time_of(slot);
        let process = self.process_mut(slot);
        // Only the latest planned wake-up counts.
        if process.hooks_at.is_none_or(|at| at > now) {
            return Ok(());
        }
        process.hooks_at = None;
        let node = process
            .disk
            .raft_id
            .filter(|_| process.phase != Phase::Left);
        if let (Some(node), Some(hooks)) = (node, &mut process.hooks) {
            for command in hooks.answers(local.now).commands(node, local.wall) {
                self.propose(slot, command, Purpose::None);
            }
        }
        self.call_hooks(slot)
    }
}
