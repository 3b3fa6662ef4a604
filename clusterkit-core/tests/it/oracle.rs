//! An independent checker of the state machine: it simulates the data of every node and checks each
//! command.
//!
//! [`Oracle`] uses only the information that an application has: the published rows name the nodes
//! that get a write, and events tell when to copy and when to delete. It compares the replicas that
//! the state counts as in sync with the simulated disks. [`crate::world`] calls it for each
//! command.

use std::collections::{BTreeMap, BTreeSet};

use clusterkit_core::command::{Applied, Command};
use clusterkit_core::event::{
    ChangeStage, CopyState, CopyVerdict, EventKind, LeaveReason, NodeJoined, NodeLeft,
    NodeRejoined, PartitionChanged, PartitionLost, RebalanceCompleted, RebalanceStarted, Role,
};
use clusterkit_core::id::{Epoch, PartitionId, PlanId, RaftId, StageId};
use clusterkit_core::partition::{Partition, Stage};
use clusterkit_core::state::ClusterState;

/// Maximum number of writes to a partition in one history. Each write is one bit of a mask.
const WRITES_MAX: usize = 128;

/// A request to a node to copy a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ask {
    pub(crate) stage: StageId,
    /// The first epoch of which the node lacks writes; `None` if it needs a full copy.
    since: Option<Epoch>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Oracle {
    /// For each partition: the epoch of each write, and the mask of acknowledged writes that are
    /// not lost.
    writes: BTreeMap<PartitionId, (Vec<Epoch>, u128)>,
    /// The mask of the writes that each node has.
    disks: BTreeMap<(RaftId, PartitionId), u128>,
    /// The newest open request for each copy.
    pub(crate) asked: BTreeMap<(RaftId, PartitionId), Ask>,
    /// All requests for copies, used to test late acknowledgements.
    pub(crate) history: Vec<(RaftId, PartitionId, StageId)>,
    /// The primary of each partition in each epoch.
    primaries: BTreeMap<(PartitionId, Epoch), RaftId>,
    /// Whether each joined node is up.
    up: BTreeMap<RaftId, bool>,
    seen: BTreeSet<RaftId>,
    plan: Option<PlanId>,
}

impl Oracle {
    /// Writes once to every partition that has a primary. All nodes of the published write set get
    /// the write, so it counts as acknowledged.
    pub(crate) fn write(&mut self, state: &ClusterState) {
        let topology = state.topology(RaftId::BOOTSTRAP);
        for (id, partition) in state.partitions_by_id() {
            let (epochs, acknowledged) = self.writes.entry(id).or_default();
            if partition.primary.is_none() || epochs.len() == WRITES_MAX {
                continue;
            }
            let bit = 1 << epochs.len();
            epochs.push(partition.epoch);
            *acknowledged |= bit;
            for node in topology.write_set(id) {
                *self.disks.entry((node.raft_id, id)).or_default() |= bit;
            }
        }
    }

    /// Copies partition `id` from the primary to `node`, as requested. Returns the stage to report,
    /// or `None` if there is no request or no primary.
    pub(crate) fn copy(
        &mut self,
        state: &ClusterState,
        node: RaftId,
        id: PartitionId,
    ) -> Option<StageId> {
        let ask = *self.asked.get(&(node, id))?;
        let source = state.partition(id)?.primary?;
        let good = self.disk(source, id);
        let held = match ask.since {
            None => good,
            Some(since) => self.disk(node, id) | good & !self.before(id, since),
        };
        self.disks.insert((node, id), held);
        Some(ask.stage)
    }

    fn disk(&self, node: RaftId, id: PartitionId) -> u128 {
        self.disks.get(&(node, id)).copied().unwrap_or(0)
    }

    fn acknowledged(&self, id: PartitionId) -> u128 {
        self.writes.get(&id).map_or(0, |(_, mask)| *mask)
    }

    /// Returns the writes of `id` in epochs before `epoch`.
    fn before(&self, id: PartitionId, epoch: Epoch) -> u128 {
        let epochs = self.writes.get(&id).map_or(&[][..], |(epochs, _)| epochs);
        let older = epochs.iter().enumerate().filter(|(_, e)| **e < epoch);
        older.fold(0, |mask, (bit, _)| mask | 1 << bit)
    }

