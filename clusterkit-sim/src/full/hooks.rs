//! Records the hook calls of each process and how they ended.
//!
//! The application's hooks run inside a subscriber that handles and records every event.
//! [`crate::check::hooks`] checks the record at the end.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::event::{NodeJoined, NodeLeft, NodeRejoined, RebalanceCompleted, RebalanceStarted};
use clusterkit::hooks::{
    EventsMissed, HealthChange, HookKind, HookResult, PartitionChange, Subscriber,
};
use clusterkit_core::event::Event;
use clusterkit_core::id::{EventSeq, RaftId};

use super::fabric::Fabric;
use crate::Violation;
use crate::check::hooks::{self, CallEnd, HookCall, HookEvent, HookedProcess};
use crate::disk::SimDisk;

/// The file in which an embedded node stores the cursor of its hooks.
pub(super) const CURSOR_FILE: &str = "hooks.cursor";

/// The hook calls of one process.
pub(crate) struct Recorder {
    fabric: Arc<Fabric>,
    disk: SimDisk,
    /// Number of calls that began before the disk crashed. The process ends a moment later; until
    /// then it cannot read which hooks were already called.
    before_crash: AtomicUsize,
    calls: Mutex<Vec<HookCall>>,
    /// Whether the application registered its hooks through this recorder.
    used: AtomicBool,
}

