//! Decides which nodes are marked down or up, evicted, removed or activated.
//!
//! The detector says which nodes have missed their heartbeats. This module adds leases, limits and
//! health reports.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::replacement::replaced_by_new_nodes;
use super::{Coordinator, LeaderDecision};
use crate::collections::CollectTree as _;
use crate::command::Command;
use crate::detector::Liveness;
use crate::event::LeaveReason;
use crate::id::RaftId;
use crate::node::{Node, NodeStatus};
use crate::pause::Work;
use crate::planted;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};

/// How long the number of down nodes must stay within the limit before protected mode ends.
const CALM: Duration = Duration::from_secs(10);

impl Coordinator {
    pub(super) fn mark_down_and_up(
        &mut self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let verdicts = self.detector.poll(now);
        decision.next = verdicts.next;
        decision.next_leaders = self.better_leaders(state, &verdicts, now);
        if decision.next_leaders.is_empty() {
            let (successors, again) = self.handover_successors(state, now);
            decision.next_leaders = successors;
            decision.next = decision.next.min(again);
        }
        decision.seen_by_others = verdicts.seen_by_others;
        let stranded = verdicts.stranded.iter().map(|stranded| stranded.node);
        decision.seen_by_others.extend(stranded);
        decision.returning = verdicts.returning;
        // Repeat an earlier proposal to mark a node down until it is in the log. It may still take
        // effect, so the node gets no lease until then.
        let mut down = self.leases.unmarked(now);
        let mut dead = self.end_dead_leases(state, now);
        dead.retain(|node| !down.contains(node));
        down.extend(dead);
        for node in verdicts.down {
            let over_at = self.leases.over_at(node);
            if over_at > now {
                self.detector.withdraw(node);
                decision.next = decision.next.min(over_at);
            } else if !down.contains(&node) {
                down.push(node);
            }
        }
        let gone = self.self_reported_down(state).into_iter();
        for node in gone.chain(self.replaced(state)) {
            let over_at = self.leases.over_at(node);
            if over_at > now {
                decision.next = decision.next.min(over_at);
            } else if !down.contains(&node) {
                down.push(node);
            }
        }
        let unannounced = self.unannounced(state);
        if !down.is_empty()
            && let Some(me) =
                unannounced.filter(|&me| self.may_mark_down_predecessor(state, me, now))
            && !down.contains(&me)
        {
            down.push(me);
        }
        down.sort_unstable();
        decision.down_although_seen = verdicts.down_although_seen;
        decision
            .down_although_seen
            .retain(|node| down.contains(node));
        if !down.is_empty() {
            self.leases.stop_renewing(&down, now);
            let promotions = self.promotions(state, &down, now, wall);
            decision.commands.push(Command::MarkDown {
                nodes: down,
                promotions,
                at: wall,
            });
        }
        let mut up = verdicts.up;
        // Ignore heartbeats that a process sent before its goodbye or death and that arrive late.
        // If the leader's own process is not announced yet, the log needs its announcement first.
        up.retain(|&node| !state.has_said_goodbye(node) && Some(node) != unannounced);
        up.retain(|&node| !self.is_dead(state, node, now));
        if !up.is_empty() {
            decision.commands.push(Command::MarkUp {
                nodes: up,
                at: wall,
            });
        }
    }

    /// Returns the live nodes whose process was replaced, which means that a later process asks to
    /// be announced. The result is empty while another live node is silent and has no new process.
    /// It is also empty if only one node was replaced, because the log can accept its start
    /// directly.
    fn replaced(&self, state: &ClusterState) -> Vec<RaftId> {
        let me = self.detector.leading();
        let missing = state.nodes().filter(|node| {
            let heard = Some(node.raft_id) == me || self.applied.contains_key(&node.raft_id);
            node.status.is_live() && !heard
        });
        let is_back = |node: &Arc<Node>| {
            let process = self.returned.get(&node.raft_id);
            process.is_some_and(|&process| process > node.incarnation)
        };
        let replaced = missing.map(|node| is_back(node).then_some(node.raft_id));
        let replaced: Option<Vec<RaftId>> = replaced.collect();
        replaced.filter(|nodes| nodes.len() > 1).unwrap_or_default()
    }

