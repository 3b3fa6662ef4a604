//! Decides which commands the leader proposes, from the replicated state, the heartbeats and the
//! time.
//!
//! Sans-IO: the `handle_*` methods take input, [`Coordinator::decide`] returns the commands to
//! propose. The coordinator proposes nothing itself and computes no placement: a [`PlanRequest`]
//! carries the input to the caller, which runs the strategy off the event loop.
//!
//! Invariant: every decision can be repeated. If a proposal is lost, a later call makes the same
//! decision. If a deposed leader made it, Raft rejects it.

mod deadlines;
mod deaths;
mod decision;
mod failover;
mod fitness;
mod full_disks;
pub(crate) mod heartbeat;
mod home_primaries;
mod kept_primaries;
mod members;
mod node_index;
mod paused_balance;
mod primary_zones;
mod replacement;
mod report;
mod request;
mod rescue;
mod start;
mod succession;
mod window;

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::command::Command;
use crate::config::ConfigError;
use crate::copying::{CopyReport, ProgressTracker};
use crate::detector::{Detector, DetectorConfig, Heard, Liveness};
use crate::health::HealthReport;
use crate::id::{Epoch, Incarnation, LogIndex, PartitionId, RaftId, StageId};
use crate::lease::{Farewell, LeadershipProof, LeaseTable};
use crate::node::{Node, NodeStatus};
use crate::partition::{Partition, Stage};
use crate::pause::Work;
use crate::placement::{MinimalMove, PlacementStrategy};
use crate::planted;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};
use deadlines::Deadlines;
use decision::BATCH;
use request::placement_node;
use rescue::Rescue;
use start::Agenda;
use window::Windows;

pub(crate) use deadlines::retry_delay;
pub use decision::LeaderDecision;
pub use failover::promotions_without;
pub(crate) use request::compute;
pub use request::{PlanRequest, fair_shares, plan_request};

/// How long a member without data may be down before it is removed, by default.
pub const FORGET_DELAY: Duration = Duration::from_hours(1);

/// How long the set of nodes must stay unchanged before a plan is computed, so that nodes that join
/// together are placed together.
const SETTLE: Duration = Duration::from_millis(100);

/// How long the first placement waits for nodes that are still joining. Nodes in the first
/// placement copy nothing, because the partitions are empty. A node that is placed later has to
/// copy data.
const GATHER: Duration = Duration::from_secs(2);

/// How long the first placement waits for nodes that have not appeared yet, if there are fewer
/// nodes than the replication factor. The wait is this long for each 1,024 partitions, which is a
/// fraction of the time that moving the partitions to those nodes would take.
const GATHER_UNKNOWN: Duration = Duration::from_millis(64);

/// The last health report of a node.
#[derive(Clone, Debug)]
struct Reported {
    incarnation: Incarnation,
    /// The number of the heartbeat within its process.
    number: u64,
    report: HealthReport,
    /// When the node last reported that its own event loops were lagging.
    late_at: Option<Instant>,
}

