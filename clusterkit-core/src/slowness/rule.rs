//! The rule that compares one node of a group, the suspect, with the other two, its witnesses.
//!
//! Every threshold rises with what the witnesses measure for themselves, so a cluster that is slow
//! everywhere has no slow node. Both witnesses must see a slow network, so one bad link does not
//! make a node slow either.

use alloc::vec::Vec;
use core::time::Duration;

use super::{DELAY_MIN, GroupSamples, ProbeGroup, ROUND, Resource, Sample};
use crate::id::RaftId;
use crate::planted;

/// A slow node takes at least this many times as long as its witnesses, plus [`DELAY_MIN`].
const FACTOR: u32 = 3;

/// The minimum number of rounds that must show a symptom. A single pause shows in at most two
/// rounds.
const ROUNDS_MIN: usize = 4;

/// The minimum number of rounds for packet loss, which must also be statistically significant. A
/// node that loses packets needs seconds to hand over its roles.
const LOSS_ROUNDS_MIN: usize = 3;

/// TCP retransmits a lost packet after 200 ms or more.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(100);

/// Losses are rare events. Ruling out chance takes `LOSSES_MIN` losses, plus `LOSSES_FACTOR` more
/// for each loss between the witnesses.
const LOSSES_MIN: usize = 10;
const LOSSES_FACTOR: usize = 5;

/// A node is busy if it transfers at least this many bytes in a round, and at least 1.5 times as
/// many as each witness.
const BUSY_BYTES: u64 = 256 << 10;

/// The minimum delay that counts as slow is multiplied by this factor for a busy node. Its load
/// would make its successor slow too.
const BUSY_FACTOR: u32 = 5;

/// Returns the resource that has made `suspect` slow in `rounds`, up to the last one.
pub(super) fn diagnose(
    group: ProbeGroup,
    suspect: RaftId,
    rounds: &[GroupSamples],
) -> Option<Resource> {
    symptom(group, suspect, rounds.last()?)?;
    let comparisons = Vec::from_iter(
        rounds
            .iter()
            .filter_map(|round| Comparison::of(group, suspect, round)),
    );
    let symptoms = Vec::from_iter(comparisons.iter().filter_map(Comparison::symptom));
    let count = |resource: &Resource| {
        symptoms
            .iter()
            .filter(|symptom| *symptom == resource)
            .count()
    };
    let resource = symptoms.iter().copied().max_by_key(count)?;
    if resource != Resource::PacketLoss {
        return (symptoms.len() >= ROUNDS_MIN).then_some(resource);
    }
    let mut seen = [0; 2];
    let mut among_witnesses = 0;
    for losses in comparisons.iter().map(Comparison::losses) {
        seen = [seen[0] + losses.seen[0], seen[1] + losses.seen[1]];
        among_witnesses += losses.among_witnesses;
    }
    let is_significant = seen[0].min(seen[1]) > 1
        && seen[0] + seen[1] >= LOSSES_MIN + LOSSES_FACTOR * among_witnesses;
    if symptoms.len() >= LOSS_ROUNDS_MIN && is_significant {
        Some(resource)
    } else {
        None
    }
}

/// Returns the resource in which `suspect` stands out in one round.
pub(super) fn symptom(
    group: ProbeGroup,
    suspect: RaftId,
    round: &GroupSamples,
) -> Option<Resource> {
    Comparison::of(group, suspect, round)?.symptom()
}

struct Comparison<'a> {
    round: &'a GroupSamples,
    suspect: RaftId,
    /// The two other nodes of the group. Both have a sample in `round`; the suspect's sample may
    /// have come too late.
    witnesses: [RaftId; 2],
    delay_min: Duration,
}

/// The pings that look as if a packet was lost.
struct Losses {
    /// The number of such pings from each witness to the suspect.
    seen: [usize; 2],
    among_witnesses: usize,
}

impl<'a> Comparison<'a> {
    fn of(group: ProbeGroup, suspect: RaftId, round: &'a GroupSamples) -> Option<Self> {
        let mut others = group
            .into_iter()
            .filter(|node| *node != suspect && round.contains_key(node));
        let witnesses = [others.next()?, others.next()?];
        let bytes = round.get(&suspect).map_or(0, |sample| sample.bytes);
        let is_busy = bytes >= BUSY_BYTES
            && witnesses
                .iter()
                .all(|witness| bytes / 3 >= round[witness].bytes / 2);
        let delay_min = DELAY_MIN * if is_busy { BUSY_FACTOR } else { 1 };
        Some(Self {
            round,
            suspect,
            witnesses,
            delay_min,
        })
    }

