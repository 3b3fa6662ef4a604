//! Draws fault schedules that test leases: ownership changes while the old owner is cut off or
//! paused.
//!
//! Two tokens for one partition need several conditions at the same time: an owner that does not
//! know that it lost the partition, a successor within the owner's lease, clocks at the limit of
//! the margin, and often a deposed leader. Independent faults produce that once in thousands of
//! runs. Therefore these faults are drawn in scenes, with times in fractions of a lease.

use std::time::Duration;

use super::{Fault, FaultSchedule, ScheduledFault, Side};
use crate::Rng;

/// No scene begins earlier, so that the cluster can form.
const FIRST: Duration = Duration::from_secs(3);

/// Settings for [`FaultSchedule::duel`], which draws schedules that attack leases.
#[derive(Clone, Debug)]
#[allow(
    clippy::exhaustive_structs,
    reason = "every field says something about the run that only the caller knows"
)]
pub struct DuelConfig {
    /// Number of nodes at the start. They are numbered from 1.
    pub nodes: u32,
    /// Time at which all faults have ended.
    pub duration: Duration,
    /// Duration of a lease.
    pub lease: Duration,
    /// Tolerated error of a clock in parts per million. No clock exceeds it.
    pub drift_margin_ppm: u32,
}

impl FaultSchedule {
    /// Draws a schedule of scenes from `rng`. In each scene the ownership of partitions changes
    /// while their owner is separated from the other nodes for about a lease.
    #[must_use]
    pub fn duel(rng: &mut Rng, config: &DuelConfig) -> Self {
        let mut drawing = Drawing {
            rng,
            config,
            faults: Vec::new(),
        };
        let usual = drawing.node();
        drawing.clocks(usual);
        let first = FIRST.min(config.duration / 2);
        let last = config.duration.saturating_sub(config.lease).max(first);
        for _ in 0..drawing.rng.within(2..=6) {
            let at = drawing.rng.duration(first..=last);
            let other = drawing.node();
            let victim = if drawing.rng.chance(500) {
                usual
            } else {
                other
            };
            drawing.scene(at, victim);
        }
        Self::new(drawing.faults)
    }

    /// Adds a round after the end of `config`, in which one node after the other is cut off. This
    /// hits the leader, too. A cut is long enough that the leader hears from no node for a lease,
    /// but often ends before another leader is elected.
    #[doc(hidden)]
    pub fn then_isolate_each(self, rng: &mut Rng, config: &DuelConfig) -> Self {
        let mut leases =
            |from, to| rng.duration(config.lease * from / 100..=config.lease * to / 100);
        let mut faults = self.faults().to_vec();
        let mut at = config.duration;
        for victim in 1..=config.nodes {
            at += leases(50, 150);
            let lasts = leases(110, 145);
            for other in (1..=config.nodes).filter(|&other| other != victim) {
                let fault = Fault::Cut {
                    from: Side::Node(victim),
                    to: Side::Node(other),
                    both: true,
                    lasts,
                };
                faults.push(ScheduledFault { at, fault });
            }
            at += lasts;
        }
        Self::new(faults)
    }
}

struct Drawing<'a> {
    rng: &'a mut Rng,
    config: &'a DuelConfig,
    faults: Vec<ScheduledFault>,
}

