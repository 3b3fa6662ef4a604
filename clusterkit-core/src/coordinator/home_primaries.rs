//! Changes a placement so that a restarted node gets its own primaries back.
//!
//! A strategy gives the node its share with the fewest changes, but may choose any partitions for
//! that. The primaries of the other nodes would then change with each restart.

use alloc::vec;

use crate::placement::{Placement, PlacementInput, Rows, changes, shares};

/// Returns `placement` with the primaries of [`PlacementInput::home`], if `placement` copies
/// nothing and the home primaries are equally well balanced.
pub(super) fn restore_primaries(input: &PlacementInput, mut placement: Placement) -> Placement {
    // Other strategies may have reasons of their own for a primary.
    if placement.certificate.is_none() || placement.moves > 0 || placement.primary_changes == 0 {
        return placement;
    }
    let count = placement.rows.len();
    let mut rows = Rows::with_capacity(count, input.replication_factor as usize);
    for partition in 0..count {
        let is_fit = |at: &u16| {
            let node = input.nodes.get(usize::from(*at));
            placement.rows.contains(partition, *at) && node.is_some_and(|node| node.may_be_primary)
        };
        let primary = match input.home.primary(partition).filter(is_fit) {
            _ if input.is_frozen(partition) => placement.rows.primary(partition),
            None => return placement,
            home => home,
        };
        let others = placement
            .rows
            .members(partition)
            .filter(|at| Some(*at) != primary);
        rows.push_with_primary(primary, others);
    }
    let Ok(shares) = shares(input) else {
        return placement;
    };
    let imbalance = |rows: &Rows| -> u32 {
        let mut primaries = vec![0_u32; input.nodes.len()];
        for primary in (0..count).filter_map(|partition| rows.primary(partition)) {
            primaries[usize::from(primary)] += 1;
        }
        let nodes = primaries.iter().zip(&shares.nodes);
        nodes
            .map(|(&held, share)| {
                let share = share.unwrap_or_default();
                share.primaries_floor.saturating_sub(held)
                    + held.saturating_sub(share.primaries_ceil)
            })
            .sum()
    };
    if imbalance(&rows) <= imbalance(&placement.rows) {
        placement.primary_changes = changes(input, &rows).1;
        placement.rows = rows;
    }
    placement
}
