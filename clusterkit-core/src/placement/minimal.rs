//! [`MinimalMove`]: the default strategy, exact in balance and movement.
//!
//! Runs the stages in order: problem, targets, flow, primaries, certificate, staging. The search
//! fails only because of a bug or an exhausted budget; then the systematic layout is used. This
//! file does not check the result: see [`MinimalMove`].

use alloc::vec::Vec;

use super::answer::{all_rows, describe, present, primary_bound};
use super::budget::{Budget, Stuck};
use super::certificate::certificate;
use super::flow::{FlowStats, ReplicaFlow};
use super::input::{PlacementError, PlacementInput};
use super::outcome::{Certificate, Placement, PlacementStats};
use super::primary::{self, Primaries};
use super::problem::Problem;
use super::rows::{NO_NODE, Rows};
use super::targets::{Targets, targets};
use super::{PlacementStrategy, stage, systematic};

/// The smallest work limit, and the steps added per wanted replica and per node.
const WORK_LEAST: u64 = 1 << 26;
const WORK_PER_UNIT: u64 = 1 << 12;

/// The largest problem, in replicas, that is solved again with other tie-breaks, and the maximum
/// number of further attempts.
///
/// Among the placements with the fewest moves, the one with the fewest primary changes cannot be
/// found by a flow. With many partitions the effects of tie-breaks even out; with few partitions
/// they matter, and another attempt is cheap.
const SMALL: usize = 1_024;
const ATTEMPTS: u32 = 12;

/// Finds the placement that is exactly balanced and reached with the fewest moves.
///
/// - Every partition has as many replicas as requested, on different nodes, spread over zones as
///   evenly as the zones allow.
/// - The load of every node is the floor or the ceiling of its share by weight.
/// - No placement with these properties needs fewer moves; the certificate proves it.
/// - An absent node holds at most the replicas that it has, and at most its share by weight. The
///   present nodes take the rest and determine the spread over zones. If that leaves no placement
///   (mostly because fewer nodes are present than the replication factor), absent nodes count as
///   present, and [`Certificate::awaits`] is set.
/// - Primaries are balanced by weight, and as few of them change as the chosen rows allow.
///
/// The strategy does not know the size or traffic of partitions: all count as equal.
///
/// # Verification
/// `place` does not check its own result.
/// [`PlanRequest::compute`](crate::coordinator::PlanRequest::compute) checks the certificate once
/// before a plan is proposed, for this strategy as for any other, and replaces a result that fails
/// with the systematic layout. Code that calls `place` directly and relies on the guarantees above
/// must call [`verify`](super::verify()) itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MinimalMove;

impl MinimalMove {
    /// Returns the strategy. It has no settings: the policy is part of the input.
    #[must_use]
    pub const fn new() -> Self {
        Self
    }
}

impl PlacementStrategy for MinimalMove {
    fn name(&self) -> &'static str {
        "minimal_move"
    }

    fn place(&self, input: &PlacementInput) -> Result<Placement, PlacementError> {
        input.validate()?;
        let mut problem = Problem::new(input);
        let mut bounds = targets(&problem);
        let mut solved = solve_repeatedly(&mut problem, &bounds);
        if solved.is_err() && problem.absent.contains(&true) {
            // The present nodes cannot take all copies, so some copies wait for absent nodes.
            problem = Problem::awaiting(input);
            bounds = targets(&problem);
            solved = solve_repeatedly(&mut problem, &bounds);
        }
        let targets = bounds;
        let mut placement = match solved {
            Ok(solution) => assemble(&problem, solution),
            Err(spent) => fall_back(&problem, &targets, spent),
        };
        describe(&problem, &targets, &mut placement);
        if let Some(limit) = input.policy.max_moves
            && placement.moves > limit
        {
            placement.stage = Some(stage::towards(input, &placement.rows, limit));
        }
        Ok(placement)
    }
}

/// The result of the solver, in ranks.
struct Solution {
    rows: Rows,
    primaries: Primaries,
    certificate: Option<Certificate>,
    stats: FlowStats,
    attempts: u32,
    work: u64,
}

impl Solution {
    /// Returns the cost that breaks ties in the number of moves: the violations of the primary
    /// bounds, and the number of primary changes.
    fn lead_cost(&self, problem: &Problem<'_>) -> (u32, u32) {
        let chosen = self.primaries.chosen.iter().enumerate();
        let changed = chosen.filter(|&(partition, &node)| {
            node != NO_NODE && problem.held.primary(partition) != Some(node)
        });
        let changes = u32::try_from(changed.count()).unwrap_or(u32::MAX);
        (self.primaries.violation, changes)
    }
}