    /// Checks one applied command, with the states `before` and `after` it.
    pub(crate) fn watch(
        &mut self,
        before: &ClusterState,
        command: &Command,
        applied: &Applied,
        after: &ClusterState,
    ) {
        self.lose(before, command);
        self.check_answers(command, applied);
        let mut told = Vec::new();
        for event in &applied.events {
            self.hear(&event.kind, applied, &mut told);
        }
        self.disks
            .retain(|(node, _), _| after.node(*node).is_some());
        self.asked
            .retain(|(node, _), _| after.node(*node).is_some());
        for node in after.nodes() {
            self.seen.insert(node.raft_id);
        }
        for node in before.nodes().filter(|n| !after.is_live(n.raft_id)) {
            self.asked.retain(|(asked, _), _| *asked != node.raft_id);
        }
        assert_eq!(after.plan().map(|plan| plan.id), self.plan, "plan in force");
        for (id, partition) in after.partitions_by_id() {
            let old = before.partition(id);
            self.check_copies(id, partition, after);
            self.check_fence(id, old, partition);
            check_told(id, old, partition, after, &told);
            if let Some(old) = old.filter(|_| !takes_nodes_away(command)) {
                let live = |p: &Partition, s: &ClusterState| {
                    p.in_sync().filter(|&node| s.is_live(node)).count()
                };
                let had = live(old, before);
                let has = live(partition, after);
                let is_bypassed = after.slow_node().is_some_and(|slow| {
                    !old.is_behind(slow.node)
                        && partition.is_behind(slow.node)
                        && has * 2 > partition.members().count()
                });
                let wanted = had.min(partition.members().count());
                assert!(
                    has + usize::from(is_bypassed) >= wanted,
                    "{id}: {had} copies became {has}"
                );
            }
        }
    }

    /// Removes the data that a node lost according to `command`: all data, or the newer writes if
    /// the store was replaced by an old copy.
    fn lose(&mut self, before: &ClusterState, command: &Command) {
        match command {
            Command::Announce { node, spec, .. } => {
                let known = before.node(*node).expect("only members can be announced");
                let stores = known.store.zip(spec.store);
                let Some((store, found)) = stores.filter(|_| spec.incarnation > known.incarnation)
                else {
                    return;
                };
                let is_older = store.id == found.id;
                if is_older && found.since <= known.incarnation.count {
                    return;
                }
                for ((_, id), held) in self.disks.iter_mut().filter(|((of, _), _)| of == node) {
                    let writes = self.writes.get(id).map_or(0, |(epochs, _)| epochs.len());
                    *held &= if is_older { (1 << (writes / 2)) - 1 } else { 0 };
                }
            }
            Command::Lagging {
                copies, lost: true, ..
            } => {
                for (id, _, node) in copies {
                    self.disks.remove(&(*node, *id));
                }
            }
            _ => {}
        }
    }

    /// Checks that an acknowledgement is accepted only for the newest request.
    fn check_answers(&mut self, command: &Command, applied: &Applied) {
        let Command::Synced { node, stages, .. } = command else {
            return;
        };
        for (id, stage) in stages {
            if applied.refused.contains(&(*id, *stage)) {
                continue;
            }
            let ask = self.asked.remove(&(*node, *id)).map(|ask| ask.stage);
            // A command may repeat the same acknowledgement.
            let repeated = stages.iter().filter(|s| **s == (*id, *stage)).count() > 1;
            assert!(
                ask == Some(*stage) || repeated,
                "a late answer was accepted"
            );
        }
    }

    fn hear_change(&mut self, change: &PartitionChanged) {
        let key = (change.target, change.partition);
        match change.stage {
            ChangeStage::Syncing => {
                let ask = Ask {
                    stage: change.stage_id,
                    since: change.behind_since,
                };
                self.asked.insert(key, ask);
                self.history.push((key.0, key.1, change.stage_id));
            }
            ChangeStage::Switched | ChangeStage::Releasing => {}
            ChangeStage::Cleanup | ChangeStage::Reverted => {
                self.asked.remove(&key);
                self.disks.remove(&key);
            }
        }
        assert!(!change.sources.contains(&change.target), "{change:?}");
    }