/// Decides what the leader proposes.
#[derive(Debug)]
pub struct Coordinator {
    detector: Detector,
    /// The log index that each node has applied, from its last heartbeat.
    applied: BTreeMap<RaftId, LogIndex>,
    /// For each down node: when this leader first saw its current outage, and when that outage
    /// began according to the log.
    down_since: BTreeMap<RaftId, (Instant, UnixMillis)>,
    /// The epoch at which the tracked nodes were last updated.
    tracked: Option<Epoch>,
    /// The plan basis last seen, and when it was first seen.
    basis: Option<(u64, Instant)>,
    /// The first placement waits without limit until this many nodes are active.
    expected: usize,
    /// The first placement waits up to [`GATHER`] until this many nodes are active.
    hoped: usize,
    /// When the first placement began to wait for joining nodes.
    first_waited_at: Option<Instant>,
    protected: bool,
    /// In protected mode: when the number of down nodes fell to the limit or below.
    calm_since: Option<Instant>,
    /// In protected mode: the earliest time for another plan.
    next_rescue: Instant,
    /// Chooses the new primaries when nodes are marked down.
    strategy: Arc<dyn PlacementStrategy>,
    agenda: Agenda,
    windows: Windows,
    deadlines: Deadlines,
    /// The last health report of each node.
    reports: BTreeMap<RaftId, Reported>,
    leases: LeaseTable,
    /// The new process of each node that asked to be announced in the log.
    returned: BTreeMap<RaftId, Incarnation>,
    /// The process of each node that is proven dead, and when that was noticed. Outlives a
    /// leadership.
    deaths: BTreeMap<RaftId, (Incarnation, Instant)>,
    /// Progress of the copies, as last reported.
    copies: Arc<ProgressTracker>,
    /// When this process last requested a transfer of leadership because other members hear nodes
    /// that it does not.
    silence_handover_at: Option<Instant>,
    /// The silent nodes for which this process has requested that transfer. An entry stays until
    /// the node is heard again.
    attempts: BTreeMap<RaftId, decision::Attempt>,
    /// When this process last requested a transfer of leadership because its node stops or hands
    /// its roles over.
    role_handover_at: Option<Instant>,
    /// The deadline until which that transfer of leadership waits for the new primaries to get
    /// ownership tokens.
    tokens_due: Option<Instant>,
    /// The nodes that can take over Raft leadership, `None` while unknown.
    successors: Option<Vec<RaftId>>,
    /// The process that this coordinator runs in, if the caller set it.
    process: Option<Incarnation>,
    /// How long a member without data may be down before it is removed.
    forget_delay: Duration,
    /// Whether the members vote, as they do on Raft.
    pub(crate) has_voters: bool,
}

impl Coordinator {
    /// Returns a coordinator for a process that is not the leader.
    ///
    /// # Errors
    /// [`ConfigError`] from [`DetectorConfig::validate`].
    pub fn new(config: DetectorConfig) -> Result<Self, ConfigError> {
        Ok(Self {
            detector: Detector::new(config)?,
            applied: BTreeMap::new(),
            down_since: BTreeMap::new(),
            tracked: None,
            basis: None,
            expected: 1,
            hoped: 1,
            first_waited_at: None,
            protected: false,
            calm_since: None,
            next_rescue: Instant::ZERO,
            strategy: Arc::new(MinimalMove::default()),
            agenda: Agenda::default(),
            windows: Windows::default(),
            deadlines: Deadlines::default(),
            reports: BTreeMap::new(),
            leases: LeaseTable::new(config.lease_timing()),
            returned: BTreeMap::new(),
            deaths: BTreeMap::new(),
            copies: Arc::default(),
            silence_handover_at: None,
            attempts: BTreeMap::new(),
            role_handover_at: None,
            tokens_due: None,
            successors: None,
            process: None,
            forget_delay: FORGET_DELAY,
            has_voters: true,
        })
    }

    /// Lets `strategy` choose the new primaries when nodes are marked down. Default
    /// [`MinimalMove`].
    ///
    /// [`Self::decide`] calls [`PlacementStrategy::failover`], so it must be quick.
    #[must_use]
    pub fn with_strategy(mut self, strategy: Arc<dyn PlacementStrategy>) -> Self {
        self.strategy = strategy;
        self
    }

    /// Sets the incarnation of the node that this coordinator runs in. A leader whose incarnation
    /// is not in the replicated state yet marks its own previous process down together with other
    /// unreachable nodes.
    #[must_use]
    pub const fn with_process(mut self, process: Incarnation) -> Self {
        self.process = Some(process);
        self
    }

    /// Sets how long a member without data may be down before it is removed. Default
    /// [`FORGET_DELAY`].
    #[must_use]
    pub const fn with_forget_delay(mut self, delay: Duration) -> Self {
        self.forget_delay = delay;
        self
    }

    /// Delays the first placement until `nodes` nodes are active. Default 1.
    pub const fn expect(&mut self, nodes: usize) {
        self.expected = nodes;
    }

    /// Delays the first placement by up to 2 s until `nodes` nodes are active: the number of nodes
    /// that this process expects to join soon. Default 1.
    pub const fn expect_soon(&mut self, nodes: usize) {
        self.hoped = nodes;
    }