/// Solves the problem, in small clusters several times, and returns the solution that changes the
/// fewest primaries.
fn solve_repeatedly(problem: &mut Problem<'_>, targets: &Targets) -> Result<Solution, u64> {
    let mut best = solve(problem, targets)?;
    if problem.partitions * problem.factor > SMALL {
        return Ok(best);
    }
    let ideal = (0, primary_bound(problem, targets));
    let mut cost = best.lead_cost(problem);
    for attempt in 1..=ATTEMPTS {
        if cost <= ideal || cost.1 == 0 {
            break;
        }
        best.attempts = attempt;
        problem.toss_again(attempt.into());
        if let Ok(other) = solve(problem, targets) {
            let other_cost = other.lead_cost(problem);
            let work = best.work + other.work;
            if other_cost < cost {
                best = other;
                cost = other_cost;
            }
            best.attempts = attempt;
            best.work = work;
        }
    }
    Ok(best)
}

fn solve(problem: &Problem<'_>, targets: &Targets) -> Result<Solution, u64> {
    let units = problem.partitions as u64 * (problem.factor as u64 + 1) + problem.nodes() as u64;
    let budget = Budget {
        spent: 0,
        limit: problem
            .input
            .policy
            .work_limit
            .unwrap_or(WORK_LEAST + WORK_PER_UNIT * units),
    };
    let mut flow = ReplicaFlow::new(problem, targets, budget);
    let solved = flow.run().and_then(|()| match problem.factor {
        0 => Ok(Vec::new()),
        _ => flow.potentials(),
    });
    let (stats, mut budget) = flow.stats();
    let finish = |budget: &mut Budget| -> Result<Solution, Stuck> {
        let prices = solved?;
        let rows = all_rows(problem, |row, members| members.extend(flow.members(row)));
        let primaries = primary::choose(problem, targets, &rows, budget)?;
        Ok(Solution {
            certificate: Some(certificate(problem, targets, &prices, &primaries.prices)),
            rows,
            primaries,
            stats,
            attempts: 0,
            work: 0,
        })
    };
    let result = finish(&mut budget);
    result
        .map(|solution| Solution {
            work: budget.spent,
            ..solution
        })
        .map_err(|_| budget.spent)
}

fn assemble(problem: &Problem<'_>, solution: Solution) -> Placement {
    let rows = present(problem, &solution.rows, &solution.primaries.chosen);
    let mut placement = Placement::new(problem.input, rows);
    placement.certificate = solution.certificate;
    placement.stats = PlacementStats {
        primary_violation: solution.primaries.violation,
        direct: solution.stats.direct,
        rounds: solution.stats.rounds,
        paths: solution.stats.paths,
        longest: solution.stats.longest,
        attempts: solution.attempts,
        primary_rounds: solution.primaries.rounds,
        work: solution.work,
        ..PlacementStats::default()
    };
    placement
}

/// Returns the systematic layout, with primaries chosen exactly if the budget allows it.
fn fall_back(problem: &Problem<'_>, targets: &Targets, spent: u64) -> Placement {
    let layout = systematic::layout(problem, targets);
    let rows = all_rows(problem, |row, members| {
        members.extend_from_slice(&layout[row]);
    });
    let mut budget = Budget {
        spent: 0,
        limit: WORK_LEAST,
    };
    let primaries = primary::choose(problem, targets, &rows, &mut budget);
    let chosen = match &primaries {
        Ok(primaries) => primaries.chosen.clone(),
        Err(_) => first_primaries(problem, &rows),
    };
    let mut placement = Placement::new(problem.input, present(problem, &rows, &chosen));
    placement.flags.fallback = true;
    placement.stats.work = spent;
    placement
}

/// Chooses for every partition its current primary, or else any member that may be primary.
fn first_primaries(problem: &Problem<'_>, rows: &Rows) -> Vec<u16> {
    let primary = |partition: usize| {
        let may_be_primary = |node: &u16| problem.may_be_primary[usize::from(*node)];
        let present = problem.held.primary(partition).filter(may_be_primary);
        let row = rows.row(partition);
        present
            .filter(|node| row.contains(node))
            .or_else(|| row.iter().copied().find(may_be_primary))
            .unwrap_or(NO_NODE)
    };
    (0..problem.partitions).map(primary).collect()
}