    fn hear(&mut self, kind: &EventKind, applied: &Applied, told: &mut Vec<PartitionChanged>) {
        match kind {
            EventKind::PartitionsChanged(changed) => {
                for change in &changed.changes {
                    self.hear_change(change);
                }
                told.extend_from_slice(&changed.changes);
            }
            EventKind::NodeJoined(NodeJoined { node, .. }) => {
                assert_eq!(self.up.insert(*node, true), None, "{node} joined twice");
            }
            EventKind::NodeLeft(NodeLeft { node, reason, .. }) => {
                let was = if matches!(reason, LeaveReason::Failed | LeaveReason::Stopped) {
                    self.up.insert(*node, false)
                } else {
                    self.up.remove(node)
                };
                assert!(was.is_some(), "{node} left and never joined");
            }
            EventKind::NodeRejoined(NodeRejoined { node, verdicts, .. }) => {
                assert!(self.up.insert(*node, true).is_some(), "{node} never joined");
                let early = told.iter().find(|change| change.target == *node);
                assert_eq!(early, None, "{node} gets a task before its rejoin event");
                self.check_verdicts(*node, verdicts);
            }
            EventKind::RebalanceStarted(RebalanceStarted { plan, .. }) => {
                assert_eq!(self.plan.replace(*plan), None, "two plans at once");
            }
            EventKind::RebalanceCompleted(RebalanceCompleted { plan, .. }) => {
                assert_eq!(
                    self.plan.take(),
                    Some(*plan),
                    "a plan completed that had not started"
                );
            }
            EventKind::PartitionLost(PartitionLost {
                partition,
                recovered_from,
            }) => {
                let rest = recovered_from.map_or(0, |successor| self.disk(successor, *partition));
                if let Some((_, acknowledged)) = self.writes.get_mut(partition) {
                    *acknowledged &= rest;
                }
            }
            EventKind::ClusterHealthChanged(_)
            | EventKind::LeaderChanged(_)
            | EventKind::NodeChanged(_)
            | EventKind::NodeUnhealthy(_)
            | EventKind::DrainStarted(_)
            | EventKind::DrainCancelled(_)
            | EventKind::ConfigChanged(_)
            | EventKind::WorkPaused(_)
            | EventKind::WorkResumed(_) => {}
            other => panic!("an event unknown to the oracle: {other:?} in {applied:?}"),
        }
    }

    fn check_verdicts(&mut self, node: RaftId, verdicts: &[CopyVerdict]) {
        assert!(
            verdicts.is_sorted_by(|a, b| a.partition < b.partition),
            "{verdicts:?}"
        );
        for judged in verdicts {
            let id = judged.partition;
            let held = self.disk(node, id);
            let truth = self.acknowledged(id);
            match judged.verdict {
                CopyState::Current => assert_eq!(truth & !held, 0, "{node} lacks writes of {id}"),
                CopyState::Behind(since) => {
                    let old = self.before(id, since);
                    assert_eq!(truth & old & !held, 0, "{node} lacks older writes of {id}");
                    assert_eq!(held & !truth, 0, "{node} holds lost writes of {id}");
                }
                CopyState::Diverged => {}
                CopyState::Foreign => {
                    self.disks.remove(&(node, id));
                }
            }
        }
    }

