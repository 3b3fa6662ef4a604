//! Checks the decisions of each leader against the heartbeats that it has received.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::member::message::Heartbeat;
use clusterkit_core::node::{Drain, Node, NodeStatus};
use clusterkit_core::partition::{Joining, Partition, Stage};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::Instant;
use clusterkit_sim::Checker;
use clusterkit_sim::internal::Cause;

use super::violation::{Broken, Check, ensure};
use crate::core_level::node::parts::Seen;
use crate::core_level::world::World;
use crate::core_level::world::agenda::Slot;

/// Number of heartbeats whose times are kept for each node. A few can arrive between a decision and
/// its proposal.
const TIMES_KEPT: usize = 8;

impl World {
    /// Records a heartbeat that the leader `slot` has counted.
    pub(crate) fn note_heartbeat(&mut self, slot: Slot, report: &Heartbeat) {
        let now = self.now;
        let sightings = report.sightings.iter().filter_map(|seen| {
            let process = self.runs_as(seen.node)?;
            let is_present = self.process(process.0).disk.incarnation == seen.incarnation;
            is_present.then_some((seen.node, seen.age, process))
        });
        let sightings: Vec<_> = sightings.collect();
        let is_straggler = self.is_straggler(report.applied);
        let process = self.process_mut(slot);
        let told_at = process.clock.monotonic(now);
        let leader_history = &mut process.leader_history;
        if report.health.health == clusterkit_core::health::Health::Down || is_straggler {
            // The leader does not count such a node as heard, and grants it no lease.
            leader_history.heard.remove(&report.node);
            leader_history.gone.insert(report.node, told_at);
            return;
        }
        let heard = leader_history.heard.entry(report.node).or_default();
        heard.push_back(told_at);
        if heard.len() > TIMES_KEPT {
            heard.pop_front();
        }
        for (of, age, process) in sightings {
            let seen = Seen {
                age,
                process,
                told_at,
            };
            leader_history.seen.insert((report.node, of), seen);
        }
    }

    /// Checks a command that the leader `slot` proposes. Returns the nodes that it marks down for
    /// the first time.
    pub(crate) fn check_decision(
        &mut self,
        slot: Slot,
        command: &Command,
    ) -> Result<Vec<RaftId>, Broken> {
        self.check_named(slot, command)?;
        match command {
            Command::MarkDown { nodes, .. } => return self.check_marked_down(slot, nodes),
            Command::Evict { nodes, .. } => {
                let view = self
                    .process(slot)
                    .member
                    .as_ref()
                    .map(|member| member.decided_on());
                let Some(view) = view else {
                    return Ok(Vec::new());
                };
                let is_new = |node: &Node| is_new(view, node);
                self.check_waited_for(view, nodes, is_new)?;
                self.check_early_eviction(view, nodes)?;
                if !need_no_delay(view, nodes, is_new) {
                    let all = self.log.state.partitions_by_id().map(|(id, _)| id);
                    self.check_protected(slot, "an eviction", all)?;
                }
            }
            Command::StartMoves { moves, .. } => {
                let copying = moves.iter().filter(|start| !start.sources.is_empty());
                self.check_protected(slot, "copying", copying.map(|start| start.partition))?;
            }
            Command::Revert { stages, .. } => {
                self.process_mut(slot)
                    .leader_history
                    .reverted
                    .extend(stages);
            }
            _ => {}
        }
        Ok(Vec::new())
    }

    /// Checks that each of the `evicted` nodes that shut down gracefully has had its repair delay,
    /// or needs none.
    pub(super) fn check_waited_for(
        &self,
        state: &ClusterState,
        evicted: &[RaftId],
        is_new: impl Fn(&Node) -> bool,
    ) -> Check {
        if !self.trusts_clocks {
            Checker::StoppedNodesAreWaitedFor.skip(Cause::Drift);
            return Ok(());
        }
        // The clock of the leader may be fast.
        let delay = Duration::from_millis(state.config().repair_delay_ms) * 4 / 5;
        let is_early = |node: &RaftId| {
            self.oracle
                .stopped
                .get(node)
                .is_some_and(|&at| self.now < at + delay)
        };
        let early = Vec::from_iter(evicted.iter().copied().filter(is_early));
        ensure(
            need_no_delay(state, &early, is_new),
            Checker::StoppedNodesAreWaitedFor,
            || format!("{early:?} are evicted within {delay:?} after their goodbye"),
        )
    }

