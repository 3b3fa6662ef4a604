//! [`HookOrder`]: schedules the application's hooks, and tracks the acknowledgements that the
//! cluster still needs.
//!
//! Sans-IO. The driver passes every new state, makes the calls that [`HookOrder::poll`] returns,
//! reports their outcomes, and proposes the acknowledgements ([`HookAcks`]). The embedded node and
//! the simulator run the same state machine.
//!
//! Events wait in FIFO queues (*lanes*): one for each partition, and one for nodes and the cluster.
//! Only the hook for the first event of a lane runs. Events that do not fit into the queues stay in
//! the replicated state, so a slow hook blocks no other component.
//!
//! The state retains a bounded number of events. If events of a partition were dropped, the
//! scheduler resynchronises (*recalls*) the partition: it calls the hooks with the partition's
//! current record, after it has consumed all remaining events about it. Invariant: until these
//! calls have ended, the cursor stays before the first dropped event.

mod call;
mod io;
mod stale;

use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::collections::CollectTree as _;
use crate::event::{Event, EventKind, NodeRejoined, PartitionChanged};
use crate::id::{Epoch, EventSeq, LogIndex, PartitionId, RaftId};
use crate::state::{ClusterState, Dropped};
use crate::time::{Instant, UnixMillis};

pub use call::{Change, DueCall, EventsMissed, HookAck, HookAcks, HookKind, OpenStage};
pub use io::{DispatchCounts, End, Limits};
use stale::StaleReplicas;

/// The maximum number of acknowledgements of all kinds in one [`HookAcks`].
const ANSWERS_MAX: usize = 4_096;

/// The interval at which an acknowledgement is proposed again until the cluster has applied it.
const REPEAT: Duration = Duration::from_secs(1);

/// The initial and the maximum backoff before a failed hook is retried.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// Identifies a call, to report its outcome with [`HookOrder::ended`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(Lane, u64);

/// An action for the driver.
#[derive(Clone, Debug)]
#[allow(
    clippy::exhaustive_enums,
    reason = "every driver carries out every output"
)]
pub enum HookOutput {
    /// Call the hook.
    Call {
        /// The id for [`HookOrder::ended`].
        id: CallId,
        /// The event.
        seq: EventSeq,
        /// The payload.
        call: DueCall,
    },
    /// Cancel this call: its stage has ended, so its acknowledgement is no longer needed.
    Cancel(CallId),
    /// Something to log.
    Note(HookNote),
}

/// An occurrence that the driver logs for operators.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_enums, reason = "the driver words every note")]
pub enum HookNote {
    /// The cluster has committed this event.
    Event(Arc<Event>),
    /// The record of a node was deleted before this hook could be called for the event.
    Forgotten(EventSeq, HookKind),
    /// Events about nodes were dropped before their hooks could be called.
    Missed(EventsMissed),
}

/// A sequence of events whose hooks are called one after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Lane {
    Cluster,
    Partition(PartitionId),
}

/// The progress of the first event in a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// The event waits for a hook in another lane.
    Waiting,
    /// The event waits until the number of running hooks is below the concurrency limit.
    Ready,
    /// Its hook runs.
    Running(u64),
    /// Its hook has returned, and the application acknowledges later.
    Later(u64),
    /// Its hook has failed, and is called again at this time.
    Pausing(Instant),
}

#[derive(Debug)]
struct Queue {
    items: VecDeque<Item>,
    progress: Progress,
    /// Whether the driver was asked to stop the call.
    is_cancelled: bool,
}

#[derive(Debug)]
struct Item {
    seq: EventSeq,
    call: DueCall,
    /// The event about nodes whose hook must end before this one starts.
    after: EventSeq,
    /// Whether the event is delivered again if this process ends before the hook has ended.
    held: bool,
    failures: u32,
}

impl Item {
    fn asks_for(&self) -> Option<(OpenStage, HookAck)> {
        match &self.call {
            DueCall::Change(change) => change.asks_for(),
            _ => None,
        }
    }
}

/// A rejoin event whose hook has not ended yet.
#[derive(Debug)]
struct Rejoin {
    seq: EventSeq,
    node: RaftId,
    partitions: BTreeSet<PartitionId>,
}

/// An acknowledgement that the cluster has not applied yet.
#[derive(Debug)]
struct Given {
    answer: HookAck,
    /// The epoch of the primary that has admitted the replica, if a primary has done so.
    admitted_in: Option<Epoch>,
    /// When the acknowledgement was last returned to the driver.
    sent_at: Option<Instant>,
}

