//! Chooses the moves of the active plan that start now: the most urgent first, within the limits.
//!
//! [`plan_steps`] gives the order. A partition moves as a whole, so its most urgent step decides
//! its place. While nodes leave under a deadline, the partitions with the fewest replicas that stay
//! come first. The limits count concurrent transfers: in the whole cluster, into one node, and out
//! of one node. Each limit is the lower of the operator's limit and the current adaptive window
//! (`window`).
//!
//! Invariant: a move that waits for a busy node does not block the moves after it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::decision::BATCH;
use super::node_index::NodeIndex;
use super::request::placement_node;
use super::window::Windows;
use crate::alarm::AlarmKind;
use crate::collections::SharedSort as _;
use crate::command::MoveStart;
use crate::id::{PartitionId, PlanId, RaftId};
use crate::node::Node;
use crate::partition::Partition;
use crate::placement::{PlacementInput, Rows, plan_steps};
use crate::planted;
use crate::state::{ClusterState, Plan};
use crate::time::UnixMillis;

/// The time after its start within which a primary that waits for a replica raises its alarm.
const ALARM_DUE: Duration = Duration::from_secs(10);

/// The moves of one plan in the order in which they should begin.
#[derive(Debug, Default)]
pub(super) struct Agenda {
    /// The plan and the digest of the nodes for which the order was made.
    made_for: Option<(PlanId, u64)>,
    /// The partitions, each with whether its move needed a transfer at that time.
    order: Vec<(PartitionId, bool)>,
}

impl Agenda {
    /// Returns the moves of `plan` to start now. Skips partitions for which `may_start` returns
    /// `false`, and moves that copy data unless `may_copy` returns `true`.
    pub(super) fn due(
        &mut self,
        state: &ClusterState,
        plan: &Plan,
        windows: &Windows,
        may_copy: impl Fn(PartitionId) -> bool,
        may_start: impl Fn(PartitionId) -> bool,
    ) -> Vec<MoveStart> {
        let current = Some((plan.accepted().id, nodes_digest(state)));
        if self.made_for != current {
            let transfers = |id: PartitionId| {
                let rows = plan.targets().get(&id).zip(state.partition(id));
                rows.is_some_and(|(row, partition)| {
                    row.iter().any(|&node| !partition.is_member(node))
                })
            };
            let order = order(state, plan).into_iter();
            self.order = order.map(|id| (id, transfers(id))).collect();
            self.made_for = current;
        }
        // Computed only when a move can start, which is rare.
        let mut load: Option<Load<'_>> = None;
        let mut moves = Vec::new();
        let held = state.paused_partitions();
        planted!(IgnorePause => let held = Vec::new());
        let held = |id: PartitionId| held.binary_search_by_key(&id, |&(held, _)| held).is_ok();
        self.order.retain(|&(id, transfers)| {
            let is_full = load.as_ref().is_some_and(Load::is_full);
            if moves.len() == BATCH || (transfers && is_full) {
                return true;
            }
            let (Some(row), Some(partition)) = (plan.targets().get(&id), state.partition(id))
            else {
                // The state drops targets that are reached; they never come back in the same plan.
                return false;
            };
            if held(id) || !may_start(id) || !state.can_start_move(id, row) {
                return true;
            }
            let newcomers = row
                .iter()
                .copied()
                .filter(|&node| !partition.is_member(node));
            let newcomers: Vec<RaftId> = newcomers.collect();
            if newcomers.is_empty() || may_copy(id) {
                let load = load.get_or_insert_with(|| Load::new(state, windows));
                let sources = load.take_on(state, partition, row, &newcomers);
                moves.extend(sources.map(|sources| MoveStart {
                    partition: id,
                    sources,
                }));
            }
            true
        });
        moves
    }
}

/// Returns whether the move of `id` would drop a replica that the primary may still need. After a
/// crash, the primary compares its log with the log of another replica that has all writes. A
/// replica that has caught up with the primary shows that this comparison is done.
pub(super) fn drops_needed_replica(
    state: &ClusterState,
    id: PartitionId,
    wall: UnixMillis,
) -> bool {
    let Some((row, partition)) = state.target(id).zip(state.partition(id)) else {
        return false;
    };
    let Some(primary) = partition.primary.and_then(|primary| state.node(primary)) else {
        return false;
    };
    let only_drops = row.len() < partition.members().count()
        && row.iter().all(|node| partition.is_member(*node));
    if !state.enforces_min_in_sync() || !only_drops || partition.in_sync().count() > 1 {
        return false;
    }
    let mut alarms = state.current_alarms(primary.raft_id).iter();
    row.iter()
        .any(|node| partition.is_behind(*node) && state.is_live(*node))
        || alarms.any(|alarm| alarm.kind == AlarmKind::AwaitsReplica)
        || (wall < primary.status_since + ALARM_DUE && primary.status_since < wall + ALARM_DUE)
}

/// The transfers in progress, including those that this call starts.
struct Load<'a> {
    windows: &'a Windows,
    moves: usize,
    moves_max: usize,
    received: BTreeMap<RaftId, u32>,
    served: BTreeMap<RaftId, u32>,
    per_node: u32,
}

