//! Draws the faults that only a cluster with an external log can have or survive.
//!
//! In a schedule, that log is node 0: `cut from=n2 to=n0` separates a node from the log, and
//! `pause node=0` is an outage of the log.

use std::time::Duration;

use super::removal::Place;
use super::{Fault, FaultSchedule, ScheduledFault, Side};
use crate::Rng;

/// The number and the zone of an external log.
pub const LOG: Place = (0, 0);

/// Number of cuts in a thousand that also separate one of their sides from the log.
const CUTS_PERMILLE: u32 = 250;

/// No fault begins earlier, so that the cluster can form.
const FIRST: Duration = Duration::from_secs(4);

/// The maximum number of peers from which one node is cut off. Each peer needs a cut of its own.
const PEERS_MAX: usize = 10;

impl FaultSchedule {
    /// Adds faults of an external log, and faults that leave no Raft quorum.
    #[doc(hidden)]
    pub fn with_external_log(self, rng: &mut Rng, nodes: u32, lease: Duration) -> Self {
        let cut = |from, to, lasts| Fault::Cut {
            from,
            to: Side::Node(to),
            both: true,
            lasts,
        };
        let mut faults = self.faults().to_vec();
        let mut add = |at, fault| faults.push(ScheduledFault { at, fault });
        for scheduled in self.faults() {
            if let Fault::Cut {
                from, to, lasts, ..
            } = scheduled.fault
                && rng.chance(CUTS_PERMILLE)
            {
                add(scheduled.at, cut([from, to][rng.index(2)], LOG.0, lasts));
            }
        }
        for _ in 0..rng.within(1..=5) {
            let at = rng.duration(FIRST..=self.ends_at().max(FIRST * 3));
            let lasts = rng.duration(lease / 4..=lease * 6);
            let mut others: Vec<u32> = (1..=nodes).collect();
            let node = Side::Node(others.remove(rng.index(others.len())));
            match rng.below(5) {
                0 => add(at, Fault::Pause { node: LOG.0, lasts }),
                1 if (1..=PEERS_MAX).contains(&others.len()) => {
                    for other in others {
                        add(at, cut(node, other, lasts));
                    }
                }
                2 if !others.is_empty() => {
                    let nodes = others;
                    add(at, Fault::CrashMany { nodes, lasts });
                }
                _ => add(at, cut(node, LOG.0, lasts)),
            }
        }
        Self::new(faults)
    }
}
