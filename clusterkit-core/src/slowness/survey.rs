//! [`Survey`]: the leader's choice of a panel, and its verdict over several rounds. `rule` compares the nodes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use super::rule::{diagnose, symptom};
use super::{Panel, PanelSamples, ROUND};
use crate::command::Command;
use crate::coordinator::promotions_without;
use crate::id::RaftId;
use crate::placement::PlacementStrategy;
use crate::planted;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};

/// How many rounds a verdict considers.
const ROUNDS_KEPT: usize = 6;

/// For how long a complaint counts.
const COMPLAINT_TTL: Duration = Duration::from_secs(2);

/// After so many rounds in a row without a symptom, the delays have another cause, such as load. Rounds then have pauses.
const FRUITLESS_MAX: u32 = 3;
const PAUSE: Duration = Duration::from_secs(2);

/// What one leader knows about slow nodes.
#[derive(Debug, Default)]
pub struct Survey {
    /// The last delay that one node has reported about another, or about itself, and when that expires.
    complaints: BTreeMap<(RaftId, RaftId), (Duration, Instant)>,
    /// The panel of `rounds`.
    panel: Option<Panel>,
    rounds: Vec<PanelSamples>,
    /// The number of rounds since the last symptom.
    fruitless: u32,
    /// For how long the slow node has been fast.
    quiet: Duration,
}

impl Survey {
    /// Records that `accused` has delayed the writes of `by`, on average by `delay`.
    pub fn handle_complaint(&mut self, by: RaftId, accused: RaftId, delay: Duration, now: Instant) {
        self.complaints
            .insert((by, accused), (delay, now + COMPLAINT_TTL));
    }

    /// Returns the panel for the next round. `None` if there is no reason for one, or if too few nodes are live.
    pub fn next_panel(&mut self, state: &ClusterState, now: Instant) -> Option<Panel> {
        self.complaints.retain(|_, (_, expiry)| now < *expiry);
        let panel = self
            .choose_panel(state)
            .filter(|_| state.finds_slow_nodes());
        if panel != self.panel {
            self.rounds.clear();
        }
        self.panel = panel;
        panel
    }

    fn choose_panel(&self, state: &ClusterState) -> Option<Panel> {
        let slow = state.live_slow_node().map(|slow| slow.node);
        // A suspect that loses packets may be marked down for a moment, so its panel lasts while it shows symptoms.
        if slow.is_none() && self.fruitless <= 1 && self.suspect().is_some() {
            return self.panel;
        }
        if slow.is_none() && self.complaints.is_empty() {
            return None;
        }
        let mut blame: BTreeMap<RaftId, u128> = BTreeMap::new();
        for (&(by, accused), (delay, _)) in &self.complaints {
            // A node that accuses two others is more likely to be slow than either of them.
            *blame.entry(by).or_default() += delay.as_millis() * 2;
            *blame.entry(accused).or_default() += delay.as_millis() * 3;
        }
        let live = state.nodes().filter(|node| node.status.is_live());
        let mut nodes = Vec::from_iter(live.map(|node| node.raft_id));
        nodes.sort_by_key(|node| Reverse((Some(*node) == slow, blame.get(node))));
        let middle = (nodes.len() / 2).max(1);
        let mut panel = [
            *nodes.first()?,
            *nodes.get(middle)?,
            *nodes.get(middle + 1)?,
        ];
        panel.sort_unstable();
        Some(panel)
    }

    /// Returns a node that has shown a symptom in the recent rounds.
    fn suspect(&self) -> Option<RaftId> {
        self.panel?
            .into_iter()
            .find(|node| self.symptoms(*node) > 0)
    }

    fn symptoms(&self, node: RaftId) -> usize {
        self.rounds
            .iter()
            .filter_map(|round| symptom(self.panel?, node, round))
            .count()
    }

    /// Handles the samples of the last panel, or an empty round if there was none. Returns the command to propose.
    pub fn handle_round(
        &mut self,
        state: &ClusterState,
        strategy: &dyn PlacementStrategy,
        round: PanelSamples,
        at: UnixMillis,
    ) -> Option<Command> {
        let shows = |node: RaftId| {
            self.panel
                .and_then(|panel| symptom(panel, node, &round))
                .is_some()
        };
        let showing = Vec::from_iter(self.panel.into_iter().flatten().filter(|node| shows(*node)));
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
            let resource = (self.quiet < slow.quiet_time()).then_some(slow.resource);
            // The end of a restore is a change of custom data, which takes no replica out of the ISR.
            let is_overdue = state.partitions_by_id().any(|(id, partition)| {
                partition.is_in_sync(slow.node) && state.bypassed_replica(id).is_some()
            });
            return (resource.is_none() || is_overdue).then_some(Command::MarkSlow {
                node: slow.node,
                resource,
                promotions: Vec::new(),
                at,
            });
        }
        self.quiet = Duration::ZERO;
        showing.into_iter().find_map(|node| {
            let resource = Some(diagnose(self.panel?, node, &self.rounds)?);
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
        let is_unknown = match self.panel {
            Some(_) => self
                .rounds
                .last()
                .is_none_or(|round| !round.contains_key(&node)),
            // A cluster that stays too small for a comparison has no slow node.
            None => state.awaited_nodes().next().is_some(),
        };
        // One odd round must not restart a wait of minutes.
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
        if self.panel.is_none() {
            ROUND
        } else if is_routine {
            PAUSE
        } else {
            Duration::ZERO
        }
    }
}
