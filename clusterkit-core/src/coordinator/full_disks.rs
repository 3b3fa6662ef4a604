//! Changes a placement so that a nearly full node gets no replica that another node has room for.
//!
//! The strategy is not told about this. If a nearly full node were presented as absent, the only
//! node of a zone would lose the replicas that it has, and get them back as soon as it had room
//! again.

use alloc::vec;
use alloc::vec::Vec;

use crate::placement::{Availability, Placement, PlacementInput, PlacementNode, Rows};
use crate::planted;

/// Returns `placement` without the moves to nearly full nodes. A move that only improves the
/// balance is dropped, and any other move gets a new target.
pub(super) fn spare_full_nodes(input: &PlacementInput, placement: Placement) -> Placement {
    planted!(PlanFillsFullNode => return placement);
    let before = &input.current;
    let wanted = &placement.rows;
    let known = |at: &u16| usize::from(*at) < input.nodes.len();
    let row = |partition| wanted.members(partition).filter(known).collect();
    let mut rows: Vec<Vec<u16>> = (0..wanted.len()).map(row).collect();
    let mut held = vec![0_u64; input.nodes.len()];
    rows.iter()
        .flatten()
        .for_each(|at| held[usize::from(*at)] += 1);
    let planned = held.clone();
    // A node that was to pass a replica on to a full node keeps that replica, and so needs no other
    // replica in its place. That can affect the next node in a chain of moves, so repeat until
    // nothing changes.
    let mut has_changed = true;
    while core::mem::take(&mut has_changed) {
        for (partition, row) in rows.iter_mut().enumerate() {
            for place in 0..row.len() {
                let target = usize::from(row[place]);
                let others = Others { input, row, place };
                let substitute = if before.contains(partition, row[place]) {
                    None
                } else if input.nodes[target].is_nearly_full {
                    others.substitute(partition, &held)
                } else if held[target] > planned[target] {
                    others.source(partition)
                } else {
                    None
                };
                if let Some(at) = substitute {
                    row[place] = at;
                    has_changed = true;
                    held[target] -= 1;
                    held[usize::from(at)] += 1;
                }
            }
        }
    }
    let mut spared = Rows::with_capacity(rows.len(), input.replication_factor as usize);
    for (partition, row) in rows.iter().enumerate() {
        let is_fit = |at: &u16| row.contains(at) && input.nodes[usize::from(*at)].may_be_primary;
        let primary = match wanted.primary(partition) {
            Some(at) if !row.contains(&at) => {
                let current = before.primary(partition).filter(is_fit);
                current.or_else(|| row.iter().copied().find(is_fit))
            }
            unchanged => unchanged,
        };
        spared.push_with_primary(
            primary,
            row.iter().copied().filter(|at| Some(*at) != primary),
        );
    }
    if spared == placement.rows {
        return placement;
    }
    // `Placement::new` drops the certificate: it belongs to the old rows.
    let mut spared = Placement::new(input, spared);
    spared.flags = placement.flags;
    spared
}

/// The nodes that could take `place` in `row`.
struct Others<'a> {
    input: &'a PlacementInput,
    row: &'a [u16],
    place: usize,
}

impl Others<'_> {
    fn all(&self) -> impl Iterator<Item = (u16, &PlacementNode)> {
        let nodes = (0_u16..).zip(&self.input.nodes);
        nodes.filter(|(at, node)| node.is_eligible() && !self.row.contains(at))
    }

    /// Returns how many of the other members are in the zone of the node `at`.
    fn neighbours(&self, at: u16) -> usize {
        let zone = |at: u16| &self.input.nodes[usize::from(at)].zone;
        let others = self
            .row
            .iter()
            .filter(|member| **member != self.row[self.place]);
        others.filter(|member| zone(**member) == zone(at)).count()
    }

    /// Returns the node that has the replica now, or else the best node that has room.
    fn substitute(&self, partition: usize, held: &[u64]) -> Option<u16> {
        let is_new = |at| !self.input.current.contains(partition, at);
        let has_room = |node: &PlacementNode| {
            node.availability == Availability::Eligible && !node.is_nearly_full
        };
        let offers = self
            .all()
            .filter(|(at, node)| !is_new(*at) || has_room(node));
        let best = offers.min_by_key(|&(at, node)| {
            let fill = (held[usize::from(at)] << 32) / u64::from(node.weight);
            (is_new(at), self.neighbours(at), fill, &node.id)
        });
        best.map(|offer| offer.0)
    }

    /// Returns the node that has the replica now, if it has room and the move is only for balance.
    fn source(&self, partition: usize) -> Option<u16> {
        let mut sources = self.all().filter(|(at, node)| {
            self.input.current.contains(partition, *at) && !node.is_nearly_full
        });
        let source = sources.find(|candidate| {
            self.neighbours(candidate.0) <= self.neighbours(self.row[self.place])
        });
        source.map(|candidate| candidate.0)
    }
}
