//! The network: which processes reach each other, and how long messages take.

use std::time::Duration;

use clusterkit_sim::{Fault, Rng};

use super::agenda::Slot;

/// The delays and faults that messages experience.
#[derive(Debug)]
pub(crate) struct Net {
    rng: Rng,
    /// Network faults in force, each with its number in the schedule.
    faults: Vec<(usize, Fault)>,
    /// Shortest and longest delay of a message without faults.
    usual: (Duration, Duration),
}

impl Net {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            faults: Vec::new(),
            usual: (Duration::from_micros(200), Duration::from_millis(5)),
        }
    }

    pub(crate) fn begin(&mut self, number: usize, fault: Fault) {
        self.faults.push((number, fault));
    }

    pub(crate) fn end(&mut self, number: usize) {
        self.faults.retain(|(begun, _)| *begun != number);
    }

    /// Returns true if a message from `from` would reach `to`. Both are given with their zones.
    pub(crate) fn reaches(&self, from: (Slot, u32), to: (Slot, u32)) -> bool {
        from.0 == to.0
            || !self.faults.iter().any(|(_, fault)| match fault {
                Fault::Cut {
                    from: a,
                    to: b,
                    both,
                    ..
                } => (a.holds(from) && b.holds(to)) || (*both && a.holds(to) && b.holds(from)),
                _ => false,
            })
    }

    /// Returns the delays of a message and of its duplicate. A message arrives never, once or
    /// twice.
    pub(crate) fn deliver(&mut self) -> (Option<Duration>, Option<Duration>) {
        let mut rng = std::mem::replace(&mut self.rng, Rng::new(0));
        let delivered = self.deliver_by(&mut rng);
        self.rng = rng;
        delivered
    }

    /// Does the same as [`Self::deliver`] with another source of randomness.
    pub(crate) fn deliver_by(&self, rng: &mut Rng) -> (Option<Duration>, Option<Duration>) {
        let mut delay = rng.duration(self.usual.0..=self.usual.1);
        let mut again = None;
        for (_, fault) in &self.faults {
            match fault {
                Fault::Loss { permille, .. } if rng.chance(*permille) => return (None, None),
                Fault::Delay { extra, .. } => delay += rng.duration(Duration::ZERO..=*extra),
                Fault::Reorder { permille, .. } if rng.chance(*permille) => {
                    delay += rng.duration(Duration::ZERO..=Duration::from_millis(800));
                }
                Fault::Duplicate { permille, .. } if rng.chance(*permille) => {
                    again = Some(rng.duration(Duration::ZERO..=Duration::from_secs(2)));
                }
                _ => {}
            }
        }
        (Some(delay), again.map(|more| delay + more))
    }
}
