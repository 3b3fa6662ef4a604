//! Draws the faults of a run on etcd. In a schedule, etcd is node 0: `faults.rs` lists what its
//! faults mean.

use std::time::Duration;

use clusterkit_core::lease::LeaseTiming;
use clusterkit_sim::internal::{FAULTS_BEGIN, LOG, LONG, crash, millis};
use clusterkit_sim::{Fault, FaultSchedule, Rng, ScheduledFault, Side};

/// Returns the faults of a run with `nodes` nodes: either a scripted schedule, or `drawn` with
/// faults of etcd added.
pub(in crate::full) fn draw_faults(
    rng: &mut Rng,
    nodes: u32,
    has_store: bool,
    drawn: FaultSchedule,
) -> FaultSchedule {
    let at = FAULTS_BEGIN + millis(rng, 1_000, 2_000);
    let victim = 1 + u32::try_from(rng.below(nodes.into())).unwrap_or(0);
    let faults = match rng.below(10) {
        0 | 1 if has_store => {
            let mut nodes = Vec::from_iter(1..=nodes);
            if rng.chance(500) {
                nodes.retain(|&node| node == victim || rng.chance(400));
            }
            // A new node tries to take the cluster over after 3 s.
            let lasts = millis(rng, 2_000, 9_000);
            vec![(at, Fault::WrongVolume { nodes, lasts })]
        }
        // The backup is taken before a failover. etcd stays down for longer than a lease, as the
        // manual says.
        2 => {
            let age = millis(rng, 2_500, 3_000);
            let lasts = millis(rng, 300, 1_500);
            let restore = Fault::RestoreDirectory {
                node: LOG.0,
                age,
                lasts,
            };
            let failure = crash(victim, millis(rng, 100, 600));
            vec![(at + millis(rng, 0, 200), failure), (at + age, restore)]
        }
        3 => {
            let down = rng.chance(250);
            let lasts = millis(rng, 1_000, 5_000);
            vec![(
                at,
                Fault::CopyDirectory {
                    node: LOG.0,
                    down,
                    lasts,
                },
            )]
        }
        // The cluster must keep serving in spite of these long faults, so no fault of etcd is
        // added.
        _ if drawn
            .faults()
            .iter()
            .any(|scheduled| scheduled.fault.lasts() >= Some(LONG)) =>
        {
            return drawn;
        }
        4..=6 => return drawn.with_external_log(rng, nodes, LeaseTiming::FAST.lease),
        _ => {
            let others = drawn
                .faults()
                .iter()
                .map(|scheduled| (scheduled.at, scheduled.fault.clone()));
            let count = rng.within(1..=3);
            others
                .chain((0..count).map(|_| outage(rng, victim)))
                .collect()
        }
    };
    let faults = faults
        .into_iter()
        .map(|(at, fault)| ScheduledFault { at, fault });
    FaultSchedule::new(faults.collect())
}

/// Returns whether `faults` need a recovery. The operator has no token for a recovery, so the
/// cluster of such a run is not secured.
pub(in crate::full) fn needs_recovery(faults: &FaultSchedule) -> bool {
    faults.faults().iter().any(|scheduled| {
        matches!(
            scheduled.fault,
            Fault::RestoreDirectory { node: 0, .. } | Fault::CopyDirectory { node: 0, .. }
        )
    })
}

/// Draws a fault of etcd that loses nothing.
fn outage(rng: &mut Rng, victim: u32) -> (Duration, Fault) {
    let node = LOG.0;
    let lasts = millis(rng, 50, 2_000);
    let fault = match rng.below(5) {
        0 => crash(node, lasts),
        1 => Fault::FullDisk { node, lasts },
        2 => Fault::UnhealthyReport {
            node,
            down: true,
            lasts,
        },
        3 => Fault::Late { node, lasts },
        // Only the responses are lost.
        _ => Fault::Cut {
            from: Side::Node(node),
            to: Side::Node(victim),
            both: false,
            lasts,
        },
    };
    (FAULTS_BEGIN + millis(rng, 0, 5_000), fault)
}
