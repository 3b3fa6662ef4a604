//! [`Oracle`]: the state that the oracles keep between steps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::event::PartitionChanged;
use clusterkit_core::id::{DiskId, Epoch, LogIndex, PartitionId, PlanId, RaftId, StageId};
use clusterkit_core::partition::Partition;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use clusterkit_sim::Checker;

use super::violation::{Check, ensure};

/// One command with its result and the state before and after it.
#[derive(Debug)]
pub(crate) struct Step<'a> {
    pub(crate) before: &'a ClusterState,
    pub(crate) command: &'a Command,
    pub(crate) outcome: &'a Result<Applied, Rejected>,
    pub(crate) after: &'a ClusterState,
}

impl Step<'_> {
    /// Returns the records that the command has changed, each with its earlier record.
    pub(crate) fn changed(&self) -> impl Iterator<Item = (PartitionId, &Partition, &Partition)> {
        let unshared = self.after.partitions().unshared(self.before.partitions());
        unshared.filter(|(_, new, old)| new != old)
    }
}

/// Returns the changes of the partition `id` in `told`, which is sorted by partition.
pub(crate) fn about(told: &[PartitionChanged], id: PartitionId) -> &[PartitionChanged] {
    let rest = &told[told.partition_point(|change| change.partition < id)..];
    &rest[..rest.partition_point(|change| change.partition == id)]
}

/// The state that the oracles keep between steps.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    /// For each node and partition, the stage of the newest copy that the node was asked for and
    /// has not reported.
    pub(crate) asked: BTreeMap<(RaftId, PartitionId), StageId>,
    /// For each node and partition, the stage of the last copy that the node has reported.
    pub(crate) reported: BTreeMap<(RaftId, PartitionId), StageId>,
    /// Nodes that have joined, and whether they are up.
    pub(crate) up: BTreeMap<RaftId, bool>,
    pub(crate) admitted: BTreeMap<RaftId, DiskId>,
    pub(crate) plan: Option<PlanId>,
    /// Whether a plan was cancelled and no plan was made since.
    pub(crate) plan_cancelled: bool,
    /// When nodes announced a graceful shutdown.
    pub(crate) stopped: BTreeMap<RaftId, Duration>,
    /// When each outage began in virtual time, keyed by the node and the timestamp that the state
    /// has for the outage.
    pub(crate) marked_down: BTreeMap<(RaftId, UnixMillis), Duration>,
    /// The epochs of all ownerships of each partition.
    pub(crate) ownerships: BTreeMap<PartitionId, BTreeSet<Epoch>>,
    /// The writes that were acknowledged when a member last fell behind.
    pub(crate) held_when_behind: BTreeMap<(RaftId, PartitionId), u128>,
    /// The partitions that have lost acknowledged writes together with every disk that held them.
    pub(crate) excused: BTreeSet<PartitionId>,
    /// Number of commands so far.
    pub(crate) steps: u64,
}

impl Oracle {
    /// Returns true if partitions may be unbalanced because the operator cancelled a plan.
    pub(crate) const fn is_plan_cancelled(&self) -> bool {
        self.plan_cancelled
    }

    /// Checks that the id of a new member was never used before.
    pub(crate) fn admitted(&mut self, node: RaftId, disk: DiskId, at: LogIndex) -> Check {
        if let Some(known) = self.admitted.get(&node) {
            return ensure(*known == disk, Checker::RaftIdsAreNeverReused, || {
                format!("id {node} is given to another disk at log index {at}")
            });
        }
        let newest = self.admitted.last_key_value().map(|(newest, _)| *newest);
        ensure(
            newest.is_none_or(|newest| newest < node),
            Checker::RaftIdsAreNeverReused,
            || format!("id {node} is given out after {newest:?} at log index {at}"),
        )?;
        self.admitted.insert(node, disk);
        Ok(())
    }

    /// Checks that a `Synced` report is accepted only if it answers the newest request.
    pub(crate) fn check_answers(&mut self, command: &Command, applied: &Applied) -> Check {
        let (node, stages) = match command {
            Command::Synced { node, stages, .. } => (node, stages.clone()),
            Command::Admitted { node, stages, .. } => {
                let stages = stages.iter().map(|&(id, stage, _)| (id, stage));
                (node, stages.collect())
            }
            _ => return Ok(()),
        };
        for (at, (id, stage)) in stages.iter().enumerate() {
            if applied.refused.contains(&(*id, *stage)) || stages[..at].contains(&(*id, *stage)) {
                continue;
            }
            let asked = self.asked.remove(&(*node, *id));
            // The state keeps the request for a joining node even after the node has reported, so
            // its report may come twice.
            ensure(
                asked.is_none_or(|asked| asked == *stage),
                Checker::LateAnswersAreRefused,
                || format!("{node} reported stage {stage} of {id}, but was asked for {asked:?}"),
            )?;
            ensure(
                asked.is_some() || self.reported.get(&(*node, *id)) == Some(stage),
                Checker::LateAnswersAreRefused,
                || format!("{node} reported stage {stage} of {id}, but was not asked for it"),
            )?;
            self.reported.insert((*node, *id), *stage);
        }
        Ok(())
    }
}
