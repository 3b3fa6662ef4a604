//! Changes a placement so that it replaces only the holders that must be replaced. Used while
//! balance is paused.
//!
//! A strategy also moves replicas for balance. While balance is paused, only lost replicas and
//! replicas on drained nodes may move, so this module keeps all other holders and takes only the
//! missing ones from the strategy's result.

use alloc::vec::Vec;

use crate::placement::{Placement, PlacementInput, Rows};

/// Returns `placement` changed so that every holder that may keep its replica keeps it. Missing
/// holders come from `placement`.
pub(super) fn keep_members(input: &PlacementInput, placement: Placement) -> Placement {
    let count = placement.rows.len();
    let mut rows = Rows::with_capacity(count, input.replication_factor as usize);
    for partition in 0..count {
        if input.is_frozen(partition) || input.current.members(partition).next().is_none() {
            rows.push(placement.rows.row(partition));
        } else {
            push_kept(input, &placement, partition, &mut rows);
        }
    }
    if rows == placement.rows {
        return placement;
    }
    // `Placement::new` drops the certificate: it belongs to the old rows.
    let mut kept = Placement::new(input, rows);
    kept.flags = placement.flags;
    kept
}

fn push_kept(input: &PlacementInput, placement: &Placement, partition: usize, rows: &mut Rows) {
    let node = |at: u16| input.nodes.get(usize::from(at));
    let width = placement.rows.members(partition).count();
    let stays = |&at: &u16| node(at).is_some_and(|member| member.is_eligible());
    let mut row: Vec<u16> = input.current.members(partition).filter(stays).collect();
    row.truncate(width);
    let mut offered: Vec<u16> = placement.rows.members(partition).collect();
    offered.retain(|at| !row.contains(at));
    while row.len() < width && !offered.is_empty() {
        let zone = |at: u16| node(at).map(|member| &member.zone);
        let crowd = |&at: &u16| row.iter().filter(|&&other| zone(other) == zone(at)).count();
        let least = (0..offered.len()).min_by_key(|&index| crowd(&offered[index]));
        let Some(next) = least else { break };
        row.push(offered.remove(next));
    }
    let may_be_primary =
        |at: &u16| node(*at).is_some_and(|member| member.may_be_primary) && row.contains(at);
    let present = input.current.primary(partition).filter(may_be_primary);
    // Prefer a node that already holds the data: it can be promoted before the copy is complete.
    let holds = |at: &u16| input.current.contains(partition, *at);
    let wanted = placement.rows.primary(partition);
    let wanted = wanted.filter(may_be_primary).filter(holds);
    let primary = present
        .or(wanted)
        .or_else(|| row.iter().copied().find(may_be_primary));
    let others = row.iter().copied().filter(|&at| Some(at) != primary);
    rows.push_with_primary(primary, others);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::placement::{Availability, PlacementNode};

    /// Returns the row that replaces `current` when the strategy wants `wanted`. Node 0 is being
    /// drained, nodes 0 and 1 are in one zone, the others are in zones of their own.
    fn check(current: &[u16], wanted: &[u16]) -> Vec<u16> {
        let mut nodes = Vec::new();
        for (at, zone) in ["a", "a", "b", "c", "d"].into_iter().enumerate() {
            let id = NodeId::new(alloc::format!("n{at}")).unwrap();
            nodes.push(PlacementNode::new(id).with_zone(zone));
        }
        nodes[0].availability = Availability::Draining;
        let rows = |row: &[u16]| {
            let mut rows = Rows::new();
            rows.push(row);
            rows
        };
        let input = PlacementInput::new(1, 3, nodes).with_current(rows(current));
        let placement = Placement::new(&input, rows(wanted));
        let kept = keep_members(&input, placement);
        let copies = wanted.len() - current.iter().filter(|&&at| at != 0).count();
        assert_eq!(kept.moves as usize, copies);
        kept.rows.row(0).to_vec()
    }

    #[test]
    fn only_drained_holders_are_replaced_and_the_primary_stays() {
        assert_eq!(check(&[1, 2, 0], &[3, 4, 2]), [1, 2, 3]);
        assert_eq!(check(&[2, 1], &[3, 4, 2]), [2, 1, 3]);
        assert_eq!(check(&[0, 2, 3], &[4, 2, 1]), [2, 3, 4]);
    }

    #[test]
    fn zones_that_hold_nothing_yet_are_filled_first() {
        assert_eq!(check(&[2, 0], &[2, 1, 3]), [2, 1, 3]);
        assert_eq!(check(&[3, 1, 0], &[2, 4, 1]), [3, 1, 2]);
    }
}