impl<'a> Load<'a> {
    fn new(state: &ClusterState, windows: &'a Windows) -> Self {
        let config = state.config();
        let mut load = Self {
            windows,
            moves: state.moves_in_flight(),
            moves_max: config.moves_in_flight.min(windows.cluster()) as usize,
            received: BTreeMap::new(),
            served: BTreeMap::new(),
            per_node: config.moves_per_node,
        };
        for (_, partition) in state.partitions().moving() {
            // Joining nodes that are in sync do not copy.
            for joining in partition.joining().iter().filter(|joining| !joining.synced) {
                let mut sources = partition.sources(joining.node).into_iter();
                if let Some(source) = sources.find(|&source| state.is_live(source)) {
                    *load.served.entry(source).or_default() += 1;
                }
                *load.received.entry(joining.node).or_default() += 1;
            }
        }
        load
    }

    /// Returns whether the cluster has no room for another transfer.
    const fn is_full(&self) -> bool {
        self.moves >= self.moves_max
    }

    /// Returns how many transfers `node` may receive at once. It may serve the same number as a
    /// source.
    fn limit(&self, node: RaftId) -> u32 {
        self.per_node.min(self.windows.node(node))
    }

    /// Adds the transfers to the nodes `newcomers`, and returns the source for each of them.
    /// Returns `None` when a limit is reached.
    fn take_on(
        &mut self,
        state: &ClusterState,
        partition: &Partition,
        row: &[RaftId],
        newcomers: &[RaftId],
    ) -> Option<Vec<RaftId>> {
        if newcomers.is_empty() {
            return Some(Vec::new());
        }
        let busy = |counts: &BTreeMap<RaftId, u32>, node| counts.get(&node).copied().unwrap_or(0);
        let room = |&node: &RaftId| busy(&self.received, node) < self.limit(node);
        if self.is_full() || !newcomers.iter().all(room) {
            return None;
        }
        let mut holders: Vec<RaftId> = partition.in_sync().collect();
        holders.retain(|&node| state.is_live(node));
        // Prefer holders that the move removes, then replicas; the primary has the most other work.
        let rank = |&node: &RaftId| (row.contains(&node), partition.primary == Some(node));
        holders.order_by_key(rank);
        let mut sources: Vec<RaftId> = Vec::new();
        for _ in newcomers {
            let free = |node: &&RaftId| {
                let more = sources.iter().filter(|&source| source == *node).count();
                (busy(&self.served, **node) as usize) + more < self.limit(**node) as usize
            };
            // A source that serves nothing else may exceed its limit. Otherwise a move from few
            // holders to many new nodes could never start.
            let idle = |node: &&RaftId| busy(&self.served, **node) == 0;
            let found = holders.iter().find(free);
            let source = *found.or_else(|| holders.iter().find(idle))?;
            sources.push(source);
        }
        for (&node, &source) in newcomers.iter().zip(&sources) {
            *self.received.entry(node).or_default() += 1;
            *self.served.entry(source).or_default() += 1;
        }
        self.moves += 1;
        Some(sources)
    }
}

/// Returns a digest of the status and zone of all nodes, which decide how urgent a move is.
fn nodes_digest(state: &ClusterState) -> u64 {
    let mut text: Vec<u8> = Vec::new();
    for node in state.nodes() {
        text.extend(node.raft_id.0.to_be_bytes());
        text.push(u8::from(node.status.is_live()) | u8::from(node.takes_data()) << 1);
        text.push(u8::from(state.departure(node).has_deadline()));
        text.extend(node.zone.as_bytes());
        text.push(0);
    }
    xxhash_rust::xxh3::xxh3_64(&text)
}

/// Returns the partitions of `plan`, most urgent first.
fn order(state: &ClusterState, plan: &Plan) -> Vec<PartitionId> {
    let node_index = NodeIndex::of(state);
    let mut current = Rows::new();
    let mut target = Rows::new();
    let mut home = Rows::new();
    for (id, partition) in state.partitions_by_id() {
        node_index.push_members(&mut current, partition, |_| true);
        match plan.targets().get(&id) {
            Some(row) => node_index.push(&mut target, row.iter().copied()),
            None => target.push(current.row(id.index())),
        }
    }
    for row in state.home() {
        node_index.push(&mut home, row);
    }
    let live: Vec<bool> = state.nodes().map(|node| node.status.is_live()).collect();
    let config = state.config();
    let placed = state.nodes().map(|node| placement_node(node)).collect();
    let input = PlacementInput::new(config.partition_count, config.replication_factor, placed)
        .with_current(current)
        .with_home(home);
    let steps = plan_steps(&input, &target, &live, config.moves_per_node);
    let mut seen = BTreeSet::new();
    let mut order: Vec<PartitionId> = Vec::new();
    for step in steps {
        let id = PartitionId(step.partition);
        if plan.targets().get(&id).is_some() && seen.insert(id) {
            order.push(id);
        }
    }
    // A row that changes only the order of its nodes has no step and copies nothing.
    let all = plan.targets().iter().map(|(&id, _)| id);
    order.extend(all.filter(|id| !seen.contains(id)));
    let has_deadline = |node: &Node| state.departure(node).has_deadline();
    if state.nodes().any(|node| has_deadline(node)) {
        let stays = |node: &RaftId| {
            let node = state.node(*node);
            node.is_some_and(|node| node.status.is_live() && !has_deadline(node))
        };
        order.order_by_key(|id| {
            let partition = state.partition(*id);
            partition.map(|partition| partition.in_sync().filter(stays).count())
        });
    }
    order
}
