//! Draws a fault schedule from a seed.
//!
//! Each seed uses only some kinds of faults, because using all kinds at once hides the interactions
//! between two of them. Durations are spread over orders of magnitude, from far below every timeout
//! to far beyond.

use std::time::Duration;

use clusterkit_core::intent::RESTART_TTL_MIN;
use clusterkit_core::pause::Work;

use super::{Fault, FaultKind, FaultSchedule, ScheduledFault, Side, Unsynced};
use crate::Rng;

/// The shortest time for which an operator pauses work. It is longer than the cluster needs to
/// notice a change, so that the pause has work to hold up.
const OPERATOR_PAUSE_MIN: Duration = Duration::from_secs(1);

/// These kinds have their own source of randomness. So the draws for all other kinds stay the same
/// for each seed.
const LATER: &[FaultKind] = &[
    FaultKind::UnhealthyReport,
    FaultKind::Late,
    FaultKind::Handover,
    FaultKind::RestartIntent,
    FaultKind::Cancel,
    FaultKind::Deadline,
];

/// Overloaded machines, also with their own source of randomness.
const LAST: &[FaultKind] = &[FaultKind::Starve];

/// Number of schedules in a thousand with this kind.
const LAST_PERMILLE: u32 = 150;

/// Longest stall of an overloaded machine, in hundredths of a lease. With longer stalls, the other
/// nodes cannot distinguish the machine from a dead one.
const STARVED_LATE_MAX: u32 = 30;

/// Number of schedules in a thousand with faults of the kinds in `LATER`, and maximum number of
/// these faults.
const LATER_PERMILLE: u32 = 500;
const LATER_MAX: u64 = 4;

/// Graceful shutdowns of some or all nodes at once, also with their own source of randomness.
const STOPS: &[FaultKind] = &[FaultKind::StopMany];
const STOPS_PERMILLE: u32 = 250;
const STOPS_MAX: u64 = 3;

/// Faults of the applications' stores, also with their own source of randomness.
pub(crate) const STORES: &[FaultKind] = &[
    FaultKind::LoseStore,
    FaultKind::OldStore,
    FaultKind::ForeignStore,
    FaultKind::LoseCopy,
];
const STORES_PERMILLE: u32 = 250;
/// How many of a thousand such schedules have no other faults. Some old copies of a store are
/// detected only if all members return soon.
const STORES_ALONE_PERMILLE: u32 = 400;
const STORES_MAX: u64 = 2;

/// New addresses and copied data directories, also with their own source of randomness. Most of
/// these schedules have no other faults, because a process that reaches no member cannot detect
/// that it runs on a copy.
const PLACES: &[FaultKind] = &[FaultKind::Readdress, FaultKind::CopyDirectory];
const PLACES_PERMILLE: u32 = 150;
const PLACES_ALONE_PERMILLE: u32 = 600;

/// Faults of a machine's disk, clock and resolver, also with their own source of randomness.
const MACHINES: &[FaultKind] = &[
    FaultKind::HungDisk,
    FaultKind::Suspend,
    FaultKind::DnsOutage,
];
const MACHINES_PERMILLE: u32 = 200;

/// A restored data directory, which is always the only fault of its schedule: Raft tolerates it
/// only while the other voters are sound.
const RESTORES: &[FaultKind] = &[FaultKind::RestoreDirectory];
const RESTORES_PERMILLE: u32 = 40;

/// Damaged files and reset connections, each with their own source of randomness.
const DAMAGES: &[FaultKind] = &[FaultKind::Damage];
/// The kinds that only the scenes of the full level draw.
const STAGED: [FaultKind; 18] = [
    FaultKind::Bulk,
    FaultKind::TaskDies,
    FaultKind::DeleteDirectory,
    FaultKind::MemoryLimit,
    FaultKind::SlowLink,
    FaultKind::Policy,
    FaultKind::Stay,
    FaultKind::DefaultProfile,
    FaultKind::DefaultBootstrap,
    FaultKind::Platform,
    FaultKind::Latency,
    FaultKind::MixedBuilds,
    FaultKind::Mistake,
    FaultKind::RestoreMajority,
    FaultKind::WrongVolume,
    FaultKind::LoseWalEnd,
    FaultKind::WrongClock,
    FaultKind::MixedProfiles,
];
const DAMAGES_PERMILLE: u32 = 350;
const RESETS: &[FaultKind] = &[FaultKind::Reset];
const RESETS_PERMILLE: u32 = 300;
const RESETS_MAX: u64 = 4;

