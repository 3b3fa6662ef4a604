//! Draws the faults that come from one bad disk, clock, setting or network. Such a fault either
//! gets a scripted schedule that makes it harmful, or is added to the other faults.

use clusterkit_sim::internal::{FAULTS_BEGIN, LONG, millis};
use clusterkit_sim::{Fault, FaultSchedule, Rng, ScheduledFault, Side, Unsynced};

const DAY_SECONDS: i32 = 86_400;

/// Returns the faults of a run with `nodes` nodes. Most runs keep the faults in `drawn`.
pub(super) fn draw_faults(
    rng: &mut Rng,
    nodes: u32,
    has_store: bool,
    is_on_etcd: bool,
    drawn: FaultSchedule,
) -> FaultSchedule {
    let mut victims = Vec::from_iter(1..=nodes);
    rng.shuffle(&mut victims);
    let is_long = drawn
        .faults()
        .iter()
        .any(|scheduled| scheduled.fault.lasts() >= Some(LONG));
    let Some(&[node, second, third]) = victims.first_chunk().filter(|_| !is_long) else {
        return drawn;
    };
    let at = FAULTS_BEGIN + millis(rng, 800, 2_500);
    let mut faults = Vec::from_iter(
        drawn
            .faults()
            .iter()
            .map(|scheduled| (scheduled.at, scheduled.fault.clone())),
    );
    let raft = rng.chance(400);
    let age = millis(rng, 200, 1_200);
    let lasts = millis(rng, 100, 1_000);
    let lose_end = Fault::LoseWalEnd {
        node,
        raft,
        age,
        lasts,
    };
    let kill = |node, lasts| Fault::Crash {
        node,
        unsynced: Unsynced::Kept,
        operation: 0,
        lasts,
    };
    match rng.below(20) {
        // One node lags, and the node that has lost the end of its WAL returns before the node with
        // the intact WAL.
        0 | 1 if has_store => {
            let lag = millis(rng, 800, 1_500);
            // After 10 s, protected mode ends and the node is evicted.
            let away = if rng.chance(300) {
                millis(rng, 11_000, 12_900)
            } else {
                millis(rng, 500, 6_000)
            };
            faults = vec![
                (at, kill(second, lag + millis(rng, 0, 1_000))),
                (
                    at + lag - millis(rng, 0, 400) * u32::from(rng.chance(500)),
                    kill(third, away),
                ),
                (at + lag, lose_end),
            ];
        }
        2 if has_store => faults.push((at + millis(rng, 0, 3_000), lose_end)),
        // Where possible, few enough nodes are chosen for Raft to keep its quorum.
        3 if has_store => {
            victims.truncate(if nodes >= 5 {
                2 + rng.index(2)
            } else {
                1 + rng.index(3)
            });
            faults = vec![(
                at,
                Fault::WrongVolume {
                    nodes: victims,
                    lasts: lasts * 5,
                },
            )];
        }
        4 | 5 => {
            let seconds = if rng.chance(500) {
                DAY_SECONDS
            } else {
                -DAY_SECONDS
            };
            faults.push((
                at,
                Fault::WrongClock {
                    node,
                    seconds,
                    lasts: lasts * 6,
                },
            ));
        }
        // A node restarts with another timing profile, gets its primaries back, and is then cut
        // off.
        6 => {
            let restart = Fault::Restart {
                node,
                older: false,
                lasts: lasts / 4,
            };
            faults = vec![
                (at * u32::from(rng.chance(500)), Fault::MixedProfiles {}),
                (at, restart),
            ];
            let from = Side::Node(node);
            let cut_at = at + millis(rng, 2_000, 5_000);
            let cut = |other: &u32| Fault::Cut {
                from,
                to: Side::Node(*other),
                both: true,
                lasts: lasts * 7,
            };
            faults.extend(victims[1..].iter().map(|other| (cut_at, cut(other))));
        }
        7 => faults.push((at * u32::from(rng.chance(500)), Fault::MixedProfiles {})),
        8 if has_store && !is_on_etcd => faults = vec![(at, Fault::RestoreMajority {})],
        10 if rng.split("releases").chance(600) => {
            let platform = Fault::Platform { ephemeral: true };
            faults = vec![
                (FAULTS_BEGIN, Fault::MixedBuilds {}),
                (FAULTS_BEGIN, platform),
            ];
        }
        choice @ (9 | 10 | 17) => {
            let number = u32::try_from(rng.split("mistake").below(4)).unwrap_or(0);
            let application = if choice == 17 {
                Fault::Mistake { number }
            } else {
                Fault::MixedBuilds {}
            };
            faults.push((at, application));
            for (turn, &node) in (0..).zip(victims.iter().cycle().take(7)) {
                faults.push((
                    at + millis(rng, 700, 800) * turn,
                    Fault::Restart {
                        node,
                        older: false,
                        lasts: lasts / 4,
                    },
                ));
            }
        }
        // The round trip is within the 20 ms of the profile, but opening a connection takes longer.
        // The reset is too short for an election, whose entries would open the connections.
        11 if !is_on_etcd => {
            let latency = Fault::Latency {
                extra: millis(rng, 4, 6),
                lasts: LONG,
            };
            let reset = Fault::Reset {
                nodes: victims,
                waits: false,
                lasts: millis(rng, 25, 40),
            };
            faults = vec![(at, latency), (at + millis(rng, 100, 900), reset)];
        }
        12 | 13 => {
            let ephemeral = rng.chance(500);
            faults = vec![(FAULTS_BEGIN, Fault::Platform { ephemeral })];
        }
        14 => {
            let task = u32::try_from(rng.below(12)).unwrap_or(0);
            faults = vec![(at, Fault::TaskDies { node, task })];
        }
        15 | 16 if has_store && !is_on_etcd => {
            let lasts = millis(rng, 7_000, 8_000);
            faults = vec![(at, Fault::DeleteDirectory { node, lasts })];
        }
        _ => {}
    }
    FaultSchedule::new(
        faults
            .into_iter()
            .map(|(at, fault)| ScheduledFault { at, fault })
            .collect(),
    )
}
