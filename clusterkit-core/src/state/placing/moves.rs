//! Partition moves: plan, start, synced, switch, cleanup, and cancelling.
//!
//! The order of the steps is guaranteed. A joining node copies while the current members serve. It
//! becomes a member by a switch, which requires that the node is in sync. Former members release
//! their replicas after the switch. A move raises the epoch of the partition only if it changes the
//! primary.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::command::{MoveStart, Rejected};
use crate::config::REPLICATION_FACTOR_MAX;
use crate::event::{
    ChangeReason, ChangeStage, EventKind, PlanTrigger, RebalanceCompleted, RebalanceStarted, Role,
};
use crate::id::{Epoch, LogIndex, PartitionId, PlanId, RaftId, StageId};
use crate::node::Node;
use crate::partition::{Joining, Migration, OutOfSync, Partition, Stage, has_duplicates};
use crate::planted;
use crate::state::change::{Change, What};
use crate::state::containers::home::Home;
use crate::state::membership::members::mark_behind;
use crate::state::replay::ALARMS;
use crate::state::{Absence, ActivePlan, ClusterState, Plan};

/// The state for which a plan was computed, and the plan's cause: the fields of `Command::Plan`
/// other than its targets.
#[derive(Clone, Copy)]
pub(in crate::state) struct PlanOrigin {
    pub(in crate::state) base: Epoch,
    pub(in crate::state) eligibility_changed_at: LogIndex,
    pub(in crate::state) trigger: PlanTrigger,
    pub(in crate::state) trigger_node: Option<RaftId>,
    pub(in crate::state) basis: u64,
}

impl ClusterState {
    pub(in crate::state) fn accept_plan(
        &mut self,
        origin: PlanOrigin,
        targets: &[(PartitionId, Vec<RaftId>)],
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let PlanOrigin {
            base,
            eligibility_changed_at,
            trigger,
            trigger_node,
            basis,
        } = origin;
        planted!(PlanOnAnyEpoch => let base = self.epoch);
        if base != self.epoch {
            return Err(Rejected::StaleEpoch {
                base,
                current: self.epoch,
            });
        }
        if eligibility_changed_at != self.eligibility_changed_at {
            return Err(Rejected::StaleRoles {
                eligibility_changed_at,
                current: self.eligibility_changed_at,
            });
        }
        for (id, row) in targets {
            self.check_target(*id, row)?;
        }
        self.prefer_primaries(targets, change.at);
        self.plan_basis = basis;
        self.planned_at = change.at;
        self.primaries_outdated = false;
        for (node, absence) in Arc::make_mut(&mut self.absences) {
            let waited_for = |node: &Arc<Node>| node.takes_data() && !node.status.is_live();
            absence.passed_over |= self.nodes.get(node).is_some_and(waited_for);
        }
        if let Some(replaced) = self.plan.take() {
            emit_completed(&replaced, change);
        }
        let first = targets
            .iter()
            .filter(|(id, _)| self.partitions[id.index()].is_unplaced());
        change.reserve(first.map(|(_, row)| row.len()).sum());
        let mut wanted = BTreeMap::new();
        let mut affected = Vec::new();
        for (id, row) in targets {
            let partition = &self.partitions[id.index()];
            if partition.is_unplaced() {
                self.place_first(*id, row, trigger.reason(), change);
                continue;
            }
            self.retarget(*id, row, change);
            let partition = &self.partitions[id.index()];
            if !reaches(partition, row) {
                let present: Vec<RaftId> = partition.members().collect();
                affected.extend(row.iter().filter(|node| !present.contains(node)));
                affected.extend(present.iter().filter(|node| !row.contains(node)));
                affected.extend(row.first().filter(|&&node| partition.primary != Some(node)));
                wanted.insert(*id, row.clone());
            }
        }
        if wanted.is_empty() {
            self.remember_home();
            return Ok(());
        }
        affected.sort_unstable();
        affected.dedup();
        let plan = ActivePlan {
            id: PlanId(change.index.0),
            trigger,
            trigger_node,
            partitions_to_move: u32::try_from(wanted.len()).unwrap_or(u32::MAX),
            partitions_moved: 0,
            targets: wanted,
            nodes_affected: affected,
            started_at: change.at,
        };
        change.emit(EventKind::RebalanceStarted(RebalanceStarted {
            plan: plan.id,
            trigger,
            trigger_node,
            partitions_to_move: plan.partitions_to_move,
            nodes_affected: plan.nodes_affected.clone(),
        }));
        self.plan = Some(plan.into());
        Ok(())
    }

