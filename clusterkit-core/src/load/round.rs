//! [`Round`]: one decision of the balancer, a pure function of the state and the samples. `swap.rs`
//! adds the swaps.
//!
//! Every step that is taken for load lowers the sum of the squared loads. So under constant load
//! the rounds converge, and no placement recurs. A node starts to shed load when it was hot in all
//! 12 samples, and every other condition must have held in 11 of them. That keeps noise from
//! causing many moves.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::book::{LoadBook, WINDOW};
use super::obstacle::Obstacle;
use super::table::{Series, Table};
use super::{BalanceMode, LoadStep, PARTITIONS_PER_NODE_MIN, StepCause, permille, scaled};
use crate::collections::CollectTree as _;
use crate::command::Command;
use crate::id::{PartitionId, RaftId};
use crate::node::NodeStatus;
use crate::partition::Stage;
use crate::pause::Work;
use crate::placement::PlacementStrategy;
use crate::planted;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// The maximum number of handovers that one node takes part in during one round.
const HANDOVERS_PER_ROUND: u32 = 8;

/// The number of samples for which a partition stays where a step has put it.
const REST_SAMPLES: u32 = 40;

/// Nothing is balanced while the load per node is below this rate: 10 requests a second.
const RATE_MIN: u64 = 10_000;

/// A node takes over primaries while its load is below this fraction of its level (its load in a
/// balanced cluster), in permille.
const COLD: u64 = 750;

/// The steps that the balancer takes next, and their effect.
#[derive(Clone, Debug)]
pub struct Round {
    /// The steps. The two steps of a swap are adjacent.
    pub steps: Vec<LoadStep>,
    /// The reason why the steps for load are not taken now. They are computed even if balancing is
    /// off or paused.
    pub waits: Option<Obstacle>,
    /// The effect on each node.
    pub nodes: BTreeMap<RaftId, Outlook>,
    shedding: BTreeSet<RaftId>,
}

/// The effect of a round on one node.
#[derive(Clone, Copy, Debug)]
pub struct Outlook {
    /// The node's load before the steps, in permille of its share.
    pub before: u32,
    /// The node's load after the steps, in permille of its share.
    pub after: u32,
    /// The reason why the node does not shed more load.
    pub obstacle: Obstacle,
}

/// A round while it is computed.
pub(super) struct Balancer<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) book: &'a LoadBook,
    pub(super) table: Table,
    pub(super) steps: Vec<LoadStep>,
    /// The partitions that must not move.
    pub(super) resting: BTreeSet<PartitionId>,
    /// The number of handovers that each node may still take part in during this round.
    budget: Vec<u32>,
    /// The nodes that have swapped a replica, and those that could not for lack of room.
    pub(super) swapped: BTreeSet<usize>,
    pub(super) without_room: BTreeSet<usize>,
    /// The high and low watermarks, in permille of a node's level. A node is hot above the first,
    /// and sheds load down to the second.
    pub(super) marks: (u64, u64),
}

impl Round {
    /// Decides the next round. `strategy` is the placement strategy that computes plans; a plan
    /// must not undo a swap.
    #[must_use]
    pub fn new(
        state: &ClusterState,
        book: &LoadBook,
        strategy: &dyn PlacementStrategy,
        at: UnixMillis,
    ) -> Self {
        let mut balancer = Balancer::new(state, book, at);
        let is_whole = state
            .nodes()
            .all(|node| node.status != NodeStatus::Down || state.departure(node).is_evicted());
        let round = balancer.run(state.balancing().mode == BalanceMode::All && is_whole);
        if balancer.is_undone_by(strategy, at) {
            Balancer::new(state, book, at).run(false)
        } else {
            round
        }
    }

    /// Returns the effect of `steps`, which an operator has chosen.
    #[must_use]
    pub fn of_steps(
        state: &ClusterState,
        book: &LoadBook,
        steps: &[LoadStep],
        at: UnixMillis,
    ) -> Self {
        let mut balancer = Balancer::new(state, book, at);
        let before = balancer.loads();
        steps.iter().for_each(|step| balancer.take(*step));
        balancer.finish(&before, None, |_| Obstacle::Resting)
    }