    /// Records that this process is the leader of `term` as node `me`, or with `None` that it is
    /// not the leader. A new term is a new leadership and clears the state of the old one, even if
    /// the process saw no other leader.
    pub fn handle_leadership(&mut self, me: Option<RaftId>, term: u64, now: Instant) {
        match me {
            Some(me) if !self.detector.is_leading() || self.leases.term() != Some(term) => {
                self.detector.lead(me, now);
                self.leases.lead(term, now);
                self.applied.clear();
                self.down_since.clear();
                self.deadlines.clear();
                self.windows = Windows::default();
                self.first_waited_at = None;
                self.reports.clear();
                self.returned.clear();
                self.copies = Arc::default();
                self.tracked = None;
                self.basis = None;
                self.protected = false;
                self.calm_since = None;
            }
            Some(_) => {}
            None => {
                self.detector.follow();
                self.leases.follow();
            }
        }
    }

    /// Handles the latest proof of leadership, looked up at `now`. Call it before each decision and
    /// with each lease request: missed heartbeats count only while a quorum confirms the leader.
    pub fn handle_proof(&mut self, proof: LeadershipProof, now: Instant) {
        self.leases.handle_proof(proof);
        if self.leases.term() == Some(proof.term) {
            self.detector.confirm(proof.begun_at, now);
        }
    }

    /// Records that Raft definitely did not commit the last proposal to mark `nodes` down. Those
    /// that send heartbeats again stay up and get leases.
    pub fn handle_refusal(&mut self, nodes: &[RaftId]) {
        self.leases.renew_again(nodes);
        for node in nodes {
            self.detector.withdraw(*node);
        }
    }

    /// Sets the nodes that can take over Raft leadership, from
    /// [`ControlPlane::successors`](crate::control::ControlPlane::successors).
    pub(crate) fn handle_successors(&mut self, successors: Option<Vec<RaftId>>) {
        self.successors = successors;
    }

    /// Records a heartbeat of `node`, which has applied the Raft log up to `applied`.
    pub fn handle_heartbeat(
        &mut self,
        node: RaftId,
        incarnation: Incarnation,
        applied: LogIndex,
        now: Instant,
    ) -> Heard {
        let heard = self.detector.handle_heartbeat(node, incarnation, now);
        if heard == Heard::Counted {
            self.applied.insert(node, applied);
        }
        heard
    }

    /// Records that a new `process` of `node` has requested its announcement, together with the
    /// `farewell` of the previous process. `state` is the state that this node has applied.
    ///
    /// After a restart of all nodes, the state cannot accept the start of one node while the others
    /// still count as live. The coordinator then marks all of them down together, without waiting
    /// for the heartbeat timeout. Returns whether this process was unknown before.
    pub(crate) fn handle_new_process(
        &mut self,
        node: RaftId,
        process: Incarnation,
        farewell: Option<Farewell>,
        state: &ClusterState,
        now: Instant,
    ) -> bool {
        if !self.detector.is_leading() {
            return false;
        }
        if let Some(farewell) = farewell {
            self.leases.handle_farewell(node, farewell, state, now);
        }
        self.returned.insert(node, process) != Some(process)
    }

    /// Records a progress report of a copying node. The next decision drops reports about transfers
    /// that the cluster does not wait for.
    pub(crate) fn handle_copy(&mut self, report: CopyReport, now: Instant, wall: UnixMillis) {
        let partition = report.partition;
        let stage = report.stage;
        if Arc::make_mut(&mut self.copies).heed(report, wall) {
            self.deadlines.advanced(partition, stage, now);
        }
    }

    /// Returns the progress of all transfers, as reported to this leader.
    #[must_use]
    pub const fn copies(&self) -> &Arc<ProgressTracker> {
        &self.copies
    }

    /// Records a sighting: node `by` probed node `of` at `age` before `now`, by its own clock, and
    /// the process `incarnation` responded. Call it only after an accepted heartbeat of `by`.
    pub(crate) fn handle_sighting(
        &mut self,
        by: RaftId,
        of: RaftId,
        incarnation: Incarnation,
        age: Duration,
        now: Instant,
    ) -> Heard {
        self.detector.handle_sighting(by, of, incarnation, age, now)
    }