impl Recorder {
    pub(super) fn new(fabric: Arc<Fabric>, disk: SimDisk) -> Arc<Self> {
        Arc::new(Self {
            fabric,
            disk,
            before_crash: AtomicUsize::new(usize::MAX),
            calls: Mutex::default(),
            used: AtomicBool::new(false),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<HookCall>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(self: &Arc<Self>, told: HookEvent) -> Running {
        let from = self.fabric.now();
        let mut calls = self.lock();
        if self.disk.is_dead() {
            self.before_crash.fetch_min(calls.len(), Ordering::Relaxed);
        }
        calls.push(HookCall {
            told,
            from,
            ended: None,
        });
        Running {
            recorder: Arc::clone(self),
            number: calls.len() - 1,
        }
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recorder")
            .field("calls", &self.lock().len())
            .finish_non_exhaustive()
    }
}

/// A running hook call. It is dropped together with the future of the call.
struct Running {
    recorder: Arc<Recorder>,
    number: usize,
}

impl Running {
    fn end(self, result: HookResult) -> HookResult {
        let how = match &result {
            Ok(()) => CallEnd::Ok,
            Err(_) => CallEnd::Failed,
        };
        self.ended(how);
        result
    }

    /// Records how the call ended. Only the first end is recorded.
    fn ended(&self, how: CallEnd) {
        let now = self.recorder.fabric.now();
        let mut calls = self.recorder.lock();
        if let Some(call) = calls.get_mut(self.number) {
            call.ended.get_or_insert((now, how));
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.ended(CallEnd::Dropped);
    }
}

/// A subscriber that records every call and forwards it to `hooks`.
pub(super) struct Recorded {
    hooks: Arc<dyn Subscriber>,
    recorder: Arc<Recorder>,
}

impl Recorded {
    pub(super) fn new(hooks: Arc<dyn Subscriber>, recorder: Arc<Recorder>) -> Self {
        recorder.used.store(true, Ordering::Relaxed);
        Self { hooks, recorder }
    }

    /// Records a call of `hook` and its result.
    async fn note(
        &self,
        told: HookEvent,
        hook: impl Future<Output = HookResult> + Send,
    ) -> HookResult {
        let running = self.recorder.begin(told);
        running.end(hook.await)
    }
}

#[async_trait]
impl Subscriber for Recorded {
    fn handles(&self, _hook: HookKind) -> bool {
        true
    }

    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        let told = HookEvent::Partition {
            partition: change.partition,
            stage: change.stage,
            stage_id: change.stage_id,
            target: change.target.raft_id,
        };
        let running = self.recorder.begin(told);
        let result = self.hooks.on_partition_change(change.clone()).await;
        if result.is_ok() && change.is_left_for_later() {
            running.ended(CallEnd::Later);
        }
        running.end(result)
    }

    async fn on_node_join(&self, joined: Event<NodeJoined>) -> HookResult {
        let told = HookEvent::Joined(joined.node.raft_id, joined.at);
        self.note(told, self.hooks.on_node_join(joined)).await
    }

    async fn on_node_rejoin(&self, rejoined: Event<NodeRejoined>) -> HookResult {
        let told = HookEvent::Rejoined(rejoined.node.raft_id, rejoined.at);
        self.note(told, self.hooks.on_node_rejoin(rejoined)).await
    }

    async fn on_node_leave(&self, left: Event<NodeLeft>) -> HookResult {
        let told = HookEvent::Left(left.node.raft_id, left.at);
        self.note(told, self.hooks.on_node_leave(left)).await
    }

    async fn on_rebalance_start(&self, started: Event<RebalanceStarted>) -> HookResult {
        let told = HookEvent::RebalanceStarted(started.plan);
        self.note(told, self.hooks.on_rebalance_start(started))
            .await
    }

    async fn on_rebalance_complete(&self, completed: Event<RebalanceCompleted>) -> HookResult {
        let told = HookEvent::RebalanceCompleted(completed.plan);
        self.note(told, self.hooks.on_rebalance_complete(completed))
            .await
    }

    async fn on_health_change(&self, change: Event<HealthChange>) -> HookResult {
        let told = HookEvent::Health(change.status, change.at);
        self.note(told, self.hooks.on_health_change(change)).await
    }

    async fn on_events_missed(&self, missed: EventsMissed) -> HookResult {
        let told = HookEvent::Missed(missed.from, missed.to);
        self.note(told, self.hooks.on_events_missed(missed)).await
    }
}

/// The cursor that a process found on its disk, and the member that wrote it.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    owner: String,
    after: EventSeq,
}

impl Cursor {
    /// Parses the file of the embedded node: cluster, member, event.
    pub(super) fn parse(content: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(content).ok()?;
        let (owner, after) = text.trim().rsplit_once(' ')?;
        let member = owner.rsplit_once(' ').map_or(owner, |(_, member)| member);
        Some(Self {
            owner: member.to_owned(),
            after: EventSeq(after.parse().ok()?),
        })
    }
}

/// The hook record of one process.
#[derive(Debug)]
pub(super) struct Notes {
    pub(super) recorder: Arc<Recorder>,
    pub(super) cursor: Option<Cursor>,
    /// The member id under which the process ran.
    pub(super) member: Option<RaftId>,
}

/// Checks the hook calls of `processes`, which are in the order of their starts. Processes in
/// `living` still run as members. `committed` has all events of the log, and every node has applied
/// those up to `until`.
pub(super) fn check(
    committed: &[Event],
    processes: &[Notes],
    living: &[Arc<Recorder>],
    until: EventSeq,
    now: Duration,
) -> Result<(), Violation> {
    let members = processes.iter().filter_map(|process| {
        let cursor = process.cursor.as_ref();
        // A process that was stopped during its start never appears as a member, but its hooks were
        // called.
        let resumed = || cursor.and_then(|cursor| cursor.owner.parse().ok().map(RaftId));
        let node = process.member.or_else(resumed)?;
        if !process.recorder.used.load(Ordering::Relaxed) {
            return None;
        }
        let found = cursor.filter(|cursor| cursor.owner == node.to_string());
        // Without a cursor, a member starts with the event of its own admission.
        let first = || {
            let event = committed.iter().find(|event| event.index.0 >= node.0);
            event.map_or(until, |event| EventSeq(event.seq.0.saturating_sub(1)))
        };
        let lives = living.iter().any(|one| Arc::ptr_eq(one, &process.recorder));
        let mut calls = process.recorder.lock().clone();
        calls.truncate(process.recorder.before_crash.load(Ordering::Relaxed));
        Some(HookedProcess {
            node,
            after: found.map_or_else(first, |found| found.after),
            calls,
            lives,
        })
    });
    let members: Vec<HookedProcess> = members.collect();
    hooks::check(committed, &members, until, now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_read_as_the_embedded_node_writes_it() {
        let cursor = Cursor::parse(b"5bd0-11 9 41\n").unwrap();
        assert_eq!((cursor.owner.as_str(), cursor.after), ("9", EventSeq(41)));
        assert!(Cursor::parse(b"garbage").is_none());
    }
}
