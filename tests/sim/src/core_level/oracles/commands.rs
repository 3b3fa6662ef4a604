//! The oracle for committed commands. It compares what the state says about replicas with the data
//! on the simulated disks.
//!
//! It uses only what an application sees: published rows, events and the application's own data.
//! `convergence` checks the final state of a run.

mod handovers;
mod reports;
mod told;

use std::collections::BTreeSet;

use clusterkit_core::collections::{CollectTree as _, SharedSort as _};
use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::event::{
    ChangeStage, CopyState, CopyVerdict, EventKind, LeaveReason, NodeJoined, NodeLeft,
    NodeRejoined, PartitionChanged, PartitionLost, RebalanceCompleted, RebalanceStarted,
};
use clusterkit_core::id::{Epoch, PartitionId, RaftId};
use clusterkit_core::partition::Partition;
use clusterkit_core::state::ClusterState;
use clusterkit_sim::Checker;
use clusterkit_sim::internal::Cause;

use super::facts::{Step, about};
use super::violation::{Broken, Check, ensure};
use crate::core_level::world::World;

/// From this number of nodes or partitions on, most steps check only a part of the state.
const LARGE: usize = 100;
/// In a large world, the whole state is checked once in this many steps.
const WHOLE_EVERY: u64 = 64;

impl World {
    /// Checks everything that must hold for every command.
    pub(crate) fn check_step(&mut self, step: &Step<'_>) -> Check {
        // In a large world, most steps check only what the command changed.
        self.oracle.steps += 1;
        let small = step.after.nodes().len() < LARGE && step.after.partitions().len() < LARGE;
        let whole = small || self.oracle.steps.is_multiple_of(WHOLE_EVERY);
        let checked = if whole {
            step.after.check_invariants()
        } else {
            step.after.check_invariants_since(step.before)
        };
        Checker::StateInvariants.ran();
        if let Err(broken) = checked {
            let command = step.command;
            return ensure(false, Checker::StateInvariants, || {
                format!("{command:?} broke: {broken}")
            });
        }
        check_level(step)?;
        match step.outcome {
            Err(rejected) => check_untouched(step, rejected),
            Ok(applied) => {
                check_events(step, applied)?;
                match step.command {
                    Command::CancelPlan { .. } => self.oracle.plan_cancelled = true,
                    Command::Plan { .. } => self.oracle.plan_cancelled = false,
                    _ => {}
                }
                check_plan_base(step)?;
                check_paused(step)?;
                self.check_stopped(step)?;
                self.oracle.check_answers(step.command, applied)?;
                let mut told = Vec::new();
                for event in &applied.events {
                    self.hear_event(&event.kind, step, &mut told)?;
                }
                self.forget_dead_nodes(step);
                let plan = step.after.plan_id();
                ensure(plan == self.oracle.plan, Checker::PlansAreTold, || {
                    format!(
                        "the state has the plan {plan:?}, the events announced {:?}",
                        self.oracle.plan
                    )
                })?;
                told.order_by_key(|change| change.partition);
                handovers::check(step, &told)?;
                reports::check(step)?;
                let published = self.check_partitions(step, &told)?;
                check_epoch(step, published)
            }
        }
    }

    /// Checks that a node that shut down gracefully is not evicted before the repair delay expires,
    /// and that its shutdown does not count as an outage.
    fn check_stopped(&mut self, step: &Step<'_>) -> Check {
        match step.command {
            Command::Goodbye { node, .. } => {
                // A late goodbye changes nothing for a node that was marked down in between.
                if step.before.is_live(*node) {
                    self.oracle.stopped.insert(*node, self.now);
                }
                let outages = (step.before.outages(*node), step.after.outages(*node));
                ensure(outages.0 == outages.1, Checker::AStopIsNoOutage, || {
                    format!("{node} said goodbye, and its outages changed: {outages:?}")
                })
            }
            Command::MarkDown { nodes, .. } => {
                for node in nodes.iter().filter_map(|&node| step.after.node(node)) {
                    let outage = (node.raft_id, node.status_since);
                    self.oracle.marked_down.entry(outage).or_insert(self.now);
                }
                Ok(())
            }
            Command::Announce { node, .. } => {
                self.oracle.stopped.remove(node);
                Ok(())
            }
            // A successor may have stopped since the leader decided.
            Command::Evict { nodes, .. } => {
                self.check_waited_for(step.before, nodes, |node| !node.evicted)
            }
            _ => Ok(()),
        }
    }

