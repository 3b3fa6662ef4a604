//! Changes a placement so that it leaves the primaries where the balancer has put them.
//!
//! A strategy gives every node an equal number of primaries, which would undo the balancer's steps.
//! Members do not change here, so the certificate still proves the fewest moves.

use crate::placement::{Placement, PlacementInput, Rows, changes};
use crate::planted;

/// Returns `placement` with the primaries of [`PlacementInput::preferred`].
pub(super) fn keep_primaries(input: &PlacementInput, mut placement: Placement) -> Placement {
    planted!(PlanUndoesBalancer => return placement);
    let count = placement.rows.len();
    let mut rows = Rows::with_capacity(count, input.replication_factor as usize);
    let node = |at: u16| input.nodes.get(usize::from(at));
    for partition in 0..count {
        let before = &input.current;
        let after = &placement.rows;
        let is_fit = |at: &u16| {
            after.contains(partition, *at) && node(*at).is_some_and(|member| member.may_be_primary)
        };
        // A node that joins becomes primary as it receives its replicas. A repair or a drain, by
        // contrast, is no reason for a handover.
        let is_whole = before
            .members(partition)
            .all(|at| node(at).is_some_and(|member| member.is_eligible()));
        let newcomer = after
            .primary(partition)
            .filter(|at| is_whole && !before.contains(partition, *at));
        let preferred = input.preferred.get(partition).copied().filter(is_fit);
        let preferred =
            preferred.filter(|at| node(*at).is_some_and(|member| member.reluctance == 0));
        let primary = newcomer
            .or(preferred)
            .or_else(|| before.primary(partition).filter(is_fit))
            .filter(|_| !input.is_frozen(partition))
            .or_else(|| after.primary(partition));
        let others = after.members(partition).filter(|at| Some(*at) != primary);
        rows.push_with_primary(primary, others);
    }
    placement.primary_changes = changes(input, &rows).1;
    placement.rows = rows;
    placement
}