    /// Checks that a node is evicted within its repair delay only if another node can take one of
    /// its replicas.
    fn check_early_eviction(&self, state: &ClusterState, evicted: &[RaftId]) -> Check {
        let checker = Checker::EarlyEvictionsHelp;
        if !self.trusts_clocks {
            checker.skip(Cause::Drift);
            return Ok(());
        }
        for node in evicted.iter().filter_map(|&node| state.node(node)) {
            let id = node.raft_id;
            // The clock of the leader may be fast.
            let delay = state.repair_delay(node) * 4 / 5;
            let down_at = self.oracle.marked_down.get(&(id, node.status_since));
            let is_early = down_at.is_some_and(|&at| self.now < at + delay);
            let takers = state.nodes().filter(|other| other.takes_data());
            let mut takers = takers.filter(|other| other.status.is_live());
            let helps = takers.any(|taker| {
                let mut partitions = state.partitions().iter();
                partitions
                    .any(|partition| partition.is_member(id) && !partition.is_member(taker.raft_id))
            });
            ensure(!is_early || helps, checker, || {
                format!("{id} is evicted within {delay:?}, and no node can take its replicas")
            })?;
        }
        Ok(())
    }

    /// Checks that the log names a leader before this leader proposes anything else.
    fn check_named(&self, slot: Slot, command: &Command) -> Check {
        let process = self.process(slot);
        let state = &process.view;
        let is_named = process.leads.is_none_or(|term| state.term() >= term);
        let names = matches!(command, Command::Lead { .. });
        ensure(is_named || names, Checker::LeaderIsNamedFirst, || {
            format!("n{slot} proposes {command:?} before the log names it as leader")
        })
    }

    /// Checks that a leader does not mark a node down that has sent a heartbeat within its lease,
    /// unless the node's process is dead.
    fn check_marked_down(&mut self, slot: Slot, nodes: &[RaftId]) -> Result<Vec<RaftId>, Broken> {
        // A node whose disk is gone has ended, no matter when it sent its last heartbeat.
        let nodes = nodes.iter().copied();
        let nodes: Vec<RaftId> = nodes.filter(|&node| self.home_of(node).is_some()).collect();
        let dead = nodes.iter().copied();
        let dead: Vec<RaftId> = dead.filter(|&node| self.knows_death(slot, node)).collect();
        let patience = self.settings.detector.lease;
        let process = self.process_mut(slot);
        let Some(member) = &process.member else {
            return Ok(Vec::new());
        };
        // Use the state on which the member decided. The process may have applied more entries
        // since then.
        let decided_at = member.decided_at();
        let known = member.decided_on();
        let leader_history = &mut process.leader_history;
        leader_history
            .marked_down
            .retain(|&node, entry| match entry {
                Some(entry) => known.applied() < *entry,
                None => known.is_live(node),
            });
        let mut fresh = Vec::new();
        for node in nodes {
            let heard = leader_history.heard_before(node, decided_at);
            let silent = heard.is_none_or(|at| decided_at.saturating_since(at) >= patience);
            let silent = silent || leader_history.gone.get(&node) == Some(&decided_at);
            let again = leader_history.marked_down.contains_key(&node);
            leader_history.marked_down.entry(node).or_default();
            ensure(
                silent || again || dead.contains(&node),
                Checker::HeardIsNotMarkedDown,
                || {
                    format!(
                        "n{slot} marks {node} down at {decided_at:?}, although it reported at \
                         {heard:?}"
                    )
                },
            )?;
            if !again {
                fresh.push(node);
            }
        }
        for &node in fresh.iter().filter(|node| !dead.contains(node)) {
            self.check_unseen(slot, node, decided_at)?;
        }
        Ok(fresh)
    }

    /// Returns true if the leader `slot` has a death notice of the process that it knows for
    /// `node`, and that process has really ended.
    fn knows_death(&self, slot: Slot, node: RaftId) -> bool {
        let leader = self.process(slot);
        let member = leader.member.as_ref();
        let Some(known) = member.and_then(|member| member.decided_on().node(node)) else {
            return false;
        };
        let runs = self.runs_as(node);
        let runs = runs.map(|(home, _)| self.process(home).disk.incarnation);
        leader.notices.contains(&(node, known.incarnation)) && runs != Some(known.incarnation)
    }

