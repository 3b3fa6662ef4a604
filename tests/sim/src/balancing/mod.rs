//! The balancer over hours: random clusters, loads, disks, failures and operators' moves, with
//! checkers on every round.
//!
//! Each seed of the core level also runs this simulation. The full level has the same balancer on
//! real nodes, but only for seconds.

#[allow(dead_code, reason = "the benchmark of xtask uses the rest")]
mod loads;
mod model;

use std::collections::BTreeMap;

use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::command::Command;
use clusterkit_core::coordinator::promotions_without;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::load::rules::manual_step;
use clusterkit_core::load::{BalanceMode, LoadStep};
use clusterkit_core::placement::MinimalMove;
use clusterkit_core::state::ClusterState;
use clusterkit_sim::{Checker, FaultSchedule, SeedOutcome, Violation};

use self::loads::{Noise, Pattern};
use self::model::{INTERVAL, Model, place};

/// The limits that the manual promises. They are repeated here, so that the balancer cannot change
/// them.
const HANDOVERS_MAX: usize = 8;
const REST_SAMPLES: u32 = 40;
const PIN_SAMPLES: u32 = 240;
const FILL_MAX: f64 = 0.8;

/// Under constant load, the steps must end within this many samples.
const SETTLE_SAMPLES_MAX: u32 = 1_000;

const ZONES: [&str; 3] = ["a", "b", "c"];

/// Runs `seed`.
///
/// # Errors
/// The first invariant that did not hold.
pub fn run(seed: u64) -> Result<(), Violation> {
    let mut run = Run::new(seed);
    for _ in 0..4 {
        run.disturb()?;
        for _ in 0..run.rng.u32(4..40) {
            let rates = run.noise.apply(&mut run.rng, &run.rates);
            run.sample(&rates)?;
        }
        run.model.silent = None;
    }
    let rates = run.rates.clone();
    let mut quiet = 0;
    Checker::BalancerSettles.ran();
    for _ in 0..SETTLE_SAMPLES_MAX {
        quiet = if run.sample(&rates)? { 0 } else { quiet + 1 };
        if quiet > REST_SAMPLES + 20 {
            return Ok(());
        }
    }
    Err(run.violation(
        Checker::BalancerSettles,
        "the steps do not end under constant load",
    ))
}

/// Runs the balancer simulation with the seed of `outcome`, unless that seed has already failed,
/// and adds the result to `outcome`.
pub fn run_after(outcome: &mut SeedOutcome) {
    if outcome.violation.is_none() {
        clusterkit_sim::internal::begin_checks();
        outcome.violation = run(outcome.seed).err();
        outcome.collect_checks(&FaultSchedule::default());
    }
}

