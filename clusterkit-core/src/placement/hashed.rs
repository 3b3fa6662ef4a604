//! Code shared by the stateless strategies: fills a row from a ranking of the nodes.
//!
//! [`rendezvous`](super::rendezvous) and [`ring`](super::ring) define the rankings.

use alloc::vec;
use alloc::vec::Vec;

use super::answer::{all_rows, describe, present};
use super::input::{PlacementError, PlacementInput};
use super::outcome::Placement;
use super::problem::Problem;
use super::rows::NO_NODE;
use super::stage;
use super::targets::{Targets, targets};

/// Collects the members of one row, within the bounds of each zone.
pub(super) struct Picker<'a> {
    problem: &'a Problem<'a>,
    targets: &'a Targets,
    per_zone: Vec<u16>,
    partition: usize,
    /// Whether absent nodes are accepted, because no other node is left.
    awaits: bool,
    pub(super) row: Vec<u16>,
}

impl<'a> Picker<'a> {
    fn new(problem: &'a Problem<'a>, targets: &'a Targets) -> Self {
        Self {
            problem,
            targets,
            per_zone: vec![0; problem.zones],
            partition: 0,
            awaits: false,
            row: Vec::with_capacity(problem.factor),
        }
    }

    fn begin(&mut self, partition: u32) {
        self.per_zone.fill(0);
        self.row.clear();
        self.partition = partition as usize;
        self.awaits = false;
    }

    /// Returns how many members the lower bounds of the zones demand, and how many a row has in
    /// total.
    pub(super) fn wanted(&self) -> [usize; 2] {
        let least = self.targets.zone_least.iter();
        let demanded = least.map(|&least| usize::from(least)).sum();
        [demanded, self.problem.factor]
    }

    /// Returns whether `node` may join the row. Stage 0 fills the node's zone up to its lower
    /// bound, and stage 1 up to its upper bound.
    pub(super) fn may_take(&self, stage: usize, node: u16) -> bool {
        let zone = usize::from(self.problem.zone[usize::from(node)]);
        let bounds = [&self.targets.zone_least, &self.targets.zone_most][stage];
        let has = || self.problem.held.contains(self.partition, node);
        let there = self.awaits || self.problem.takes_new(usize::from(node)) || has();
        there && self.per_zone[zone] < bounds[zone] && !self.row.contains(&node)
    }

    pub(super) fn take(&mut self, node: u16) {
        self.per_zone[usize::from(self.problem.zone[usize::from(node)])] += 1;
        self.row.push(node);
    }
}

/// A ranking of the nodes for every partition.
pub(super) trait Ranking {
    /// Adds the best nodes for `partition` to the picker's row until it is full.
    fn pick(&mut self, partition: u32, picker: &mut Picker<'_>);

    /// Sorts the members of a row by their rank for `partition`, the best first.
    fn sort(&mut self, partition: u32, row: &mut [u16]);
}

/// Places every free partition by a ranking. The best member that may be primary becomes primary.
pub(super) fn place<'p, R: Ranking>(
    input: &'p PlacementInput,
    ranking: impl FnOnce(&Problem<'p>) -> R,
) -> Result<Placement, PlacementError> {
    input.validate()?;
    let problem = Problem::new(input);
    let targets = targets(&problem);
    let mut ranking = ranking(&problem);
    let mut picker = Picker::new(&problem, &targets);
    let mut picked = Vec::with_capacity(problem.free.len());
    if problem.factor > 0 {
        for &partition in &problem.free {
            picker.begin(partition);
            ranking.pick(partition, &mut picker);
            if picker.row.len() < problem.factor {
                picker.awaits = true;
                ranking.pick(partition, &mut picker);
            }
            picked.push(picker.row.clone());
        }
    }
    let rows = all_rows(&problem, |free, members| {
        members.extend(picked.get(free).into_iter().flatten());
    });
    let mut sorted = Vec::new();
    let chosen: Vec<u16> = (0..input.partition_count)
        .map(|partition| {
            sorted.clear();
            sorted.extend_from_slice(rows.row(partition as usize));
            ranking.sort(partition, &mut sorted);
            let mut able = sorted.iter().copied();
            able.find(|&node| problem.may_be_primary[usize::from(node)])
                .unwrap_or(NO_NODE)
        })
        .collect();
    let mut placement = Placement::new(input, present(&problem, &rows, &chosen));
    describe(&problem, &targets, &mut placement);
    if let Some(limit) = input.policy.max_moves
        && placement.moves > limit
    {
        placement.stage = Some(stage::towards(input, &placement.rows, limit));
    }
    Ok(placement)
}