    fn check_target(&self, id: PartitionId, row: &[RaftId]) -> Result<(), Rejected> {
        let refuse = |problem: String| {
            Err(Rejected::BadTarget {
                partition: id,
                problem,
            })
        };
        if id.index() >= self.partitions.len() {
            return refuse(format!(
                "the cluster has {} partitions",
                self.partitions.len()
            ));
        }
        if row.is_empty() {
            return refuse(String::from("no node is named"));
        }
        if row.len() > REPLICATION_FACTOR_MAX as usize {
            return refuse(format!("{} nodes are named", row.len()));
        }
        if has_duplicates(row) {
            return refuse(String::from("a node is named twice"));
        }
        if let Some(unknown) = row.iter().find(|node| self.node(**node).is_none()) {
            return refuse(format!("{unknown} is not a member"));
        }
        // A node that has not caught up with the Raft log would not receive its task.
        let early = row.iter().find(|node| self.was_never_active(**node));
        early.map_or(Ok(()), |early| {
            refuse(format!("{early} has not joined yet"))
        })
    }

    /// Gives a partition its first members. There is no data to copy. Members that are down catch
    /// up when they return. Members that are still deleting an earlier replica catch up afterwards,
    /// because they would otherwise delete new writes too.
    fn place_first(
        &mut self,
        id: PartitionId,
        row: &[RaftId],
        reason: ChangeReason,
        change: &mut Change,
    ) {
        let deletes = self.partitions[id.index()].leaving().to_vec();
        let is_ready = |node: &&RaftId| self.is_live(**node) && !deletes.contains(node);
        let (ready, others): (Vec<RaftId>, Vec<RaftId>) = row.iter().partition(is_ready);
        let Some(&primary) = ready.first() else {
            // No node of the row can serve. Resetting the basis makes the leader plan again.
            self.plan_basis = 0;
            return;
        };
        self.primaries_outdated |= row.first() != Some(&primary);
        let behind = |&node: &RaftId| OutOfSync {
            node,
            since: change.next,
            // If the node has data, it comes from an earlier, lost replica of the partition.
            diverged: true,
            empty: false,
            stage: None,
            asked_at: change.at,
        };
        let mut partition = Partition {
            primary: Some(primary),
            replicas: row
                .iter()
                .copied()
                .filter(|&node| node != primary)
                .collect(),
            behind: others.iter().map(behind).collect(),
            stage: Stage::Stable,
            epoch: change.next,
            last_event: self.partitions[id.index()].last_event,
        };
        for &node in &ready {
            let role = if node == primary {
                Role::Primary
            } else {
                Role::Replica
            };
            let what = what(ChangeStage::Switched, change.stage(), role, reason, None);
            change.emit_partition(id, &partition, node, what);
        }
        self.open_catch_up(id, &mut partition, change);
        change.published = true;
        self.partitions[id.index()] = partition;
    }

    pub(in crate::state) fn start_moves(
        &mut self,
        plan: PlanId,
        moves: &[MoveStart],
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let reason = match self.plan.as_ref().map(Plan::accepted) {
            Some(active) if active.id == plan => active.trigger.reason(),
            _ => return Err(Rejected::StalePlan { plan }),
        };
        // The leader may have decided these moves before the pause. Paused moves must not start.
        let held = self.paused_partitions();
        for start in moves {
            let row = self.target(start.partition).cloned();
            let held = held.binary_search_by_key(&start.partition, |&(id, _)| id);
            let free = held.is_err();
            planted!(IgnorePause => let free = true);
            if let Some(row) = row.filter(|_| free) {
                self.start_move(start, &row, reason, change);
            }
        }
        self.complete_plan_if_done(change);
        Ok(())
    }

