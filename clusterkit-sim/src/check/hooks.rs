//! Checks that hooks received every committed event, at least once and in order.
//!
//! `clusterkit` documents these guarantees:
//!
//! - Within one process, the calls about one partition follow the order of the Raft log and never
//!   overlap. The same holds for the calls about nodes and the cluster.
//! - A process does not redeliver an event that its hooks have handled, except a request to this
//!   node for which the hook did not return `Ok`.
//! - A process resumes after the cursor that it found on its disk.
//! - The hook for a rejoin returns before later events that concern this rejoin are delivered.
//! - Every member eventually receives every event, except requests to this node whose stage was
//!   already over, and events that it was notified of having missed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use clusterkit_core::event::{
    ChangeStage, CopyState, Event, EventKind, HealthStatus, NodeJoined, NodeLeft, NodeRejoined,
    PartitionChanged, RebalanceCompleted, RebalanceStarted,
};
use clusterkit_core::id::{EventSeq, PartitionId, PlanId, RaftId, StageId};
use clusterkit_core::time::UnixMillis;

use crate::Violation;

/// The event that a hook was called for, reduced to what identifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_enums, reason = "one variant per hook")]
pub enum HookEvent {
    /// `on_partition_change`.
    Partition {
        /// The partition.
        partition: PartitionId,
        /// The stage it entered.
        stage: ChangeStage,
        /// The identity of the stage.
        stage_id: StageId,
        /// The node that is concerned.
        target: RaftId,
    },
    /// `on_node_join`: the node and the time.
    Joined(RaftId, UnixMillis),
    /// `on_node_rejoin`: the node and the time.
    Rejoined(RaftId, UnixMillis),
    /// `on_node_leave`: the node and the time.
    Left(RaftId, UnixMillis),
    /// `on_rebalance_start`: the plan.
    RebalanceStarted(PlanId),
    /// `on_rebalance_complete`: the plan.
    RebalanceCompleted(PlanId),
    /// `on_health_change`: the new status and the time.
    Health(HealthStatus, UnixMillis),
    /// `on_events_missed`: the first and the last missed event.
    Missed(EventSeq, EventSeq),
}

impl HookEvent {
    /// Returns the hook calls for `event`, in order. Each partition change is a call of its own.
    #[must_use]
    pub fn of(event: &Event) -> Vec<Self> {
        let changes = event.kind.changes().iter();
        let changes = changes.map(|change| Self::Partition {
            partition: change.partition,
            stage: change.stage,
            stage_id: change.stage_id,
            target: change.target,
        });
        Self::of_others(event).into_iter().chain(changes).collect()
    }

    /// If `event` is the rejoin of a node, returns the cleanups that the node may derive from it.
    fn stale_cleanups(event: &Event) -> Vec<Self> {
        let EventKind::NodeRejoined(rejoined) = &event.kind else {
            return Vec::new();
        };
        let stale = rejoined
            .verdicts
            .iter()
            .filter(|replica| replica.verdict == CopyState::Foreign);
        let cleanups = stale.map(|replica| Self::Partition {
            partition: replica.partition,
            stage: ChangeStage::Cleanup,
            stage_id: StageId(event.index.0),
            target: rejoined.node,
        });
        cleanups.collect()
    }

    const fn of_others(event: &Event) -> Option<Self> {
        Some(match &event.kind {
            EventKind::NodeJoined(NodeJoined { node, .. }) => Self::Joined(*node, event.at),
            EventKind::NodeRejoined(NodeRejoined { node, .. }) => Self::Rejoined(*node, event.at),
            EventKind::NodeLeft(NodeLeft { node, .. }) => Self::Left(*node, event.at),
            EventKind::RebalanceStarted(RebalanceStarted { plan, .. }) => {
                Self::RebalanceStarted(*plan)
            }
            EventKind::RebalanceCompleted(RebalanceCompleted { plan, .. }) => {
                Self::RebalanceCompleted(*plan)
            }
            EventKind::ClusterHealthChanged(health) => Self::Health(health.status, event.at),
            _ => return None,
        })
    }

    const fn partition(self) -> Option<PartitionId> {
        match self {
            Self::Partition { partition, .. } => Some(partition),
            _ => None,
        }
    }

    /// Returns true if the event asks `node` to do something.
    fn asks(self, node: RaftId) -> bool {
        matches!(self, Self::Partition { target, stage, .. }
            if target == node && stage != ChangeStage::Switched)
    }
}

/// How a hook call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "all that can happen to a future")]
pub enum CallEnd {
    /// The hook returned `Ok`.
    Ok,
    /// The hook returned `Ok`, and the application reports the result later. If its work fails, the
    /// hook is called again.
    Later,
    /// The hook returned an error or panicked.
    Failed,
    /// The future of the hook was dropped because it timed out, or because its stage or process
    /// ended.
    Dropped,
}

