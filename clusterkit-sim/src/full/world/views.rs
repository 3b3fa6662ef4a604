//! Checks the view that each node publishes, after every turn. `oracle` compares the views of
//! different nodes.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit_core::control::View;
use clusterkit_core::event::{Event, EventKind, LeaveReason, NodeLeft};
use clusterkit_core::id::{EventSeq, RaftId};
use clusterkit_core::lease::LeaseTiming;

use super::{Node, World};
use crate::coverage::{Cause, Checker};
use crate::full::owners::Asked;
use crate::full::profiles;
use crate::{FaultKind, FaultSchedule, Violation};

/// A process that shows no new view is asked for its tokens once in this number of turns.
const TOKENS_EVERY: usize = 5;

impl World {
    /// Returns node `index` with its view. If the node is or was the leader, also records how far
    /// it has committed the log.
    pub(super) fn look_at_leader(&mut self, index: usize) -> Option<(ClusterKit, Arc<View>)> {
        let node = &mut self.nodes[index];
        let Some(cluster) = node.probe.cluster() else {
            self.miss_leader(index);
            return None;
        };
        let view = cluster.log_view();
        let leader = view.leadership.leader;
        // A leader that has left the cluster is not a member, but leads until there is another
        // leader.
        let leads = view.leadership.is_leader || leader.is_some() && leader == node.member;
        let led = leads.then_some(view.leadership.term);
        if std::mem::replace(&mut node.led, led).is_some() || leads {
            self.oracle.see_leader(&view);
        }
        Some((cluster, view))
    }

    /// Records that node `index` cannot be checked any more.
    pub(super) fn miss_leader(&mut self, index: usize) {
        if let Some(term) = self.nodes[index].led.take() {
            self.oracle.miss_leader(term);
        }
    }

    /// Checks what node `index` publishes.
    pub(super) fn look(&mut self, index: usize) -> Result<(), Violation> {
        let Some((cluster, view)) = self.look_at_leader(index) else {
            return Ok(());
        };
        let node = &mut self.nodes[index];
        let Some(me) = view.topology.this_node().map(|me| me.raft_id) else {
            return Ok(());
        };
        let is_new = view.version != node.seen;
        let turn_of_it = self.turns.wrapping_add(index).is_multiple_of(TOKENS_EVERY);
        // A process that shuts down ends its lease without publishing a new view, and its successor
        // follows within a few turns.
        let is_stopping = node.returns.is_some() || node.retired;
        if (is_new || turn_of_it || is_stopping) && !node.machine.is_paused() {
            let _entered = node.machine.enter();
            let asked = Asked {
                index,
                node: me,
                cluster: &cluster,
                local: node.machine.local(),
                ppm: node.machine.ppm(),
                has_slept: node.machine.has_slept_within(
                    view.state
                        .lease_terms()
                        .map_or(LeaseTiming::LAN.lease, |terms| terms.wait),
                ),
            };
            let partitions = view.topology.partition_count();
            self.tokens.ask(asked, partitions, self.now);
        } else if is_new {
            self.tokens.learned(index, &view.state, self.now);
        }
        if !is_new {
            return Ok(());
        }
        node.seen = view.version;
        if self.shared.has_lasting_faults {
            let _entered = node.machine.enter();
            self.lasting
                .voters
                .insert(index, cluster.metrics().log.voters);
        }
        Checker::DisksStayReadable.ran_if(node.starts > 1);
        Checker::MembersKeepTheirLog.ran_if(node.starts > 1);
        let former = node.member.replace(me).filter(|former| *former != me);
        let known = view.state.node(me).is_some_and(|known| {
            let up = known.status.takes_part();
            up && Some(known.incarnation) != node.earlier
        });
        let known_since = known.then(|| node.known_since.unwrap_or(self.now));
        if let Some(notes) = self.notes.get_mut(node.notes) {
            notes.member = Some(me);
        }
        self.formed = true;
        let applied = view.applied.0;
        let changed = applied != node.applied;
        if applied < node.applied {
            let detail = format!(
                "the applied index of node {me} went back from {} to {applied}",
                node.applied
            );
            return Err(Violation::new("applied-backwards", detail, self.now));
        }
        node.applied = applied;
        let number = u64::from(node.number);
        let leadership = view.leadership;
        let epoch = view.topology.epoch().0;
        let leader = leadership.leader.unwrap_or(RaftId(0)).0;
        let numbers = [number, applied, epoch, leadership.term, leader];
        self.trace.step(self.now, "view", &numbers, || {
            format!("node-{number} applied {applied} epoch {epoch} {leadership:?}")
        });
        let known = self.committed.len();
        if view.state.last_event().0 > known as u64 && view.state.generation() == 0 {
            // Event numbers begin at 1, and have no gaps until a recovery from a lost quorum.
            let (events, _) = view.state.events_after(EventSeq::default());
            let clocks_agree = self.clocks_agree();
            for event in events.iter().skip(known) {
                if self.trace.keeps_lines() {
                    self.trace.comment(self.now, &format!("{event:?}"));
                }
                if clocks_agree {
                    self.oracle.check_decision(event, self.now)?;
                } else {
                    Checker::DecisionsBelongToTheirTerm.skip(Cause::ClockSkew);
                }
                self.committed.push(Event::clone(event));
            }
            self.check_removals(known)?;
        }
        // The view of a node that is marked down shows the new status together with the event.
        self.nodes[index].known_since = known_since;
        if let Some(former) = former {
            self.check_replacement(index, former, me)?;
        }
        self.check_copies(index, me)?;
        // Every node learns of a commit from etcd, some before the leader.
        let leader_waits = self.leader_waits() || self.etcd.is_some();
        self.oracle.see(me, &view, changed, leader_waits, self.now)
    }