    /// Returns this node if it leads and its current process is not in the log yet.
    pub(super) fn unannounced(&self, state: &ClusterState) -> Option<RaftId> {
        let me = self.detector.leading()?;
        let known = state.node(me)?.incarnation;
        if self.process.is_some_and(|process| process != known) {
            Some(me)
        } else {
            None
        }
    }

    /// Returns whether to mark down the previous process of this leader together with the silent
    /// nodes.
    ///
    /// That process is dead, so after a restart of all nodes its replicas are as good as the silent
    /// nodes' replicas. If it stayed up, it would be promoted, and the other replicas would count
    /// as behind before it is known whether its store is intact.
    fn may_mark_down_predecessor(&self, state: &ClusterState, me: RaftId, now: Instant) -> bool {
        state.is_live(me)
            && !state.was_never_active(me)
            && !self.has_heard_all_except(state, me, me)
            && self.leases.over_at(me) <= now
    }

    /// Enters protected mode when more nodes are down than configured. Leaves it at once when half
    /// of the limit or less is down, and after [`CALM`] when the number stays within the limit.
    pub(super) fn update_protected_mode(
        &mut self,
        state: &ClusterState,
        now: Instant,
        decision: &mut LeaderDecision,
    ) {
        let will_be_down = |node: RaftId| {
            let mut commands = decision.commands.iter();
            commands.any(|command| {
                matches!(command, Command::MarkDown { nodes, .. }
                if nodes.contains(&node))
            })
        };
        let down = state.nodes().filter(|node| {
            let is_down = node.status == NodeStatus::Down || will_be_down(node.raft_id);
            is_down && state.departure(node).is_awaited()
        });
        let down = down.count();
        if state.exceeds_max_down(down) {
            self.protected = true;
            self.calm_since = None;
        } else if !state.exceeds_max_down(down * 2) {
            self.protected = false;
            self.calm_since = None;
        } else if self.protected {
            let calm = *self.calm_since.get_or_insert(now) + CALM;
            if calm <= now {
                self.protected = false;
                self.calm_since = None;
            } else {
                decision.next = decision.next.min(calm);
            }
        }
    }

    /// Evicts nodes that stayed down longer than the repair delay. It evicts earlier if a new node
    /// can take their replicas, or if too few replicas remain and a spare node can take one.
    /// Protected mode spares the nodes that are expected back and have no new node as their
    /// successor.
    pub(super) fn evict(
        &self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        if state.is_paused(Work::Repair) {
            return;
        }
        let mut nodes = replaced_by_new_nodes(state);
        let mut urgent = None;
        for node in state.nodes() {
            let departure = state.departure(node);
            let is_spared = self.protected && departure.is_awaited();
            if departure.is_evicted() || is_spared || nodes.contains(&node.raft_id) {
                continue;
            }
            let Some(due) = self.repair_due(state, node, wall) else {
                continue;
            };
            // A node that shut down gracefully gets the full delay, even if few replicas remain.
            let urgent = urgent.get_or_insert_with(|| members_of_scarce(state));
            let scarce = !departure.is_graceful() && urgent.contains(&node.raft_id);
            if due > now && !scarce {
                decision.next = decision.next.min(due);
            } else if !is_needed_for_minimum(state, node, &nodes) {
                nodes.push(node.raft_id);
            }
        }
        if !nodes.is_empty() {
            decision.commands.push(Command::Evict { nodes, at: wall });
        }
    }

    /// Returns when the repair delay of `node` ends. `None` if it is up, or if its restart was
    /// announced: the state changes when the announced time is over.
    pub(super) fn repair_due(
        &self,
        state: &ClusterState,
        node: &Node,
        wall: UnixMillis,
    ) -> Option<Instant> {
        let &(since, _) = self.down_since.get(&node.raft_id)?;
        let expected = state.departure(node).awaited_until();
        let is_overdue = expected.is_none_or(|until| until <= wall);
        is_overdue.then(|| since + state.repair_delay(node))
    }

