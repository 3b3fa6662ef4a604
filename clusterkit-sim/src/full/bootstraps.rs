//! Draws the runs whose nodes bootstrap with the default options and start on empty disks.
//! `OneCluster` checks these runs.

use std::time::Duration;

use super::scenes::millis;
use crate::schedule::crash;
use crate::seed_lists::SeedLists;
use crate::{Fault, FaultSchedule, Rng, ScheduledFault};

/// How many of a thousand suitable runs are of this kind.
const PERMILLE: u32 = 60;

/// The earliest time of the faults. By then, the nodes have joined and hold their replicas.
const BEGIN: Duration = Duration::from_secs(5);

/// How the nodes find each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seeding {
    /// The first node has no seeds, and the others join it.
    FirstHasNone,
    /// Every node is a seed of all nodes.
    All,
}

impl Seeding {
    pub(super) fn of(faults: &FaultSchedule) -> Option<Self> {
        let mut faults = faults.faults().iter();
        faults.find_map(|scheduled| match scheduled.fault {
            Fault::DefaultBootstrap { seedless: true } => Some(Self::FirstHasNone),
            Fault::DefaultBootstrap { seedless: false } => Some(Self::All),
            _ => None,
        })
    }

    pub(super) const fn lists(self) -> SeedLists {
        match self {
            Self::FirstHasNone => SeedLists::First,
            Self::All => SeedLists::Same,
        }
    }
}

/// Decides at random whether this is a bootstrap run, and returns its faults if it is.
pub fn draw(rng: &mut Rng, nodes: u32) -> Option<FaultSchedule> {
    if nodes < 3 || !rng.chance(PERMILLE) {
        return None;
    }
    let at = BEGIN + millis(rng, 0, 2_000);
    let seedless = rng.chance(600);
    let mut faults = vec![(Duration::ZERO, Fault::DefaultBootstrap { seedless })];
    if seedless {
        // The wiped node returns before it is marked down, after that, or after its eviction.
        let most = [50, 1_000, 6_000][rng.index(3)];
        let lasts = millis(rng, 1, most);
        faults.push((at, Fault::Wipe { node: 1, lasts }));
    } else {
        let lasts = millis(rng, 4_000, 6_000);
        faults.push((at, crash(nodes, lasts + millis(rng, 1, 1_000))));
        let nodes = Vec::from_iter(1..nodes);
        faults.push((at, Fault::WrongVolume { nodes, lasts }));
    }
    let scheduled = faults.into_iter();
    let scheduled = scheduled.map(|(at, fault)| ScheduledFault { at, fault });
    Some(FaultSchedule::new(scheduled.collect()))
}