/// Shortest duration of a fault.
const LASTS_MIN: Duration = Duration::from_millis(5);

/// Settings for drawing a schedule.
#[derive(Clone, Debug)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built with struct update syntax from the default"
)]
pub struct ScheduleConfig {
    /// Number of nodes at the start. They are numbered from 1.
    pub nodes: u32,
    /// Number of zones over which they are spread, numbered from 1. 0 for no zones.
    pub zones: u32,
    /// Maximum number of nodes that join during the run.
    pub joins_max: u32,
    /// Time at which all faults have ended.
    pub duration: Duration,
    /// Number of faults.
    pub faults: u32,
    /// Tolerated error of a clock in parts per million. Some clocks exceed it.
    pub drift_margin_ppm: u32,
    /// The kinds to draw, with their relative frequencies.
    pub weights: Vec<(FaultKind, u32)>,
}

impl Default for ScheduleConfig {
    fn default() -> Self {
        let weight = |&kind| {
            let weight = match kind {
                FaultKind::Crash | FaultKind::Cut => 6,
                FaultKind::Pause | FaultKind::Restart | FaultKind::Join => 4,
                FaultKind::Drain | FaultKind::Weight | FaultKind::Depose => 3,
                FaultKind::Factor | FaultKind::Remove | FaultKind::CrashMany => 1,
                _ => 2,
            };
            (kind, weight)
        };
        Self {
            nodes: 3,
            zones: 0,
            joins_max: 3,
            duration: Duration::from_secs(60),
            faults: 10,
            drift_margin_ppm: 50_000,
            weights: FaultKind::ALL.iter().map(weight).collect(),
        }
    }
}

impl ScheduleConfig {
    /// Returns the settings without the kinds in `kinds`.
    #[must_use]
    pub fn without(mut self, kinds: &[FaultKind]) -> Self {
        self.weights.retain(|(kind, _)| !kinds.contains(kind));
        self
    }

    /// Returns the settings with only the kinds in `kinds`.
    #[must_use]
    pub fn only(mut self, kinds: &[FaultKind]) -> Self {
        self.weights.retain(|(kind, _)| kinds.contains(kind));
        self
    }
}

impl FaultSchedule {
    /// Draws a schedule from `rng`.
    #[must_use]
    pub fn generate(rng: &mut Rng, config: &ScheduleConfig) -> Self {
        let later = rng.split("later kinds");
        let stores = rng.split("stores");
        let stops = rng.split("orderly stops");
        let last = rng.split("last kinds");
        let places = rng.split("places");
        let machines = rng.split("machines");
        let restores = rng.split("restores");
        let damages = rng.split("damages");
        let resets = rng.split("resets");
        let groups = [
            (later, LATER, LATER_PERMILLE, LATER_MAX, 0),
            (stops, STOPS, STOPS_PERMILLE, STOPS_MAX, 0),
            (
                stores,
                STORES,
                STORES_PERMILLE,
                STORES_MAX,
                STORES_ALONE_PERMILLE,
            ),
            (last, LAST, LAST_PERMILLE, 1, 0),
            (places, PLACES, PLACES_PERMILLE, 1, PLACES_ALONE_PERMILLE),
            (machines, MACHINES, MACHINES_PERMILLE, 2, 0),
            (restores, RESTORES, RESTORES_PERMILLE, 1, 1_000),
            (damages, DAMAGES, DAMAGES_PERMILLE, 1, 0),
            (resets, RESETS, RESETS_PERMILLE, RESETS_MAX, 0),
        ];
        let mut first = config.clone().without(&STAGED);
        for (_, kinds, ..) in &groups {
            first = first.without(kinds);
        }
        let mut faults = Self::draw(rng, &first).faults;
        for (mut rng, kinds, permille, most, alone) in groups {
            let alone = rng.split("alone").chance(alone);
            let config = config.clone().only(kinds);
            if rng.chance(permille) && !config.weights.is_empty() {
                let count = u32::try_from(rng.within(1..=most)).unwrap_or(1);
                let config = ScheduleConfig {
                    faults: count,
                    ..config
                };
                if alone {
                    faults.clear();
                }
                faults.extend(Self::draw(&mut rng, &config).faults);
            }
        }
        Self::new(faults)
    }