    /// Returns the lease table, which handles lease requests and issues grants.
    pub const fn leases(&mut self) -> &mut LeaseTable {
        &mut self.leases
    }

    /// Returns whether protected mode is on: too many nodes are down, so only partitions below
    /// `min_in_sync` get new replicas. `None` unless this process is the leader.
    #[must_use]
    pub const fn protected(&self) -> Option<bool> {
        if self.detector.is_leading() {
            Some(self.protected)
        } else {
            None
        }
    }

    /// Returns the liveness of `node`, `None` when the node is not tracked.
    #[must_use]
    pub fn liveness(&self, node: RaftId, now: Instant) -> Option<Liveness> {
        self.detector.liveness(node, now)
    }

    /// Returns whether `node` has sent a heartbeat in this leadership.
    pub(crate) fn has_heard(&self, node: RaftId) -> bool {
        self.applied.contains_key(&node)
    }

    /// Returns whether every live node except `node` and the leader `me` has sent a heartbeat in
    /// this leadership. Before that the start of `node` must not be committed: it could promote
    /// nodes that are dead and not marked down yet.
    #[must_use]
    pub(crate) fn has_heard_all_except(
        &self,
        state: &ClusterState,
        node: RaftId,
        me: RaftId,
    ) -> bool {
        let mut live = state.nodes().filter(|other| other.status.is_live());
        live.all(|other| {
            other.raft_id == node || other.raft_id == me || self.has_heard(other.raft_id)
        })
    }

    /// Returns what the leader has to propose on `state`.
    pub fn decide(
        &mut self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
    ) -> LeaderDecision {
        let mut decision = LeaderDecision {
            commands: Vec::new(),
            plan: None,
            next: Instant::FAR_FUTURE,
            protected: false,
            seen_by_others: Vec::new(),
            down_although_seen: Vec::new(),
            returning: Vec::new(),
            next_leaders: Vec::new(),
        };
        self.track(state, now);
        self.leases.observe(state, now);
        if !self.detector.is_leading() || state.cluster().is_none() {
            return decision;
        }
        self.propose_health(state, wall, &mut decision);
        expire(state, now, wall, &mut decision);
        self.mark_down_and_up(state, now, wall, &mut decision);
        self.update_protected_mode(state, now, &mut decision);
        self.evict(state, now, wall, &mut decision);
        self.activate_joined(state, wall, &mut decision);
        self.remove_drained(state, now, wall, &mut decision);
        self.remove_never_active(state, now, wall, &mut decision);
        self.forget_dead(state, now, wall, &mut decision);
        revert(state, wall, &mut decision);
        self.deadlines.decide(state, now, wall, &mut decision);
        self.windows.observe(state, now);
        let rescue = self.rescue(state, now, wall, &mut decision);
        let no_changes = decision.commands.is_empty();
        switch(state, wall, &mut decision);
        if no_changes {
            // Moves start only when no other change is pending: the change may lead to another
            // plan.
            self.start(state, &rescue, now, wall, &mut decision);
        }
        if decision.commands.is_empty() {
            // The log accepts a plan only on an unchanged epoch, so the plan waits for the other
            // commands.
            self.plan(state, now, wall, &mut decision);
            self.plan_rescue(&rescue, state, now, wall, &mut decision);
        }
        self.deadlines
            .condense_events(state, now, wall, &mut decision);
        decision.protected = self.protected;
        decision
    }

    /// Returns the command that records this leader in the replicated state, until it is applied.
    /// The leader proposes nothing else before that.
    #[must_use]
    pub(crate) fn unnamed(&self, state: &ClusterState, at: UnixMillis) -> Option<Command> {
        let node = self.detector.leading()?;
        let term = self.leases.term()?;
        let lead = Command::Lead { node, term, at };
        if term > state.term() && state.node(node).is_some() {
            Some(lead)
        } else {
            None
        }
    }

