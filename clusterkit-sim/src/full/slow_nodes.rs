//! Draws the runs in which one node turns slow before the other faults begin. Checks that writes stop waiting for that
//! node, and that no other one is called slow.

use std::time::Duration;

use clusterkit_core::slowness::Resource;
use clusterkit_core::state::RESTORE_KEY;

use super::durability::number;
use super::lasting::is_scripted;
use super::scenes::millis;
use super::status::wording;
use super::world::World;
use crate::coverage::{Cause, Checker};
use crate::{Fault, FaultKind, FaultSchedule, Rng, ScheduledFault, Violation};

/// Number of suitable runs in a thousand with a slow node.
const SLOW_PERMILLE: u32 = 150;

/// When the node turns slow. Its peers know its distance by then.
const BEGIN: Duration = Duration::from_millis(2_500);

/// So long afterwards, writes must be fast again. They are measured for another second.
const BYPASSED_WITHIN: Duration = Duration::from_secs(10);
const UNDISTURBED: Duration = Duration::from_secs(11);

/// A write on new connections is faster than this, and one that waits for a drawn fault is slower.
const WRITE_MAX: Duration = Duration::from_millis(70);

/// Fewer than one write in so many may be delayed.
const DELAYED_ONE_IN: usize = 20;

/// The nodes of such a run give up the wait for a replica, so a disk that goes back in time could cost writes.
const UNSUITABLE: [FaultKind; 2] = [FaultKind::LoseWalEnd, FaultKind::MixedProfiles];

/// Returns `drawn`, in some runs postponed until a node has been slow for a while.
pub(super) fn draw(rng: &mut Rng, nodes: u32, drawn: FaultSchedule) -> FaultSchedule {
    let is_unsuitable = |scheduled: &ScheduledFault| {
        is_scripted(scheduled)
            || UNSUITABLE.contains(&scheduled.fault.kind())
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

/// A fault that makes one node slow, and is the only one for long enough.
pub(super) struct SlowFault {
    at: Duration,
    node: u32,
    resource: Resource,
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
        (is_alone && node > 0 && faults.has(FaultKind::DefaultProfile)).then_some(Self {
            at: *at,
            node,
            resource,
        })
    }
}

impl World {
    /// Runs the world until the slow node must have been bypassed, and then writes through the other nodes.
    pub(super) fn check_slow_node_bypassed(&mut self) -> Result<(), Violation> {
        let checker = Checker::SlowNodeIsBypassed;
        let Some(slow) = SlowFault::of(&self.faults).filter(|_| self.shared.has_slow_node) else {
            return Ok(());
        };
        let mut was_restored = false;
        while self.now < slow.at + BYPASSED_WITHIN {
            self.turn()?;
            was_restored |= self
                .oracle
                .newest()
                .is_some_and(|state| state.data(RESTORE_KEY).is_some());
        }
        // A restore stops the writes that reveal a slow node.
        if was_restored {
            checker.skip(Cause::Restore);
            return Ok(());
        }
        // Of two replicas, none is spare.
        if self
            .oracle
            .newest()
            .is_none_or(|state| state.config().replication_factor < 3)
        {
            checker.skip(Cause::TooManyFaults);
            return Ok(());
        }
        let others = self
            .views()
            .into_iter()
            .filter(|(number, _)| *number != slow.node);
        let results = self.write_everywhere(&Vec::from_iter(others.map(|(_, view)| view)))?;
        let delayed = Vec::from_iter(
            results
                .iter()
                .filter(|result| !result.as_ref().is_ok_and(|took| *took <= WRITE_MAX)),
        );
        let found = self
            .oracle
            .newest()
            .and_then(|state| state.slow_node())
            .map(|found| found.resource);
        checker.ran();
        if delayed.len() * DELAYED_ONE_IN < results.len()
            && found.is_none_or(|resource| resource == slow.resource)
        {
            return Ok(());
        }
        let told = self
            .statuses()
            .first()
            .map(|(_, status)| wording(status))
            .unwrap_or_default();
        let detail = format!(
            "node-{} is slow ({}), and {} of {} writes are delayed, the first with {:?}; the status is {told}",
            slow.node,
            slow.resource.as_str(),
            delayed.len(),
            results.len(),
            delayed.first()
        );
        Err(Violation::new(checker.name(), detail, self.now))
    }

    /// Checks that a fault has slowed the node that the cluster calls slow. One pause, or a fault of all nodes, is none.
    pub(super) fn check_fast_nodes_stay(&self) -> Result<(), Violation> {
        let named = self
            .oracle
            .newest()
            .and_then(|state| Some(state.name_of(state.slow_node()?.node)));
        let Some(name) = named else { return Ok(()) };
        Checker::FastNodesStay.ran();
        let is_cause = |scheduled: &ScheduledFault| match scheduled.fault {
            Fault::SlowDisk { node, .. }
            | Fault::SlowLink { node, .. }
            | Fault::Late { node, .. }
            | Fault::Starve { node, .. } => number(&name) == Some(node),
            // If it stays, every fsync takes seconds.
            Fault::HungDisk { node, .. } => {
                number(&name) == Some(node) && self.lasting.prolonged.contains(&node)
            }
            _ => false,
        };
        if self.faults.faults().iter().any(is_cause) {
            return Ok(());
        }
        Err(Violation::new(
            Checker::FastNodesStay.name(),
            format!("{name} is called slow"),
            self.now,
        ))
    }
}
