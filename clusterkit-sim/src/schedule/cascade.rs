//! Draws a cascade: replicas fail one after the other, and then the last replica loses its data.
//!
//! Independent faults hardly ever form this sequence, in which the choice of the next primary
//! decides whether a write survives.

use std::time::Duration;

use super::{Fault, FaultSchedule, ScheduledFault, Unsynced};
use crate::Rng;

/// With fewer nodes, the failures would destroy the Raft quorum, so no replica would fall behind.
const NODES_MIN: u32 = 5;

impl FaultSchedule {
    /// Draws a cascade: two nodes crash, together or one after the other, and a third node loses
    /// its data. The node that crashed first returns first. Times are multiples of `lease`, from
    /// `begin` on. Returns `None` for too few `nodes`.
    #[doc(hidden)]
    pub fn cascade(rng: &mut Rng, nodes: u32, begin: Duration, lease: Duration) -> Option<Self> {
        let mut victims: Vec<u32> = (1..=nodes).collect();
        rng.shuffle(&mut victims);
        let &[first, second, node] = victims.first_chunk().filter(|_| nodes >= NODES_MIN)?;
        let is_staggered = rng.chance(500);
        let is_wiped = rng.chance(500);
        let mut leases = |least: u32, most: u32| rng.duration(lease * least..=lease * most);
        let gap = leases(2, 6) * u32::from(is_staggered);
        let lost_at = gap + leases(3, 10);
        let lasts = leases(1, 5);
        let loss = if is_wiped {
            Fault::Wipe { node, lasts }
        } else {
            Fault::LoseStore {
                node,
                all: false,
                lasts,
            }
        };
        let faults = [
            (Duration::ZERO, crash(first, lost_at + leases(0, 3))),
            (gap, crash(second, lost_at - gap + leases(8, 30))),
            (lost_at, loss),
        ];
        let scheduled = faults.map(|(at, fault)| ScheduledFault {
            at: begin + at,
            fault,
        });
        Some(Self::new(scheduled.into()))
    }
}

/// Returns a power failure of `node`.
pub const fn crash(node: u32, lasts: Duration) -> Fault {
    Fault::Crash {
        node,
        unsynced: Unsynced::Lost,
        operation: 0,
        lasts,
    }
}
