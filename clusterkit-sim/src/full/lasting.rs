//! Draws the runs with lasting faults. These are either random faults, or a scene: a sequence that
//! independent draws would hardly ever produce. `liveness` runs and checks these runs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use clusterkit_core::id::RaftId;
use clusterkit_core::pause::Work;

use super::durability::DESTROY_DATA;
use super::scenes::{FAULTS_BEGIN, LONG, millis};
use crate::schedule::crash;
use crate::{Fault, FaultKind, FaultSchedule, Rng, ScheduledFault, Side};

/// How many of a thousand suitable runs have lasting faults, and how many of a thousand of those
/// get a scene.
const STAY_PERMILLE: u32 = 300;
const SCENE_PERMILLE: u32 = 400;

/// How many of a thousand suitable runs have a memory limit, whether their faults last or not. The
/// limit is as small as the records of the clients, so the nodes also compact their WALs under
/// load.
const MEMORY_PERMILLE: u32 = 400;
const MEMORY_BYTES: u32 = 16 << 10;

/// With these faults, the world cannot predict at a single moment which nodes will have the data
/// and the votes.
const UNSUITABLE: &[FaultKind] = &[
    FaultKind::LoseCopy,
    FaultKind::CopyDirectory,
    FaultKind::WrongVolume,
    FaultKind::DeleteDirectory,
    FaultKind::TaskDies,
    FaultKind::Remove,
    FaultKind::MixedProfiles,
];

/// The runs with these faults follow scripts of their own.
const SCRIPTED: [FaultKind; 4] = [
    FaultKind::Mistake,
    FaultKind::RestoreMajority,
    FaultKind::Platform,
    FaultKind::MixedBuilds,
];

/// What the world knows about the lasting faults.
#[derive(Default)]
pub(super) struct Lasting {
    /// The machines outside the quorum with their addresses, while their faults last.
    pub(super) outside: Option<BTreeMap<usize, IpAddr>>,
    /// The numbers of those nodes. The schedule does not say how long their faults last.
    pub(super) prolonged: Vec<u32>,
    /// The last set of voters that each machine knew.
    pub(super) voters: BTreeMap<usize, Vec<RaftId>>,
    /// Whether a primary has waited for a replica to compare its log with. The primary may give
    /// that replica up, with an alarm.
    pub(super) was_awaited: bool,
    /// The machine whose data directory was deleted, and when the status must show that.
    pub(super) deleted: Option<(usize, Duration)>,
}

pub(super) fn memory_limit(faults: &FaultSchedule) -> Option<usize> {
    faults
        .faults()
        .iter()
        .find_map(|scheduled| match scheduled.fault {
            Fault::MemoryLimit { bytes } => usize::try_from(bytes).ok(),
            _ => None,
        })
}

pub(super) fn is_scripted(ScheduledFault { fault, .. }: &ScheduledFault) -> bool {
    SCRIPTED.contains(&fault.kind()) || fault.lasts() >= Some(LONG)
}

/// Returns `drawn`. In some runs it adds a memory limit, and in some it adds the fault `stay` at
/// the end.
pub fn draw(rng: &mut Rng, nodes: u32, drawn: FaultSchedule) -> FaultSchedule {
    if nodes < 3 || drawn.faults().iter().any(is_scripted) {
        return drawn;
    }
    let mut faults = drawn.faults().to_vec();
    if rng.chance(STAY_PERMILLE) {
        faults = staying(rng, nodes, faults);
    }
    if rng.chance(MEMORY_PERMILLE) {
        faults.push(ScheduledFault {
            at: Duration::ZERO,
            fault: Fault::MemoryLimit {
                bytes: MEMORY_BYTES,
            },
        });
    }
    FaultSchedule::new(faults)
}

/// Returns the suitable faults of `faults`, or a scene instead of them, followed by the fault
/// `stay`.
fn staying(rng: &mut Rng, nodes: u32, mut faults: Vec<ScheduledFault>) -> Vec<ScheduledFault> {
    let is_unsuitable = |ScheduledFault { fault, .. }: &ScheduledFault| {
        UNSUITABLE.contains(&fault.kind())
            || DESTROY_DATA.contains(&fault.kind())
            || matches!(
                fault,
                Fault::Drain { leave: true, .. } | Fault::Restart { older: true, .. }
            )
    };
    faults.retain(|scheduled| !is_unsuitable(scheduled));
    if faults.is_empty() || rng.chance(SCENE_PERMILLE) {
        faults = scene(rng, nodes);
    }
    let last = faults
        .iter()
        .map(|scheduled| scheduled.at)
        .max()
        .unwrap_or_default();
    faults.push(ScheduledFault {
        at: last + Duration::from_millis(2),
        fault: Fault::Stay {},
    });
    faults
}

/// Draws a scene. In each scene, the fault of the node `last` ends last, so it becomes the lasting
/// fault.
fn scene(rng: &mut Rng, nodes: u32) -> Vec<ScheduledFault> {
    let mut others = Vec::from_iter(1..=nodes);
    rng.shuffle(&mut others);
    let last = others.remove(0);
    let first = others[0];
    let begin = FAULTS_BEGIN + millis(rng, 500, 1_000);
    let gap = millis(rng, 300, 600);
    let mut faults = Vec::new();
    match rng.below(6) {
        0 => {
            let handover = |&node: &u32| {
                (
                    0,
                    Fault::Handover {
                        node,
                        force: true,
                        lasts: gap * 2,
                    },
                )
            };
            faults.extend(others.iter().map(handover));
            faults.push((1, crash(last, gap)));
        }
        // The nodes stop one after another.
        1 => {
            for (turn, &node) in (0..).zip(others.iter().chain([&last])) {
                let lasts = gap * (nodes + u32::from(node == last) - turn);
                faults.push((
                    turn,
                    Fault::Restart {
                        node,
                        older: false,
                        lasts,
                    },
                ));
            }
        }
        2 => {
            let from = Side::Node(first);
            let to = Side::Node(last);
            faults.push((
                0,
                Fault::Cut {
                    from,
                    to,
                    both: rng.chance(700),
                    lasts: gap,
                },
            ));
        }
        // A node joins while another node's disk has suddenly filled up.
        5 => {
            let lasts = gap * 4;
            faults.push((0, Fault::FullDisk { node: last, lasts }));
            faults.push((3, Fault::Join { node: nodes + 1 }));
        }
        // The power fails while a node is down.
        choice => {
            if choice == 3 {
                faults.push((
                    0,
                    Fault::PauseMoves {
                        work: Work::Repair,
                        lasts: gap * 3,
                    },
                ));
            }
            faults.push((0, crash(first, gap * 3)));
            faults.extend(others[1..].iter().map(|&node| (2, crash(node, gap))));
            faults.push((2, crash(last, gap * 2)));
        }
    }
    let scheduled = faults.into_iter().map(|(turn, fault)| ScheduledFault {
        at: begin + gap * turn,
        fault,
    });
    scheduled.collect()
}
