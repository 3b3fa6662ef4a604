//! [`OutlierDetector`]: the leader's choice of a probe group, and its verdict over several rounds.
//! `rule` compares the nodes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use super::rule::{diagnose, symptom};
use super::{GroupSamples, ProbeGroup, ROUND};
use crate::collections::SharedSort as _;
use crate::command::Command;
use crate::coordinator::promotions_without;
use crate::id::RaftId;
use crate::placement::PlacementStrategy;
use crate::planted;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};

/// How many rounds a verdict considers.
const ROUNDS_KEPT: usize = 6;

/// How long a report of a delay stays valid.
const REPORT_TTL: Duration = Duration::from_secs(2);

/// After this many consecutive rounds without a symptom, the delays have another cause, such as
/// load. The leader then pauses between rounds.
const FRUITLESS_MAX: u32 = 3;
const PAUSE: Duration = Duration::from_secs(2);

/// What one leader knows about slow nodes.
#[derive(Debug, Default)]
pub struct OutlierDetector {
    /// The last delay that one node has reported about another, or about itself, and when that
    /// expires.
    reports: BTreeMap<(RaftId, RaftId), (Duration, Instant)>,
    /// The group that `rounds` were measured on.
    group: Option<ProbeGroup>,
    rounds: Vec<GroupSamples>,
    /// The number of rounds since the last symptom.
    fruitless: u32,
    /// For how long the slow node has been fast.
    quiet: Duration,
}

impl OutlierDetector {
    /// Records that `accused` has delayed the writes of `by`, on average by `delay`.
    pub fn handle_report(&mut self, by: RaftId, accused: RaftId, delay: Duration, now: Instant) {
        self.reports
            .insert((by, accused), (delay, now + REPORT_TTL));
    }

    /// Returns the group for the next round. `None` if there is no reason for one, or if too few
    /// nodes are live.
    pub fn next_group(&mut self, state: &ClusterState, now: Instant) -> Option<ProbeGroup> {
        self.reports.retain(|_, (_, expiry)| now < *expiry);
        let group = self
            .choose_group(state)
            .filter(|_| state.finds_slow_nodes());
        if group != self.group {
            self.rounds.clear();
        }
        self.group = group;
        group
    }

    fn choose_group(&self, state: &ClusterState) -> Option<ProbeGroup> {
        let slow = state.live_slow_node().map(|slow| slow.node);
        // A suspect that loses packets may be marked down for a moment, so its group is kept for as
        // long as it shows symptoms.
        if slow.is_none() && self.fruitless <= 1 && self.suspect().is_some() {
            return self.group;
        }
        if slow.is_none() && self.reports.is_empty() {
            return None;
        }
        let mut blame: BTreeMap<RaftId, u128> = BTreeMap::new();
        for (&(by, accused), (delay, _)) in &self.reports {
            // A node that accuses two others is more likely to be slow than either of them.
            *blame.entry(by).or_default() += delay.as_millis() * 2;
            *blame.entry(accused).or_default() += delay.as_millis() * 3;
        }
        let live = state.nodes().filter(|node| node.status.is_live());
        let mut nodes = Vec::from_iter(live.map(|node| node.raft_id));
        nodes.order_by_key(|node| Reverse((Some(*node) == slow, blame.get(node))));
        let middle = (nodes.len() / 2).max(1);
        let mut group = [
            *nodes.first()?,
            *nodes.get(middle)?,
            *nodes.get(middle + 1)?,
        ];
        group.sort_unstable();
        Some(group)
    }

    /// Returns a node that has shown a symptom in the recent rounds.
    fn suspect(&self) -> Option<RaftId> {
        self.group?
            .into_iter()
            .find(|node| self.symptoms(*node) > 0)
    }

    fn symptoms(&self, node: RaftId) -> usize {
        self.rounds
            .iter()
            .filter_map(|round| symptom(self.group?, node, round))
            .count()
    }

    /// Returns whether the samples in `round` show a symptom of a node that has not responded yet.
    #[must_use]
    pub fn suspects_missing_node(&self, round: &GroupSamples) -> bool {
        self.group.is_some_and(|group| {
            group
                .into_iter()
                .any(|node| !round.contains_key(&node) && symptom(group, node, round).is_some())
        })
    }

    /// Handles the samples of the last group, or an empty round if there was no group. Returns the
    /// command to propose.
    pub fn handle_round(
        &mut self,
        state: &ClusterState,
        strategy: &dyn PlacementStrategy,
        round: GroupSamples,
        at: UnixMillis,
    ) -> Option<Command> {
        let shows = |node: RaftId| {
            self.group
                .and_then(|group| symptom(group, node, &round))
                .is_some()
        };
        let showing = Vec::from_iter(self.group.into_iter().flatten().filter(|node| shows(*node)));
        self.fruitless = if showing.is_empty() {
            self.fruitless.saturating_add(1)
        } else {
            0
        };
        if self.rounds.len() == ROUNDS_KEPT {
            self.rounds.remove(0);
        }
        self.rounds.push(round);
        if let Some(slow) = state.live_slow_node() {
            self.count_quiet_time(state, slow.node, showing.contains(&slow.node));
            planted!(SlowNodeNeverReturns => return None);
            return if self.quiet >= slow.quiet_time() {
                Some(Command::MarkSlow {
                    node: slow.node,
                    resource: None,
                    promotions: Vec::new(),
                    at,
                })
            } else {
                None
            };
        }
        self.quiet = Duration::ZERO;
        showing.into_iter().find_map(|node| {
            let resource = Some(diagnose(self.group?, node, &self.rounds)?);
            let promotions = promotions_without(strategy, state, node, at);
            Some(Command::MarkSlow {
                node,
                resource,
                promotions,
                at,
            })
        })
    }

    fn count_quiet_time(&mut self, state: &ClusterState, node: RaftId, has_symptom: bool) {
        let is_unknown = match self.group {
            Some(_) => self
                .rounds
                .last()
                .is_none_or(|round| !round.contains_key(&node)),
            // A cluster that stays too small for a comparison has no slow node.
            None => state.awaited_nodes().next().is_some(),
        };
        // A single round with a symptom must not restart a wait that can last minutes.
        if has_symptom && self.symptoms(node) > 1 {
            self.quiet = Duration::ZERO;
        } else if !has_symptom && !is_unknown && !state.awaits_slow_node() {
            self.quiet += ROUND;
        }
    }

    /// Returns the time to wait before the next round.
    #[must_use]
    pub fn pause(&self, state: &ClusterState) -> Duration {
        let is_routine = match state.live_slow_node() {
            Some(_) => self.fruitless == 0,
            None => self.fruitless >= FRUITLESS_MAX,
        };
        if self.group.is_none() {
            ROUND
        } else if is_routine {
            PAUSE
        } else {
            Duration::ZERO
        }
    }
}