    /// Removes nodes that are leaving and hold no replicas. Requires another live node that sends
    /// heartbeats (or leads): the silent ones may be dead and not marked down yet.
    pub(super) fn remove_drained(
        &self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let leader = self.detector.leading();
        let is_there = |node: RaftId| {
            let heard = self.detector.liveness(node, now) == Some(Liveness::Up);
            leader == Some(node) || (heard && self.applied.contains_key(&node))
        };
        for node in state
            .nodes()
            .filter(|node| state.departure(node).is_leaving())
        {
            let node = node.raft_id;
            let mut others = state.nodes().filter(|other| other.raft_id != node);
            let stays = others.any(|other| other.status.is_live() && is_there(other.raft_id));
            if stays && !state.holds_anything(node) {
                decision.commands.push(Command::Remove {
                    node,
                    reason: LeaveReason::Drained,
                    force: false,
                    at: wall,
                    by: None,
                });
            }
        }
    }

    /// Removes nodes that never became active and stayed down longer than the repair delay. They
    /// hold nothing, and a process that starts later joins as a new node.
    pub(super) fn remove_never_active(
        &self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let delay = Duration::from_millis(state.config().repair_delay_ms);
        let down = self
            .down_since
            .iter()
            .map(|(&node, &(since, _))| (node, since));
        for (node, since) in down.filter(|&(node, _)| state.was_never_active(node)) {
            if now < since + delay {
                decision.next = decision.next.min(since + delay);
            } else if !state.holds_anything(node) {
                decision.commands.push(Command::Remove {
                    node,
                    reason: LeaveReason::Failed,
                    force: false,
                    at: wall,
                    by: None,
                });
            }
        }
    }

    /// Activates joining nodes that have applied the log up to their own admission.
    pub(super) fn activate_joined(
        &self,
        state: &ClusterState,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let mut nodes = Vec::new();
        for node in state
            .nodes()
            .filter(|node| node.status == NodeStatus::Joining)
        {
            let caught_up = if self.detector.leading() == Some(node.raft_id) {
                // This node was elected before it was activated. It sends no heartbeats to itself.
                Some(state.applied())
            } else {
                self.applied.get(&node.raft_id).copied()
            };
            if caught_up.is_some_and(|applied| applied.0 >= node.raft_id.0) {
                nodes.push(node.raft_id);
            }
        }
        let at = wall;
        if nodes.len() > 1 {
            decision.commands.push(Command::ActivateAll { nodes, at });
        } else {
            let each = nodes.into_iter().map(|node| Command::Activate { node, at });
            decision.commands.extend(each);
        }
    }
}

/// Returns the members of the unsettled partitions that have fewer usable in-sync replicas than
/// `min_in_sync`, but at least one, and for which another node could take a replica. A partition
/// with a member that is down is always unsettled.
fn members_of_scarce(state: &ClusterState) -> BTreeSet<RaftId> {
    let too_few = 1..state.config().min_in_sync as usize;
    if too_few.is_empty() {
        return BTreeSet::new();
    }
    let unsettled = state
        .partitions()
        .unsettled()
        .map(|(_, partition)| partition);
    let scarce = unsettled.filter(|partition| too_few.contains(&state.usable_replicas(partition)));
    scarce
        .filter(|partition| {
            planted!(EvictWithoutSpare => return true);
            state.has_spare_node(partition)
        })
        .flat_map(|partition| partition.members())
        .collect_tree()
}

/// Returns whether evicting `node` in addition to `evicted` would leave fewer nodes than
/// `min_in_sync`. The partitions would shrink to the remaining nodes, and acknowledge writes on
/// those alone. Only an operator may accept that, unless the node cannot return.
fn is_needed_for_minimum(state: &ClusterState, node: &Node, evicted: &[RaftId]) -> bool {
    planted!(EvictBelowMinimum => return false);
    let takers = state
        .nodes()
        .filter(|other| other.takes_data() && !evicted.contains(&other.raft_id));
    state.enforces_min_in_sync()
        && node.takes_data()
        && state.departure(node).may_return()
        && (2..=state.config().min_in_sync as usize).contains(&takers.count())
}