    /// Checks the partitions that changed. Returns true if a published part of any of them changed.
    fn check_partitions(
        &mut self,
        step: &Step<'_>,
        told: &[PartitionChanged],
    ) -> Result<bool, Broken> {
        let before = step.before.partitions();
        let after = step.after.partitions();
        let mut published = before.len() != after.len();
        for (id, new, old) in step.changed() {
            published |= is_published_change(old, new);
            for node in old.in_sync().filter(|&node| new.is_behind(node)) {
                let acknowledged = self.app.truth[id.index()].acknowledged;
                self.oracle
                    .held_when_behind
                    .insert((node, id), acknowledged);
            }
            let ownerships = self.oracle.ownerships.entry(id).or_default();
            ownerships.insert(new.epoch);
            if old.is_unplaced() && !new.is_unplaced() {
                // No replica was left, so any data that these nodes still have from earlier is
                // discarded.
                let homes = new.in_sync().filter_map(|node| self.home_of(node));
                for home in homes.collect::<Vec<_>>() {
                    self.app.delete_copy(home, id);
                }
            }
            check_fence(step, id, old, new)?;
            self.check_copies(id, new, step.after)?;
            told::check(id, old, new, step.after, about(told, id))?;
            check_count(id, old, new, step)?;
        }
        Ok(published)
    }

    fn hear_change(&mut self, change: &PartitionChanged, step: &Step<'_>) -> Check {
        let key = (change.target, change.partition);
        match change.stage {
            ChangeStage::Syncing => {
                self.oracle.asked.insert(key, change.stage_id);
                self.oracle.reported.remove(&key);
            }
            ChangeStage::Switched => {}
            ChangeStage::Releasing => {
                let after = step.after.partition(change.partition);
                let serves = after.is_some_and(|after| after.primary == Some(change.target));
                ensure(serves, Checker::TheConcernedAreTold, || {
                    format!("a node lets its work end although it is not the primary: {change:?}")
                })?;
            }
            ChangeStage::Cleanup | ChangeStage::Reverted => {
                self.oracle.asked.remove(&key);
                let after = step.after.partition(change.partition);
                let member = after.is_some_and(|after| after.is_member(change.target));
                ensure(!member, Checker::MembersKeepTheirCopy, || {
                    format!("a member is asked to delete its copy: {change:?}")
                })?;
            }
        }
        ensure(
            !change.sources.contains(&change.target),
            Checker::SourcesAreOthers,
            || format!("{change:?}"),
        )
    }