/// One call of a hook.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::exhaustive_structs, reason = "event, begin and end")]
pub struct HookCall {
    /// The event.
    pub told: HookEvent,
    /// Time at which the call began.
    pub from: Duration,
    /// When and how the call ended, `None` while it runs.
    pub ended: Option<(Duration, CallEnd)>,
}

/// One process of a node whose subscriber handles every hook.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_structs, reason = "a process and its calls")]
pub struct HookedProcess {
    /// The member.
    pub node: RaftId,
    /// The cursor that the process started with: the last event that needs no delivery.
    pub after: EventSeq,
    /// The hook calls, in the order in which they began.
    pub calls: Vec<HookCall>,
    /// Whether the process still runs as a member at the end of the run.
    pub lives: bool,
}

/// Checks the hook calls of `processes`, which are in the order in which they ran on each node.
/// `committed` holds, in order, every event since the first cursor. A process that still runs must
/// have received everything up to `until`. `now` is the end of the run.
///
/// # Errors
/// - `hook-uncommitted`: a hook received an event that is not in the Raft log.
/// - `hook-repeated`: a hook received an event again after it had handled it.
/// - `hook-order`: a hook received an event after a later one of the same partition, or of the
///   nodes.
/// - `hook-overlap`: a hook was called while the previous call still ran.
/// - `rejoin-late`: a hook received a change before the call for the preceding rejoin had ended.
/// - `hook-lost`: a hook never received an event.
pub fn check(
    committed: &[Event],
    processes: &[HookedProcess],
    until: EventSeq,
    now: Duration,
) -> Result<(), Violation> {
    let log = Log::new(committed);
    let mut nodes: BTreeMap<RaftId, Vec<&HookedProcess>> = BTreeMap::new();
    for process in processes {
        nodes.entry(process.node).or_default().push(process);
    }
    for (node, processes) in nodes {
        let mut through = BTreeSet::new();
        let mut missed = Vec::new();
        for process in &processes {
            let mut checker = Checker::new(&log, process);
            for call in &process.calls {
                checker.take(call)?;
            }
            through.append(&mut checker.through);
            through.append(&mut checker.later);
            missed.append(&mut checker.missed);
        }
        // Everything up to a cursor must have been handled. This also holds for a process that
        // ended during its start, or that was refused because it ran on a copied disk.
        let owed = |process: &&HookedProcess| if process.lives { until } else { process.after };
        let (Some(first), Some(owed_to)) = (processes.first(), processes.iter().map(owed).max())
        else {
            continue;
        };
        let owed = log.facts.range(behind(whole(first.after))..);
        for (place, fact) in owed.take_while(|((seq, _), _)| *seq <= owed_to) {
            let seq = place.0;
            let was_missed = missed.iter().any(|(from, to)| *from <= seq && seq <= *to);
            let is_told = through.contains(place) || was_missed;
            let is_derived = fact.told.partition().is_some() && fact.change.is_none();
            if !is_told && !is_derived && !log.is_overtaken(node, *place, fact.told) {
                let told = fact.told;
                let detail =
                    format!("the hooks of node {node} never received event {seq}: {told:?}");
                return Err(Violation::new("hook-lost", detail, now));
            }
        }
    }
    Ok(())
}

/// Position of a hook call in the log: the number of the event, and the number of the call within
/// the event.
type Place = (EventSeq, usize);

/// Returns the position after `place`.
const fn behind(place: Place) -> Place {
    let (seq, number) = place;
    (seq, number.saturating_add(1))
}

/// Returns a position after all hook calls for the event `seq`.
const fn whole(seq: EventSeq) -> Place {
    (seq, usize::MAX)
}

/// One hook call that a committed event asks for.
struct Fact<'a> {
    told: HookEvent,
    event: &'a Event,
    change: Option<&'a PartitionChanged>,
}

/// The committed events, indexed for the checks.
struct Log<'a> {
    facts: BTreeMap<Place, Fact<'a>>,
    by_told: HashMap<HookEvent, Vec<Place>>,
    rejoins: Vec<Place>,
    last_of_partition: BTreeMap<PartitionId, Place>,
    /// The position of the last event in which each node left or rejoined.
    last_of_node: BTreeMap<RaftId, Place>,
}