    fn track(&mut self, state: &ClusterState, now: Instant) {
        if !self.copies.is_empty() {
            Arc::make_mut(&mut self.copies).retain_awaited(state);
        }
        if self.tracked.replace(state.epoch()) == Some(state.epoch()) {
            // Nodes change only with the epoch.
            return;
        }
        self.detector.retain(|node| state.node(node).is_some());
        self.applied.retain(|&node, _| state.node(node).is_some());
        self.reports.retain(|&node, _| state.node(node).is_some());
        self.down_since
            .retain(|&node, _| !state.is_live(node) && state.node(node).is_some());
        for node in state.nodes() {
            let down = node.status == NodeStatus::Down;
            let was_up = self.detector.liveness(node.raft_id, now) != Some(Liveness::Down);
            self.detector.track(node.raft_id, down, now);
            if down && was_up && state.departure(node).is_graceful() {
                self.detector.remove_strike(node.raft_id);
            }
            if down {
                // A different `status_since` means a new outage: this leader may have skipped the
                // states in which the node was up in between.
                let outage = (now, node.status_since);
                let known = self.down_since.entry(node.raft_id).or_insert(outage);
                if known.1 != node.status_since {
                    *known = outage;
                }
            }
        }
    }

    /// Starts moves of the active plan, unless a new plan is needed, because the new plan may
    /// contain different moves.
    fn start(
        &mut self,
        state: &ClusterState,
        rescue: &Rescue,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let Some(plan) = state.shared_plan() else {
            return;
        };
        planted!(SickNodeStopsMoves
            if state.nodes().any(|node| state.unhealthy_report(node.raft_id).is_some()) => return);
        let is_current = state.plan_basis() == state.planned_basis();
        if !is_current && rescue.is_empty() {
            return;
        }
        if let Some(at) = self.deadlines.next_retry(now) {
            decision.next = decision.next.min(at);
        }
        let deadlines = &self.deadlines;
        let may_start = |id| {
            deadlines.may_start(id, now)
                && (is_current || rescue.covers(id))
                && !start::drops_needed_replica(state, id, wall)
                && !state.is_move_halted(id, wall)
        };
        let may_copy = |id| !self.protected || rescue.covers(id);
        let moves = self
            .agenda
            .due(state, plan, &self.windows, may_copy, may_start);
        if !moves.is_empty() {
            decision.commands.push(Command::StartMoves {
                plan: plan.accepted().id,
                moves,
                at: wall,
            });
        }
    }

    fn plan(
        &mut self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let basis = state.plan_basis();
        let first = state.planned_basis() == 0 && !state.is_placed();
        let due = if basis == state.planned_basis() {
            self.basis = None;
            let full_share_at = state.full_share_at();
            if let Some(at) = full_share_at.filter(|&at| at > wall) {
                decision.next = decision.next.min(now + at.saturating_since(wall));
            }
            let stale = state.primaries_outdated() || full_share_at.is_some_and(|at| at <= wall);
            stale && may_plan_roles(state)
        } else if !state.wants_plan() {
            self.basis = None;
            return;
        } else {
            let since = match self.basis {
                Some((seen, since)) if seen == basis => since,
                _ => now,
            };
            self.basis = Some((basis, since));
            let settled = since + SETTLE;
            if first && activated(state) < self.expected {
                return;
            }
            if first && let Some(until) = self.first_placement_waits_until(state, now) {
                decision.next = decision.next.min(until);
                return;
            }
            if !first && now < settled {
                decision.next = decision.next.min(settled);
            }
            first || now >= settled
        };
        if due && !self.protected {
            decision.plan = plan_request(state, basis, wall);
        }
    }

    /// Returns when the first placement stops waiting for joining nodes, `None` if it need not
    /// wait.
    fn first_placement_waits_until(
        &mut self,
        state: &ClusterState,
        now: Instant,
    ) -> Option<Instant> {
        let since = *self.first_waited_at.get_or_insert(now);
        let config = state.config();
        let activated = activated(state);
        let joins = state.nodes().any(|node| node.status == NodeStatus::Joining);
        let wait = if joins || activated < self.hoped {
            GATHER
        } else if self.expected <= 1 && activated < config.replication_factor as usize {
            GATHER.min(GATHER_UNKNOWN * (config.partition_count / 1_024))
        } else {
            Duration::ZERO
        };
        Some(since + wait).filter(|&until| now < until)
    }
}