    /// Checks that only the process of node `index` runs as the member `me`.
    fn check_copies(&self, index: usize, me: RaftId) -> Result<(), Violation> {
        if !self.nodes.iter().any(|node| node.is_copy) {
            return Ok(());
        }
        Checker::CopiesAreRefused.ran();
        if self.nodes[index].was_refused {
            let detail = format!("a copy that was refused runs as member {me}");
            return Err(Violation::new("copies-are-refused", detail, self.now));
        }
        let runs_too = |node: &Node| {
            let view = node.probe.cluster().map(|cluster| cluster.log_view());
            let member = view.and_then(|view| Some(view.topology.this_node()?.raft_id));
            member == Some(me)
        };
        let mut others = self.nodes.iter().enumerate();
        let Some((_, other)) = others.find(|(at, node)| *at != index && runs_too(node)) else {
            return Ok(());
        };
        let here = self.nodes[index].host;
        let there = other.host;
        let detail = format!("two processes run as member {me}, at {here} and at {there}");
        Err(Violation::new("copies-are-refused", detail, self.now))
    }

    fn clocks_agree(&self) -> bool {
        !self.faults.has(FaultKind::Drift) && !self.faults.has(FaultKind::WrongClock)
    }

    /// Checks the events after the first `known`. They must not mark a node down if other members
    /// reach it, if it has just returned, or because the leader itself was cut off.
    fn check_removals(&self, known: usize) -> Result<(), Violation> {
        let timing = profiles::timing(&self.faults);
        let since = self.now.saturating_sub(FaultSchedule::stable_for(timing));
        // A previous leader may not know its successor yet, and a leader that is still starting
        // publishes no view.
        let leader = self.nodes.iter().max_by_key(|node| node.led);
        let Some(leader) =
            leader.filter(|leader| leader.led.is_some() && leader.is_up_since(since))
        else {
            return Ok(());
        };
        // With a single voter, or on etcd, no other node has to confirm the leader.
        let voters = leader
            .probe
            .cluster()
            .map(|cluster| cluster.metrics().log.voters);
        let leads_alone = voters.is_some_and(|voters| voters.len() == 1) || self.etcd.is_some();
        let others = self.nodes.iter();
        let others = others.filter(|node| node.number != leader.number && !leads_alone);
        let others: Vec<(u32, u32)> = others.map(Node::place).collect();
        for event in &self.committed[known..] {
            let EventKind::NodeLeft(NodeLeft {
                node,
                reason: LeaveReason::Failed,
                ..
            }) = event.kind
            else {
                continue;
            };
            let removed = self
                .nodes
                .iter()
                .find(|candidate| candidate.member == Some(node));
            let Some(removed) = removed else { continue };
            if !removed.is_up_since(since) {
                self.check_return(event, leader, removed)?;
                continue;
            }
            let from = leader.place();
            let to = removed.place();
            if [from.0, to.0]
                .iter()
                .any(|node| self.lasting.prolonged.contains(node))
            {
                Checker::ReachedIsNotMarkedDown.skip(Cause::Prolonged);
                continue;
            }
            Checker::ReachedIsNotMarkedDown.ran();
            let broken = self
                .faults
                .false_removal(from, to, &others, timing, self.now);
            if let Some(rule) = broken.filter(|_| !self.has_etcd_delayed([from, to])) {
                let detail = format!("node-{} marks node-{} down", from.0, to.0);
                return Err(Violation::new(rule, detail, self.now));
            }
        }
        Ok(())
    }

    /// Checks that the event `down` does not follow the announcement of a running process within
    /// half a lease.
    fn check_return(&self, down: &Event, leader: &Node, removed: &Node) -> Result<(), Violation> {
        let lease = profiles::timing(&self.faults).lease;
        let is_return = |event: &&Event| match &event.kind {
            EventKind::NodeRejoined(back) => Some(back.node) == removed.member,
            _ => false,
        };
        let mut earlier = self
            .committed
            .iter()
            .rev()
            .filter(|event| event.seq < down.seq);
        let millis = earlier
            .find(is_return)
            .and_then(|back| down.at.0.checked_sub(back.at.0));
        let Some(after) = millis
            .map(Duration::from_millis)
            .filter(|after| *after < lease / 2)
        else {
            return Ok(());
        };
        // The events appear at about the time at which they were decided, unless a fault delays the
        // log.
        let faults = &self.faults;
        let since = self.now.saturating_sub(lease);
        let is_undisturbed = |node: &Node| {
            let runs_since = if node.number == removed.number {
                self.now.saturating_sub(after)
            } else {
                since
            };
            node.stays()
                && faults.runs(node.number, runs_since, self.now)
                && faults.reaches(leader.place(), node.place(), since, self.now)
        };
        if self.clocks_agree() && self.nodes.iter().all(is_undisturbed) {
            let from = leader.number;
            let to = removed.number;
            let detail = format!("node-{from} marks node-{to} down {after:?} after its return");
            return Err(Violation::new(
                "reached-is-not-marked-down",
                detail,
                self.now,
            ));
        }
        Ok(())
    }
}
