//! A running estimate of how many partitions each node is primary of. It is used only to break
//! ties.
//!
//! Moving replicas without regard to primaries would also cost the fewest copies. The ledger
//! chooses among equally cheap moves one that takes along a primary that has to move anyway. The
//! exact choice of primaries is made in [`primary`](crate::placement).

use alloc::vec::Vec;

use crate::placement::problem::Problem;
use crate::placement::targets::Targets;

/// Number of primaries per node, with the bounds.
///
/// Beyond the changes that the bounds force, a known number of ceilings (primaries above a node's
/// floor) move between nodes: at most `gives` nodes that are within their bounds give a primary
/// away, and at most `takes` nodes take one.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    count: Vec<u32>,
    floor: Vec<u32>,
    ceil: Vec<u32>,
    gives: i64,
    takes: i64,
}

impl Ledger {
    pub(super) fn new(problem: &Problem<'_>, targets: &Targets) -> Self {
        let mut count = alloc::vec![0u32; problem.nodes()];
        for partition in 0..problem.partitions {
            if let Some(primary) = problem.held.primary(partition) {
                count[usize::from(primary)] += 1;
            }
        }
        let floor = targets.primaries_floor.clone();
        let ceil = targets.primaries_ceil.clone();
        let floors: i64 = floor.iter().map(|&least| i64::from(least)).sum();
        let ceilings = problem.partitions as i64 - floors;
        let taken: i64 = (0..count.len())
            .map(|node| i64::from(count[node].min(ceil[node])) - i64::from(floor[node]))
            .map(|above| above.max(0))
            .sum();
        Self {
            count,
            floor,
            ceil,
            gives: (taken - ceilings).max(0),
            takes: (ceilings - taken).max(0),
        }
    }

    pub(super) fn can_give(&self, node: usize) -> bool {
        self.count[node] > self.ceil[node]
            || (self.count[node] > self.floor[node] && self.gives > 0)
    }

    pub(super) fn give(&mut self, node: usize) {
        if self.count[node] <= self.ceil[node] {
            self.gives -= 1;
        }
        self.count[node] -= 1;
    }

    pub(super) fn can_take(&self, node: usize) -> bool {
        self.count[node] < self.floor[node]
            || (self.count[node] < self.ceil[node] && self.takes > 0)
    }

    pub(super) fn take(&mut self, node: usize) {
        if self.count[node] >= self.floor[node] {
            self.takes -= 1;
        }
        self.count[node] += 1;
    }

    /// Returns how many more primaries the node must get.
    pub(super) fn must_take(&self, node: usize) -> u32 {
        self.floor[node].saturating_sub(self.count[node])
    }

    /// Returns how many primaries the node may get beyond those that it must get.
    pub(super) fn may_take(&self, node: usize) -> u32 {
        self.ceil[node].saturating_sub(self.count[node].max(self.floor[node]))
    }

    pub(super) const fn ceilings_to_take(&self) -> bool {
        self.takes > 0
    }
}