    fn start_move(
        &mut self,
        start: &MoveStart,
        row: &[RaftId],
        reason: ChangeReason,
        change: &mut Change,
    ) {
        let id = start.partition;
        if !self.can_start_move(id, row) {
            return;
        }
        let partition = &self.partitions[id.index()];
        let comes = |node: &&RaftId| !partition.is_member(**node);
        let stage = change.stage();
        let wished = |at: usize| start.sources.get(at).copied();
        let joining: Vec<Joining> = row
            .iter()
            .filter(comes)
            .enumerate()
            .map(|(at, &node)| Joining {
                node,
                stage,
                synced: false,
                source: wished(at).filter(|&source| partition.is_in_sync(source)),
                asked_at: change.at,
            })
            .collect();
        let migration = Migration {
            id: stage,
            target: row.to_vec(),
            joining,
            leaving: Vec::new(),
            reason,
        };
        if migration.joining.is_empty() {
            let primary = self.primary_after(id, row, &[]);
            if primary == partition.primary && same_members(partition, row) {
                // The move would only change the primary, and the preferred primary cannot be
                // promoted yet.
                self.drop_target(id);
                self.primaries_outdated = true;
            } else {
                self.complete_move(id, &migration, change);
            }
            return;
        }
        let partition = &mut self.partitions[id.index()];
        partition.stage = Stage::Syncing(migration.clone());
        for joining in &migration.joining {
            let role = migration.role_of(joining.node);
            let what = what(ChangeStage::Syncing, stage, role, reason, partition.primary);
            change.emit_partition(id, partition, joining.node, what);
        }
        planted!(ReleaseBeforeSwitch => {
            for node in partition.members().filter(|node| !row.contains(node)) {
                let what = what(ChangeStage::Cleanup, change.stage(), Role::None, reason, None);
                change.emit_partition(id, partition, node, what);
            }
        });
        change.published = true;
    }

    pub(in crate::state) fn switch(
        &mut self,
        stages: &[(PartitionId, StageId)],
        change: &mut Change,
    ) {
        for &(id, stage) in stages {
            let ready = self
                .partition(id)
                .and_then(|partition| match &partition.stage {
                    Stage::Syncing(migration) if migration.id == stage => Some(migration.clone()),
                    Stage::Syncing(_) | Stage::Stable | Stage::Cleanup { .. } => None,
                });
            match ready {
                Some(migration) if self.can_switch(id) => {
                    self.complete_move(id, &migration, change);
                }
                _ => change.refused.push((id, stage)),
            }
        }
        self.complete_plan_if_done(change);
    }

    /// Tells whether the running move of `id` can switch: every joining node is live and in sync,
    /// and after the switch the partition has as many live in-sync replicas as before, or one for
    /// each node of the target. While the primary finishes its in-flight work, the move waits.
    #[must_use]
    pub fn can_switch(&self, id: PartitionId) -> bool {
        self.handover(id).is_none()
            && !self.awaits_final_copy(id)
            && self
                .partition(id)
                .is_some_and(|partition| match &partition.stage {
                    Stage::Syncing(migration) => self.is_complete(id, migration),
                    Stage::Stable | Stage::Cleanup { .. } => false,
                })
    }

    /// Tells whether all transfers of `migration` are complete, and the switch keeps enough
    /// replicas.
    pub(in crate::state) fn is_complete(&self, id: PartitionId, migration: &Migration) -> bool {
        let ready = |joining: &Joining| {
            planted!(SwitchBeforeSynced => return self.is_live(joining.node));
            joining.synced && self.is_live(joining.node)
        };
        let target = &migration.target;
        let joining = &migration.joining;
        joining.iter().all(ready) && self.keeps_copies(id, target, joining)
    }

    /// Tells whether a switch to `target` keeps enough live in-sync replicas: the current number,
    /// or one for each node of `target`. The switch must also keep a replica that has not halted.
    pub(in crate::state) fn keeps_copies(
        &self,
        id: PartitionId,
        target: &[RaftId],
        joining: &[Joining],
    ) -> bool {
        let partition = &self.partitions[id.index()];
        let before = partition.in_sync().filter(|&node| self.is_live(node));
        let wanted = before.count().min(target.len()).max(1);
        let remaining = || self.eligible_after(partition, target, joining);
        remaining().count() >= wanted && !self.drops_last_applier(id, remaining())
    }

