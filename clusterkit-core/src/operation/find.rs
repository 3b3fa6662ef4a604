//! Finds the running operations in a cluster state.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::{Blocker, Handle, Operation, OperationKind, OperationState, Progress, id_of};
use crate::coordinator::retry_delay;
use crate::copying::{CopyReport, ProgressTracker};
use crate::id::{NodeId, PartitionId, RaftId, StageId};
use crate::intent::Intent;
use crate::node::{Drain, Node, NodeStatus};
use crate::partition::{Joining, Migration, Partition, Stage};
use crate::pause::Work;
use crate::state::{ActivePlan, ClusterState};
use crate::time::UnixMillis;

/// How long an admitted node may take to catch up before the operation is overdue.
const JOIN_DEADLINE: Duration = Duration::from_secs(60);

/// Returns the operations in `state` at `now`: first the operations of nodes, then the plan, then
/// the operations of partitions in order. `protected` says whether protected mode is on, if that is
/// known. `copies` is the reported progress of transfers.
#[must_use]
pub fn operations(
    state: &ClusterState,
    protected: Option<bool>,
    copies: &ProgressTracker,
    now: UnixMillis,
) -> Vec<Operation> {
    let survey = Survey {
        state,
        protected: protected == Some(true),
        copies,
        now,
    };
    let mut found: Vec<Operation> = Vec::new();
    for node in state.nodes() {
        found.extend(survey.join(node));
        found.extend(survey.repair(node));
        found.extend(survey.drain(node));
        found.extend(survey.intent(node));
    }
    found.extend(state.plan().map(|plan| survey.plan(plan)));
    for (id, partition) in state.partitions_by_id() {
        survey.partition(id, partition, &mut found);
    }
    found
}

struct Survey<'a> {
    state: &'a ClusterState,
    protected: bool,
    copies: &'a ProgressTracker,
    now: UnixMillis,
}

/// The node or partition that an operation concerns.
#[derive(Default)]
struct Subject {
    node: Option<NodeId>,
    partition: Option<PartitionId>,
}

