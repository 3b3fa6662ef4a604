//! Draws the write policy of a run, and checks that the primaries end up in their preferred zones.

use std::time::Duration;

use clusterkit::policy::{AckMode, WritePolicy};
use clusterkit_core::id::RaftId;
use clusterkit_core::placement::RELUCTANCE_MAX;
use clusterkit_core::state::ClusterState;

use super::scenes::millis;
use crate::coverage::Checker;
use crate::{Fault, FaultSchedule, Rng, ScheduledFault, Violation};

/// How many of a thousand runs have a policy, and how many of a thousand of those change it during
/// the faults.
const POLICY_PERMILLE: u32 = 400;
const CHANGE_PERMILLE: u32 = 250;

/// Returns `drawn`. In some runs it adds a policy, which is set before most faults begin.
pub fn draw(rng: &mut Rng, drawn: FaultSchedule) -> FaultSchedule {
    if !rng.chance(POLICY_PERMILLE) {
        return drawn;
    }
    let quorum = rng.chance(800);
    let zones = rng.chance(800);
    let mut faults = drawn.faults().to_vec();
    let at = millis(rng, 700, 1_000);
    let last = faults.last().map(|scheduled| scheduled.at);
    faults.push(ScheduledFault {
        at,
        fault: Fault::Policy { quorum, zones },
    });
    if let Some(last) = last.filter(|last| at < *last && rng.chance(CHANGE_PERMILLE)) {
        faults.push(ScheduledFault {
            at: rng.duration(at..=last),
            fault: Fault::Policy {
                quorum: !quorum,
                zones: !zones,
            },
        });
    }
    FaultSchedule::new(faults)
}

/// Returns the change that [`Fault::Policy`] stands for.
pub(super) fn of(quorum: bool, zones: bool) -> WritePolicy {
    let mut policy = WritePolicy::default();
    policy.ack = Some(if quorum {
        AckMode::Quorum
    } else {
        AckMode::All
    });
    policy.primary_zones = Some(if zones {
        vec!["zone-2".into(), "zone-1".into()]
    } else {
        Vec::new()
    });
    // The runs with primary zones also get the lowest rate limit for moves.
    policy.move_bytes_per_second = Some(if zones { 1_000_000 } else { 0 });
    policy
}

/// Checks that no partition of the settled `state` has a replica in a better zone than its primary.
pub(super) fn check_zones(state: &ClusterState, now: Duration) -> Result<(), Violation> {
    let rank = |node: RaftId| {
        let zone = &state.node(node).filter(|node| node.takes_data())?.zone;
        state
            .primary_zones()
            .iter()
            .position(|listed| **listed == **zone)
    };
    let is_steady =
        |node: &RaftId| state.primary_share_halvings(*node, state.planned_at()) < RELUCTANCE_MAX;
    for (id, partition) in state.partitions_by_id() {
        let Some(best) = partition.in_sync().filter(is_steady).filter_map(rank).min() else {
            continue;
        };
        Checker::PrimariesKeepTheirZone.ran();
        if partition.primary.and_then(rank) != Some(best) {
            let detail = format!(
                "the primary of partition {id} is not in {}",
                state.primary_zones()[best]
            );
            return Err(Violation::new(
                Checker::PrimariesKeepTheirZone.name(),
                detail,
                now,
            ));
        }
    }
    Ok(())
}
