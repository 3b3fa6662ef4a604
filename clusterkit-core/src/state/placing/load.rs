//! The replicated state of load balancing: the settings, the steps taken, and the records that keep
//! later plans from undoing those steps.
//!
//! [`crate::load`] decides the steps.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::moves::PlanOrigin;
use crate::collections::SharedSort as _;
use crate::command::{Command, Rejected};
use crate::event::PlanTrigger;
use crate::id::{Epoch, LogIndex, PartitionId, RaftId};
use crate::model::balancing::{Balancing, LoadStep, StepCause, TakenStep};
use crate::partition::Stage;
use crate::pause::Work;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::time::UnixMillis;

/// The number of steps that are kept.
const STEPS_KEPT: usize = 1_024;

/// How long a partition stays where an operator has put it: one hour.
const PIN_MS: u64 = 3_600_000;

impl ClusterState {
    /// Returns the settings of the balancer.
    #[must_use]
    pub fn balancing(&self) -> Balancing {
        self.load.balancing
    }

    /// Returns whether an operator has set [`Self::balancing`]. Until then, the settings follow the
    /// options of the leader.
    #[must_use]
    pub fn is_balancing_chosen(&self) -> bool {
        self.load.is_chosen
    }

    /// Returns the most recent steps taken by the balancer and by operators, the newest first.
    pub fn load_steps(&self) -> impl Iterator<Item = &TakenStep> {
        self.load.steps.iter().rev()
    }

    /// Returns whether the disk of `node` is nearly full, so that it gets new replicas only if no
    /// other node can take them.
    #[must_use]
    pub fn is_nearly_full(&self, node: RaftId) -> bool {
        self.load.nearly_full.binary_search(&node).is_ok()
    }

    /// Returns the command that carries out `steps`, which were computed from this state.
    #[must_use]
    pub const fn load_plan(&self, steps: Vec<LoadStep>, at: UnixMillis) -> Command {
        Command::LoadPlan {
            base: self.epoch,
            eligibility_changed_at: self.eligibility_changed_at,
            steps,
            at,
            by: None,
        }
    }

    pub(crate) fn preferred_primaries(&self) -> &[Option<RaftId>] {
        &self.load.preferred
    }

