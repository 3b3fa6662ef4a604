//! Draws the faults of a run: mostly independent ones, sometimes a scene.
//!
//! A scene is a sequence of faults that independent draws would hardly ever produce: replicas that
//! fail one after the other before a disk is lost, or faults that last until the cluster must serve
//! in spite of them. Its nodes and times come from the seed.

use std::time::Duration;

use clusterkit_core::lease::{LeaseTerms, LeaseTiming};

use crate::schedule::crash;
use crate::{Fault, FaultKind, FaultSchedule, Rng, ScheduleConfig, ScheduledFault, Side};

/// The time span of independent faults.
const FAULTS_LAST: Duration = Duration::from_secs(6);

/// The time at which the first fault may begin.
pub const FAULTS_BEGIN: Duration = Duration::from_millis(1_200);

/// The duration of a long fault. The cluster must serve during its last seconds.
pub const LONG: Duration = Duration::from_secs(13);

/// How many of a thousand runs have a cascade of failures, among the runs with enough nodes for a
/// cascade.
const CASCADE_PERMILLE: u32 = 250;

/// Number of runs in a thousand with long faults.
const LONG_PERMILLE: u32 = 100;

/// Draws the faults of a run with `nodes` nodes in `zones` zones.
pub(super) fn draw_faults(
    root: &Rng,
    nodes: u32,
    zones: u32,
    unwanted: &[FaultKind],
) -> FaultSchedule {
    let is_wanted = |scene: &FaultSchedule| !unwanted.iter().any(|&kind| scene.has(kind));
    if let Some(scene) = draw_scene(&mut root.split("scene"), nodes).filter(is_wanted) {
        return scene;
    }
    let mut rng = root.split("faults");
    let config = ScheduleConfig {
        nodes,
        zones,
        joins_max: 2,
        duration: FAULTS_LAST,
        faults: u32::try_from(rng.within(1..=6)).unwrap_or(1),
        drift_margin_ppm: LeaseTerms::SLEW_PPM,
        ..ScheduleConfig::default()
    };
    let config = config.without(unwanted);
    let drawn = FaultSchedule::generate(&mut rng, &config);
    // In most runs the cluster forms before the first fault.
    let shift = if rng.chance(850) {
        FAULTS_BEGIN
    } else {
        Duration::ZERO
    };
    let shifted = drawn.faults().iter().map(|scheduled| ScheduledFault {
        at: scheduled.at + shift,
        fault: scheduled.fault.clone(),
    });
    FaultSchedule::new(shifted.collect())
}

fn draw_scene(rng: &mut Rng, nodes: u32) -> Option<FaultSchedule> {
    let begin = FAULTS_BEGIN + millis(rng, 500, 1_500);
    if rng.chance(CASCADE_PERMILLE)
        && let Some(cascade) = FaultSchedule::cascade(rng, nodes, begin, LeaseTiming::FAST.lease)
    {
        return Some(cascade);
    }
    let mut victims: Vec<u32> = (1..=nodes).collect();
    rng.shuffle(&mut victims);
    let victims = *victims
        .first_chunk()
        .filter(|_| rng.chance(LONG_PERMILLE))?;
    let faults = long_faults(rng, victims, nodes).into_iter();
    let scheduled = faults.map(|(at, fault)| ScheduledFault {
        at: begin + at,
        fault,
    });
    Some(FaultSchedule::new(scheduled.collect()))
}

/// Draws a duration between `least` and `most` milliseconds.
pub fn millis(rng: &mut Rng, least: u64, most: u64) -> Duration {
    Duration::from_millis(rng.within(least..=most))
}

/// Faults that the cluster must work around while they last.
fn long_faults(rng: &mut Rng, [a, b, c]: [u32; 3], nodes: u32) -> Vec<(Duration, Fault)> {
    let lasts = LONG;
    let gap = millis(rng, 0, 600);
    let cut = |both, lasts| Fault::Cut {
        from: Side::Node(b),
        to: Side::Node(c),
        both,
        lasts,
    };
    let (first, second) = match rng.below(if nodes >= 5 { 7 } else { 4 }) {
        0 => (Fault::HungDisk { node: a, lasts }, None),
        // A write may wait for three fsyncs in a row. They must fit into one attempt of a client,
        // which has 500 ms.
        1 => {
            let extra = millis(rng, 50, 160);
            (
                Fault::SlowDisk {
                    node: a,
                    extra,
                    lasts,
                },
                None,
            )
        }
        // The pause ends the connections.
        2 => {
            let pause = Fault::Pause {
                node: a,
                lasts: millis(rng, 300, 1_500),
            };
            (Fault::DnsOutage { lasts }, Some(pause))
        }
        3 => (cut(rng.chance(700), lasts), None),
        4 => (crash(a, lasts + gap), Some(crash(b, lasts))),
        _ => (cut(rng.chance(700), lasts + gap), Some(crash(a, lasts))),
    };
    let second = second.map(|fault| (gap, fault));
    [(Duration::ZERO, first)]
        .into_iter()
        .chain(second)
        .collect()
}