struct Run {
    rng: fastrand::Rng,
    model: Model,
    zones: usize,
    rates: Vec<f64>,
    noise: Noise,
    samples: u32,
    /// For each partition, the sample until which it must not move again.
    rests_until: BTreeMap<PartitionId, u32>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let zones = rng.usize(1..=ZONES.len());
        let weights = rng.u32(1..=2);
        let nodes = (0..rng.usize(4..=9)).map(|index| (rng.u32(1..=weights), ZONES[index % zones]));
        let nodes: Vec<_> = nodes.collect();
        let mode = [BalanceMode::Primaries, BalanceMode::All][rng.usize(..2)];
        let mut model = Model::new(&nodes, 16 << rng.u32(..4), rng.u32(1..=3), mode);
        let partitions = model.state.partitions().len();
        if rng.bool() {
            model.sizes = (0..partitions).map(|_| 1 << rng.u32(10..15)).collect();
            let nodes = model.state.nodes().map(|node| node.raft_id);
            let capacity = |node| (node, (model.used(node) + 1) * rng.u64(102..160) / 100);
            model.capacities = nodes.map(capacity).collect_tree();
        }
        Self {
            rates: Pattern::Tenants.draw(&mut rng, nodes.len(), partitions),
            noise: Noise([0.0, 0.05, 0.2][rng.usize(..3)], Vec::new()),
            rng,
            model,
            zones,
            samples: 0,
            rests_until: BTreeMap::new(),
        }
    }

    fn violation(&self, checker: Checker, detail: impl std::fmt::Display) -> Violation {
        Violation::new(checker.name(), detail, INTERVAL * self.samples)
    }

    fn live(&self) -> Vec<RaftId> {
        let live = self
            .model
            .state
            .nodes()
            .filter(|node| node.status.is_live());
        live.map(|node| node.raft_id).collect()
    }

    /// Changes the load or the cluster.
    fn disturb(&mut self) -> Result<(), Violation> {
        let live = self.live();
        let before = self.model.state.clone();
        let at = self.model.now;
        let node = live[self.rng.usize(..live.len())];
        let down = Command::MarkDown {
            nodes: vec![node],
            promotions: promotions_without(&MinimalMove::new(), &before, node, at),
            at,
        };
        let nodes = vec![node];
        match self.rng.u8(..7) {
            0 => self.rates = Pattern::Tenants.draw(&mut self.rng, live.len(), self.rates.len()),
            1 => {
                for (partition, rate) in before.partitions().iter().zip(&mut self.rates) {
                    *rate *= if partition.primary == Some(node) {
                        10.0
                    } else {
                        1.0
                    };
                }
            }
            2 => self.model.silent = Some(node),
            3 => self.model.join((1, ZONES[self.rng.usize(..self.zones)])),
            4 if before.outages(node).is_none() && before.config().replication_factor > 1 => {
                let is_due = self.plan_effect(Some(node)) != (0, 0);
                self.model.apply(&down);
                self.model.apply(&Command::MarkUp { nodes, at });
                self.model.settle();
                Checker::FailoverKeepsBalance.ran_if(!is_due);
                if !is_due && primaries(&self.model.state) != primaries(&before) {
                    let detail = format_args!("node {node} has not got its primaries back");
                    return Err(self.violation(Checker::FailoverKeepsBalance, detail));
                }
            }
            5 if live.len() > 4 && before.config().replication_factor > 1 => {
                self.model.apply(&down);
                self.model.apply(&Command::Evict { nodes, at });
            }
            _ => {
                let partition = PartitionId::from_index(self.rng.usize(..self.rates.len()));
                if let Ok(Some(step)) = manual_step(&before, partition, None, node) {
                    self.model.apply(&before.load_plan(vec![step], at));
                    self.model.settle();
                    self.rests_until
                        .insert(partition, self.samples + PIN_SAMPLES);
                    let request = self.model.plan_request();
                    self.model.apply(&request.command(&place(&request)));
                    self.model.settle();
                    Checker::MoveStays.ran();
                    if primaries(&self.model.state)[partition.index()] != Some(node) {
                        let detail = format_args!("partition {partition} has left node {node}");
                        return Err(self.violation(Checker::MoveStays, detail));
                    }
                }
            }
        }
        self.model.settle();
        let after = &self.model.state;
        let has_lost = |id| {
            after
                .partition(id)
                .is_some_and(|partition| partition.members().any(|member| !after.is_live(member)))
        };
        // A partition that a failure has affected may move again.
        self.rests_until
            .retain(|id, _| before.partition(*id) == after.partition(*id) && !has_lost(*id));
        self.check_full_nodes(&before)
    }

    /// Takes a sample, and checks the resulting round. Returns whether the round had steps.
    fn sample(&mut self, rates: &[f64]) -> Result<bool, Violation> {
        let before = self.model.state.clone();
        let used: BTreeMap<_, _> = self
            .live()
            .into_iter()
            .map(|node| (node, self.model.used(node)))
            .collect_tree();
        self.samples += 1;
        let steps = self.model.sample(rates);
        self.model.settle();
        if steps.is_empty() {
            return Ok(false);
        }
        Checker::BalancerKeepsBudget.ran();
        self.check_budget(&steps)?;
        for node in steps.iter().filter(|step| step.is_copy).map(|step| step.to) {
            let now = self.model.used(node);
            let capacity = self.model.capacities.get(&node);
            let has_room =
                capacity.is_some_and(|bytes| now as f64 <= (FILL_MAX + 0.001) * *bytes as f64);
            Checker::SwapHasRoom.ran();
            if now > used[&node] && !has_room {
                let detail =
                    format_args!("a swap has filled node {node} to {now} of {capacity:?} bytes");
                return Err(self.violation(Checker::SwapHasRoom, detail));
            }
        }
        let effect = self.plan_effect(None);
        let after = std::mem::replace(&mut self.model.state, before);
        let due = self.plan_effect(None);
        self.model.state = after;
        Checker::PlanKeepsSteps.ran();
        if effect.0 > due.0 || (due == (0, 0) && effect.1 > 0) {
            let detail = format_args!(
                "a plan has {effect:?} moves and handovers after {steps:?}, and had {due:?}"
            );
            return Err(self.violation(Checker::PlanKeepsSteps, detail));
        }
        Ok(true)
    }

    /// Returns how many replicas and how many primaries a plan would move if no disk were full.
    /// Which of these moves a full disk prevents depends on ties. A failover ends an operator's
    /// pin, so the partitions whose primary is `failing` count as not pinned.
    fn plan_effect(&self, failing: Option<RaftId>) -> (u32, u32) {
        let mut request = self.model.plan_request();
        let pins = request.input.frozen.iter_mut();
        for (is_pinned, primary) in pins.zip(primaries(&self.model.state)) {
            *is_pinned &= primary != failing;
        }
        request
            .input
            .nodes
            .iter_mut()
            .for_each(|node| node.is_nearly_full = false);
        let placement = place(&request);
        (placement.moves, placement.primary_changes)
    }

    fn check_budget(&mut self, steps: &[LoadStep]) -> Result<(), Violation> {
        for node in self.live() {
            let own = || {
                steps
                    .iter()
                    .filter(|step| step.from == node || step.to == node)
            };
            let copies = own().filter(|step| step.is_copy).count();
            let is_silent = self.model.silent == Some(node);
            if own().count() - copies > HANDOVERS_MAX
                || copies > 2
                || (is_silent && own().count() > 0)
            {
                let detail = format_args!("node {node} takes part in {} steps", own().count());
                return Err(self.violation(Checker::BalancerKeepsBudget, detail));
            }
        }
        for LoadStep { partition, .. } in steps {
            let until = self
                .rests_until
                .insert(*partition, self.samples + REST_SAMPLES);
            if until > Some(self.samples) {
                let detail = format_args!("partition {partition} moves before sample {until:?}");
                return Err(self.violation(Checker::BalancerKeepsBudget, detail));
            }
        }
        Ok(())
    }

    /// Checks that no plan since `before` has given a replica to a nearly full node, while another
    /// one had room.
    fn check_full_nodes(&self, before: &ClusterState) -> Result<(), Violation> {
        let state = &self.model.state;
        let live = self.live();
        Checker::FullNodeIsSpared.ran_if(live.iter().any(|node| before.is_nearly_full(*node)));
        for ((id, now), then) in state.partitions_by_id().zip(before.partitions()) {
            let filled = now
                .members()
                .find(|member| before.is_nearly_full(*member) && !then.is_member(*member));
            let spare = live
                .iter()
                .find(|node| !before.is_nearly_full(**node) && !now.is_member(**node));
            if let Some((filled, spare)) = filled.zip(spare) {
                let detail =
                    format_args!("partition {id} went to node {filled}, although {spare} has room");
                return Err(self.violation(Checker::FullNodeIsSpared, detail));
            }
        }
        Ok(())
    }
}

fn primaries(state: &ClusterState) -> Vec<Option<RaftId>> {
    state
        .partitions()
        .iter()
        .map(|partition| partition.primary)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::loads::measure;
    use super::*;

    #[test]
    fn every_invariant_holds_over_some_seeds() {
        (1..=60).for_each(|seed| assert_eq!(run(seed), Ok(()), "seed {seed}"));
    }

    #[test]
    fn twelve_nodes_end_near_the_bound_with_few_handovers() {
        let figures = |pattern, noise| measure(12, 256, pattern, noise, 3);
        let steady = figures(Pattern::Tenants, 0.2);
        assert!(
            steady.by_count > 1.5 && steady.by_load <= 1.10 * steady.bound,
            "{steady:?}"
        );
        assert!(steady.steps_percent <= 5.0, "{steady:?}");
        let changing = figures(Pattern::ChangingTenants, 0.2);
        assert!(changing.by_load <= 1.25, "{changing:?}");
        assert!(figures(Pattern::Uniform, 0.05).steps_percent == 0.0);
        assert!(figures(Pattern::Trace(&[9.0, 5.0, 3.0, 2.0]), 0.05).steps_percent == 0.0);
    }
}
