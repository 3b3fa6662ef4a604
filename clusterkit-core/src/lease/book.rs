//! The leader's side: which processes may hold a live lease and until when, the grants, and the
//! fence.
//!
//! [`super`] explains the rules and proves that they are sufficient.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use super::{Farewell, LeadershipProof, LeaseGrant, LeaseRequest, LeaseTiming};
use crate::collections::CollectTree as _;
use crate::id::{Epoch, Incarnation, LogIndex, RaftId};
use crate::node::NodeStatus;
use crate::planted;
use crate::state::ClusterState;
use crate::time::Instant;

/// The maximum number of requests of one process that wait for a proof of leadership; the oldest
/// are dropped.
const PENDING_MAX: usize = 64;

/// The maximum number of epochs that wait for a proof of leadership. Later epochs are recorded once
/// there is room.
const UNPROVEN_MAX: usize = 64;

/// The term of the first leader of a Raft log.
const FIRST_TERM: u64 = 1;

/// The leases that a leader has granted. Empty while this process is not the leader.
#[derive(Clone, Debug)]
pub struct LeaseTable {
    timing: LeaseTiming,
    /// The wait that covers the longest lease that any process may hold. It applies if it is longer
    /// than the wait of `timing`.
    agreed_wait: Duration,
    era: Option<Era>,
    /// Whether this process has bootstrapped the cluster and has not been the leader since then.
    founds: bool,
}

/// The state of one leadership.
#[derive(Clone, Debug)]
struct Era {
    term: u64,
    /// When this process learned that it leads, which is after its election.
    since: Instant,
    /// Whether `holders` covers every lease from an earlier leader under which ownership tokens can
    /// still be issued.
    inherits_none: bool,
    /// The processes that may hold a lease of an earlier leader. `None` until
    /// [`LeaseTable::observe`] has seen a state in this leadership.
    inherited: Option<Inherited>,
    /// The highest fence that an earlier leader is known to have sent.
    earlier_fence: Epoch,
    /// The epoch that a process must have applied to get a lease: the highest fence that any leader
    /// has sent. `None` until [`LeaseTable::observe`] has seen a state in this leadership.
    floor: Option<Epoch>,
    /// The epoch that this process had applied at the start of the last round that proved its
    /// leadership. Later epochs may come from the next leader.
    applied: Epoch,
    /// The epochs that were applied after `applied`, and when each was first seen.
    unproven: VecDeque<(Instant, Epoch)>,
    /// The latest moment at which this leadership is proven.
    proven_at: Option<Instant>,
    /// The processes that may hold a live lease of this leader. Invariant: contains every process
    /// whose request was accepted within the last [`LeaseTable::wait`].
    holders: BTreeMap<(RaftId, Incarnation), Holder>,
    /// A time no later than the first expiry of a lease in `holders`. No entry is swept before this
    /// time.
    sweep_at: Instant,
    /// Cache of the lowest epoch in `holders`, because every request of every node needs it.
    lowest: Option<Lowest>,
    /// Nodes that are being marked down. They get no lease until the log has marked them down and
    /// up again.
    marking_down: BTreeMap<RaftId, MarkingDown>,
    /// The epoch at which `marking_down` was last updated. The status of nodes changes only with
    /// the epoch.
    looked: Option<Epoch>,
    /// The epoch that this leader had applied about one lease ago. A process that has not applied
    /// it lags too far behind.
    due: Epoch,
    /// The next value of `due`, and when it was sampled.
    sampled: (Instant, Epoch),
}

/// The lowest epoch among holders with a possibly live lease. Invariant: it equals the minimum over
/// all of these holders until the time `until`.
#[derive(Clone, Copy, Debug)]
struct Lowest {
    released: Epoch,
    /// How many holders are at exactly this epoch.
    holders: usize,
    until: Instant,
}

/// The processes to which earlier leaders may have granted leases.
#[derive(Clone, Debug)]
struct Inherited {
    /// The processes that were live in the log, and have neither left a farewell nor become
    /// holders.
    processes: BTreeSet<(RaftId, Incarnation)>,
    /// No process was replaced or removed after this epoch.
    replaced_at: Epoch,
}

