//! The timing profile of the nodes. Most runs use `fast`, which fits more failovers into the same
//! time.
//!
//! The choice is a line of the fault schedule, so a stored schedule keeps its profile, and
//! shrinking shows whether it matters.

use std::time::Duration;

use clusterkit::options::Profile;
use clusterkit_core::lease::LeaseTiming;

use super::scenes::LONG;
use crate::{Fault, FaultKind, FaultSchedule, Rng, ScheduledFault};

/// Number of runs in a thousand with the default profile.
const DEFAULT_PERMILLE: u32 = 200;

/// Faults are drawn for the lease of `fast`. They are stretched by this factor, so that many
/// outlast the longer lease.
const STRETCH: u32 = 3;

/// Returns `drawn`. In some runs it adapts the schedule to the default profile.
pub fn draw(rng: &mut Rng, drawn: FaultSchedule) -> FaultSchedule {
    if !rng.chance(DEFAULT_PERMILLE) || drawn.has(FaultKind::MixedProfiles) {
        return drawn;
    }
    // The cluster must serve at the end of a long fault, so stretching must not turn any fault into
    // a long one.
    let longest = drawn
        .faults()
        .iter()
        .filter_map(|scheduled| scheduled.fault.lasts())
        .max()
        .unwrap_or_default();
    let factor = (1..=STRETCH)
        .rfind(|factor| longest * *factor < LONG)
        .unwrap_or(1);
    let stretched = drawn
        .faults()
        .iter()
        .map(|ScheduledFault { at, fault }| ScheduledFault {
            at: *at * factor,
            fault: fault.lasting(fault.lasts().unwrap_or_default() * factor),
        });
    let profile = ScheduledFault {
        at: Duration::ZERO,
        fault: Fault::DefaultProfile {},
    };
    FaultSchedule::new([profile].into_iter().chain(stretched).collect())
}

/// Returns the profiles from which a process that starts at `now` draws its profile.
pub(super) fn at(faults: &FaultSchedule, now: Duration) -> &'static [Profile] {
    let mixes = |scheduled: &ScheduledFault| {
        scheduled.fault.kind() == FaultKind::MixedProfiles && scheduled.at <= now
    };
    if faults.faults().iter().any(mixes) {
        &[Profile::Fast, Profile::Lan, Profile::Wan]
    } else if faults.has(FaultKind::DefaultProfile) {
        &[Profile::Lan]
    } else {
        &[Profile::Fast]
    }
}

/// Returns the lease of the nodes before any profiles are mixed.
pub(super) fn timing(faults: &FaultSchedule) -> LeaseTiming {
    if faults.has(FaultKind::DefaultProfile) {
        LeaseTiming::LAN
    } else {
        LeaseTiming::FAST
    }
}
