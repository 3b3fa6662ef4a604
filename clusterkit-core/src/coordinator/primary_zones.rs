//! Changes a placement so that partitions without a replica in the best zone get their primary in
//! the next best zone.
//!
//! The strategy sees only the nodes of the best zone as possible primaries, and balances among
//! them. Members do not change here, but the certificate is dropped if a primary changes, because
//! it is valid only for primaries that the strategy could choose.

use alloc::vec;

use crate::placement::{Placement, PlacementInput, Rows, changes};

/// Returns `placement` with a primary for each row in which the strategy had no choice.
pub(super) fn fall_back_by_zone(input: &PlacementInput, mut placement: Placement) -> Placement {
    let count = placement.rows.len();
    let mut rows = Rows::with_capacity(count, input.replication_factor as usize);
    let node = |at: u16| input.nodes.get(usize::from(at));
    let mut given = vec![0_u64; input.nodes.len()];
    for partition in 0..count {
        let members = || placement.rows.members(partition);
        let mut primary = placement.rows.primary(partition);
        if !input.is_frozen(partition)
            && !members().filter_map(node).any(|node| node.may_be_primary)
        {
            // The choice depends only on the rows, so a node that returns gets the same primaries
            // again.
            let ranked = members().filter_map(|at| {
                let rank = node(at)?.fallback_rank?;
                let weight = node(at)?.weight.max(1);
                let must_change =
                    input.policy.keep_members && input.current.primary(partition) != Some(at);
                Some((
                    must_change,
                    rank,
                    (given[usize::from(at)] << u32::BITS) / u64::from(weight),
                    at,
                ))
            });
            if let Some((.., at)) = ranked.min() {
                given[usize::from(at)] += 1;
                primary = Some(at);
            }
        }
        rows.push_with_primary(primary, members().filter(|at| Some(*at) != primary));
    }
    let headless = (0..count)
        .filter(|&partition| rows.primary(partition).is_none() && !rows.row(partition).is_empty());
    placement.flags.without_primary = u32::try_from(headless.count()).unwrap_or(u32::MAX);
    placement.primary_changes = changes(input, &rows).1;
    if rows != placement.rows {
        placement.rows = rows;
        placement.certificate = None;
    }
    placement
}