    /// Returns the command that takes the steps, if any are to be taken now. `book` remembers which
    /// nodes are shedding.
    fn carry_out(
        self,
        state: &ClusterState,
        book: &mut LoadBook,
        at: UnixMillis,
    ) -> Option<Command> {
        let mut steps = self.steps;
        match self.waits {
            None => book.shedding = self.shedding,
            // A disk can fill up without any load, so the steps that free disk space are still
            // taken.
            Some(Obstacle::Idle | Obstacle::FewSamples | Obstacle::SlowNode) => {}
            Some(_) => steps.clear(),
        }
        if !steps.is_empty() {
            Some(state.load_plan(steps, at))
        } else {
            None
        }
    }
}

impl LoadBook {
    /// Returns what the leader proposes after a sample. `is_due` is the result of [`Self::add`].
    pub fn decide(
        &mut self,
        state: &ClusterState,
        strategy: &dyn PlacementStrategy,
        is_due: bool,
        at: UnixMillis,
    ) -> Option<Command> {
        self.full_disks(state, at).or_else(|| {
            let is_due = is_due && state.balancing().is_on();
            let round = is_due.then(|| Round::new(state, self, strategy, at))?;
            round.carry_out(state, self, at)
        })
    }
}

impl<'a> Balancer<'a> {
    fn new(state: &'a ClusterState, book: &'a LoadBook, at: UnixMillis) -> Self {
        let rest = book.interval * REST_SAMPLES;
        let recent = state
            .load_steps()
            .filter(|taken| at.saturating_since(taken.at) < rest);
        let resting = recent
            .map(|taken| taken.step.partition)
            .chain(state.pinned(at));
        let threshold = u64::from(state.balancing().threshold_percent);
        let budget = HANDOVERS_PER_ROUND;
        planted!(BalancerIgnoresBudget => let budget = u32::MAX);
        Self {
            state,
            book,
            table: Table::new(state, book, WINDOW, at),
            steps: Vec::new(),
            resting: resting.collect_tree(),
            budget: vec![budget; state.nodes().len()],
            swapped: BTreeSet::new(),
            without_room: BTreeSet::new(),
            marks: (state.balancing().hot_limit().into(), 1_000 + threshold * 3),
        }
    }

    fn run(&mut self, may_swap: bool) -> Round {
        let state = self.state;
        let before = self.loads();
        let down = state
            .nodes()
            .filter(|node| node.status == NodeStatus::Down && !state.departure(node).is_evicted());
        let is_busy = state.plan_id().is_some() || state.plan_basis() != state.planned_basis();
        let is_idle = self.table.rate < RATE_MIN * self.members().count() as u64;
        let blocked = [
            (state.exceeds_max_down(down.count()), Obstacle::Protected),
            (is_busy, Obstacle::Plan),
            (self.book.samples.len() < WINDOW, Obstacle::FewSamples),
            (state.live_slow_node().is_some(), Obstacle::SlowNode),
            (is_idle, Obstacle::Idle),
        ];
        let blocked = blocked
            .into_iter()
            .find(|check| check.0)
            .map(|check| check.1);
        if may_swap && !matches!(blocked, Some(Obstacle::Protected | Obstacle::Plan)) {
            self.swap_for_disks();
        }
        let shedding = match blocked {
            None => self.balance(may_swap),
            Some(_) => BTreeSet::new(),
        };
        let waits = match () {
            () if !state.balancing().is_on() => Some(Obstacle::Off),
            () if state.is_paused(Work::Balance) => Some(Obstacle::Paused),
            () => blocked,
        };
        let obstacle = |node| waits.unwrap_or_else(|| self.obstacle(node, &shedding));
        let mut round = self.finish(&before, waits, obstacle);
        let goes_on = shedding
            .iter()
            .filter(|node| self.is_above(**node, self.marks.1));
        round.shedding = goes_on
            .map(|node| self.table.nodes[*node].id)
            .collect_tree();
        round
    }

