//! Exchanges that cost nothing and give a row its old primary back.
//!
//! When row `p` dropped its primary `a` and received `x` instead, and some row `q` kept `a` as a
//! plain replica and could hold `x`, then `p` keeps `a` and `q` exchanges `a` for `x`: the loads
//! and the number of copies are the same, and one primary change is saved. The flow stays one of
//! minimum cost.

use super::ReplicaFlow;
use super::ledger::Ledger;
use crate::placement::rows::NO_NODE;

/// How many rows are tried for an exchange.
const TRIES: usize = 64;

impl ReplicaFlow<'_> {
    /// Exchanges members wherever a row dropped its primary needlessly, that is, although the node
    /// did not have too many primaries.
    pub(super) fn polish(&mut self, mut before: Ledger) {
        for row in 0..self.rows() {
            let old_primary = self.old_primary[row];
            if old_primary == NO_NODE || self.is_member(row, usize::from(old_primary)) {
                continue;
            }
            let old_primary = usize::from(old_primary);
            if before.can_give(old_primary) {
                before.give(old_primary);
                continue;
            }
            if let Some((other, newcomer)) = self.exchange(row, old_primary) {
                self.move_replica(other, old_primary, newcomer);
                self.move_replica(row, newcomer, old_primary);
            }
        }
    }

    /// Finds a row that can give up `old_primary` for a new member of `row`.
    fn exchange(&self, row: usize, old_primary: usize) -> Option<(usize, usize)> {
        self.members(row)
            .map(usize::from)
            .filter(|&newcomer| {
                !self.is_held(row, newcomer) && self.can_move(row, newcomer, old_primary)
            })
            .find_map(|newcomer| {
                self.pairs
                    .items(old_primary)
                    .take(TRIES)
                    .map(|place| self.row_of[place] as usize)
                    .find(|&other| {
                        usize::from(self.old_primary[other]) != old_primary
                            && self.is_held(other, old_primary)
                            && !self.is_held(other, newcomer)
                            && self.can_move(other, old_primary, newcomer)
                    })
                    .map(|other| (other, newcomer))
            })
    }
}