/// The hook scheduler of one process.
#[derive(Debug)]
pub struct HookOrder {
    me: RaftId,
    handles: BTreeSet<HookKind>,
    /// Whether the hook for partitions also gets the changes that need no acknowledgement from this
    /// node.
    observes: bool,
    /// Whether this node is asked to delete its stale replicas when it rejoins: see `stale`.
    cleans_up: bool,
    /// The cleanups of stale replicas that have not ended yet.
    stale: StaleReplicas,
    limits: Limits,
    state: Arc<ClusterState>,
    lanes: BTreeMap<Lane, Queue>,
    /// The lanes whose first hook may start, oldest first.
    ready: VecDeque<Lane>,
    pauses: BTreeSet<(Instant, Lane)>,
    calls: u64,
    /// The last event taken from the state.
    taken: EventSeq,
    /// The events that are delivered again if this process ends now, each with its count of
    /// unreleased `hold` calls.
    holding: BTreeMap<EventSeq, usize>,
    /// The last event taken, while some of its partition changes still wait for room in the queues,
    /// and the index of the first waiting change.
    changes: Option<(Arc<Event>, usize)>,
    /// Events about nodes and the cluster that the state has dropped, and that wait for room in the
    /// queues.
    others: VecDeque<Arc<Event>>,
    /// The partitions to recall, each with the first event that may have been dropped.
    recall: BTreeMap<PartitionId, EventSeq>,
    rejoins: Vec<Rejoin>,
    /// The stages for which a call waits or runs.
    open: BTreeSet<OpenStage>,
    given: BTreeMap<OpenStage, Given>,
    due: BTreeSet<OpenStage>,
    /// The acknowledgements that were returned to the driver, oldest first.
    sent: VecDeque<(Instant, OpenStage)>,
    outputs: VecDeque<HookOutput>,
    figures: DispatchCounts,
}

impl HookOrder {
    /// Returns the scheduler for the member `me`, which skips events up to `cursor`. `handles` has
    /// the hooks that the application has registered. An application without
    /// [`HookKind::PartitionChange`] has nothing to copy, so every stage is acknowledged
    /// immediately. Only [`HookAck::WorkEnded`] always needs a call.
    #[must_use]
    pub fn new(me: RaftId, cursor: EventSeq, handles: BTreeSet<HookKind>, limits: Limits) -> Self {
        Self {
            me,
            observes: handles.contains(&HookKind::PartitionChange),
            handles,
            cleans_up: false,
            stale: StaleReplicas::default(),
            limits,
            state: Arc::default(),
            lanes: BTreeMap::new(),
            ready: VecDeque::new(),
            pauses: BTreeSet::new(),
            calls: 0,
            taken: cursor,
            holding: BTreeMap::new(),
            changes: None,
            others: VecDeque::new(),
            recall: BTreeMap::new(),
            rejoins: Vec::new(),
            open: BTreeSet::new(),
            given: BTreeMap::new(),
            due: BTreeSet::new(),
            sent: VecDeque::new(),
            outputs: VecDeque::new(),
            figures: DispatchCounts::default(),
        }
    }

    /// Declares whether the hook for partitions observes all changes. If not, it is called only for
    /// the stages that this node has to acknowledge. Default `true`.
    #[must_use]
    pub const fn with_observer(mut self, observes: bool) -> Self {
        self.observes &= observes;
        self
    }

    /// Returns the initial cursor of a member that has called no hook yet: it begins with its own
    /// admission.
    #[must_use]
    pub fn first_cursor(state: &ClusterState, me: RaftId) -> EventSeq {
        // The Raft id of a member is the log index of its admission.
        state.last_event_before(LogIndex(me.0))
    }

    /// Handles the latest state that this node has applied.
    pub fn take_state(&mut self, state: Arc<ClusterState>) {
        self.state = state;
        let state = &*self.state;
        let me = self.me;
        self.given
            .retain(|open, given| given.answer.is_awaited(state, me, *open));
        self.due.retain(|open| self.given.contains_key(open));
        for &open in &self.open {
            let lane = Lane::Partition(open.0);
            let Some(queue) = self.lanes.get_mut(&lane) else {
                continue;
            };
            let first = queue.items.front().and_then(Item::asks_for);
            let Some((_, answer)) = first.filter(|(stage, _)| *stage == open) else {
                continue;
            };
            if self.stale.is_wanted(answer, state, me, open) {
                continue;
            }
            match queue.progress {
                Progress::Running(call) | Progress::Later(call)
                    if answer.ends_with_stage() && !queue.is_cancelled =>
                {
                    queue.is_cancelled = true;
                    let id = CallId(lane, call);
                    self.outputs.push_back(HookOutput::Cancel(id));
                }
                Progress::Pausing(until) => {
                    // Skip the backoff: `next_call` drops the obsolete call when its turn comes.
                    self.pauses.remove(&(until, lane));
                    queue.progress = Progress::Ready;
                    self.ready.push_back(lane);
                }
                _ => {}
            }
        }
    }