impl<'a> Log<'a> {
    fn new(committed: &'a [Event]) -> Self {
        let mut log = Self {
            facts: BTreeMap::new(),
            by_told: HashMap::new(),
            rejoins: Vec::new(),
            last_of_partition: BTreeMap::new(),
            last_of_node: BTreeMap::new(),
        };
        let facts = committed.iter().flat_map(|event| {
            let told = HookEvent::of(event)
                .into_iter()
                .chain(HookEvent::stale_cleanups(event))
                .enumerate();
            told.map(move |(at, told)| (event, at, told))
        });
        for (event, at, told) in facts {
            let place = (event.seq, at);
            let change = event.kind.changes().get(at);
            log.by_told.entry(told).or_default().push(place);
            let fact = Fact {
                told,
                event,
                change,
            };
            log.facts.insert(place, fact);
            match told {
                HookEvent::Partition { partition, .. } if change.is_some() => {
                    log.last_of_partition.insert(partition, place);
                }
                HookEvent::Rejoined(node, _) => {
                    log.rejoins.push(place);
                    log.last_of_node.insert(node, place);
                }
                HookEvent::Left(node, _) => {
                    log.last_of_node.insert(node, place);
                }
                _ => {}
            }
        }
        log
    }

    /// Returns the positions that match `told`, in order.
    fn find(&self, told: HookEvent) -> &[Place] {
        let found = self.by_told.get(&told).map(Vec::as_slice);
        let other = match told {
            // After missed events, a node is asked again for a cleanup without knowing which of the
            // two events caused it.
            HookEvent::Partition {
                partition,
                stage: ChangeStage::Cleanup,
                stage_id,
                target,
            } => Some(HookEvent::Partition {
                partition,
                stage: ChangeStage::Reverted,
                stage_id,
                target,
            }),
            _ => None,
        };
        let other = || {
            other
                .and_then(|told| self.by_told.get(&told))
                .map(Vec::as_slice)
        };
        found.or_else(other).unwrap_or_default()
    }

    /// Returns true if `node` need not receive the request at `place`, because the request's stage
    /// ended before it was delivered.
    fn is_overtaken(&self, node: RaftId, place: Place, told: HookEvent) -> bool {
        let of_partition = told
            .partition()
            .and_then(|id| self.last_of_partition.get(&id));
        let later = of_partition.into_iter().chain(self.last_of_node.get(&node));
        told.asks(node) && later.into_iter().any(|last| *last > place)
    }

    /// Returns true if the hook of `me` for the rejoin at `rejoin` must end before `fact` is
    /// delivered.
    fn concerns(&self, rejoin: Place, fact: &Fact<'_>, me: RaftId) -> bool {
        let rejoined = self.facts.get(&rejoin).map(|fact| &fact.event.kind);
        let (
            Some(EventKind::NodeRejoined(NodeRejoined {
                node,
                partitions_before_leave,
                verdicts,
                ..
            })),
            Some(change),
        ) = (rejoined, fact.change)
        else {
            return false;
        };
        let primaries = change.old_primary.iter().chain(&change.new_primary);
        let mut nodes = primaries.chain(&change.sources).chain([&change.target]);
        let decided = verdicts.iter().map(|decided| &decided.partition);
        let mut held = partitions_before_leave.iter().chain(decided);
        *node == me || held.any(|held| *held == change.partition) || nodes.any(|n| n == node)
    }
}

/// The previous call of the same lane. Each partition is a lane, and one more lane is for the nodes
/// and the cluster.
#[derive(Clone, Copy)]
struct Last {
    place: Place,
    ended: Option<(Duration, CallEnd)>,
}

/// Checks the hook calls of one process, one after another.
struct Checker<'a> {
    log: &'a Log<'a>,
    node: RaftId,
    after: EventSeq,
    /// Last call by partition. The key `None` is for nodes and the cluster.
    lanes: BTreeMap<Option<PartitionId>, Last>,
    through: BTreeSet<Place>,
    /// Requests whose result the application reports after the hook has returned.
    later: BTreeSet<Place>,
    missed: Vec<(EventSeq, EventSeq)>,
    /// End times of the hook calls for rejoins.
    rejoined: BTreeMap<Place, Duration>,
}

impl<'a> Checker<'a> {
    const fn new(log: &'a Log<'a>, process: &HookedProcess) -> Self {
        Self {
            log,
            node: process.node,
            after: process.after,
            lanes: BTreeMap::new(),
            through: BTreeSet::new(),
            later: BTreeSet::new(),
            missed: Vec::new(),
            rejoined: BTreeMap::new(),
        }
    }

