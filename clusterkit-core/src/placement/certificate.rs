//! The certificate: prices read from the residual network of the finished flows.
//!
//! When no residual cycle has a negative cost, the distances of the nodes, relative to the hub, are
//! prices at which no row can be improved and no node would gain from a different load. By linear
//! programming duality these prices prove the minimum. `verify` checks them and shares no code with
//! the solver.

use alloc::vec;
use alloc::vec::Vec;

use super::outcome::Certificate;
use super::problem::Problem;
use super::targets::Targets;

/// Translates the prices (per rank) and the water levels to positions in the input.
pub(super) fn certificate(
    problem: &Problem<'_>,
    targets: &Targets,
    replica_prices: &[i32],
    primary_prices: &[i64],
) -> Certificate {
    let nodes = problem.input.nodes.len();
    let mut certificate = Certificate {
        replica_prices: vec![0; nodes],
        primary_prices: vec![0; nodes],
        per_zone: targets.per_zone,
        level: targets.level,
        awaits: problem.awaits,
        zone_levels: Vec::new(),
    };
    let mut shown = vec![false; problem.zones];
    for (rank, &position) in problem.position.iter().enumerate() {
        let at = usize::from(position);
        certificate.replica_prices[at] = replica_prices[rank];
        certificate.primary_prices[at] = primary_prices[rank];
        let zone = usize::from(problem.zone[rank]);
        let own = targets.zone_level.get(zone).copied();
        if let Some(own) = own.filter(|&own| own != targets.level && !shown[zone]) {
            shown[zone] = true;
            certificate.zone_levels.push((position, own));
        }
    }
    certificate
}