/// Returns how many nodes have ever become active. Drained, down and removed nodes count too: the
/// first placement does not wait for replacements.
fn activated(state: &ClusterState) -> usize {
    let members = state.nodes().map(|node| node.raft_id);
    let here = members.filter(|&node| !state.was_never_active(node));
    here.count() + state.departed().len()
}

/// Returns whether the leader may reassign the primaries now.
pub(crate) fn may_plan_roles(state: &ClusterState) -> bool {
    let nodes = || state.nodes().map(|node| node.raft_id);
    // While a node hands its roles over and no node is eligible as primary, the current primaries
    // stay.
    let must_stay = state.is_any_handing_over() && !nodes().any(|node| state.may_be_primary(node));
    !state.is_paused(Work::Balance) && !must_stay && state.plan_id().is_none() && is_steady(state)
}

/// Returns whether a new assignment of the primaries can be carried out, and will last: every
/// partition has a primary that keeps its role, and every node that a plan could choose is up and
/// has caught up. An unhealthy node does not delay the assignment for the other nodes.
fn is_steady(state: &ClusterState) -> bool {
    if state.handovers().len() > 0 {
        return false;
    }
    let at = state.planned_at();
    let best_rank = state.best_zone_rank(at);
    let is_settled = |node: &Arc<Node>| {
        let departure = state.departure(node);
        if node.status == NodeStatus::Down {
            // The primaries of a better zone do not wait for this node to return.
            departure.is_evicted() || state.zone_rank(node.raft_id, at) > best_rank
        } else {
            !departure.is_imminent()
        }
    };
    // If no node is eligible as primary, a plan chooses among all nodes.
    let has_eligible = state.nodes().any(|node| state.may_be_primary(node.raft_id));
    let may_be_chosen = |node: RaftId| !has_eligible || state.may_be_primary(node);
    state.nodes().all(is_settled)
        && state.partitions().unsettled().all(|(_, partition)| {
            let mut behind = partition.behind.iter();
            partition.primary.is_some() && !behind.any(|behind| may_be_chosen(behind.node))
        })
}

/// Proposes to end handover and restart intents that have expired.
fn expire(state: &ClusterState, now: Instant, wall: UnixMillis, decision: &mut LeaderDecision) {
    let until = state.intents().filter_map(|(_, intended)| intended.until);
    let Some(first) = until.min() else { return };
    if first <= wall {
        decision.commands.push(Command::ExpireIntents { at: wall });
    } else {
        decision.next = decision.next.min(now + first.saturating_since(wall));
    }
}

/// Cancels moves to nodes that are not live.
fn revert(state: &ClusterState, wall: UnixMillis, decision: &mut LeaderDecision) {
    planted!(NeverRevert => return);
    let stages = migrating(state, |_, partition| {
        partition
            .joining()
            .iter()
            .any(|joining| !state.is_live(joining.node))
    });
    if !stages.is_empty() {
        decision.commands.push(Command::Revert {
            stages,
            at: wall,
            by: None,
        });
    }
}

/// Switches moves whose copies are complete, unless the switch would reduce the number of live
/// replicas.
fn switch(state: &ClusterState, wall: UnixMillis, decision: &mut LeaderDecision) {
    let stages = migrating(state, |id, _| state.can_switch(id));
    if !stages.is_empty() {
        decision.commands.push(Command::Switch { stages, at: wall });
    }
}

fn migrating(
    state: &ClusterState,
    test: impl Fn(PartitionId, &Partition) -> bool,
) -> Vec<(PartitionId, StageId)> {
    let open = state
        .partitions()
        .moving()
        .filter_map(|(id, partition)| match &partition.stage {
            Stage::Syncing(migration) if test(id, partition) => Some((id, migration.id)),
            Stage::Syncing(_) | Stage::Stable | Stage::Cleanup { .. } => None,
        });
    open.take(BATCH).collect()
}