    /// Checks that the simulated disks have the writes that the state expects on them.
    fn check_copies(&self, id: PartitionId, partition: &Partition, state: &ClusterState) {
        let truth = self.acknowledged(id);
        for node in partition.in_sync() {
            let missing = truth & !self.disk(node, id);
            assert_eq!(
                missing, 0,
                "{id}: in-sync {node} lacks writes: {partition:?}"
            );
        }
        for joining in partition.joining().iter().filter(|j| j.synced) {
            let missing = truth & !self.disk(joining.node, id);
            assert_eq!(missing, 0, "{id}: synced {} lacks writes", joining.node);
            assert!(
                state.is_live(joining.node),
                "{id}: a synced joining node is down"
            );
        }
        for behind in &partition.behind {
            let held = self.disk(behind.node, id);
            let missing = truth & self.before(id, behind.since) & !held;
            if !behind.diverged {
                assert_eq!(
                    missing, 0,
                    "{id}: {} lacks older writes than recorded",
                    behind.node
                );
                assert_eq!(held & !truth, 0, "{id}: {} has diverged", behind.node);
            }
        }
    }

    /// Checks that the epoch of a partition never falls and that one epoch has only one primary.
    fn check_fence(&mut self, id: PartitionId, old: Option<&Partition>, new: &Partition) {
        if let Some(old) = old {
            assert!(new.epoch >= old.epoch, "{id}: the epoch fell");
            let is_fenced = old.primary == new.primary || new.epoch > old.epoch;
            assert!(is_fenced, "{id}: the primary changed within one epoch");
        }
        if let Some(primary) = new.primary {
            let first = *self.primaries.entry((id, new.epoch)).or_insert(primary);
            assert_eq!(first, primary, "{id}: two primaries in {}", new.epoch);
        }
    }
}

/// Checks that each node with a new role or task has an event about it.
fn check_told(
    id: PartitionId,
    old: Option<&Partition>,
    new: &Partition,
    state: &ClusterState,
    told: &[PartitionChanged],
) {
    let unplaced = Partition::UNPLACED;
    let old = old.unwrap_or(&unplaced);
    let about = |node: RaftId, stage: Option<StageId>, stages: &[ChangeStage]| {
        told.iter().any(|change| {
            (change.partition, change.target) == (id, node)
                && stages.contains(&change.stage)
                && stage.is_none_or(|stage| change.stage_id == stage)
        })
    };
    if new.primary != old.primary {
        if let Some(primary) = new.primary {
            let promoted = told.iter().any(|change| {
                (change.partition, change.target) == (id, primary)
                    && (change.stage, change.role) == (ChangeStage::Switched, Role::Primary)
                    && change.new_primary == new.primary
            });
            assert!(
                promoted,
                "{id}: no event tells {primary} that it is primary: {told:?}"
            );
        }
        if let Some(old) = old
            .primary
            .filter(|&n| state.is_live(n) && new.primary.is_some())
        {
            let all = [
                ChangeStage::Syncing,
                ChangeStage::Switched,
                ChangeStage::Cleanup,
            ];
            assert!(
                about(old, None, &all),
                "{id}: no event for the former primary {old}"
            );
        }
    }
    let asked = |p: &Partition| -> BTreeSet<(RaftId, StageId)> {
        let behind = p.behind.iter().filter_map(|b| Some((b.node, b.stage?)));
        let joining = p
            .joining()
            .iter()
            .map(|joining| (joining.node, joining.stage));
        behind.chain(joining).collect()
    };
    for &(node, stage) in asked(new).difference(&asked(old)) {
        assert!(
            about(node, Some(stage), &[ChangeStage::Syncing]),
            "{id}: no event asks {node} to copy"
        );
    }
    if let Stage::Cleanup {
        id: stage, leaving, ..
    } = &new.stage
        && new.stage != old.stage
    {
        for &node in leaving.iter().filter(|node| !old.leaving().contains(node)) {
            let stages = [ChangeStage::Cleanup, ChangeStage::Reverted];
            assert!(
                about(node, Some(*stage), &stages),
                "{id}: no event asks {node} to release its copy"
            );
        }
    }
}

/// Tells whether `command` reports a failure or departure of nodes. Only these commands may reduce
/// the number of copies.
fn takes_nodes_away(command: &Command) -> bool {
    matches!(
        command,
        Command::MarkDown { .. }
            | Command::Goodbye { .. }
            | Command::Announce { .. }
            | Command::Remove { .. }
            | Command::Join { .. }
            | Command::Lagging { .. }
    )
}