    /// Returns the next action, or `None` until there is a new state, a call has ended, or
    /// [`Self::wakes_at`] is reached.
    pub fn poll(&mut self, now: Instant) -> Option<HookOutput> {
        self.wake(now);
        loop {
            if self.outputs.is_empty() {
                self.take_events();
            }
            let queued = self.figures.queued;
            let next = self.outputs.pop_front().or_else(|| self.next_call());
            // Dropping obsolete calls makes room for further events, so loop again if any were
            // dropped.
            if next.is_some() || self.figures.queued == queued {
                return next;
            }
        }
    }

    /// Handles the outcome of a call. Returns the backoff if the hook will be retried.
    pub fn ended(&mut self, id: CallId, end: End, now: Instant) -> Option<Duration> {
        let CallId(lane, call) = id;
        let queue = self.lanes.get_mut(&lane)?;
        match queue.progress {
            Progress::Running(running) if running == call => self.figures.running -= 1,
            Progress::Later(later) if later == call => {}
            _ => return None,
        }
        let item = queue.items.front_mut()?;
        let asked = item.asks_for();
        match end {
            End::Later => {
                queue.progress = Progress::Later(call);
                return None;
            }
            End::Failed => {
                if let Some((open, answer)) = asked {
                    if self.stale.is_wanted(answer, &self.state, self.me, open) {
                        let pause = pause(self.me, open, item.failures);
                        item.failures += 1;
                        queue.progress = Progress::Pausing(now + pause);
                        self.pauses.insert((now + pause, lane));
                        return Some(pause);
                    }
                    self.figures.superseded += 1;
                }
            }
            End::Cancelled => self.figures.superseded += 1,
            End::Done | End::Admitted(_) => {}
        }
        self.finish(lane);
        match (end, asked) {
            (End::Done, Some((open, answer))) => self.give(open, answer, None),
            (End::Admitted(epoch), Some((open, answer))) => self.give(open, answer, Some(epoch)),
            _ => {}
        }
        None
    }