    fn hear_event(
        &mut self,
        kind: &EventKind,
        step: &Step<'_>,
        told: &mut Vec<PartitionChanged>,
    ) -> Check {
        match kind {
            EventKind::PartitionsChanged(changed) => {
                for change in &changed.changes {
                    self.hear_change(change, step)?;
                }
                told.extend_from_slice(&changed.changes);
            }
            EventKind::NodeJoined(NodeJoined { node, .. }) => {
                let known = self.oracle.up.insert(*node, true);
                ensure(known.is_none(), Checker::NodesJoinOnce, || {
                    format!("{node} joined twice")
                })?;
            }
            EventKind::NodeLeft(NodeLeft { node, reason, .. }) => {
                let was = if matches!(reason, LeaveReason::Failed | LeaveReason::Stopped) {
                    self.oracle.up.insert(*node, false)
                } else {
                    self.oracle.up.remove(node)
                };
                ensure(was.is_some(), Checker::NodesLeaveAfterJoining, || {
                    format!("{node} left")
                })?;
            }
            EventKind::NodeRejoined(NodeRejoined { node, verdicts, .. }) => {
                let known = self.oracle.up.insert(*node, true);
                ensure(known.is_some(), Checker::NodesLeaveAfterJoining, || {
                    format!("{node} rejoined")
                })?;
                let early = told.iter().find(|change| change.target == *node);
                ensure(early.is_none(), Checker::RejoinedComesFirst, || {
                    format!("{early:?}")
                })?;
                self.check_verdicts(*node, verdicts, step.after)?;
            }
            EventKind::RebalanceStarted(RebalanceStarted { plan, .. }) => {
                let running = self.oracle.plan.replace(*plan);
                ensure(running.is_none(), Checker::PlansAreTold, || {
                    format!("{plan} started while {running:?} was running")
                })?;
            }
            EventKind::RebalanceCompleted(RebalanceCompleted { plan, .. }) => {
                let running = self.oracle.plan.take();
                ensure(running == Some(*plan), Checker::PlansAreTold, || {
                    format!("{plan} completed, but {running:?} was running")
                })?;
            }
            EventKind::PartitionLost(PartitionLost {
                partition,
                recovered_from,
            }) => {
                self.check_loss(*partition, *recovered_from, step)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that a partition is lost only when no in-sync replica is left. From then on, the
    /// replica of the new primary is authoritative.
    fn check_loss(&mut self, id: PartitionId, successor: Option<RaftId>, step: &Step<'_>) -> Check {
        if let Some(before) = step.before.partition(id) {
            let is_left = |&node: &RaftId| {
                let lost = match self.home_of(node) {
                    Some(_) => self.data_of(node, step.before).is_none(),
                    // An announcement can arrive after its disk is gone.
                    None => has_new_store(step, node),
                };
                step.after.node(node).is_some() && !lost && !gives_up(step.command, node, id)
            };
            let left: Vec<RaftId> = before.in_sync().filter(is_left).collect();
            ensure(left.is_empty(), Checker::LossesAreExplained, || {
                format!(
                    "{id} is declared lost although {left:?} have in-sync replicas: {:?}",
                    step.command
                )
            })?;
        }
        // A new primary whose copy counts as empty can still have the newest writes.
        let after = step.after.partition(id);
        let rest = successor
            .or_else(|| after.and_then(|after| after.primary))
            .and_then(|successor| self.home_of(successor))
            .map_or(0, |home| self.app.holds(home, id));
        self.check_newest_survives(id, rest, step)?;
        let truth = &mut self.app.truth[id.index()];
        if truth.acknowledged & !rest != 0 {
            self.oracle.excused.insert(id);
            Checker::NoWriteIsLost.skip(Cause::DataLoss);
        }
        // If the new primary has lost its disk, too, a later event can name a copy with more data.
        truth.lost = (truth.lost | truth.acknowledged) & !rest;
        truth.acknowledged &= rest;
        truth.lost_at = after.map_or_else(|| step.after.epoch(), |after| after.epoch);
        Ok(())
    }

    /// Checks that a partition which continues with the writes `rest` drops no acknowledged write
    /// that a member with an intact disk still has.
    fn check_newest_survives(&self, id: PartitionId, rest: u128, step: &Step<'_>) -> Check {
        let Some(after) = step.after.partition(id) else {
            return Ok(());
        };
        // The cluster may not know yet that the member which it has chosen has lost its disk, too.
        let is_intact = |node| self.data_of(node, step.before).is_some();
        let is_choice_intact = after.in_sync().all(is_intact);
        if !is_choice_intact {
            return Ok(());
        }
        let dropped = self.app.truth[id.index()].acknowledged & !rest;
        for behind in after
            .behind
            .iter()
            .filter(|replica| replica.since > Epoch(0))
        {
            let node = behind.node;
            let had = self.oracle.held_when_behind.get(&(node, id));
            let has = self.data_of(node, step.before);
            let kept = had
                .zip(has)
                .map_or(0, |(had, home)| had & self.app.holds(home, id));
            ensure(kept & dropped == 0, Checker::NewestReplicaSurvives, || {
                format!(
                    "{id} goes on without the writes {:b}, which {node} has: {after:?}",
                    kept & dropped
                )
            })?;
        }
        Ok(())
    }

    fn check_verdicts(
        &self,
        node: RaftId,
        verdicts: &[CopyVerdict],
        after: &ClusterState,
    ) -> Check {
        ensure(
            verdicts.is_sorted_by(|a, b| a.partition < b.partition),
            Checker::VerdictsAreTrue,
            || format!("{verdicts:?}"),
        )?;
        // A store may be lost after its process has reported that it is complete.
        let Some(home) = self.data_of(node, after) else {
            return Ok(());
        };
        for decided in verdicts {
            let id = decided.partition;
            let truth = &self.app.truth[id.index()];
            let held = self.app.holds(home, id);
            match decided.verdict {
                CopyState::Current => {
                    let missing = truth.acknowledged & !held;
                    ensure(missing == 0, Checker::VerdictsAreTrue, || {
                        format!(
                            "{node} is called current in {id}, but lacks the writes {missing:b}"
                        )
                    })?;
                }
                CopyState::Behind(since) => {
                    let older = truth.before(since);
                    let missing = truth.acknowledged & older & !held;
                    let beyond = held & truth.lost & older;
                    ensure(
                        missing == 0 && beyond == 0,
                        Checker::VerdictsAreTrue,
                        || {
                            format!(
                                "{node} is called behind since {since} in {id}, but lacks older \
                                 writes {missing:b}, or has lost writes {beyond:b}"
                            )
                        },
                    )?;
                }
                CopyState::Diverged | CopyState::Foreign => {}
            }
        }
        Ok(())
    }

    /// Checks what the state says about replicas against the data on the simulated disks.
    fn check_copies(&self, id: PartitionId, partition: &Partition, state: &ClusterState) -> Check {
        let truth = &self.app.truth[id.index()];
        let missing = |node: RaftId| {
            let home = self.data_of(node, state);
            home.map_or(0, |home| truth.acknowledged & !self.app.holds(home, id))
        };
        for node in partition.in_sync() {
            ensure(missing(node) == 0, Checker::NoWriteIsLost, || {
                format!(
                    "{id}: the in-sync copy on {node} lacks the writes {:b}: {partition:?}",
                    missing(node)
                )
            })?;
        }
        for joining in partition.joining().iter().filter(|joining| joining.synced) {
            let node = joining.node;
            ensure(
                missing(node) == 0 && state.is_live(node),
                Checker::NoWriteIsLost,
                || {
                    format!(
                        "{id}: {node} is synced, but lacks the writes {:b} or is down: \
                         {partition:?}",
                        missing(node)
                    )
                },
            )?;
        }
        for behind in partition.behind.iter().filter(|behind| !behind.diverged) {
            let older = truth.before(behind.since);
            let lacks = missing(behind.node) & older;
            ensure(lacks == 0, Checker::BehindIsNoFurtherBehind, || {
                format!(
                    "{id}: {} lacks the writes {lacks:b} from before epoch {}",
                    behind.node, behind.since
                )
            })?;
        }
        Ok(())
    }

    fn forget_dead_nodes(&mut self, step: &Step<'_>) {
        let after = step.after;
        if step.before.nodes().eq(after.nodes()) {
            return;
        }
        self.oracle
            .asked
            .retain(|(node, _), _| after.is_live(*node));
        self.oracle
            .reported
            .retain(|(node, _), _| after.is_live(*node));
    }
}

fn check_untouched(step: &Step<'_>, rejected: &Rejected) -> Check {
    let mut untouched = step.before.clone();
    let node = RaftId(u64::MAX);
    let at = clusterkit_core::time::UnixMillis(0);
    // This command is always rejected, so it changes only the applied index.
    let _ = untouched.apply(step.after.applied(), &Command::Activate { node, at });
    ensure(
        untouched == *step.after,
        Checker::RejectedChangesNothing,
        || {
            format!(
                "{:?} was rejected ({rejected}), but changed the state",
                step.command
            )
        },
    )
}

fn check_events(step: &Step<'_>, applied: &Applied) -> Check {
    let mut seq = step.before.last_event().0;
    let good = applied.events.iter().all(|event| {
        seq += 1;
        event.seq.0 == seq && event.index == applied.index && event.epoch == step.after.epoch()
    });
    ensure(
        good && step.after.last_event().0 == seq,
        Checker::EventsWithoutGaps,
        || {
            format!(
                "after event {}: {:?}",
                step.before.last_event(),
                applied.events
            )
        },
    )
}

/// Checks that the feature level never falls, and that nodes with an older level are refused.
fn check_level(step: &Step<'_>) -> Check {
    let had = step.before.feature_level();
    let has = step.after.feature_level();
    ensure(has >= had, Checker::FeatureLevelsNeverFall, || {
        format!("from {had} to {has}: {:?}", step.command)
    })?;
    let (Command::Join { node, .. } | Command::Announce { spec: node, .. }) = step.command else {
        return Ok(());
    };
    let refused = matches!(step.outcome, Err(Rejected::OlderFeatureLevel { .. }));
    let older = node.feature_level < had;
    let taken = step.outcome.is_ok();
    ensure(
        !(older && taken) && (older || !refused),
        Checker::OlderBuildsAreRefused,
        || format!("at level {had}: {:?}: {:?}", step.command, step.outcome),
    )
}

/// Checks that a plan is accepted only for the epoch it was made for.
fn check_plan_base(step: &Step<'_>) -> Check {
    let Command::Plan { base, .. } = step.command else {
        return Ok(());
    };
    ensure(
        *base == step.before.epoch(),
        Checker::PlansAreCompareAndSet,
        || {
            format!(
                "a plan made for epoch {base} is accepted at epoch {}",
                step.before.epoch()
            )
        },
    )
}

/// Checks that no paused work starts.
fn check_paused(step: &Step<'_>) -> Check {
    if !matches!(step.command, Command::StartMoves { .. }) {
        return Ok(());
    }
    for (id, work) in step.before.paused_partitions() {
        let old = step.before.partition(id);
        let new = step.after.partition(id);
        ensure(old == new, Checker::PausedWorkRests, || {
            format!("{work} is paused, but {id} changes from {old:?} to {new:?}")
        })?;
    }
    Ok(())
}

/// Checks that the epoch rises by one with each change of the published topology, and otherwise
/// stays.
fn check_epoch(step: &Step<'_>, partitions: bool) -> Check {
    let before = step.before;
    let after = step.after;
    let published = partitions
        || before.cluster() != after.cluster()
        || before.config().replication_factor != after.config().replication_factor
        || !before.nodes().eq(after.nodes());
    let raised = after.epoch().0.checked_sub(before.epoch().0);
    ensure(
        raised == Some(u64::from(published)),
        Checker::EpochsFollowTheTopology,
        || {
            format!(
                "the epoch goes from {} to {}, the published topology changed: {published}: {:?}",
                before.epoch(),
                after.epoch(),
                step.command
            )
        },
    )
}

fn is_published_change(old: &Partition, new: &Partition) -> bool {
    let behind = |partition: &Partition| -> Vec<RaftId> {
        partition.behind.iter().map(|behind| behind.node).collect()
    };
    let joining = |partition: &Partition| -> Vec<RaftId> {
        partition
            .joining()
            .iter()
            .map(|joining| joining.node)
            .collect()
    };
    old.primary != new.primary
        || old.replicas != new.replicas
        || old.epoch != new.epoch
        || behind(old) != behind(new)
        || joining(old) != joining(new)
}

/// Checks that an epoch of a partition never has two primaries, that the epoch never decreases, and
/// that a move which keeps the primary keeps the epoch.
fn check_fence(step: &Step<'_>, id: PartitionId, old: &Partition, new: &Partition) -> Check {
    ensure(new.epoch >= old.epoch, Checker::EpochsNeverReturn, || {
        format!("{id}: the epoch falls from {} to {}", old.epoch, new.epoch)
    })?;
    let is_fenced = old.primary == new.primary || new.epoch > old.epoch;
    ensure(is_fenced, Checker::OnePrimaryAnEpoch, || {
        format!(
            "{id}: the primaries {:?} and {:?} have the same epoch {}",
            old.primary, new.primary, new.epoch
        )
    })?;
    let is_move = matches!(
        step.command,
        Command::Plan { .. }
            | Command::StartMoves { .. }
            | Command::Switch { .. }
            | Command::Revert { .. }
    );
    let is_interrupted = old.primary == new.primary && old.epoch != new.epoch;
    ensure(
        !(is_move && is_interrupted),
        Checker::OnlyMovedKeysNotice,
        || {
            format!(
                "{id}: a move keeps the primary, but ends its ownership of epoch {}",
                old.epoch
            )
        },
    )
}

/// Returns true if `node` announces a store that `step.before` does not know.
fn has_new_store(step: &Step<'_>, node: RaftId) -> bool {
    let known = step.before.node(node).map(|node| node.store);
    matches!(step.command, Command::Announce { node: from, spec, .. }
        if *from == node && known != Some(spec.store))
}

/// Returns true if `command` reports that the copy of `id` on `node` is lost.
fn gives_up(command: &Command, node: RaftId, id: PartitionId) -> bool {
    let Command::Lagging {
        copies, lost: true, ..
    } = command
    else {
        return false;
    };
    let mut copies = copies.iter();
    copies.any(|&(partition, _, member)| (partition, member) == (id, node))
}

/// Checks that the number of live in-sync replicas falls only with commands about lost nodes or
/// replicas.
fn check_count(id: PartitionId, old: &Partition, new: &Partition, step: &Step<'_>) -> Check {
    let takes_away = matches!(
        step.command,
        Command::MarkDown { .. }
            | Command::Goodbye { .. }
            | Command::Announce { .. }
            | Command::Remove { .. }
            | Command::Join { .. }
            | Command::Lagging { .. }
    );
    if takes_away {
        return Ok(());
    }
    let live = |partition: &Partition, state: &ClusterState| {
        partition
            .in_sync()
            .filter(|&node| state.is_live(node))
            .count()
    };
    let had = live(old, step.before);
    let has = live(new, step.after);
    let wanted = new.members().collect_tree::<BTreeSet<_>>().len();
    ensure(has >= had.min(wanted), Checker::CopiesDoNotDrop, || {
        format!(
            "{id}: the number of live in-sync replicas fell from {had} to {has}: {:?}",
            step.command
        )
    })
}