    /// Returns the live nodes of `target` that will be in sync after the switch, in their order.
    fn eligible_after<'a>(
        &'a self,
        partition: &'a Partition,
        target: &'a [RaftId],
        joining: &'a [Joining],
    ) -> impl Iterator<Item = RaftId> + 'a {
        target.iter().copied().filter(|&node| {
            self.is_live(node) && (has_joined(joining, node) || partition.is_in_sync(node))
        })
    }

    /// Returns the primary after the switch: the preferred primary, otherwise the current one,
    /// otherwise another live in-sync member. Halted replicas and nodes that should not be primary
    /// are chosen last.
    pub(in crate::state) fn primary_after(
        &self,
        id: PartitionId,
        target: &[RaftId],
        joining: &[Joining],
    ) -> Option<RaftId> {
        let partition = &self.partitions[id.index()];
        let rank = |node: RaftId| {
            (
                self.is_halted(node, id),
                !self.may_stand_in(node),
                self.is_slow(node),
                target.first() != Some(&node),
                self.zone_rank(node, self.planned_at),
                partition.primary != Some(node),
            )
        };
        self.eligible_after(partition, target, joining)
            .min_by_key(|&node| rank(node))
    }

    /// Switches the partition to the target members. If that changes the primary, the current one
    /// finishes its in-flight work first.
    fn complete_move(&mut self, id: PartitionId, migration: &Migration, change: &mut Change) {
        let partition = &self.partitions[id.index()];
        let next = self.primary_after(id, &migration.target, &migration.joining);
        match next {
            Some(next)
                if self.lets_work_end()
                    && partition.primary.is_some_and(|primary| primary != next) =>
            {
                self.begin_handover(id, next, migration.reason, change);
            }
            _ => self.switch_members(id, migration, change),
        }
    }

    /// Switches the partition to the target members. Does nothing if none of them can be primary.
    pub(in crate::state) fn switch_members(
        &mut self,
        id: PartitionId,
        migration: &Migration,
        change: &mut Change,
    ) {
        let old = self.partitions[id.index()].clone();
        let joined = |node: RaftId| has_joined(&migration.joining, node);
        let primary = self.primary_after(id, &migration.target, &migration.joining);
        let Some(primary) = primary else {
            return;
        };
        self.primaries_outdated |= migration.target.first() != Some(&primary);

        let mut partition = Partition {
            primary: Some(primary),
            replicas: migration
                .target
                .iter()
                .copied()
                .filter(|&node| node != primary)
                .collect(),
            behind: old.behind.clone(),
            stage: Stage::Stable,
            epoch: if old.primary == Some(primary) {
                self.epoch_with_same_primary(id, change)
            } else {
                change.next
            },
            last_event: old.last_event,
        };
        partition
            .behind
            .retain(|behind| migration.target.contains(&behind.node));
        // While a partition has no primary, members that are down count as in sync. This ends with
        // the switch.
        let absent: Vec<RaftId> = partition
            .members()
            .filter(|&node| !self.is_live(node))
            .collect();
        mark_behind(&mut partition, &absent, old.epoch);
        for &node in migration
            .target
            .iter()
            .filter(|&&node| joined(node) || node == primary)
        {
            if !joined(node) && old.primary == Some(node) {
                continue;
            }
            let role = if node == primary {
                Role::Primary
            } else {
                Role::Replica
            };
            let what = what(
                ChangeStage::Switched,
                change.stage(),
                role,
                migration.reason,
                old.primary,
            );
            change.emit_partition(id, &partition, node, what);
        }
        let gone = old
            .members()
            .filter(|node| !migration.target.contains(node));
        let gone = gone.chain(migration.leaving.iter().copied());
        let leaving: Vec<RaftId> = gone.filter(|&node| self.is_live(node)).collect();
        let stage = change.stage();
        let told = what(
            ChangeStage::Cleanup,
            stage,
            Role::None,
            migration.reason,
            old.primary,
        );
        open_cleanup(id, &mut partition, leaving, told, change);
        if let Some(demoted) = old
            .primary
            .filter(|node| *node != primary && partition.is_member(*node))
        {
            let what = what(
                ChangeStage::Switched,
                change.stage(),
                Role::Replica,
                migration.reason,
                old.primary,
            );
            change.emit_partition(id, &partition, demoted, what);
        }
        self.open_catch_up(id, &mut partition, change);
        change.published |= old.differs_in_topology(&partition);
        self.partitions[id.index()] = partition;
        self.cancelled_moves.remove(&id);
        self.count_moved(id);
    }

    /// Returns the epoch of `id` after a move that has changed only its followers. The primary
    /// keeps its ownership, so its requests, streams and jobs continue. Late messages about the
    /// move are rejected because of their stage id.
    pub(super) fn epoch_with_same_primary(&self, id: PartitionId, change: &Change) -> Epoch {
        planted!(MoveFailsGuard => return change.next);
        if self.feature_level >= ALARMS {
            self.partitions[id.index()].epoch
        } else {
            change.next
        }
    }

    pub(in crate::state) fn revert(
        &mut self,
        stages: &[(PartitionId, StageId)],
        change: &mut Change,
    ) {
        for &(id, stage) in stages {
            let open = self.partition(id).is_some_and(|partition| {
                matches!(&partition.stage, Stage::Syncing(migration) if migration.id == stage)
            });
            if open {
                self.note_cancelled_move(id, change);
                self.cut_short(id, change);
            } else {
                change.refused.push((id, stage));
            }
        }
        self.complete_plan_if_done(change);
    }

    /// Cancels the running move of `id`. Joining nodes release the data that they copied.
    pub(in crate::state) fn cancel_move(&mut self, id: PartitionId, change: &mut Change) {
        if let Some(migration) = self.end_move(id, change) {
            self.plan_again(id, &migration.target);
        }
    }

    /// Removes the row of `id` from the active plan and requests a new plan, because the move to
    /// `target` was cancelled. Does nothing if the plan has another row for `id`.
    pub(super) fn plan_again(&mut self, id: PartitionId, target: &[RaftId]) {
        if self.target(id).is_none_or(|row| **row == *target) {
            self.drop_target(id);
            // Resetting the basis makes the leader plan again.
            self.plan_basis = 0;
        }
    }

    /// Ends the running move of `id` without a switch, and returns it.
    pub(super) fn end_move(&mut self, id: PartitionId, change: &mut Change) -> Option<Migration> {
        let mut partition = self.partitions[id.index()].clone();
        let Stage::Syncing(migration) = core::mem::take(&mut partition.stage) else {
            return None;
        };
        partition.epoch = self.epoch_with_same_primary(id, change);
        planted!(RevertRaisesEpoch => partition.epoch = change.next);
        let copied = migration.joining.iter().map(|joining| joining.node);
        let copied = copied.chain(migration.leaving.iter().copied());
        let leaving: Vec<RaftId> = copied.filter(|&node| self.is_live(node)).collect();
        let primary = partition.primary;
        let stage = change.stage();
        let told = what(
            ChangeStage::Reverted,
            stage,
            Role::None,
            migration.reason,
            primary,
        );
        open_cleanup(id, &mut partition, leaving, told, change);
        change.published |= self.partitions[id.index()].differs_in_topology(&partition);
        self.partitions[id.index()] = partition;
        Some(migration)
    }

    fn drop_target(&mut self, id: PartitionId) {
        if let Some(plan) = &mut self.plan {
            plan.remove(id, false);
        }
    }

    /// Removes all rows that name the leaving node `node` from the active plan.
    pub(in crate::state) fn forget_rows_naming(&mut self, node: RaftId) {
        if let Some(plan) = &mut self.plan
            && plan.targets().iter().any(|(_, row)| row.contains(&node))
        {
            plan.retain(|_, row| !row.contains(&node));
            self.plan_basis = 0;
        }
    }

    /// Requests a new plan if the active plan gives a new replica to `node`, which has gone down.
    /// Another node can take that replica.
    pub(in crate::state) fn plan_without(&mut self, node: RaftId) {
        let Some(plan) = &self.plan else { return };
        let mut rows = plan.targets().iter();
        if rows.any(|(id, row)| row.contains(&node) && !self.partitions[id.index()].is_member(node))
        {
            self.plan_basis = 0;
        }
    }

    /// Requests a new plan for a node that has returned. Plans that were made during its absence
    /// gave it no primaries and no new replicas.
    pub(in crate::state) fn plan_with(&mut self, absence: Option<&Absence>) {
        self.primaries_outdated |= absence.is_some();
        if absence.is_some_and(|absence| absence.passed_over) {
            self.plan_basis = 0;
        }
    }

    /// Tells whether the move of `id` to `row` can start: the partition is stable and has a
    /// primary, and all joining nodes are live. A move without joining nodes switches immediately,
    /// so it must also keep enough in-sync replicas.
    #[must_use]
    pub fn can_start_move(&self, id: PartitionId, row: &[RaftId]) -> bool {
        let Some(partition) = self.partition(id) else {
            return false;
        };
        let waits = self.handover(id).is_some();
        if waits || partition.stage != Stage::Stable || partition.primary.is_none() {
            return false;
        }
        let comes = |node: &&RaftId| !partition.is_member(**node);
        if row.iter().any(|node| comes(&node)) {
            return row.iter().filter(comes).all(|&node| self.is_live(node));
        }
        self.keeps_copies(id, row, &[])
    }

    pub(in crate::state) fn released(
        &mut self,
        node: RaftId,
        stages: &[(PartitionId, StageId)],
        change: &mut Change,
    ) {
        for &(id, stage) in stages {
            if self.is_handing_over(node, id, stage) {
                self.end_handover(id, stage, change);
                continue;
            }
            let open = self
                .partition(id)
                .is_some_and(|partition| partition.is_releasing(node, stage));
            if !open {
                change.refused.push((id, stage));
                continue;
            }
            let partition = &mut self.partitions[id.index()];
            match &mut partition.stage {
                Stage::Stable => {}
                Stage::Syncing(migration) => migration.leaving.retain(|&leaver| leaver != node),
                Stage::Cleanup { leaving, .. } => {
                    leaving.retain(|&leaver| leaver != node);
                    if leaving.is_empty() {
                        partition.stage = Stage::Stable;
                    }
                }
            }
        }
        self.complete_plan_if_done(change);
    }

    pub(in crate::state) fn count_moved(&mut self, id: PartitionId) {
        let Some(plan) = &mut self.plan else { return };
        let partition = &self.partitions[id.index()];
        let row = plan.targets().get(&id);
        if row.is_some_and(|row| same_members(partition, row)) {
            plan.remove(id, true);
        }
    }

    pub(in crate::state) fn complete_plan_if_done(&mut self, change: &mut Change) {
        let Some(plan) = self.plan.take_if(|plan| plan.targets().is_empty()) else {
            return;
        };
        emit_completed(&plan, change);
        self.remember_home();
    }

    /// Saves the current placement as the home of all nodes, if all nodes are up. A placement that
    /// a repair made while a node was down is not saved, and neither is a placement whose primaries
    /// stand in for a restarting node.
    pub(in crate::state) fn remember_home(&mut self) {
        let has_stand_ins = self.feature_level >= ALARMS
            && (self.primaries_outdated || self.is_any_handing_over())
            && self.home.has_members_of(&self.partitions);
        if !has_stand_ins && self.nodes.values().all(|node| node.status.is_live()) {
            self.home = Home::of(&self.partitions);
        }
    }
}