    fn take(&mut self, call: &HookCall) -> Result<(), Violation> {
        let lane = call.told.partition();
        let last = self.lanes.get(&lane).copied();
        let place = self.which(call, last)?;
        self.overlaps(call, place, last)?;
        if let HookEvent::Missed(from, to) = call.told {
            self.missed.push((from, to));
        } else if !self.was_missed(place) {
            self.in_order(call, place, last)?;
            self.after_rejoins(call, place)?;
        }
        if let Some(last) = last.filter(|last| last.place != place) {
            // A dropped call that is followed by a call for another event counts as handled.
            self.through.insert(last.place);
        }
        match call.ended {
            Some((_, CallEnd::Ok)) => {
                self.through.insert(place);
            }
            Some((_, CallEnd::Later)) => {
                self.later.insert(place);
            }
            Some((_, CallEnd::Failed)) if !call.told.asks(self.node) => {
                self.through.insert(place);
            }
            Some(_) | None => {}
        }
        if let (HookEvent::Rejoined(..), Some((ended, _))) = (call.told, call.ended) {
            self.rejoined.insert(place, ended);
        }
        let newest = last.map_or(place, |last| last.place.max(place));
        let last = Last {
            place: newest,
            ended: call.ended,
        };
        self.lanes.insert(lane, last);
        Ok(())
    }

    /// Returns the position of the event that `call` is about.
    fn which(&self, call: &HookCall, last: Option<Last>) -> Result<Place, Violation> {
        if let HookEvent::Missed(_, to) = call.told {
            return Ok(whole(to));
        }
        let all = self.log.find(call.told);
        let begin = match last {
            None => behind(whole(self.after)),
            Some(last) if all.contains(&last.place) && !self.through.contains(&last.place) => {
                last.place
            }
            Some(last) => behind(last.place),
        };
        let next = all.iter().find(|place| **place >= begin);
        next.or_else(|| all.last()).copied().ok_or_else(|| {
            let detail = format!(
                "a hook of node {} received an uncommitted event: {:?}",
                self.node, call.told
            );
            Violation::new("hook-uncommitted", detail, call.from)
        })
    }

    fn overlaps(&self, call: &HookCall, place: Place, last: Option<Last>) -> Result<(), Violation> {
        let Some(last) = last else { return Ok(()) };
        match last.ended {
            Some((ended, _)) if ended <= call.from => Ok(()),
            Some(_) | None => {
                let before = last.place.0;
                self.wrong(
                    "hook-overlap",
                    call,
                    place,
                    &format!("while the hook for event {before} still ran"),
                )
            }
        }
    }

    fn in_order(&self, call: &HookCall, place: Place, last: Option<Last>) -> Result<(), Violation> {
        let after = self.after;
        if place.0 <= after {
            let why = format!("although the process started after event {after}");
            return self.wrong("hook-repeated", call, place, &why);
        }
        let Some(last) = last else { return Ok(()) };
        if place < last.place {
            let why = format!("after event {}", last.place.0);
            let rule = if self.through.contains(&place) {
                "hook-repeated"
            } else {
                "hook-order"
            };
            return self.wrong(rule, call, place, &why);
        }
        let is_owed =
            call.told.asks(self.node) && last.ended.is_some_and(|(_, end)| end != CallEnd::Ok);
        if place == last.place && !is_owed {
            return self.wrong(
                "hook-repeated",
                call,
                place,
                "although the hook had handled it",
            );
        }
        Ok(())
    }

    fn after_rejoins(&self, call: &HookCall, place: Place) -> Result<(), Violation> {
        let Some(fact) = self.log.facts.get(&place) else {
            return Ok(());
        };
        if call.told.partition().is_none() {
            return Ok(());
        }
        let first = self
            .log
            .rejoins
            .partition_point(|rejoin| rejoin.0 <= self.after);
        for &rejoin in &self.log.rejoins[first..] {
            if rejoin >= place {
                break;
            }
            let is_first = !self.was_missed(rejoin) && self.log.concerns(rejoin, fact, self.node);
            let ended = self.rejoined.get(&rejoin);
            if is_first && ended.is_none_or(|ended| *ended > call.from) {
                let why = format!(
                    "before the hook for the rejoin, event {}, had ended",
                    rejoin.0
                );
                return self.wrong("rejoin-late", call, place, &why);
            }
        }
        Ok(())
    }

    fn was_missed(&self, place: Place) -> bool {
        let (seq, _) = place;
        let mut missed = self.missed.iter();
        missed.any(|(from, to)| *from <= seq && seq <= *to)
    }

    fn wrong(&self, rule: &str, call: &HookCall, place: Place, why: &str) -> Result<(), Violation> {
        let (seq, _) = place;
        let node = self.node;
        let told = call.told;
        let detail = format!("a hook of node {node} received event {seq} {why}: {told:?}");
        Err(Violation::new(rule, detail, call.from))
    }
}

#[cfg(test)]
mod tests;