impl Drawing<'_> {
    /// Adds a fault, shortened so that it ends in time.
    fn add(&mut self, at: Duration, fault: Fault) {
        let end = self.config.duration;
        let at = at.min(end.saturating_sub(Duration::from_millis(5)));
        let fault = match fault.lasts() {
            Some(lasts) => fault.lasting(lasts.min(end - at)),
            None => fault,
        };
        self.faults.push(ScheduledFault { at, fault });
    }

    fn node(&mut self) -> u32 {
        let number = self.rng.within(1..=u64::from(self.config.nodes));
        u32::try_from(number).unwrap_or(1)
    }

    /// Draws a duration between `from` and `to` hundredths of a lease.
    fn leases(&mut self, from: u32, to: u32) -> Duration {
        let from = self.config.lease * from / 100;
        let to = self.config.lease * to / 100;
        self.rng.duration(from..=to)
    }

    /// Lets clocks run at the limits of the margin. In most runs the clock of `victim` is slow and
    /// the others are fast, which is the worst case for leases.
    fn clocks(&mut self, victim: u32) {
        let margin = i32::try_from(self.config.drift_margin_ppm).unwrap_or(i32::MAX / 8);
        let worst = self.rng.chance(700);
        for node in 1..=self.config.nodes {
            let drawn = [-margin, 0, margin][self.rng.index(3)];
            let ppm = if !worst {
                drawn
            } else if node == victim {
                -margin
            } else {
                margin
            };
            if ppm != 0 {
                let lasts = self.config.duration;
                self.add(Duration::ZERO, Fault::Drift { node, ppm, lasts });
            }
        }
    }

    /// Draws the faults around `at`, when `victim` is separated.
    fn scene(&mut self, at: Duration, victim: u32) {
        match self.rng.below(4) {
            // The ownership changes by command, and the owner does not learn that.
            0 | 1 => {
                let lasts = self.apart_for();
                self.part(at, victim, lasts);
                self.change(at, victim);
                if self.rng.chance(500) {
                    self.depose(at);
                }
            }
            // The owner is marked down while a renewal of its lease is still in flight.
            2 => {
                let lasts = self.leases(160, 500);
                self.part(at, victim, lasts);
                self.noise(at);
            }
            // A random combination.
            _ => {
                let lasts = self.apart_for();
                self.part(at, victim, lasts);
                if self.rng.chance(300) {
                    self.change(at, victim);
                }
                if self.rng.chance(300) {
                    self.depose(at);
                }
                if self.rng.chance(300) {
                    self.noise(at);
                }
            }
        }
    }

    /// Draws the duration of a separation: shorter than a lease, slightly longer, or much longer.
    fn apart_for(&mut self) -> Duration {
        match self.rng.below(4) {
            0 => self.leases(30, 100),
            1 | 2 => self.leases(100, 180),
            _ => self.leases(180, 500),
        }
    }

    fn depose(&mut self, at: Duration) {
        let begins = (at + self.leases(0, 100)).saturating_sub(self.config.lease / 2);
        let lasts = self.leases(1, 10);
        self.add(begins, Fault::Depose { lasts });
    }

    /// Separates `victim`: pauses it, cuts it off, or both.
    fn part(&mut self, at: Duration, victim: u32, lasts: Duration) {
        let (stands, is_cut) = [(true, false), (false, true), (true, true)][self.rng.index(3)];
        if stands {
            let node = victim;
            self.add(at, Fault::Pause { node, lasts });
        }
        if !is_cut {
            return;
        }
        let both = self.rng.chance(800);
        let outward = self.rng.chance(500);
        // Sometimes another node is cut off together with the victim, so that the two form a
        // minority.
        let companion = if self.rng.chance(300) {
            Some(self.node())
        } else {
            None
        };
        let lasts = if stands {
            lasts + self.leases(0, 100)
        } else {
            lasts
        };
        for other in (1..=self.config.nodes).filter(|&other| other != victim) {
            if companion == Some(other) {
                continue;
            }
            for side in [Some(victim), companion].into_iter().flatten() {
                let side = Side::Node(side);
                let other = Side::Node(other);
                let (from, to) = if outward {
                    (side, other)
                } else {
                    (other, side)
                };
                let cut = Fault::Cut {
                    from,
                    to,
                    both,
                    lasts,
                };
                if from != to {
                    self.add(at, cut);
                }
            }
        }
    }

    /// Moves the ownership from `victim` to other nodes soon after `at`, and sometimes back later.
    fn change(&mut self, at: Duration, victim: u32) {
        let node = victim;
        let soon = at + self.leases(1, 60);
        // A plan takes time before its moves start.
        let early = soon.saturating_sub(Duration::from_millis(200));
        let back = soon + self.leases(50, 400);
        let leave = false;
        match self.rng.below(6) {
            0 => self.add(early, Fault::Rebalance {}),
            1 | 2 => {
                let force = self.rng.chance(900);
                self.add(soon, Fault::Remove { node, force });
            }
            3 => {
                self.add(early, Fault::Weight { node, weight: 0 });
                self.add(back, Fault::Weight { node, weight: 1 });
            }
            _ => {
                let on = true;
                self.add(early, Fault::Drain { node, on, leave });
                let on = false;
                self.add(back, Fault::Drain { node, on, leave });
            }
        }
    }

    /// Delays, duplicates or reorders messages that are in flight at `at`.
    fn noise(&mut self, at: Duration) {
        let early = self.leases(20, 120);
        let extra = self.leases(20, 200);
        let lasts = if self.rng.chance(500) {
            early
        } else {
            early + self.leases(1, 200)
        };
        let permille = 500;
        let fault = match self.rng.below(4) {
            0 => Fault::Reorder { permille, lasts },
            1 => Fault::Duplicate { permille, lasts },
            _ => Fault::Delay { extra, lasts },
        };
        self.add(at.saturating_sub(early), fault);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FaultKind;

    #[test]
    fn scenes_survive_their_text_and_keep_their_bounds() {
        let config = DuelConfig {
            nodes: 5,
            duration: Duration::from_secs(20),
            lease: Duration::from_secs(1),
            drift_margin_ppm: 24_390,
        };
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let schedule = FaultSchedule::duel(&mut Rng::new(seed), &config);
            assert_eq!(schedule.to_string().parse(), Ok(schedule.clone()));
            assert!(schedule.ends_at() <= config.duration, "{schedule}");
            for fault in schedule.faults() {
                seen.insert(fault.fault.kind());
                if let Fault::Drift { ppm, .. } = fault.fault {
                    assert_eq!(ppm.unsigned_abs(), config.drift_margin_ppm);
                }
            }
        }
        for kind in [
            FaultKind::Cut,
            FaultKind::Pause,
            FaultKind::Depose,
            FaultKind::Drain,
            FaultKind::Remove,
            FaultKind::Delay,
        ] {
            assert!(seen.contains(&kind), "{} was never drawn", kind.verb());
        }
    }
}