impl Inherited {
    /// Returns the live processes of `state`, which must contain everything committed before this
    /// leadership.
    fn of(state: &ClusterState) -> Self {
        let live = state.nodes().filter(|node| node.status.is_live());
        Self {
            processes: live
                .map(|node| (node.raft_id, node.incarnation))
                .collect_tree(),
            replaced_at: state.last_replacement(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct MarkingDown {
    /// When the command to mark the node down was last proposed.
    proposed_at: Instant,
    /// Whether the command was proposed more than once: an earlier proposal may still take effect.
    repeated: bool,
    /// Whether the node has been marked down in the Raft log.
    marked: bool,
    /// The log index of the command, once it is known. The applied states may skip the moment at
    /// which the node was down.
    committed_at: Option<LogIndex>,
}

impl Era {
    /// Records that this leader need not wait separately for a lease that `process` may hold from
    /// an earlier leader.
    fn account_for(&mut self, process: (RaftId, Incarnation)) {
        if let Some(inherited) = &mut self.inherited {
            inherited.processes.remove(&process);
            self.inherits_none |=
                inherited.processes.is_empty() && self.earlier_fence >= inherited.replaced_at;
        }
    }

    /// Returns the earliest expiry among the leases that are live at `now`.
    fn first_over(&self, now: Instant, wait: Duration) -> Instant {
        let live = self.holders.values().map(|holder| holder.last + wait);
        let live = live.filter(|&over_at| now < over_at);
        live.fold(now + wait, Instant::min)
    }

    /// Returns the lowest epoch that any holder of a possibly live lease has applied, or the
    /// highest possible epoch if there are no holders.
    fn lowest(&mut self, now: Instant, wait: Duration) -> Epoch {
        if let Some(known) = self.lowest.filter(|known| now < known.until) {
            return known.released;
        }
        let until = self.first_over(now, wait);
        let live = self
            .holders
            .values()
            .filter(|holder| now < holder.last + wait);
        let mut released = Epoch(u64::MAX);
        let mut holders = 0;
        for holder in live {
            if holder.released < released {
                released = holder.released;
                holders = 0;
            }
            holders += usize::from(holder.released == released);
        }
        debug_assert!(
            holders > 0 || released == Epoch(u64::MAX),
            "the lowest epoch is that of a holder"
        );
        debug_assert!(now <= until, "the cached minimum has expired");
        self.lowest = Some(Lowest {
            released,
            holders,
            until,
        });
        released
    }

    /// Updates the cached minimum: a holder moves from epoch `known` to `released`, or is new if
    /// `known` is `None`.
    fn forget_lowest(&mut self, known: Option<Epoch>, released: Epoch) {
        let Some(lowest) = &mut self.lowest else {
            return;
        };
        match known {
            Some(known) if released > known && known == lowest.released => {
                lowest.holders = lowest.holders.saturating_sub(1);
                if lowest.holders == 0 {
                    self.lowest = None;
                }
            }
            Some(_) => {}
            None => self.lowest = None,
        }
    }
}

#[derive(Clone, Debug)]
struct Holder {
    /// When its last valid request arrived.
    last: Instant,
    /// The highest epoch that it has reported as applied.
    released: Epoch,
    /// The highest fence that this leader has sent to the process with a grant.
    told: Epoch,
    /// The requests that no proof of leadership covers yet, and the last request that a proof
    /// covers.
    pending: VecDeque<(u64, Instant)>,
}

/// Why the leader rejects a lease request. A later request may be granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseRefused {
    /// This process is not the leader, or has not applied a state in its term yet.
    #[error("this node is not the leader")]
    NotLeading,
    /// The node is not a live member, or the replicated state has another incarnation of it.
    #[error("process {incarnation} is not a live process of node {node}")]
    NotLive {
        /// The node.
        node: RaftId,
        /// The requesting process.
        incarnation: Incarnation,
    },
    /// The leader is marking the node down.
    #[error("node {node} is being marked down")]
    MarkingDown {
        /// The node.
        node: RaftId,
    },
    /// The process has not applied an epoch that every lease holder must have applied.
    #[error("node {node} has applied epoch {applied}, a lease needs {needed}")]
    Behind {
        /// The node.
        node: RaftId,
        /// The epoch that it has applied.
        applied: Epoch,
        /// The epoch that it needs.
        needed: Epoch,
    },
}

impl LeaseTable {
    /// Returns an empty table, for a process that is not the leader.
    #[must_use]
    pub const fn new(timing: LeaseTiming) -> Self {
        Self {
            timing,
            agreed_wait: Duration::ZERO,
            era: None,
            founds: false,
        }
    }

    /// Makes this leader wait at least `wait` before it considers a lease expired.
    pub(crate) fn set_agreed_wait(&mut self, wait: Duration) {
        if core::mem::replace(&mut self.agreed_wait, wait) != wait
            && let Some(era) = &mut self.era
        {
            era.lowest = None;
        }
    }

    /// Records that this process has just bootstrapped the cluster. Its first leadership has no
    /// earlier leader, so it waits for no old leases. A restarted process must not call this: the
    /// previous process may have been the leader in the same term.
    pub const fn bootstrap(&mut self) {
        self.founds = true;
    }

    /// Records that this process is the leader of `term`, learned at `now`. Idempotent. A new term
    /// is a new leadership: another leader may have granted leases in between.
    pub fn lead(&mut self, term: u64, now: Instant) {
        if self.era.as_ref().is_some_and(|era| era.term == term) {
            return;
        }
        let founds = core::mem::take(&mut self.founds);
        self.era = Some(Era {
            term,
            since: now,
            inherits_none: founds && term == FIRST_TERM,
            inherited: None,
            earlier_fence: Epoch(0),
            floor: None,
            applied: Epoch(0),
            unproven: VecDeque::new(),
            proven_at: None,
            holders: BTreeMap::new(),
            sweep_at: now,
            lowest: None,
            marking_down: BTreeMap::new(),
            looked: None,
            due: Epoch(0),
            sampled: (now, Epoch(0)),
        });
    }

    /// Returns the term in which this process is the leader.
    #[must_use]
    pub fn term(&self) -> Option<u64> {
        self.era.as_ref().map(|era| era.term)
    }

    /// Records that this process is not the leader.
    pub fn follow(&mut self) {
        self.era = None;
    }

    /// Handles the applied state, which must contain everything committed before this leadership
    /// began.
    pub fn observe(&mut self, state: &ClusterState, now: Instant) {
        let wait = self.wait();
        let lease = self.timing.lease;
        let Some(era) = &mut self.era else { return };
        let epoch = state.epoch();
        era.floor.get_or_insert(epoch);
        era.inherited.get_or_insert_with(|| Inherited::of(state));
        let known = era.unproven.back().map_or(era.applied, |&(_, epoch)| epoch);
        if epoch > known && era.unproven.len() < UNPROVEN_MAX {
            era.unproven.push_back((now, epoch));
        }
        if era.looked != Some(epoch) {
            era.looked = Some(epoch);
            // A process relinquishes its lease before it proposes its goodbye.
            let ended = |&(node, incarnation): &(RaftId, Incarnation)| {
                let present = state.node(node).map(|node| node.incarnation);
                present == Some(incarnation) && state.has_said_goodbye(node)
            };
            if era.holders.keys().any(ended) {
                era.holders.retain(|holder, _| !ended(holder));
                era.lowest = None;
            }
            era.marking_down.retain(|&node, marking_down| {
                let Some(node) = state.node(node) else {
                    return false;
                };
                let down = node.status == NodeStatus::Down;
                let committed_at = marking_down.committed_at;
                marking_down.marked |= committed_at.is_some_and(|at| at <= state.applied());
                let up_again = marking_down.marked && !down;
                marking_down.marked |= down;
                !up_again
            });
        }
        if now.saturating_since(era.sampled.0) >= lease {
            era.due = era.sampled.1;
            era.sampled = (now, epoch);
        }
        if now >= era.sweep_at {
            era.holders.retain(|_, holder| now < holder.last + wait);
            era.sweep_at = era.first_over(now, wait);
            era.lowest = None;
        }
    }

    /// Records a fence that some process has received from an earlier leader.
    pub(crate) fn handle_earlier_fence(&mut self, fence: Epoch) {
        if let Some(era) = &mut self.era {
            era.earlier_fence = era.earlier_fence.max(fence);
        }
    }

    /// Handles the farewell of a process of `node`, received at `now`: the process has relinquished
    /// its lease, or is proven dead. `state` is the state applied here.
    pub(crate) fn handle_farewell(
        &mut self,
        node: RaftId,
        farewell: Farewell,
        state: &ClusterState,
        now: Instant,
    ) {
        self.observe(state, now);
        self.handle_earlier_fence(farewell.fence);
        let Some(era) = &mut self.era else { return };
        let process = (node, farewell.incarnation);
        if era.holders.remove(&process).is_some() {
            era.lowest = None;
        }
        era.account_for(process);
    }

    /// Handles a lease request received at `now`. `state` is the state applied here.
    ///
    /// # Errors
    /// [`LeaseRefused`] when this request will not be granted.
    pub fn handle_request(
        &mut self,
        request: &LeaseRequest,
        state: &ClusterState,
        now: Instant,
    ) -> Result<(), LeaseRefused> {
        self.observe(state, now);
        let node = request.node;
        let incarnation = request.incarnation;
        let Some((era, floor)) = self.era.as_mut().and_then(|era| {
            let floor = era.floor?;
            Some((era, floor))
        }) else {
            return Err(LeaseRefused::NotLeading);
        };
        let live = state
            .node(node)
            .is_some_and(|known| known.status.is_live() && known.incarnation == incarnation);
        if !live {
            return Err(LeaseRefused::NotLive { node, incarnation });
        }
        if era.marking_down.contains_key(&node) {
            return Err(LeaseRefused::MarkingDown { node });
        }
        let needed = floor.max(era.due);
        if request.released < needed {
            return Err(LeaseRefused::Behind {
                node,
                applied: request.released,
                needed,
            });
        }
        let known = era.holders.get(&(node, incarnation));
        era.forget_lowest(known.map(|holder| holder.released), request.released);
        let holder = era.holders.entry((node, incarnation)).or_insert(Holder {
            last: now,
            released: request.released,
            told: Epoch(0),
            pending: VecDeque::new(),
        });
        debug_assert!(holder.told <= floor, "a lease needs every fence sent");
        holder.last = holder.last.max(now);
        holder.released = holder.released.max(request.released);
        if holder.pending.len() == PENDING_MAX {
            holder.pending.pop_front();
        }
        holder.pending.push_back((request.number, now));
        debug_assert!(
            holder.pending.len() <= PENDING_MAX,
            "the requests are unbounded"
        );
        debug_assert!(
            holder.released >= floor,
            "a lease holder has applied every fence"
        );
        era.account_for((node, incarnation));
        Ok(())
    }

    /// Handles a proof of leadership. A proof of another term is ignored.
    pub fn handle_proof(&mut self, proof: LeadershipProof) {
        if let Some(era) = self.era.as_mut().filter(|era| era.term == proof.term) {
            era.proven_at = era.proven_at.max(Some(proof.begun_at));
            while let Some(&(seen, epoch)) = era.unproven.front()
                && seen <= proof.begun_at
            {
                debug_assert!(era.applied < epoch, "the proven epoch only rises");
                era.applied = epoch;
                era.unproven.pop_front();
            }
        }
    }

    /// Returns the best grant for a process at `now`, which is the grant for its newest request
    /// that a proof of leadership covers. Returns `None` when no request is covered or the node is
    /// being marked down.
    pub fn grant(
        &mut self,
        node: RaftId,
        incarnation: Incarnation,
        now: Instant,
    ) -> Option<LeaseGrant> {
        let fence = self.known_fence(now);
        let era = self.era.as_mut()?;
        if era.marking_down.contains_key(&node) {
            return None;
        }
        let proven_at = era.proven_at;
        let holder = era.holders.get_mut(&(node, incarnation))?;
        let covered = |(_, received): &&(u64, Instant)| {
            planted!(GrantOnDeposedLeader => return true);
            Some(*received) <= proven_at
        };
        let &(number, received) = holder.pending.iter().rev().find(covered)?;
        // Keep this request: a second grant for it can carry a newer fence.
        holder.pending.retain(|(_, other)| *other >= received);
        holder.told = holder.told.max(fence);
        // Later leases are granted only to processes that have applied this fence, because the
        // receiver of this grant relies on it.
        era.floor = era.floor.max(Some(fence));
        debug_assert!(received <= holder.last, "the wait covers each grant");
        debug_assert!(holder.told <= era.applied, "a fence is a proven epoch");
        Some(LeaseGrant {
            incarnation,
            number,
            fence,
        })
    }

    /// Returns the highest epoch that every process with a possibly live lease has applied. Zero
    /// while leases of earlier leaders may be live.
    #[must_use]
    pub fn fence(&self, now: Instant) -> Epoch {
        let wait = self.wait();
        let Some(era) = &self.era else {
            return Epoch(0);
        };
        if now < era.since + self.predecessors_wait() {
            return Epoch(0);
        }
        let live = era
            .holders
            .values()
            .filter(|holder| now < holder.last + wait);
        let released = live.map(|holder| holder.released);
        released.fold(era.applied, Epoch::min)
    }

    /// Returns whether every primary has received a fence that is high enough for its token. Also
    /// true while this leader cannot send a fence yet: the next leader could not either.
    #[must_use]
    pub(crate) fn owners_can_prove(&self, state: &ClusterState, now: Instant) -> bool {
        let Some(era) = &self.era else { return true };
        if now < era.since + self.predecessors_wait() {
            return true;
        }
        state.partitions().iter().all(|partition| {
            let primary = partition.primary.and_then(|primary| state.node(primary));
            primary.is_none_or(|node| {
                let holder = era.holders.get(&(node.raft_id, node.incarnation));
                holder.is_some_and(|holder| holder.told >= partition.epoch)
            })
        })
    }

    /// Returns the same as [`Self::fence`], from the cached minimum.
    fn known_fence(&mut self, now: Instant) -> Epoch {
        let wait = self.wait();
        let predecessors = self.predecessors_wait();
        match &mut self.era {
            Some(era) if now >= era.since + predecessors => era.lowest(now, wait).min(era.applied),
            Some(_) | None => Epoch(0),
        }
    }

    /// Returns the time from which no process of `node` can hold a live lease, unless it requests a
    /// renewal.
    #[must_use]
    pub(crate) fn over_at(&self, node: RaftId) -> Instant {
        let wait = self.wait();
        let Some(era) = &self.era else {
            return Instant::FAR_FUTURE;
        };
        let asked = era
            .holders
            .iter()
            .filter(|((holder, _), _)| *holder == node);
        let ours = asked.map(|(_, holder)| holder.last + wait);
        ours.fold(era.since + self.predecessors_wait(), Instant::max)
    }

    /// Returns whether `node` may be marked down at `now`: all leases that it may have been granted
    /// have expired.
    #[must_use]
    pub(crate) fn may_commit_down(&self, node: RaftId, now: Instant) -> bool {
        self.over_at(node) <= now
    }

    /// Stops granting leases to `nodes` until they have been marked down and up again. Call it
    /// when their `MarkDown` is proposed at `now`: the proposal may take effect at any later time
    /// in this leadership.
    pub(crate) fn stop_renewing(&mut self, nodes: &[RaftId], now: Instant) {
        let Some(era) = &mut self.era else { return };
        era.looked = None;
        for &node in nodes {
            let known = era.marking_down.get(&node);
            let marking_down = MarkingDown {
                proposed_at: now,
                repeated: known.is_some(),
                marked: known.is_some_and(|known| known.marked),
                committed_at: None,
            };
            era.marking_down.insert(node, marking_down);
        }
    }

    /// Records that the command at log index `index` has marked `nodes` down.
    pub(crate) fn note_down(&mut self, nodes: &[RaftId], index: LogIndex) {
        let Some(era) = &mut self.era else { return };
        era.looked = None;
        for node in nodes {
            if let Some(marking_down) = era.marking_down.get_mut(node) {
                marking_down.committed_at = Some(index);
            }
        }
    }

    /// Allows leases for `nodes` again: Raft definitely did not commit the last proposal to mark
    /// them down. A node that an earlier proposal also named still gets no lease, because that
    /// proposal may still take effect.
    pub(crate) fn renew_again(&mut self, nodes: &[RaftId]) {
        let Some(era) = &mut self.era else { return };
        era.marking_down.retain(|node, marking_down| {
            marking_down.marked || marking_down.repeated || !nodes.contains(node)
        });
    }

    /// Returns the nodes whose `MarkDown` was proposed so long ago that the proposal may be lost.
    /// Propose it again, even if their heartbeats have resumed: until then, they get no lease.
    #[must_use]
    pub fn unmarked(&self, now: Instant) -> Vec<RaftId> {
        let Some(era) = &self.era else {
            return Vec::new();
        };
        let waiting = era
            .marking_down
            .iter()
            .filter(|(_, marking_down)| !marking_down.marked);
        let wait = self.timing.wait();
        let overdue = waiting.filter(|(_, marking_down)| marking_down.proposed_at + wait <= now);
        overdue.map(|(&node, _)| node).collect()
    }

    fn wait(&self) -> Duration {
        planted!(ForgetMargin => return self.timing.lease);
        self.timing.wait().max(self.agreed_wait)
    }

    fn predecessors_wait(&self) -> Duration {
        planted!(SkipLeaseWait => return Duration::ZERO);
        let inherits_none = self.era.as_ref().is_some_and(|era| era.inherits_none);
        if inherits_none {
            Duration::ZERO
        } else {
            self.wait()
        }
    }
}
