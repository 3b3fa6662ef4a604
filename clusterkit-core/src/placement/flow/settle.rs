//! Settles the hub: decides provisionally which nodes hold the ceiling of their share.
//!
//! Quotas move along arcs that cost nothing, in one direction only. With both directions in one
//! run, there could be a free path from a source to a sink. The exact search relies on the fact
//! that there is none: open places have distance 0, and overfull nodes at least 1.

use alloc::vec;
use alloc::vec::Vec;

use super::{ReplicaFlow, Stuck};

impl ReplicaFlow<'_> {
    /// Raises quotas while the hub lacks replicas: nodes with small shares first, then nodes with
    /// larger remainders, so that the loads are as close together as the weights allow.
    pub(super) fn settle_up(&mut self) -> Result<(), Stuck> {
        if self.hub < 0 {
            self.settle(true)
        } else {
            Ok(())
        }
    }

    /// Brings the hub to zero from either side. Nodes with large shares are lowered first.
    pub(super) fn settle_down(&mut self) -> Result<(), Stuck> {
        match self.hub {
            0 => Ok(()),
            excess => self.settle(excess < 0),
        }
    }

    fn settle(&mut self, up: bool) -> Result<(), Stuck> {
        let mut order: Vec<(u64, u64, u64, usize)> = (0..self.load.len())
            .map(|node| {
                let share =
                    u64::from(self.targets.floor[node]) + u64::from(self.problem.fixed[node]);
                let rest = self.targets.rest[node];
                let tie = self
                    .problem
                    .toss(self.problem.key[node], 77 + u64::from(up));
                if up {
                    (share, !rest, tie, node)
                } else {
                    (!share, rest, tie, node)
                }
            })
            .collect();
        order.sort_unstable();
        let (mut sums, least, most) = self.zone_sums();
        // The first pass adjusts zones whose quota sum is outside their feasible range, the second
        // pass adjusts zones within that range, and the third adjusts any zone.
        for pass in 0..3 {
            let mut moved = true;
            while moved {
                moved = false;
                for &(_, _, _, node) in &order {
                    if self.hub == 0 {
                        return Ok(());
                    }
                    let zone = self.zone(node);
                    let sum = sums[zone];
                    let low = least[zone];
                    let high = most[zone];
                    let (bound, closed) = if up {
                        (
                            self.quota[node] >= self.targets.ceil[node],
                            [sum >= low, sum >= high, false][pass],
                        )
                    } else {
                        (
                            self.quota[node] <= self.targets.floor[node],
                            [sum <= high, sum <= low, false][pass],
                        )
                    };
                    if bound || closed {
                        continue;
                    }
                    moved = true;
                    if up {
                        self.raise(node);
                        sums[zone] += 1;
                    } else {
                        self.lower(node);
                        sums[zone] -= 1;
                    }
                }
            }
        }
        match self.hub {
            0 => Ok(()),
            _ => Err(Stuck::Broken),
        }
    }

    /// Returns, for each zone, the sum of its quotas, and the minimum and the maximum that it can
    /// hold given the bounds of the other zones.
    fn zone_sums(&self) -> (Vec<i64>, Vec<i64>, Vec<i64>) {
        let rows = self.rows() as i64;
        let total = rows * self.problem.factor as i64;
        let bound =
            |bounds: &[u16]| -> Vec<i64> { bounds.iter().map(|&b| i64::from(b) * rows).collect() };
        let low = bound(&self.targets.zone_least);
        let high = bound(&self.targets.zone_most);
        let all_low: i64 = low.iter().sum();
        let all_high: i64 = high.iter().sum();
        let mut sums = vec![0; self.problem.zones];
        for node in 0..self.load.len() {
            sums[self.zone(node)] += i64::from(self.quota[node]);
        }
        let least = (0..low.len()).map(|z| low[z].max(total - (all_high - high[z])));
        let most = (0..low.len()).map(|z| high[z].min(total - (all_low - low[z])));
        (sums, least.collect(), most.collect())
    }
}