fn emit_completed(plan: &Plan, change: &mut Change) {
    let partitions_moved = plan.moved();
    let plan = plan.accepted();
    change.emit(EventKind::RebalanceCompleted(RebalanceCompleted {
        plan: plan.id,
        trigger: plan.trigger,
        trigger_node: plan.trigger_node,
        partitions_moved,
        nodes_affected: plan.nodes_affected.clone(),
        started_at: plan.started_at,
    }));
}

/// Asks the nodes `leaving` to release their replicas, and opens the cleanup stage that waits for
/// them.
fn open_cleanup(
    id: PartitionId,
    partition: &mut Partition,
    leaving: Vec<RaftId>,
    told: What,
    change: &mut Change,
) {
    for &node in &leaving {
        change.emit_partition(id, partition, node, told);
    }
    if !leaving.is_empty() {
        partition.stage = Stage::Cleanup {
            id: change.stage(),
            leaving,
            asked_at: change.at,
        };
    }
}

/// Tells whether `partition` has the members and the primary of `row`. The order of replicas is
/// ignored.
fn reaches(partition: &Partition, row: &[RaftId]) -> bool {
    !matches!(partition.stage, Stage::Syncing(_))
        && partition.primary.as_ref() == row.first()
        && same_members(partition, row)
}

fn same_members(partition: &Partition, row: &[RaftId]) -> bool {
    partition.members().count() == row.len() && row.iter().all(|&node| partition.is_member(node))
}

fn has_joined(joining: &[Joining], node: RaftId) -> bool {
    joining.iter().any(|joining| joining.node == node)
}

pub(in crate::state) const fn what(
    stage: ChangeStage,
    stage_id: StageId,
    role: Role,
    reason: ChangeReason,
    old_primary: Option<RaftId>,
) -> What {
    What {
        stage,
        stage_id,
        role,
        reason,
        old_primary,
    }
}