    fn symptom(&self) -> Option<Resource> {
        let losses = self.losses();
        // The CPU is checked first, because a lack of CPU delays fsyncs and pings too.
        if self.lacks_cpu() {
            Some(Resource::Cpu)
        } else if self.has_slow_disk() == Some(true) {
            Some(Resource::Disk)
        } else if self.has_slow_network() == Some(true) {
            Some(Resource::Network)
        } else {
            if losses.seen[0] + losses.seen[1] > 1 + FACTOR as usize * losses.among_witnesses {
                Some(Resource::PacketLoss)
            } else {
                None
            }
        }
    }

    fn stands_out(&self, delay: Duration, usual: Duration) -> bool {
        planted!(SlownessIgnoresPeers => let usual = Duration::ZERO);
        delay >= usual.saturating_mul(FACTOR).saturating_add(self.delay_min)
    }

    fn stalls(&self, node: RaftId) -> impl Iterator<Item = Duration> {
        self.round
            .get(&node)
            .into_iter()
            .flat_map(|sample| sample.stalls.iter().copied())
    }

    fn pings(&self, from: RaftId, to: RaftId) -> &[Duration] {
        self.round[&from].pings.get(&to).map_or(&[], Vec::as_slice)
    }

    /// Returns whether the suspect spends a third of its time in long stalls.
    fn lacks_cpu(&self) -> bool {
        let stalled = |node, shortest| {
            self.stalls(node)
                .filter(|stall| *stall >= shortest)
                .fold(Duration::ZERO, Duration::saturating_add)
        };
        let own = stalled(self.suspect, self.delay_min);
        own >= ROUND / 3
            && self
                .witnesses
                .iter()
                .all(|witness| self.stands_out(own, stalled(*witness, DELAY_MIN / FACTOR)))
    }

    fn has_slow_disk(&self) -> Option<bool> {
        // A witness with a full disk has no fsyncs.
        let median = |sample: &Sample| quartile(&sample.fsyncs, 2);
        let [first, second] = self.witnesses.map(|witness| median(&self.round[&witness]));
        Some(self.stands_out(median(self.round.get(&self.suspect)?)?, first.max(second)?))
    }

    /// Returns whether three quarters of the pings from each witness are slow.
    fn has_slow_network(&self) -> Option<bool> {
        let [first, second] = self.witnesses;
        let usual =
            quartile(self.pings(first, second), 2)?.max(quartile(self.pings(second, first), 2)?);
        let delay = quartile(self.pings(first, self.suspect), 1)?
            .min(quartile(self.pings(second, self.suspect), 1)?);
        let stalls = Vec::from_iter(self.stalls(self.suspect));
        Some(self.stands_out(delay, usual.max(quartile(&stalls, 2).unwrap_or_default())))
    }

    fn losses(&self) -> Losses {
        let longest_stall = |node| self.stalls(node).max().unwrap_or_default();
        let count = |from, to, explained: Duration| {
            self.pings(from, to)
                .iter()
                .filter(|delay| delay.saturating_sub(explained) >= RETRANSMISSION_MIN)
                .count()
        };
        let [first, second] = self.witnesses;
        let explained = longest_stall(self.suspect).saturating_add(self.delay_min);
        Losses {
            seen: self.witnesses.map(|witness| {
                count(
                    witness,
                    self.suspect,
                    explained.saturating_add(longest_stall(witness)),
                )
            }),
            among_witnesses: count(first, second, Duration::ZERO)
                + count(second, first, Duration::ZERO),
        }
    }
}

/// Returns the quartile number `quarters` of `values`: 2 is the median. If the quartile falls
/// between two values, returns the lower one.
fn quartile(values: &[Duration], quarters: usize) -> Option<Duration> {
    let index = values.len().checked_sub(1)? * quarters / 4;
    Some(*values.to_vec().select_nth_unstable(index).1)
}
