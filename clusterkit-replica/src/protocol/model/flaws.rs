//! Gives the replicas of the model flaws, in any combination, and ends each one as the table of
//! `condition` says.
//!
//! The nodes act only on their [`Condition`]. The checks compare that condition with the true state
//! of their data.

use super::schedules::{run, schedules};
use super::*;
use crate::protocol::condition::{Condition, End, Lead};

/// The percentage of steps in which a flaw begins. `END_PERCENT` is the percentage of steps in
/// which each flaw of a node may end.
const BEGIN_PERCENT: u32 = 8;
const END_PERCENT: u32 = 6;

/// Which flaws a schedule has.
#[derive(Clone, Copy)]
pub(super) enum Flaws {
    /// Only the flaws that result from crashes and catch-up.
    Natural,
    All,
    /// All flaws, but the conditions overlook the given flaw. The checks must notice that.
    Overlooking(Flaw),
}

impl Node {
    fn has(&self, flaw: Flaw) -> bool {
        let is_marked = self.flaws.contains(&flaw);
        match flaw {
            Flaw::Unclean => self.replica.is_unclean(),
            Flaw::Restoring => self.snapshot.is_some(),
            Flaw::Held => is_marked && !self.replica.is_primary(),
            Flaw::Stranded => is_marked && !self.replica.is_catching_up(),
            _ => is_marked,
        }
    }

    pub(super) fn condition(&self, flaws: Flaws) -> Condition<impl Fn(Flaw) -> bool> {
        Condition(move |flaw| {
            self.has(flaw) && !matches!(flaws, Flaws::Overlooking(hidden) if hidden == flaw)
        })
    }

    /// Fails if applying an entry now would make this replica differ, or spoil a comparison.
    pub(super) fn check_apply(&self) -> Verdict {
        let stops = [Flaw::Halted, Flaw::Unreadable, Flaw::Diverged, Flaw::Held];
        if self.has_wrong_data() || stops.into_iter().any(|flaw| self.has(flaw)) {
            return Err(format!(
                "a replica applies an entry despite {:?}",
                self.flaws
            ));
        }
        Ok(())
    }

    fn has_wrong_data(&self) -> bool {
        self.has_panicked_alone || self.has(Flaw::Torn) || self.snapshot.is_some()
    }
}

impl World {
    /// Returns whether `node` delivers a snapshot.
    pub(super) fn is_source(&self, node: usize) -> Result<bool, String> {
        let source = &self.nodes[node];
        // The store fails at a damaged record.
        let delivers = source.condition(self.flaws).may_be_source() && !source.has(Flaw::Damaged);
        if delivers && source.has_wrong_data() {
            return Err(format!("node {node} spreads wrong data"));
        }
        Ok(delivers)
    }

    pub(super) fn check_condition(&mut self, node: usize) -> Verdict {
        let checked = &self.nodes[node];
        let condition = checked.condition(self.flaws);
        condition.assert_fits(&checked.replica);
        let may_differ = checked.has(Flaw::Suspect) || checked.has(Flaw::Diverged);
        if condition.may_serve_reads() && (checked.has_wrong_data() || may_differ) {
            return Err(format!("node {node} serves wrong data"));
        }
        if !checked.flaws.is_empty() {
            let flaws = Flaw::ALL.into_iter().filter(|flaw| checked.has(*flaw));
            self.conditions.insert(flaws.collect());
        }
        Ok(())
    }

    /// May give `node` a further flaw, or end one.
    pub(super) fn change_flaws(&mut self, node: usize) {
        if matches!(self.flaws, Flaws::Natural) {
            return;
        }
        self.end_flaws(node, END_PERCENT);
        if !self.nodes[node].runs || !self.chance(BEGIN_PERCENT) {
            return;
        }
        let flaw = Flaw::ALL[self.rng.usize(0..Flaw::ALL.len())];
        self.trace(|| format!("node {node} may become {flaw:?}"));
        let victim = &mut self.nodes[node];
        let is_halted = victim.condition(Flaws::All).is_halted();
        match flaw {
            Flaw::Unclean | Flaw::Restoring => return,
            _ if is_halted && Condition(|other| other == flaw).is_halted() => return,
            Flaw::Panicked => victim.has_panicked_alone = self.rng.bool(),
            Flaw::Tainted => victim.has_panicked_alone = true,
            _ => {}
        }
        victim.flaws.insert(flaw);
    }

    /// Lets the cluster react to each flaw of `node`, with a chance of `percent`.
    pub(super) fn end_flaws(&mut self, node: usize, percent: u32) {
        for flaw in self.nodes[node].flaws.clone() {
            if !self.nodes[node].runs || !self.chance(percent) {
                continue;
            }
            let record = self.record();
            if flaw.rules().lead >= Lead::Yields && record.primary == Some(id(node)) {
                self.change(Self::promote);
            }
            if record.is_in_sync(id(node))
                && !self.nodes[node].condition(self.flaws).counts_as_synced()
            {
                self.mark_down(node);
                self.mark_up(node, false);
            }
            let is_last = record.in_sync().all(|other| other == id(node));
            let flawed = &mut self.nodes[node];
            match flaw.rules().end {
                // No snapshot can come, so an operator repairs the store.
                End::Snapshot if is_last => self.crash(node),
                End::Snapshot | End::Reconciliation => {}
                End::OtherBuild | End::Restart => self.crash(node),
                End::PeerOutcomes if flawed.has_panicked_alone => {
                    flawed.flaws.remove(&flaw);
                    flawed.flaws.insert(Flaw::Tainted);
                }
                End::PeerOutcomes
                | End::LeavingIsr
                | End::Alignment
                | End::Comparison
                | End::Rebuild
                | End::Verdict
                | End::Repair => {
                    flawed.flaws.remove(&flaw);
                }
            }
        }
    }

    pub(super) fn is_sound(&self, node: RaftId) -> bool {
        Flaw::ALL
            .iter()
            .all(|flaw| !self.nodes[number(node)].has(*flaw))
    }
}

#[test]
fn flaws_lose_nothing_and_end_also_where_two_meet() {
    let mut met = BTreeSet::new();
    for seed in 0..schedules() / 2 {
        let mut world = World::new(seed, Flaws::All);
        assert_eq!(run(&mut world), Ok(()), "seed {seed}");
        met.append(&mut world.conditions);
    }
    let is_halt = |flaw| Condition(|other| other == flaw).is_halted();
    for (index, &first) in Flaw::ALL.iter().enumerate() {
        for &second in &Flaw::ALL[index + 1..] {
            // A replica has one halt at a time, and catches up only outside the ISR.
            let is_exclusive = (is_halt(first) && is_halt(second))
                || (first, second) == (Flaw::Restoring, Flaw::Stranded);
            let have_met = met
                .iter()
                .any(|flaws| flaws.contains(&first) && flaws.contains(&second));
            assert!(have_met || is_exclusive, "{first:?} never meets {second:?}");
        }
    }
}

#[test]
fn the_schedules_notice_an_overlooked_flaw() {
    for flaw in [
        Flaw::Restoring,
        Flaw::Damaged,
        Flaw::Halted,
        Flaw::Unreadable,
        Flaw::Torn,
        Flaw::Suspect,
        Flaw::Diverged,
        Flaw::Panicked,
        Flaw::Tainted,
        Flaw::Held,
    ] {
        let fails = |seed| run(&mut World::new(seed, Flaws::Overlooking(flaw))).is_err();
        assert!((0..200).any(fails), "{flaw:?}");
    }
}
