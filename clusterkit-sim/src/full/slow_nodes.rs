//! Draws the runs in which one node becomes slow before the other faults begin. `latency` checks
//! these runs.

use std::time::Duration;

use clusterkit_core::slowness::Resource;

use super::lasting::is_scripted;
use super::scenes::millis;
use crate::{Fault, FaultKind, FaultSchedule, Rng, ScheduledFault};

/// Number of suitable runs in a thousand with a slow node.
const SLOW_PERMILLE: u32 = 150;

/// The time at which the node becomes slow. By then, its peers have measured their latency to it.
const BEGIN: Duration = Duration::from_millis(2_500);

/// No other fault begins for this long after the node has become slow.
const UNDISTURBED: Duration = Duration::from_secs(11);

/// Returns `drawn`. In some runs it adds a slow node, and postpones the other faults until that
/// node has been slow for a while.
pub fn draw(rng: &mut Rng, nodes: u32, drawn: FaultSchedule) -> FaultSchedule {
    let is_unsuitable = |scheduled: &ScheduledFault| {
        is_scripted(scheduled)
            || scheduled.fault.kind() == FaultKind::MixedProfiles
            || matches!(scheduled.fault, Fault::Restart { older: true, .. })
    };
    if nodes < 3 || drawn.faults().iter().any(is_unsuitable) || !rng.chance(SLOW_PERMILLE) {
        return drawn;
    }
    let node = u32::try_from(rng.within(1..=nodes.into())).unwrap_or(1);
    let lasts = UNDISTURBED + rng.duration(Duration::ZERO..=drawn.ends_at());
    let fault = match rng.below(4) {
        0 => Fault::SlowDisk {
            node,
            extra: millis(rng, 150, 450),
            lasts,
        },
        1 => Fault::SlowLink {
            node,
            extra: millis(rng, 50, 80),
            permille: 0,
            lasts,
        },
        2 => Fault::SlowLink {
            node,
            extra: Duration::ZERO,
            permille: [50, 200][rng.index(2)],
            lasts,
        },
        _ => Fault::Late { node, lasts },
    };
    // On the profile `fast`, such a node would be marked down.
    let first = [(Duration::ZERO, Fault::DefaultProfile {}), (BEGIN, fault)];
    let others = drawn
        .faults()
        .iter()
        .filter(|scheduled| scheduled.fault.kind() != FaultKind::DefaultProfile);
    let others =
        others.map(|scheduled| (BEGIN + UNDISTURBED + scheduled.at, scheduled.fault.clone()));
    FaultSchedule::new(
        first
            .into_iter()
            .chain(others)
            .map(|(at, fault)| ScheduledFault { at, fault })
            .collect(),
    )
}

/// A fault that makes one node slow, and that is the only fault for long enough to be checked.
pub(super) struct SlowFault {
    pub(super) at: Duration,
    pub(super) node: u32,
    pub(super) resource: Resource,
}

impl SlowFault {
    pub(super) fn of(faults: &FaultSchedule) -> Option<Self> {
        let is_setting =
            |fault: &Fault| matches!(fault, Fault::DefaultProfile {} | Fault::Policy { .. });
        let mut others = faults
            .faults()
            .iter()
            .filter(|scheduled| !is_setting(&scheduled.fault));
        let ScheduledFault { at, fault } = others.next()?;
        let (node, resource) = match *fault {
            Fault::SlowDisk { node, .. } => (node, Resource::Disk),
            Fault::SlowLink {
                node, permille: 0, ..
            } => (node, Resource::Network),
            Fault::SlowLink { node, .. } => (node, Resource::PacketLoss),
            Fault::Late { node, .. } => (node, Resource::Cpu),
            _ => return None,
        };
        let is_alone =
            fault.lasts() >= Some(UNDISTURBED) && others.all(|other| other.at >= *at + UNDISTURBED);
        if is_alone && node > 0 && faults.has(FaultKind::DefaultProfile) {
            Some(Self {
                at: *at,
                node,
                resource,
            })
        } else {
            None
        }
    }
}