    /// Draws a schedule with the kinds that `config` contains.
    fn draw(rng: &mut Rng, config: &ScheduleConfig) -> Self {
        let mut drawing = Drawing {
            rng,
            config,
            nodes: config.nodes,
            bursts: Vec::new(),
        };
        let kinds = drawing.kinds();
        drawing.draw_bursts();
        let mut begins: Vec<Duration> = (0..config.faults).map(|_| drawing.begin()).collect();
        // Sorted, so that no fault hits a node before it has joined.
        begins.sort_unstable();
        let faults = begins.into_iter().filter_map(|at| {
            let kind = drawing.kind(&kinds)?;
            let fault = drawing.fault(kind, at)?;
            Some(ScheduledFault { at, fault })
        });
        Self::new(faults.collect())
    }
}

struct Drawing<'a> {
    rng: &'a mut Rng,
    config: &'a ScheduleConfig,
    /// The highest node number so far.
    nodes: u32,
    /// Times at which most faults begin, if they come in bursts.
    bursts: Vec<Duration>,
}

impl Drawing<'_> {
    /// Draws the kinds for this seed: about half of them, at least one.
    fn kinds(&mut self) -> Vec<(FaultKind, u32)> {
        let all = self.config.weights.iter().copied();
        let all: Vec<(FaultKind, u32)> = all.filter(|(_, weight)| *weight > 0).collect();
        let spared = self.rng.index(all.len());
        let mut kinds = Vec::new();
        for (at, &kind) in all.iter().enumerate() {
            if self.rng.chance(500) || at == spared {
                kinds.push(kind);
            }
        }
        kinds
    }

    fn kind(&mut self, kinds: &[(FaultKind, u32)]) -> Option<FaultKind> {
        let total: u32 = kinds.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.rng.below(u64::from(total));
        for &(kind, weight) in kinds {
            match drawn.checked_sub(u64::from(weight)) {
                None => return Some(kind),
                Some(rest) => drawn = rest,
            }
        }
        None
    }

    /// Lets the faults of half of the seeds come in bursts, so that one fault hits the recovery
    /// from another.
    fn draw_bursts(&mut self) {
        if self.rng.chance(500) {
            for _ in 0..self.rng.within(1..=3) {
                let burst = self.rng.duration(Duration::ZERO..=self.config.duration);
                self.bursts.push(burst);
            }
        }
    }

    /// Draws the start of a fault.
    fn begin(&mut self) -> Duration {
        let end = self.config.duration.saturating_sub(LASTS_MIN);
        let within_burst = self.rng.chance(700);
        let burst = self.rng.pick(&self.bursts).copied();
        match burst.filter(|_| within_burst) {
            Some(burst) => {
                let after = self
                    .rng
                    .duration(Duration::ZERO..=Duration::from_millis(2_500));
                (burst + after).min(end)
            }
            None => self.rng.duration(Duration::ZERO..=end),
        }
    }

    /// Draws a duration from a range of several orders of magnitude. A fault that begins at `at`
    /// still ends within the schedule.
    fn lasts(&mut self, at: Duration) -> Duration {
        let left = self.config.duration.saturating_sub(at).max(LASTS_MIN);
        let octaves = (left.as_micros() / LASTS_MIN.as_micros()).max(1).ilog2();
        let longest = LASTS_MIN * (1 << self.rng.below(u64::from(octaves) + 1).min(31));
        self.rng
            .duration(longest / 2..=longest)
            .clamp(LASTS_MIN, left)
    }

    fn node(&mut self) -> u32 {
        let number = self.rng.within(1..=u64::from(self.nodes));
        u32::try_from(number).unwrap_or(1)
    }

    fn number(&mut self, from: u32, to: u32) -> u32 {
        let number = self.rng.within(u64::from(from)..=u64::from(to));
        u32::try_from(number).unwrap_or(from)
    }

    fn side(&mut self) -> Side {
        if self.config.zones > 1 && self.rng.chance(300) {
            Side::Zone(self.number(1, self.config.zones))
        } else {
            Side::Node(self.node())
        }
    }

    fn drift(&mut self) -> i32 {
        let margin = i32::try_from(self.config.drift_margin_ppm).unwrap_or(i32::MAX / 8);
        let beyond = self.rng.chance(250);
        let (least, most) = if beyond {
            (margin, margin * 4)
        } else {
            (0, margin)
        };
        let ppm = self.number(least.unsigned_abs(), most.unsigned_abs());
        let ppm = i32::try_from(ppm).unwrap_or(0);
        if self.rng.chance(500) { -ppm } else { ppm }
    }

    fn third(&mut self) -> Vec<u32> {
        let mut nodes: Vec<u32> = (1..=self.nodes).collect();
        self.rng.shuffle(&mut nodes);
        nodes.truncate((nodes.len() / 3).max(1));
        nodes.sort_unstable();
        nodes
    }

    fn all_or_some(&mut self) -> Vec<u32> {
        let all = self.rng.chance(500);
        let mut nodes: Vec<u32> = (1..=self.nodes).collect();
        if all {
            return nodes;
        }
        self.rng.shuffle(&mut nodes);
        nodes.truncate(self.rng.index(nodes.len()) + 1);
        nodes.sort_unstable();
        nodes
    }

    /// Draws the fields of a fault. Returns `None` if no node is available for it.
    fn fault(&mut self, kind: FaultKind, at: Duration) -> Option<Fault> {
        let lasts = self.lasts(at);
        let extra = Duration::from_micros(1) * (1 << self.rng.within(8..=20));
        let permille = self.number(1, 300);
        let node = self.node();
        Some(match kind {
            FaultKind::Loss => Fault::Loss { permille, lasts },
            FaultKind::Delay => Fault::Delay { extra, lasts },
            FaultKind::Reorder => Fault::Reorder { permille, lasts },
            FaultKind::Duplicate => Fault::Duplicate { permille, lasts },
            FaultKind::Cut => {
                let from = self.side();
                let to = self.side();
                let both = self.rng.chance(600);
                (from != to).then_some(Fault::Cut {
                    from,
                    to,
                    both,
                    lasts,
                })?
            }
            FaultKind::Crash => {
                let all = [Unsynced::Kept, Unsynced::Lost, Unsynced::Torn];
                let unsynced = all[self.rng.index(all.len())];
                let at_operation = self.rng.chance(400);
                let operation = if at_operation {
                    self.rng.within(1..=40)
                } else {
                    0
                };
                Fault::Crash {
                    node,
                    unsynced,
                    operation,
                    lasts,
                }
            }
            FaultKind::CrashMany => Fault::CrashMany {
                nodes: self.third(),
                lasts,
            },
            FaultKind::StopMany => {
                let nodes = self.all_or_some();
                Fault::StopMany { nodes, lasts }
            }
            FaultKind::Restart => {
                let older = self.rng.chance(250);
                Fault::Restart { node, older, lasts }
            }
            FaultKind::Wipe => Fault::Wipe { node, lasts },
            FaultKind::WrongVolume
            | FaultKind::LoseWalEnd
            | FaultKind::WrongClock
            | FaultKind::MixedProfiles
            | FaultKind::DefaultProfile
            | FaultKind::DefaultBootstrap
            | FaultKind::Stay
            | FaultKind::SlowLink
            | FaultKind::Policy
            | FaultKind::MixedBuilds
            | FaultKind::Mistake
            | FaultKind::Latency
            | FaultKind::TaskDies
            | FaultKind::DeleteDirectory
            | FaultKind::MemoryLimit
            | FaultKind::Bulk
            | FaultKind::Platform
            | FaultKind::RestoreMajority => return None,
            FaultKind::Readdress => {
                let nodes = self.all_or_some();
                Fault::Readdress { nodes, lasts }
            }
            FaultKind::CopyDirectory => Fault::CopyDirectory {
                node,
                down: self.rng.chance(500),
                lasts,
            },
            FaultKind::LoseStore => Fault::LoseStore {
                node,
                all: self.rng.chance(500),
                lasts,
            },
            FaultKind::OldStore => Fault::OldStore {
                node,
                age: self.rng.duration(LASTS_MIN..=at.max(LASTS_MIN)),
                all: self.rng.chance(700),
                lasts,
            },
            FaultKind::ForeignStore => {
                let of = self.node();
                let all = self.rng.chance(500);
                (of != node).then_some(Fault::ForeignStore {
                    node,
                    of,
                    all,
                    lasts,
                })?
            }
            FaultKind::LoseCopy => Fault::LoseCopy {
                node,
                partition: self.number(0, 31),
            },
            FaultKind::SlowDisk => Fault::SlowDisk { node, extra, lasts },
            FaultKind::HungDisk => Fault::HungDisk { node, lasts },
            FaultKind::Suspend => Fault::Suspend { node, lasts },
            FaultKind::DnsOutage => Fault::DnsOutage { lasts },
            FaultKind::RestoreDirectory => Fault::RestoreDirectory {
                node,
                age: self.rng.duration(LASTS_MIN..=at.max(LASTS_MIN)),
                lasts,
            },
            FaultKind::FullDisk => Fault::FullDisk { node, lasts },
            FaultKind::Pause => Fault::Pause { node, lasts },
            FaultKind::Drift => Fault::Drift {
                node,
                ppm: self.drift(),
                lasts,
            },
            FaultKind::Depose => Fault::Depose {
                lasts: lasts.min(Duration::from_secs(5)),
            },
            FaultKind::Join => {
                if self.nodes - self.config.nodes >= self.config.joins_max {
                    return None;
                }
                self.nodes += 1;
                Fault::Join { node: self.nodes }
            }
            FaultKind::Drain => {
                let on = self.rng.chance(700);
                let leave = self.rng.chance(400);
                Fault::Drain {
                    node,
                    on,
                    leave: on && leave,
                }
            }
            FaultKind::Remove => Fault::Remove {
                node,
                force: self.rng.chance(300),
            },
            FaultKind::Weight => Fault::Weight {
                node,
                weight: self.number(0, 4),
            },
            FaultKind::Zone => Fault::Zone {
                node,
                zone: self.number(1, self.config.zones.max(2)),
            },
            FaultKind::Factor => Fault::Factor {
                copies: self.number(1, 4),
            },
            FaultKind::PauseMoves => {
                let work = Work::ALL[self.rng.index(Work::ALL.len())];
                let left = self.config.duration.saturating_sub(at);
                let lasts = lasts.max(OPERATOR_PAUSE_MIN).min(left);
                Fault::PauseMoves { work, lasts }
            }
            FaultKind::Rebalance => Fault::Rebalance {},
            FaultKind::UnhealthyReport => Fault::UnhealthyReport {
                node,
                down: self.rng.chance(400),
                lasts,
            },
            FaultKind::Late => Fault::Late { node, lasts },
            FaultKind::Starve => Fault::Starve {
                node: if self.rng.chance(600) { 0 } else { node },
                late: self.number(1, STARVED_LATE_MAX),
                lasts,
            },
            FaultKind::Handover => Fault::Handover {
                node,
                force: self.rng.chance(300),
                lasts,
            },
            FaultKind::RestartIntent => Fault::RestartIntent {
                node,
                ttl: self.rng.duration(RESTART_TTL_MIN..=RESTART_TTL_MIN * 8),
                lasts,
            },
            FaultKind::Damage => Fault::Damage {
                node,
                pages: self.rng.chance(300),
                lasts,
            },
            FaultKind::Reset => Fault::Reset {
                nodes: self.all_or_some(),
                waits: self.rng.chance(700),
                lasts,
            },
            FaultKind::Cancel => Fault::Cancel {},
            FaultKind::Deadline => {
                let limit = self
                    .rng
                    .duration(Duration::from_secs(1)..=Duration::from_secs(3));
                Fault::Deadline { limit, lasts }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_survives_its_text_and_keeps_its_bounds() {
        let config = ScheduleConfig {
            nodes: 5,
            zones: 3,
            faults: 40,
            ..ScheduleConfig::default()
        };
        let mut seen = std::collections::BTreeSet::from(STAGED);
        for seed in 0..200 {
            let mut rng = Rng::new(seed).split("faults");
            let schedule = FaultSchedule::generate(&mut rng, &config);
            assert_eq!(
                schedule.to_string().parse(),
                Ok(schedule.clone()),
                "seed {seed}"
            );
            assert!(
                schedule.ends_at() <= config.duration,
                "seed {seed}:\n{schedule}"
            );
            assert!(schedule.faults().is_sorted_by_key(|fault| fault.at));
            seen.extend(schedule.faults().iter().map(|fault| fault.fault.kind()));
        }
        assert!(
            seen.iter().eq(FaultKind::ALL),
            "not every kind is drawn: {seen:?}"
        );
    }

    #[test]
    fn kinds_that_are_left_out_are_never_drawn() {
        let config = ScheduleConfig::default().without(&[FaultKind::Crash]);
        for seed in 0..50 {
            let schedule = FaultSchedule::generate(&mut Rng::new(seed), &config);
            let crashes = |fault: &ScheduledFault| fault.fault.kind() == FaultKind::Crash;
            assert!(!schedule.faults().iter().any(crashes));
        }
    }

    #[test]
    fn a_line_with_missing_or_additional_fields_is_refused() {
        for bad in [
            "crash node=1",
            "1s crash",
            "1s pause node=1 lasts=1s more=2",
            "1s pause node=1 lasts=1",
            "1s pause node=x lasts=1s",
            "1.0000001s rebalance",
        ] {
            assert!(bad.parse::<ScheduledFault>().is_err(), "{bad}");
        }
    }
}