impl Survey<'_> {
    fn join(&self, node: &Node) -> Option<Operation> {
        if node.status != NodeStatus::Joining {
            return None;
        }
        let mut operation = self.of_node(OperationKind::Join, node, node.joined_at, JOIN_DEADLINE);
        operation.progress.total = 1;
        let node = node.id.clone();
        operation.blockers.push(Blocker::NotCaughtUp { node });
        Some(self.judged(operation))
    }

    fn repair(&self, node: &Node) -> Option<Operation> {
        if node.status != NodeStatus::Down
            || self.state.departure(node).is_evicted()
            || !self.state.holds_anything(node.raft_id)
        {
            return None;
        }
        let delay = self.state.repair_delay(node);
        let mut operation = self.of_node(OperationKind::Repair, node, node.status_since, delay);
        operation.progress.total = self.held(node.raft_id);
        let expected = self.state.departure(node).awaited_until();
        operation.deadline = operation.deadline.max(expected.unwrap_or_default());
        self.add_hindrances(Some(Work::Repair), &mut operation);
        operation.blockers.push(Blocker::RepairDelay {
            node: node.id.clone(),
            until: operation.deadline,
            left_ms: operation.deadline.0.saturating_sub(self.now.0),
            outages: self
                .state
                .outages(node.raft_id)
                .map_or(0, |outages| outages.count),
        });
        Some(self.judged(operation))
    }

    fn drain(&self, node: &Node) -> Option<Operation> {
        let kind = match node.drain {
            Drain::No => return None,
            Drain::Empty => OperationKind::Drain,
            Drain::Leave => OperationKind::Leave,
        };
        let held = self.held(node.raft_id);
        let begun = self.state.drain_begun(node.raft_id);
        if held == 0 && kind == OperationKind::Drain {
            // The node is empty and stays a member: the drain is complete.
            return None;
        }
        let since = begun.map_or(node.status_since, |begun| begun.at);
        let mut operation = self.of_node(kind, node, since, self.copy_deadline());
        let total = begun.map_or(held, |begun| begun.held.max(held));
        operation.progress = Progress {
            done: total - held,
            total,
        };
        operation.handle = Some(Handle::Drain(node.raft_id));
        self.add_hindrances(Some(Work::Drain), &mut operation);
        let concerned = |partition: &Partition| partition.involves(node.raft_id);
        self.add_slowest(concerned, &mut operation);
        self.add_turns(concerned, &mut operation);
        Some(self.judged(operation))
    }

    fn intent(&self, node: &Node) -> Option<Operation> {
        let intended = self.state.intent(node.raft_id)?;
        let leads = |partition: &&Partition| partition.primary == Some(node.raft_id);
        let left = small(self.state.partitions().iter().filter(leads).count());
        let kind = match intended.intent {
            // The node is primary of nothing: the handover is complete.
            Intent::Handover if left == 0 => return None,
            Intent::Handover => OperationKind::Handover,
            Intent::Restart { .. } => OperationKind::Restart,
        };
        let mut operation = self.of_node(kind, node, intended.since, self.copy_deadline());
        operation.deadline = intended.until.unwrap_or(operation.deadline);
        let total = intended.led.max(left);
        operation.progress = Progress {
            done: total - left,
            total,
        };
        operation.handle = Some(Handle::Intent(node.raft_id));
        let open = self.state.handovers();
        let own = open.filter(|(_, open)| open.primary == node.raft_id);
        let waits = own.filter_map(|(id, _)| self.unfinished(id));
        operation.blockers.extend(waits.take(BLOCKERS_MAX));
        Some(self.judged(operation))
    }

    fn plan(&self, plan: &ActivePlan) -> Operation {
        let node = plan.trigger_node.and_then(|node| self.named(node));
        let subject = Subject {
            node,
            partition: None,
        };
        let id = id_of(OperationKind::Plan, &plan.id);
        let mut operation = self.operation(
            OperationKind::Plan,
            id,
            subject,
            plan.started_at,
            self.copy_deadline(),
        );
        operation.progress = Progress {
            done: plan.partitions_moved,
            total: plan.partitions_to_move,
        };
        operation.handle = Some(Handle::Plan(plan.id));
        self.add_hindrances(None, &mut operation);
        if self.state.plan_basis() != self.state.planned_basis() {
            operation.blockers.push(Blocker::AwaitsPlan);
        }
        let held = self.state.paused_partitions();
        for work in Work::ALL {
            let holds = held
                .iter()
                .any(|(id, paused_work)| *paused_work == work && plan.targets.contains_key(id));
            if let Some(pause) = self.state.pause(work).filter(|_| holds) {
                operation.blockers.push(Blocker::Paused {
                    work,
                    reason: String::from(&*pause.reason),
                });
            }
        }
        self.add_slowest(|_| true, &mut operation);
        self.add_turns(|_| true, &mut operation);
        self.judged(operation)
    }

    /// Adds the operations of one partition to `found`.
    fn partition(&self, id: PartitionId, partition: &Partition, found: &mut Vec<Operation>) {
        match &partition.stage {
            Stage::Stable => {}
            Stage::Syncing(migration) => found.push(self.migration(id, partition, migration)),
            Stage::Cleanup {
                id: stage,
                leaving,
                asked_at,
            } => found.push(self.cleanup(id, *stage, leaving, *asked_at)),
        }
        let bypassed = self.state.bypassed_replica(id);
        for behind in partition
            .behind
            .iter()
            .filter(|behind| Some(behind.node) != bypassed)
        {
            let (Some(stage), Some(node)) = (behind.stage, self.named(behind.node)) else {
                continue;
            };
            let name = alloc::format!("{id}-{stage}-{node}");
            let subject = Subject {
                node: Some(node),
                partition: Some(id),
            };
            let kind = OperationKind::CatchUp;
            let since = behind.asked_at;
            let limit = self.copy_deadline();
            let mut operation = self.operation(kind, id_of(kind, &name), subject, since, limit);
            operation.progress.total = 1;
            let copied = self.copies.find(behind.node, id, stage);
            operation.deadline = after(advanced(since, copied), limit);
            let unanswered = self.copying(id, behind.node, stage, since);
            operation.blockers.extend(unanswered);
            found.push(self.judged(operation));
        }
    }

    fn migration(
        &self,
        id: PartitionId,
        partition: &Partition,
        migration: &Migration,
    ) -> Operation {
        let asked = migration.joining.iter().map(|joining| joining.asked_at);
        let since = asked.min().unwrap_or(self.now);
        let open = migration.joining.iter().filter(|joining| !joining.synced);
        // The deadline of the move is the earliest deadline of its copies.
        let copied = |joining: &Joining| self.copies.find(joining.node, id, joining.stage);
        let due = open.clone();
        let due = due.map(|joining| advanced(joining.asked_at, copied(joining)));
        let due = due.min();
        let kind = OperationKind::Migration;
        let name = alloc::format!("{id}-{}", migration.id);
        let subject = Subject {
            node: None,
            partition: Some(id),
        };
        let mut operation = self.operation(
            kind,
            id_of(kind, &name),
            subject,
            since,
            self.copy_deadline(),
        );
        if let Some(due) = due {
            operation.deadline = after(due, self.copy_deadline());
        }
        let total = small(migration.joining.len());
        operation.progress = Progress {
            done: total - small(open.clone().count()),
            total,
        };
        operation.handle = Some(Handle::Migration(id, migration.id));
        if partition.primary.is_none() {
            operation
                .blockers
                .push(Blocker::NoLiveSource { partition: id });
        }
        let copies = open.filter_map(|joining| self.unanswered(id, joining));
        operation.blockers.extend(copies);
        if let Some(unfinished) = self.unfinished(id) {
            operation.blockers.push(unfinished);
        } else if operation.progress.done == total && !self.state.can_switch(id) {
            operation
                .blockers
                .push(Blocker::WouldLoseCopies { partition: id });
        }
        self.judged(operation)
    }

    fn cleanup(
        &self,
        id: PartitionId,
        stage: StageId,
        leaving: &[RaftId],
        asked_at: UnixMillis,
    ) -> Operation {
        let kind = OperationKind::Cleanup;
        let name = alloc::format!("{id}-{stage}");
        let subject = Subject {
            node: None,
            partition: Some(id),
        };
        let limit = Duration::from_millis(self.state.config().cleanup_deadline_ms);
        let mut operation = self.operation(kind, id_of(kind, &name), subject, asked_at, limit);
        operation.progress.total = small(leaving.len());
        operation.handle = Some(Handle::Cleanup(id, stage));
        let waited = leaving.iter().filter_map(|&node| self.named(node));
        operation
            .blockers
            .extend(waited.map(|node| Blocker::ReleaseUnanswered {
                node,
                partition: id,
                stage,
                waited_ms: self.waited(asked_at),
            }));
        self.judged(operation)
    }

    /// Returns the blocker for the transfer of the partition `id` to a joining node.
    fn unanswered(&self, id: PartitionId, joining: &Joining) -> Option<Blocker> {
        let node = self.named(joining.node)?;
        if !self.state.is_live(joining.node) {
            return Some(Blocker::NodeDown { node });
        }
        self.copying(id, joining.node, joining.stage, joining.asked_at)
    }

    /// Returns the blocker that shows the progress of `node` in copying the partition `id`.
    fn copying(
        &self,
        id: PartitionId,
        node: RaftId,
        stage: StageId,
        asked_at: UnixMillis,
    ) -> Option<Blocker> {
        let sources = self.state.partition(id)?.sources(node);
        let copied = self.copies.find(node, id, stage);
        Some(Blocker::CopyUnanswered {
            node: self.named(node)?,
            source: sources.first().and_then(|&source| self.named(source)),
            partition: id,
            stage,
            waited_ms: self.waited(asked_at),
            copied: copied.map(|report| report.progress.clone()),
            left_ms: copied.and_then(|report| report.left_ms(asked_at, self.now)),
        })
    }

    /// Adds a blocker for the transfer that has not advanced for the longest time, among the
    /// partitions that are `concerned`.
    fn add_slowest(&self, concerned: impl Fn(&Partition) -> bool, operation: &mut Operation) {
        let mut slowest: Option<(UnixMillis, PartitionId, &Joining)> = None;
        for (id, partition) in self.state.partitions_by_id() {
            let Stage::Syncing(migration) = &partition.stage else {
                continue;
            };
            let open = migration.joining.iter().filter(|joining| !joining.synced);
            for joining in open.filter(|_| concerned(partition)) {
                let copied = self.copies.find(joining.node, id, joining.stage);
                let at = advanced(joining.asked_at, copied);
                if slowest.is_none_or(|(since, ..)| at < since) {
                    slowest = Some((at, id, joining));
                }
            }
        }
        let slowest = slowest.and_then(|(_, id, joining)| self.unanswered(id, joining));
        operation.blockers.extend(slowest);
    }

    /// Returns the work that the open handover of `id` waits for, if there is one.
    fn unfinished(&self, id: PartitionId) -> Option<Blocker> {
        let open = self.state.handover(id)?;
        Some(Blocker::WorkUnfinished {
            node: self.named(open.primary)?,
            partition: id,
            successor: self.named(open.successor)?,
            waited_ms: self.waited(open.asked_at),
        })
    }

    /// Adds the blockers that the whole cluster has: a pause of `work`, and protected mode.
    fn add_hindrances(&self, work: Option<Work>, operation: &mut Operation) {
        if let Some(pause) = work.and_then(|work| self.state.pause(work)) {
            operation.blockers.push(Blocker::Paused {
                work: pause.work,
                reason: String::from(&*pause.reason),
            });
        }
        if self.protected {
            operation.blockers.push(Blocker::Protected);
        }
    }

    /// Adds the blockers of moves that have not started, for partitions that are `concerned`.
    fn add_turns(&self, concerned: impl Fn(&Partition) -> bool, operation: &mut Operation) {
        let Some(plan) = self.state.plan() else {
            if !operation
                .blockers
                .iter()
                .any(|blocker| matches!(blocker, Blocker::Paused { .. }))
            {
                operation.blockers.push(Blocker::AwaitsPlan);
            }
            return;
        };
        let mut waiting = 0;
        for &id in plan.targets.keys() {
            let Some(partition) = self.state.partition(id) else {
                continue;
            };
            if !concerned(partition) {
                continue;
            }
            if let (Some(cancelled), Stage::Stable) =
                (self.state.cancelled_moves_of(id), &partition.stage)
            {
                let until = after(cancelled.at, retry_delay(cancelled.times));
                if until > self.now && operation.blockers.len() < BLOCKERS_MAX {
                    operation.blockers.push(Blocker::Retry {
                        partition: id,
                        times: cancelled.times,
                        until,
                        left_ms: until.0 - self.now.0,
                    });
                    continue;
                }
            }
            match &partition.stage {
                Stage::Syncing(_) => {}
                _ if operation.blockers.len() >= BLOCKERS_MAX => {}
                Stage::Cleanup { .. } => {
                    operation
                        .blockers
                        .push(Blocker::AwaitsCleanup { partition: id });
                }
                Stage::Stable if partition.primary.is_none() => {
                    operation
                        .blockers
                        .push(Blocker::NoLiveSource { partition: id });
                }
                Stage::Stable => waiting += 1,
            }
        }
        let config = self.state.config();
        let paused =
            |blocker: &Blocker| matches!(blocker, Blocker::Paused { .. } | Blocker::Protected);
        if waiting > 0 && !operation.blockers.iter().any(paused) {
            operation.blockers.push(Blocker::MoveLimits {
                waiting,
                in_flight: small(self.state.moves_in_flight()),
                in_flight_limit: config.moves_in_flight,
                per_node_limit: config.moves_per_node,
            });
        }
    }

    fn of_node(
        &self,
        kind: OperationKind,
        node: &Node,
        since: UnixMillis,
        limit: Duration,
    ) -> Operation {
        let subject = Subject {
            node: Some(node.id.clone()),
            partition: None,
        };
        self.operation(kind, id_of(kind, &node.id), subject, since, limit)
    }

    fn operation(
        &self,
        kind: OperationKind,
        id: String,
        subject: Subject,
        since: UnixMillis,
        limit: Duration,
    ) -> Operation {
        Operation {
            id,
            kind,
            node: subject.node,
            partition: subject.partition,
            state: OperationState::Running,
            since,
            deadline: after(since, limit),
            progress: Progress::default(),
            blockers: Vec::new(),
            cancellable: false,
            handle: None,
        }
    }

    /// Sets the state of `operation` from its blockers and its deadline.
    fn judged(&self, mut operation: Operation) -> Operation {
        let is_asked = |blocker: &Blocker| {
            matches!(
                blocker,
                Blocker::CopyUnanswered { .. }
                    | Blocker::ReleaseUnanswered { .. }
                    | Blocker::WorkUnfinished { .. }
                    | Blocker::NotCaughtUp { .. }
            )
        };
        let paused = |blocker: &Blocker| matches!(blocker, Blocker::Paused { .. });
        operation.cancellable = operation.handle.is_some();
        operation.state = if operation.blockers.iter().any(paused) {
            OperationState::Paused
        } else if operation.deadline < self.now {
            OperationState::Overdue
        } else if operation.blockers.iter().all(is_asked) {
            OperationState::Running
        } else {
            OperationState::Waiting
        };
        operation
    }

    fn held(&self, node: RaftId) -> u32 {
        let held = self
            .state
            .partitions()
            .iter()
            .filter(|partition| partition.involves(node));
        small(held.count())
    }

    fn named(&self, node: RaftId) -> Option<NodeId> {
        self.state.node_record(node).map(|node| node.id.clone())
    }

    fn waited(&self, since: UnixMillis) -> u64 {
        self.now.0.saturating_sub(since.0)
    }

    fn copy_deadline(&self) -> Duration {
        Duration::from_millis(self.state.config().copy_deadline_ms)
    }
}

/// The maximum number of blockers that one operation lists, not counting the cluster-wide blockers.
const BLOCKERS_MAX: usize = 16;

/// Returns when a copy last advanced.
fn advanced(asked_at: UnixMillis, copied: Option<&CopyReport>) -> UnixMillis {
    copied.map_or(asked_at, |report| asked_at.max(report.advanced_at))
}

fn after(at: UnixMillis, limit: Duration) -> UnixMillis {
    let limit = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
    UnixMillis(at.0.saturating_add(limit))
}

fn small(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
