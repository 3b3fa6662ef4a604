//! Chooses primaries for given rows: as balanced as possible, then with the fewest changes, then on
//! nodes that hold the data already.
//!
//! This file lists the candidates of a row and their costs; [`assign`] finds the exact assignment.
//! Rows and primaries are not optimised together, because the joint problem is not a flow problem.

mod assign;
mod failover;

use alloc::vec::Vec;

use self::assign::Assignment;
pub(super) use self::failover::failover;
use super::budget::{Budget, Stuck};
use super::outcome::PRIMARY_CHANGE_COST;
use super::problem::Problem;
use super::rows::{NO_NODE, Rows};
use super::targets::Targets;

/// The chosen primaries as ranks, with prices and statistics.
#[derive(Debug)]
pub(super) struct Primaries {
    /// The primary of every partition in ranks. [`NO_NODE`] if no member may be primary, or if the
    /// primary is pinned to a node that is not eligible.
    pub(super) chosen: Vec<u16>,
    pub(super) prices: Vec<i64>,
    pub(super) violation: u32,
    pub(super) rounds: u32,
}

/// Chooses primaries for `rows` (in ranks, any order, one per partition).
pub(super) fn choose(
    problem: &Problem<'_>,
    targets: &Targets,
    rows: &Rows,
    budget: &mut Budget,
) -> Result<Primaries, Stuck> {
    let mut assignment = Assignment::new(
        problem.partitions,
        targets.primaries_floor.clone(),
        targets.primaries_ceil.clone(),
    );
    let mut candidates = Vec::new();
    for partition in 0..problem.partitions {
        candidates.clear();
        add_candidates(problem, partition, rows.row(partition), &mut candidates);
        assignment.push_row(&candidates);
    }
    assignment.solve(&problem.key, budget)?;
    Ok(Primaries {
        prices: assignment.prices(budget)?,
        violation: assignment.violation(),
        rounds: assignment.rounds(),
        chosen: (0..problem.partitions)
            .map(|partition| assignment.chosen(partition))
            .collect(),
    })
}

/// Lists the nodes that may be primary of a row, with their costs; the current primary costs 0.
fn add_candidates(
    problem: &Problem<'_>,
    partition: usize,
    row: &[u16],
    candidates: &mut Vec<(u16, i64)>,
) {
    if let Some(pinned) = problem.pinned_primary(partition) {
        let rank = problem.rank[usize::from(pinned)];
        if rank != NO_NODE {
            candidates.push((rank, 0));
        }
        return;
    }
    let may_be_primary = |node: &u16| problem.may_be_primary[usize::from(*node)];
    let held = problem.held.row(partition);
    let primary = held.first().copied().filter(|&node| node != NO_NODE);
    let home = problem.home.primary(partition);
    let any_held = row
        .iter()
        .any(|node| may_be_primary(node) && held.contains(node));
    candidates.extend(row.iter().copied().filter(may_be_primary).map(|node| {
        let fresh = any_held && !held.contains(&node) && home != Some(node);
        let cost = if primary == Some(node) {
            0
        } else {
            PRIMARY_CHANGE_COST + i64::from(fresh)
        };
        (node, cost)
    }));
}