    /// Takes the steps for load. Returns the nodes that were selected to shed load.
    fn balance(&mut self, may_swap: bool) -> BTreeSet<usize> {
        let (hot, warm) = self.marks;
        let sheds = |node: &usize| {
            let holder = &self.table.nodes[*node];
            let limit = scaled(self.table.level(*node), hot, 1_000);
            let goes_on = self.book.shedding.contains(&holder.id) && self.is_above(*node, warm);
            goes_on || holder.load.samples.iter().all(|load| *load > limit)
        };
        let shedding: BTreeSet<usize> = self.members().filter(sheds).collect_tree();
        let mut open = shedding.clone();
        while let Some(from) = self.busiest(open.iter().copied()) {
            let best = self.best_handover(from, |partition, _| !self.resting.contains(&partition));
            match best.filter(|_| self.is_above(from, warm)) {
                Some((_, partition, to)) => self.hand_over(partition, from, to),
                None => drop(open.remove(&from)),
            }
        }
        for to in self.members().collect::<Vec<_>>() {
            let is_cold = |balancer: &Self| {
                let limit = scaled(balancer.table.level(to), COLD, 1_000);
                mostly(|sample| balancer.table.nodes[to].load.samples[sample] < limit)
            };
            while is_cold(self) {
                let fits = |partition, node| node == to && !self.resting.contains(&partition);
                let offers = self
                    .members()
                    .filter_map(|from| Some((self.best_handover(from, fits)?, from)));
                let Some(((_, partition, _), from)) = offers.max() else {
                    break;
                };
                self.hand_over(partition, from, to);
            }
        }
        let mut open = shedding.clone();
        open.retain(|node| may_swap && self.budget[*node] > 0 && self.is_above(*node, hot));
        while let Some(from) = self.busiest(open.iter().copied()) {
            self.swap_for_load(from);
            open.remove(&from);
        }
        shedding
    }