    /// Checks that a leader does not mark `node` down while a member that it hears has recently
    /// seen the same process of the node. The leader may do so once the node has been silent for
    /// `seen_by_others_limit`.
    fn check_unseen(&self, slot: Slot, node: RaftId, decided_at: Instant) -> Check {
        let process = self.process(slot);
        let config = &self.settings.detector;
        let heard_within = |id: RaftId, limit: Duration| {
            let heard = process.leader_history.heard_before(id, decided_at);
            heard.is_some_and(|at| decided_at.saturating_since(at) < limit)
        };
        // A leader that never heard the node counts from its own start, which is later.
        let is_gone = process.leader_history.gone.get(&node) == Some(&decided_at);
        if !self.trusts_clocks {
            Checker::SeenIsNotMarkedDown.skip(Cause::Drift);
            return Ok(());
        }
        if is_gone || !heard_within(node, config.seen_by_others_limit) {
            return Ok(());
        }
        let speaks = |&(&(by, of), seen): &(&(RaftId, RaftId), &Seen)| {
            of == node
                && seen.told_at <= decided_at
                && process.view.is_live(by)
                && heard_within(by, config.lease)
                // The leader can measure the age only by its own clock, which may run fast.
                && seen.age + decided_at.saturating_since(seen.told_at) < config.lease
                && self.runs_as(of) == Some(seen.process)
        };
        let speaks = process.leader_history.seen.iter().find(speaks);
        ensure(speaks.is_none(), Checker::SeenIsNotMarkedDown, || {
            format!("n{slot} marks {node} down in spite of the sighting {speaks:?}")
        })
    }

    /// Checks that, while too many nodes are down, the leader copies `partitions` only if each of
    /// them is below `min_in_sync`, or lacks a replica that no returning node would bring back.
    pub(crate) fn check_protected(
        &self,
        slot: Slot,
        what: &str,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Check {
        let Some(member) = &self.process(slot).member else {
            return Ok(());
        };
        let view = member.decided_on();
        let mut partitions = partitions.filter_map(|id| view.partition(id));
        let stays = |node: &Arc<Node>| !node.evicted && node.drain != Drain::Leave;
        let is_due = |partition: &Partition| {
            let staying = partition
                .members()
                .filter(|node| view.node(*node).is_some_and(stays));
            view.usable_replicas(partition) < view.replicas_needed(partition)
                || staying.count() < view.config().replication_factor as usize
        };
        if partitions.all(is_due) {
            return Ok(());
        }
        let down = view
            .nodes()
            .filter(|node| node.status == NodeStatus::Down && stays(node));
        let down = down.count();
        let total = view.nodes().len();
        let is_fine = down * 1_000 <= view.config().max_down_permille as usize * total;
        ensure(is_fine, Checker::ProtectedCopiesNothing, || {
            format!("{down} of {total} nodes are down, and n{slot} decides {what}")
        })
    }

    /// Checks that a leader with nothing left to propose has cancelled the moves to nodes that are
    /// down.
    pub(crate) fn check_reverted(&self, slot: Slot) -> Check {
        let process = self.process(slot);
        let Some(member) = &process.member else {
            return Ok(());
        };
        if process.leads.is_none() || !process.leader_history.open.is_empty() {
            return Ok(());
        }
        // In a large world, the heartbeats between two decisions do not repeat the check.
        if self.processes.len() >= 100 && member.decided_at() != self.time_of(slot).now {
            return Ok(());
        }
        let view = member.decided_on();
        for (id, partition) in view.partitions().unsettled() {
            let Stage::Syncing(migration) = &partition.stage else {
                continue;
            };
            let gone = |joining: &Joining| !view.is_live(joining.node);
            let is_fine = !migration.joining.iter().any(gone)
                || process
                    .leader_history
                    .reverted
                    .contains(&(id, migration.id));
            ensure(is_fine, Checker::MovesToDeadNodesAreCancelled, || {
                format!("{id}: {migration:?}")
            })?;
        }
        Ok(())
    }
}

/// Returns whether the down `nodes` may be evicted at once. That is so if each of them was told to
/// leave, or has a separate new, empty node to take its place.
fn need_no_delay(state: &ClusterState, nodes: &[RaftId], is_new: impl Fn(&Node) -> bool) -> bool {
    let is_successor = |other: &&Arc<Node>| {
        let mut partitions = state.partitions().iter();
        is_new(other)
            && !nodes.contains(&other.raft_id)
            && !partitions.any(|partition| partition.is_member(other.raft_id))
    };
    let stays = |node: &&RaftId| {
        state
            .node(**node)
            .is_none_or(|node| node.drain != Drain::Leave)
    };
    let needed = nodes.iter().filter(stays).count();
    state.nodes().filter(is_successor).take(needed).count() == needed
}

/// Returns whether `node` can take replicas, and has either joined during an outage or is receiving
/// its first replicas.
fn is_new(state: &ClusterState, node: &Node) -> bool {
    let was_down = |other: &Arc<Node>| {
        other.status == NodeStatus::Down && other.status_since <= node.joined_at
    };
    node.takes_data()
        && node.status.is_live()
        && (state.nodes().any(was_down) || state.holds_anything(node.raft_id))
}