    /// Returns whether there are acknowledgements to propose.
    #[must_use]
    pub fn has_answers(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns the acknowledgements to propose now. They are returned again every second until they
    /// are applied.
    pub fn answers(&mut self, now: Instant) -> HookAcks {
        let mut answers = HookAcks::default();
        for _ in 0..ANSWERS_MAX {
            let Some(open) = self.due.pop_first() else {
                break;
            };
            let Some(given) = self.given.get_mut(&open) else {
                continue;
            };
            given.sent_at = Some(now);
            self.sent.push_back((now, open));
            match given.answer {
                HookAck::Synced => match given.admitted_in {
                    Some(epoch) => answers.admitted.push((open.0, open.1, epoch)),
                    None => answers.synced.push(open),
                },
                HookAck::Released | HookAck::WorkEnded => answers.released.push(open),
            }
        }
        answers
    }

    /// Returns when [`Self::poll`] has to be called next, unless something happens before.
    #[must_use]
    pub fn wakes_at(&self) -> Instant {
        let pause = self.pauses.first().map(|(until, _)| *until);
        let repeat = self.sent.front().map(|(sent_at, _)| *sent_at + REPEAT);
        let next = pause.into_iter().chain(repeat).min();
        next.unwrap_or(Instant::FAR_FUTURE)
    }

    /// Returns the last event up to which no hook has to be called after a restart.
    ///
    /// A stage in which this node copies a partition does not hold the cursor back: after a
    /// restart, the transfer is requested again under a new stage. If the old stage had not ended,
    /// the hook may first be called once more for the old stage.
    #[must_use]
    pub fn cursor(&self) -> EventSeq {
        let oldest = self.holding.first_key_value();
        oldest.map_or(self.taken, |(seq, _)| EventSeq(seq.0 - 1))
    }

    /// Returns the counters.
    #[must_use]
    pub const fn figures(&self) -> DispatchCounts {
        self.figures
    }

    /// Returns whether a call for this stage is queued or running, or its acknowledgement is not
    /// applied yet.
    #[must_use]
    pub fn works_on(&self, open: OpenStage) -> bool {
        self.open.contains(&open) || self.given.contains_key(&open)
    }

    /// Handles expired timers: makes failed hooks ready for a retry, and makes unapplied
    /// acknowledgements due again.
    fn wake(&mut self, now: Instant) {
        while let Some(&(until, lane)) = self.pauses.first()
            && until <= now
        {
            self.pauses.pop_first();
            if let Some(queue) = self.lanes.get_mut(&lane) {
                queue.progress = Progress::Ready;
                self.ready.push_back(lane);
            }
        }
        while let Some(&(sent_at, open)) = self.sent.front()
            && sent_at + REPEAT <= now
        {
            self.sent.pop_front();
            let given = self.given.get(&open);
            if given.is_some_and(|given| given.sent_at == Some(sent_at)) {
                self.due.insert(open);
            }
        }
    }

    fn take_events(&mut self) {
        let state = Arc::clone(&self.state);
        // Taking events iterates over all events after `taken`, so wait until the queues have room
        // for many.
        if self.figures.queued > self.limits.queue as u64 / 2 {
            return;
        }
        // Take the oldest events first. If the state drops events in the meantime, their partitions
        // are recalled.
        self.take_changes(&state);
        self.recall(&state);
        self.take_others(&state);
        // The state may have dropped further events while the events in `others` waited for room.
        while self.others.is_empty()
            && let Some(dropped) = state.dropped_after(self.taken)
        {
            self.fall_behind(dropped);
            self.take_others(&state);
        }
        if self.others.is_empty() && self.taken < state.last_event() {
            for event in state.events_after(self.taken).0 {
                if !self.has_room() || self.changes.is_some() {
                    break;
                }
                self.taken = event.seq;
                self.hold(event.seq);
                self.changes = Some((Arc::clone(&event), 0));
                self.take_changes(&state);
                self.take_event(&event, &state);
            }
        }
        self.recall(&state);
    }

    /// Takes the events about nodes and the cluster that the state has dropped, while there is
    /// room.
    fn take_others(&mut self, state: &ClusterState) {
        while self.has_room()
            && let Some(event) = self.others.pop_front()
        {
            self.take_event(&event, state);
            self.release(event.seq);
        }
    }

    /// Takes the waiting changes while there is room.
    fn take_changes(&mut self, state: &ClusterState) {
        let Some((event, first)) = self.changes.take() else {
            return;
        };
        for (at, change) in event.kind.changes().iter().enumerate().skip(first) {
            if !self.has_room() {
                self.changes = Some((Arc::clone(&event), at));
                return;
            }
            self.take_change(event.seq, event.at, change, state);
        }
        self.release(event.seq);
    }

    const fn has_room(&self) -> bool {
        self.figures.queued < self.limits.queue as u64
    }

    /// Records which hooks to call in place of the dropped events.
    fn fall_behind(&mut self, dropped: Dropped) {
        let from = EventSeq(self.taken.0 + 1);
        self.taken = dropped.upto;
        if let Some(to) = dropped.lost {
            let missed = EventsMissed { from, to };
            self.outputs
                .push_back(HookOutput::Note(HookNote::Missed(missed)));
            self.figures.missed += to.0 + 1 - from.0;
            if self.handles.contains(&HookKind::EventsMissed) {
                self.enqueue(to, DueCall::Missed(missed), EventSeq(0), true);
            }
        }
        for event in dropped.others {
            self.hold(event.seq);
            self.others.push_back(event);
        }
        for partition in dropped.partitions {
            let matters = self.observes || self.has_open_stage(partition);
            if matters && !self.recall.contains_key(&partition) {
                self.hold(from);
                self.recall.insert(partition, from);
            }
        }
    }

    /// Returns whether `partition` might be waiting for an acknowledgement from this node.
    fn has_open_stage(&self, partition: PartitionId) -> bool {
        self.state.partition(partition).is_some_and(|record| {
            let hands_over =
                record.primary == Some(self.me) && self.state.handover(partition).is_some();
            hands_over || record.stage_of(self.me).is_some() || record.leaving().contains(&self.me)
        })
    }

    /// Recalls partitions from the state while the queues have room. A partition waits until all
    /// remaining events about it have been taken, because those events are older than its current
    /// record.
    fn recall(&mut self, state: &ClusterState) {
        if self.changes.is_some() {
            return;
        }
        let taken = self.taken;
        let is_due = |id: PartitionId| {
            let partition = state.partition(id);
            partition.is_none_or(|partition| partition.last_event <= taken)
        };
        let mut next = PartitionId(0);
        while self.has_room()
            && let Some((&id, &from)) = self.recall.range(next..).find(|(id, _)| is_due(**id))
        {
            next = id;
            self.figures.recalled += 1;
            for change in state.present_changes(id) {
                if change.target != self.me || !self.works_on((id, change.stage_id)) {
                    // The time of the decision was lost with the event.
                    self.take_change(from, UnixMillis(0), &change, state);
                }
            }
            self.recall.remove(&id);
            self.release(from);
        }
    }

    fn take_event(&mut self, event: &Arc<Event>, state: &ClusterState) {
        let note = HookNote::Event(Arc::clone(event));
        self.outputs.push_back(HookOutput::Note(note));
        self.enqueue_event(event, state);
        // The cleanups are enqueued after the event, so that they wait for the hook of the rejoin.
        self.clean_up_stale(event, state);
    }

    fn enqueue_event(&mut self, event: &Event, state: &ClusterState) {
        let hook = HookKind::of(&event.kind);
        let Some(hook) = hook.filter(|hook| self.handles.contains(hook)) else {
            return;
        };
        let Some(call) = DueCall::resolve(event, state) else {
            self.forget(event.seq, hook);
            return;
        };
        if let EventKind::NodeRejoined(rejoined) = &event.kind {
            self.rejoins.push(Rejoin::new(event.seq, rejoined));
        }
        self.enqueue(event.seq, call, EventSeq(0), true);
    }

    /// Takes `change`, decided at `at`, from the event `seq`.
    fn take_change(
        &mut self,
        seq: EventSeq,
        at: UnixMillis,
        change: &PartitionChanged,
        state: &ClusterState,
    ) {
        let hook = HookKind::PartitionChange;
        match HookAck::to(change.stage).filter(|_| change.target == self.me) {
            None if !self.observes => return,
            // Only the driver knows whether the application has work in flight.
            Some(answer) if answer != HookAck::WorkEnded && !self.handles.contains(&hook) => {
                let open = (change.partition, change.stage_id);
                return self.give(open, answer, None);
            }
            _ => {}
        }
        let Some(change) = Change::resolve(change, at, state, self.me) else {
            self.forget(seq, hook);
            return;
        };
        let mut ends_with_stage = false;
        if let Some((open, answer)) = change.asks_for() {
            if !self.stale.is_wanted(answer, state, self.me, open) {
                self.figures.superseded += 1;
                return;
            }
            self.open.insert(open);
            ends_with_stage = answer.ends_with_stage();
        }
        let concerned = self.rejoins.iter().filter(|r| r.concerns(&change, self.me));
        let after = concerned.map(|rejoin| rejoin.seq).max();
        // A call that ends with its stage is requested again after a restart in any case. Other
        // calls must hold the cursor back, so that they are repeated.
        let held = !ends_with_stage;
        self.enqueue(
            seq,
            DueCall::Change(change),
            after.unwrap_or_default(),
            held,
        );
    }

    fn forget(&mut self, seq: EventSeq, hook: HookKind) {
        let note = HookNote::Forgotten(seq, hook);
        self.outputs.push_back(HookOutput::Note(note));
    }

    fn enqueue(&mut self, seq: EventSeq, call: DueCall, after: EventSeq, held: bool) {
        self.figures.queued += 1;
        if held {
            self.hold(seq);
        }
        let lane = match &call {
            DueCall::Change(change) => Lane::Partition(change.change.partition),
            DueCall::Event(_) | DueCall::Missed(_) => Lane::Cluster,
        };
        let queue = self.lanes.entry(lane).or_insert_with(|| Queue {
            items: VecDeque::new(),
            progress: Progress::Waiting,
            is_cancelled: false,
        });
        queue.items.push_back(Item {
            seq,
            call,
            after,
            held,
            failures: 0,
        });
        self.start(lane);
    }

    /// Keeps the cursor before `seq` until `release` was called as often as `hold`.
    fn hold(&mut self, seq: EventSeq) {
        *self.holding.entry(seq).or_default() += 1;
    }

    fn release(&mut self, seq: EventSeq) {
        if let Entry::Occupied(mut held) = self.holding.entry(seq) {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }

    /// Makes the first event of `lane` ready, unless it has to wait for another lane.
    fn start(&mut self, lane: Lane) {
        let cluster = self.lanes.get(&Lane::Cluster);
        let cluster = cluster.and_then(|queue| Some(queue.items.front()?.seq));
        let Some(queue) = self.lanes.get_mut(&lane) else {
            return;
        };
        let Some(item) = queue.items.front() else {
            self.lanes.remove(&lane);
            return;
        };
        let is_held_up = cluster.is_some_and(|first| first <= item.after);
        if queue.progress == Progress::Waiting && !is_held_up {
            queue.progress = Progress::Ready;
            self.ready.push_back(lane);
        }
    }

    /// Returns the next call, if the number of running hooks is below the concurrency limit.
    fn next_call(&mut self) -> Option<HookOutput> {
        while let Some(&lane) = self.ready.front() {
            let queue = self.lanes.get_mut(&lane)?;
            let item = queue.items.front_mut()?;
            if let Some((open, answer)) = item.asks_for()
                && !self.stale.is_wanted(answer, &self.state, self.me, open)
            {
                self.ready.pop_front();
                self.figures.superseded += 1;
                self.finish(lane);
                continue;
            }
            if self.figures.running >= self.limits.at_once as u64 {
                return None;
            }
            self.ready.pop_front();
            if let DueCall::Change(change) = &mut item.call
                && let Some((_, HookAck::Synced)) = change.asks_for()
            {
                change.refresh(&self.state);
            }
            self.calls += 1;
            self.figures.running += 1;
            queue.progress = Progress::Running(self.calls);
            queue.is_cancelled = false;
            return Some(HookOutput::Call {
                id: CallId(lane, self.calls),
                seq: item.seq,
                call: item.call.clone(),
            });
        }
        None
    }

    /// Removes the first event of `lane`, and unblocks the events that waited for it.
    fn finish(&mut self, lane: Lane) {
        let Some(queue) = self.lanes.get_mut(&lane) else {
            return;
        };
        queue.progress = Progress::Waiting;
        let Some(item) = queue.items.pop_front() else {
            return;
        };
        self.figures.queued -= 1;
        if item.held {
            self.release(item.seq);
        }
        if let Some((open, _)) = item.asks_for() {
            self.open.remove(&open);
            self.stale.remove(open);
        }
        self.start(lane);
        if lane == Lane::Cluster {
            self.rejoins.retain(|rejoin| rejoin.seq != item.seq);
            let waiting = self.lanes.iter();
            let waiting = waiting.filter(|(_, queue)| queue.progress == Progress::Waiting);
            let waiting: Vec<Lane> = waiting.map(|(lane, _)| *lane).collect();
            waiting.into_iter().for_each(|lane| self.start(lane));
        }
    }

    /// Queues the acknowledgement to be proposed, unless the cluster no longer waits for it.
    fn give(&mut self, open: OpenStage, answer: HookAck, admitted_in: Option<Epoch>) {
        if answer.is_awaited(&self.state, self.me, open) {
            let given = Given {
                answer,
                admitted_in,
                sent_at: None,
            };
            self.given.insert(open, given);
            self.due.insert(open);
        }
    }
}

impl Rejoin {
    fn new(seq: EventSeq, rejoined: &NodeRejoined<RaftId>) -> Self {
        let judged = rejoined.verdicts.iter().map(|judged| judged.partition);
        let held = rejoined.partitions_before_leave.iter().copied();
        Self {
            seq,
            node: rejoined.node,
            partitions: held.chain(judged).collect_tree(),
        }
    }

    /// Returns whether the hook for `change` has to wait for the hook of this rejoin.
    fn concerns(&self, change: &Change, me: RaftId) -> bool {
        let change = &change.change;
        let primaries = change.old_primary.iter().chain(&change.new_primary);
        let mut nodes = primaries.chain(&change.sources).chain([&change.target]);
        self.node == me
            || self.partitions.contains(&change.partition)
            || nodes.any(|node| node.raft_id == self.node)
    }
}

/// Returns the backoff after failure number `failures` of a hook. It doubles with each failure. Up
/// to 100% of jitter is added, so that hooks that failed together are not retried together.
fn pause(me: RaftId, open: OpenStage, failures: u32) -> Duration {
    let pause = RETRY.0.saturating_mul(1 << failures.min(16)).min(RETRY.1);
    let who = (u64::from(open.0.0) << 32) ^ open.1.0;
    let random = xxh3_64_with_seed(&who.to_le_bytes(), me.0 ^ (u64::from(failures) << 48));
    pause + pause / 256 * (random >> 56) as u32
}