    /// Returns the nodes that take part: they may be primary, and have reported in every sample.
    pub(super) fn members(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.table.nodes.len()).filter(|node| self.takes_part(*node))
    }

    fn takes_part(&self, node: usize) -> bool {
        self.table.nodes[node].weight > 0 && self.table.nodes[node].is_measured
    }

    /// Returns `load` in millionths of the level of `node`.
    pub(super) fn relative(&self, node: usize, load: u64) -> u64 {
        scaled(load, 1_000_000, self.table.level(node))
    }

    pub(super) fn busyness(&self, node: usize) -> u64 {
        self.relative(node, self.table.nodes[node].load.mean)
    }

    fn busiest(&self, nodes: impl Iterator<Item = usize>) -> Option<usize> {
        nodes.max_by_key(|node| (self.busyness(*node), Reverse(*node)))
    }

    fn is_above(&self, node: usize, mark: u64) -> bool {
        let limit = scaled(self.table.level(node), mark, 1_000);
        mostly(|sample| self.table.nodes[node].load.samples[sample] > limit)
    }

    /// Returns by how much moving `load` from `from` to `to` lowers the sum of the squared loads,
    /// if that is worth a step. One condition is that, in 11 of 12 samples, `to` would have stayed
    /// less busy than `from` after receiving `margin` percent of that load.
    pub(super) fn gain(&self, load: &Series, margin: u64, from: usize, to: usize) -> Option<u128> {
        let source = &self.table.nodes[from].load;
        let target = &self.table.nodes[to].load;
        planted!(BalancerOvershoots =>
            return (source.mean > target.mean).then_some(u128::from(load.mean)));
        let half = load.mean / 2;
        let gap = self
            .relative(from, source.mean.saturating_sub(half))
            .checked_sub(self.relative(to, target.mean + half))?;
        // If a node has very many partitions, all of them are small, so the minimum load for a step
        // is lower.
        let least = 5_000.min(500_000 / self.table.nodes[from].primaries.len().max(1) as u64);
        let lowers = |sample: usize| {
            let after = target.samples[sample] + scaled(load.samples[sample], margin, 100);
            self.relative(to, after) < self.relative(from, source.samples[sample])
        };
        let is_worth = gap >= 5_000 && self.relative(from, load.mean) >= least && mostly(lowers);
        is_worth.then(|| u128::from(load.mean) * u128::from(gap))
    }

    /// Returns the nodes that could become the primary of `partition` without a copy.
    fn successors(&self, partition: PartitionId) -> impl Iterator<Item = usize> + '_ {
        let record = self.state.partition(partition);
        let is_stable = self.state.handover(partition).is_none();
        let record = record.filter(|record| is_stable && record.stage == Stage::Stable);
        let replicas = record.into_iter().flat_map(|record| {
            record
                .in_sync()
                .filter(|node| record.primary != Some(*node))
        });
        let replicas = replicas.filter_map(|node| self.table.position(node));
        replicas.filter(|node| self.takes_part(*node))
    }

    /// Returns the gain, the partition and the receiver of the best handover from `from` that
    /// `fits`.
    fn best_handover(
        &self,
        from: usize,
        fits: impl Fn(PartitionId, usize) -> bool,
    ) -> Option<(u128, PartitionId, usize)> {
        let primaries = self.table.nodes[from]
            .primaries
            .iter()
            .filter(|_| self.budget[from] > 0);
        let pairs = primaries
            .flat_map(|&partition| self.successors(partition).map(move |to| (partition, to)));
        let pairs = pairs.filter(|&(partition, to)| self.budget[to] > 0 && fits(partition, to));
        let gain = |(partition, to): (PartitionId, usize)| {
            Some((
                self.gain(&self.table.partitions[partition.index()], 100, from, to)?,
                partition,
                to,
            ))
        };
        pairs.filter_map(gain).max()
    }

    fn hand_over(&mut self, partition: PartitionId, from: usize, to: usize) {
        self.take(self.step_for_load(partition, from, to, false));
        self.budget[from] -= 1;
        self.budget[to] -= 1;
    }

    pub(super) fn step_for_load(
        &self,
        partition: PartitionId,
        from: usize,
        to: usize,
        is_copy: bool,
    ) -> LoadStep {
        let load = self
            .table
            .of_share(from, self.moved_with(partition, from).mean);
        LoadStep {
            partition,
            from: self.table.nodes[from].id,
            to: self.table.nodes[to].id,
            is_copy,
            cause: StepCause::Load,
            figures: [load, self.table.load(from), self.table.load(to)],
        }
    }

    /// Returns the load that moves away from `node` together with its replica of `partition`.
    pub(super) fn moved_with(&self, partition: PartitionId, node: usize) -> Series {
        let primary = self
            .state
            .partition(partition)
            .and_then(|record| record.primary);
        if primary == Some(self.table.nodes[node].id) {
            self.table.partitions[partition.index()]
        } else {
            Series::default()
        }
    }

    pub(super) fn take(&mut self, step: LoadStep) {
        let nodes = self
            .table
            .position(step.from)
            .zip(self.table.position(step.to));
        let leads =
            |pair: &(usize, usize)| self.table.nodes[pair.0].primaries.contains(&step.partition);
        if let Some((from, to)) = nodes.filter(leads) {
            self.table.hand_over(step.partition, from, to);
        }
        self.resting.insert(step.partition);
        self.steps.push(step);
    }

    fn obstacle(&self, node: usize, shedding: &BTreeSet<usize>) -> Obstacle {
        let holder = &self.table.nodes[node];
        let has_successor = holder
            .primaries
            .iter()
            .any(|partition| self.successors(*partition).next().is_some());
        let partitions_min = PARTITIONS_PER_NODE_MIN * self.members().count();
        let sheds = |step: &LoadStep| step.from == holder.id && step.figures[0] > 0;
        let is_hot = u64::from(permille(holder.load.mean, self.table.level(node))) > self.marks.0;
        match () {
            () if !holder.is_measured => Obstacle::FewSamples,
            () if self.budget[node] == 0 && is_hot => Obstacle::Budget,
            () if self.steps.iter().any(sheds) => Obstacle::NextRound,
            () if holder.weight > 0 && !shedding.contains(&node) => Obstacle::Recent,
            () if self.best_handover(node, |_, _| true).is_some() => Obstacle::Resting,
            () if self.without_room.contains(&node) => Obstacle::Disk,
            () if !has_successor => Obstacle::NoInSyncReplica,
            () if self.table.partitions.len() < partitions_min => Obstacle::FewPartitions,
            () => Obstacle::BusyReplicas,
        }
    }

    fn loads(&self) -> Vec<u32> {
        (0..self.table.nodes.len())
            .map(|node| self.table.load(node))
            .collect()
    }

    fn finish(
        &self,
        before: &[u32],
        waits: Option<Obstacle>,
        obstacle: impl Fn(usize) -> Obstacle,
    ) -> Round {
        let outlook = |(node, &before): (usize, &u32)| {
            let after = self.table.load(node);
            let obstacle = obstacle(node);
            let outlook = Outlook {
                before,
                after,
                obstacle,
            };
            (self.table.nodes[node].id, outlook)
        };
        Round {
            steps: self.steps.clone(),
            waits,
            nodes: before.iter().enumerate().map(outlook).collect_tree(),
            shedding: BTreeSet::new(),
        }
    }
}

/// Returns whether `holds` is true in all samples but one.
fn mostly(holds: impl Fn(usize) -> bool) -> bool {
    (0..WINDOW)
        .filter(|sample| !holds(*sample))
        .nth(1)
        .is_none()
}