    /// Returns the pinned partitions, which stay where an operator has put them. A partition that
    /// needs a repair, a drain or another primary is not among them.
    pub(crate) fn pinned(&self, at: UnixMillis) -> impl Iterator<Item = PartitionId> + '_ {
        let takers = self.nodes().filter(|node| node.takes_data()).count();
        let width = takers.min(self.config.replication_factor as usize);
        let holds = move |id: PartitionId, pinned: &[RaftId]| {
            let partition = &self.partitions[id.index()];
            let row = match &partition.stage {
                Stage::Syncing(migration) => migration.target.clone(),
                _ => partition.members().collect(),
            };
            let takes_data =
                |member: &RaftId| self.node(*member).is_some_and(|node| node.takes_data());
            row.len() == width
                && row.first() == pinned.first()
                && row.iter().all(|member| pinned.contains(member))
                && row.iter().all(takes_data)
                && row
                    .first()
                    .is_some_and(|primary| self.may_be_primary(*primary))
                && !self.has_outranked_primary(&row)
        };
        let pins = self.load.pins.iter();
        pins.filter(move |(id, (row, until))| at < *until && holds(**id, row))
            .map(|pin| *pin.0)
    }

    /// Returns the row of the partition after `step`.
    pub(crate) fn row_after(&self, step: &LoadStep) -> Result<Vec<RaftId>, Rejected> {
        let from = self.name_of(step.from);
        let to = self.name_of(step.to);
        let refuse = |problem: String| {
            let partition = step.partition;
            Err(Rejected::BadTarget { partition, problem })
        };
        let Some(partition) = self.partition(step.partition) else {
            return refuse(String::from("it does not exist"));
        };
        let mut row: Vec<RaftId> = partition.members().collect();
        let leads = partition.primary == Some(step.from);
        let takes_data = self.node(step.to).is_some_and(|node| node.takes_data());
        let is_stable = partition.stage == Stage::Stable && self.handover(step.partition).is_none();
        match row.iter().position(|member| *member == step.from) {
            _ if self.is_paused(Work::Balance) => return refuse(String::from("balance is paused")),
            _ if !self.is_live(step.to) => return refuse(format!("{to} is down")),
            _ if self.plan.is_some() || self.plan_basis != self.plan_basis() || !is_stable => {
                return refuse(String::from(
                    "other moves are in progress: retry when they have ended",
                ));
            }
            _ if partition.primary.is_none() => return refuse(String::from("it has no primary")),
            None => return refuse(format!("{from} has no replica")),
            _ if !takes_data => return refuse(format!("{to} takes no data")),
            _ if leads && !self.may_be_primary(step.to) => {
                return refuse(format!(
                    "{to} may not be primary now: it is unhealthy, or hands its primaries over"
                ));
            }
            _ if step.is_copy && row.contains(&step.to) => {
                return refuse(format!("{to} has a replica already"));
            }
            Some(place) if step.is_copy => row[place] = step.to,
            _ if !leads => return refuse(format!("{from} is not its primary")),
            _ if !partition.is_in_sync(step.to) => return refuse(format!("{to} is not in sync")),
            Some(_) => row.order_by_key(|member| *member != step.to),
        }
        if self.has_outranked_primary(&row) {
            return refuse(format!(
                "primary_zones prefers another replica to {}",
                self.name_of(row[0])
            ));
        }
        Ok(row)
    }

    /// Returns whether a member of `row` may be primary, and is in a better-ranked zone than the
    /// row's primary.
    fn has_outranked_primary(&self, row: &[RaftId]) -> bool {
        let rank = |node: RaftId| self.zone_rank(node, self.planned_at);
        row.iter()
            .any(|&node| rank(node) < rank(row[0]) && self.may_be_primary(node))
    }

    pub(in crate::state) fn set_balancing(
        &mut self,
        balancing: Balancing,
        is_chosen: bool,
    ) -> Result<(), Rejected> {
        balancing.validate().map_err(Rejected::Invalid)?;
        if self.load.is_chosen && !is_chosen {
            return Ok(());
        }
        let load = Arc::make_mut(&mut self.load);
        if !balancing.is_on() {
            self.primaries_outdated |= load.balancing.is_on();
            load.preferred = Vec::new();
        } else if !load.balancing.is_on() {
            load.preferred = self
                .partitions
                .iter()
                .map(|partition| partition.primary)
                .collect();
            // The current primaries are not always the preferred ones: a node may be away, or a
            // plan may have yet to hand a primary role over.
            for (preferred, mut row) in load.preferred.iter_mut().zip(self.home.rows()) {
                *preferred = row.next().or(*preferred);
            }
            for (id, row) in self.plan.iter().flat_map(|plan| plan.targets().iter()) {
                load.preferred[id.index()] = row.first().copied();
            }
        }
        load.balancing = balancing;
        load.is_chosen = is_chosen;
        Ok(())
    }

    pub(in crate::state) fn set_nearly_full(&mut self, nodes: &[RaftId]) {
        let members = self.nodes.keys().filter(|member| nodes.contains(member));
        Arc::make_mut(&mut self.load).nearly_full = members.copied().collect();
    }

    pub(in crate::state) fn accept_load_plan(
        &mut self,
        base: (Epoch, LogIndex),
        steps: &[LoadStep],
        by: Option<&Arc<str>>,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let mut targets = BTreeMap::new();
        for step in steps {
            let refusal = match targets.insert(step.partition, self.row_after(step)?) {
                Some(_) => "it has two steps",
                None if step.cause == StepCause::Operator || self.balancing().is_on() => continue,
                None => "balancing is off",
            };
            let partition = step.partition;
            let problem = String::from(refusal);
            return Err(Rejected::BadTarget { partition, problem });
        }
        let targets: Vec<_> = targets.into_iter().collect();
        let trigger = if steps.iter().any(|step| step.cause == StepCause::Operator) {
            PlanTrigger::Manual
        } else {
            PlanTrigger::Rebalance
        };
        // A load plan changes only some rows, so it must not replace a full plan that is due.
        let due = (self.planned_at, self.primaries_outdated);
        let (base, eligibility_changed_at) = base;
        let origin = PlanOrigin {
            base,
            eligibility_changed_at,
            trigger,
            trigger_node: None,
            basis: self.plan_basis,
        };
        self.accept_plan(origin, &targets, change)?;
        (self.planned_at, self.primaries_outdated) = due;
        let load = Arc::make_mut(&mut self.load);
        load.pins.retain(|_, (_, until)| change.at < *until);
        let until = UnixMillis(change.at.0.saturating_add(PIN_MS));
        for (id, row) in &targets {
            if let Some(preferred) = load.preferred.get_mut(id.index()) {
                *preferred = row.first().copied();
            }
            if trigger == PlanTrigger::Manual {
                load.pins.insert(*id, (row.clone(), until));
            }
        }
        for &step in steps {
            if load.steps.len() == STEPS_KEPT {
                load.steps.pop_front();
            }
            load.steps.push_back(TakenStep {
                step,
                index: change.index,
                at: change.at,
                by: by.cloned(),
            });
        }
        Ok(())
    }

    /// Makes the primaries of a plan the preferred ones, except where they stand in for a node that
    /// may return.
    pub(super) fn prefer_primaries(
        &mut self,
        targets: &[(PartitionId, Vec<RaftId>)],
        at: UnixMillis,
    ) {
        let is_away =
            |node| !self.may_be_primary(node) || self.primary_share_halvings(node, at) > 0;
        let changed = targets.iter().filter_map(|(id, row)| {
            let before = *self.load.preferred.get(id.index())?;
            let stays = before.is_some_and(|preferred| {
                row[0] == preferred || (row.contains(&preferred) && is_away(preferred))
            });
            if !stays {
                Some((id.index(), row[0]))
            } else {
                None
            }
        });
        for (index, node) in changed.collect::<Vec<_>>() {
            Arc::make_mut(&mut self.load).preferred[index] = Some(node);
        }
    }
}
