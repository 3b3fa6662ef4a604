//! Health reports of nodes, and how the leader uses them.
//!
//! The health that an application reports is committed to the Raft log and takes effect there. A
//! report that the node's own event loops are lagging is not committed. For a while after it, the
//! leader prefers other nodes as new primaries. While most nodes report lagging loops, the leader
//! delays marking nodes down.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Coordinator, LeaderDecision, Reported, failover};
use crate::command::Command;
use crate::health::{Health, HealthReport};
use crate::id::{PartitionId, RaftId};
use crate::lease::LeaseRequest;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};

/// How long a report of lagging event loops stays in effect, in lease durations.
const LATE_LEASES: u32 = 3;

impl Coordinator {
    /// Records the health report of the heartbeat that carried this lease request, and whether the
    /// node's event loops were `late`. Returns `false` if the node reports itself down: the caller
    /// must then not pass its heartbeat to [`Self::handle_heartbeat`].
    pub(crate) fn handle_health(
        &mut self,
        LeaseRequest {
            node,
            incarnation,
            number,
            ..
        }: LeaseRequest,
        report: &HealthReport,
        late: bool,
        now: Instant,
    ) -> bool {
        let before = self.reports.get(&node);
        let last = before.map(|before| before.incarnation).unwrap_or_default();
        if !incarnation.may_follow(last) {
            return true;
        }
        // Heartbeats can overtake each other. An outdated one would mark a node down that has just
        // recovered.
        if let Some(newer) = before.filter(|before| last == incarnation && before.number > number) {
            return report.health != Health::Down && newer.report.health != Health::Down;
        }
        let late_at = before.and_then(|before| before.late_at);
        let reported = Reported {
            incarnation,
            number,
            report: report.clone(),
            late_at: if late { Some(now) } else { late_at },
        };
        self.reports.insert(node, reported);
        if late && self.is_majority_late(now) {
            self.detector.excuse(now);
        }
        report.health != Health::Down
    }

    /// Sets the time that the next decisions add to the heartbeat timeout, because this leader is
    /// scheduled late.
    pub(crate) const fn set_grace(&mut self, grace: Duration) {
        self.detector.set_grace(grace);
    }

    /// Proposes reported health that differs from the health in the state.
    pub(super) fn propose_health(
        &self,
        state: &ClusterState,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        for node in state.nodes() {
            let Some(reported) = self.reports.get(&node.raft_id) else {
                continue;
            };
            let told = state.unhealthy_report(node.raft_id);
            let known = told.map_or((Health::Healthy, ""), |report| {
                (report.health, &*report.reason)
            });
            let healthy = reported.report.health == Health::Healthy;
            let reason = if healthy {
                ""
            } else {
                &*reported.report.reason
            };
            if reported.incarnation != node.incarnation || known == (reported.report.health, reason)
            {
                continue;
            }
            let promotions = if healthy {
                Vec::new()
            } else {
                failover::promotions_without(&*self.strategy, state, node.raft_id, wall)
            };
            decision.commands.push(Command::SetHealth {
                node: node.raft_id,
                incarnation: reported.incarnation,
                report: reported.report.clone(),
                promotions,
                at: wall,
            });
        }
    }

    /// Returns the live nodes that report themselves down, except this leader.
    pub(super) fn self_reported_down(&self, state: &ClusterState) -> Vec<RaftId> {
        let wants = |node: &RaftId| {
            let reported = self.reports.get(node);
            let current = state.node(*node).map(|node| node.incarnation);
            reported.is_some_and(|reported| {
                reported.report.health == Health::Down && Some(reported.incarnation) == current
            })
        };
        let live = state.nodes().filter(|node| node.status.is_live());
        let live = live.map(|node| node.raft_id).filter(wants);
        // The leader does not mark itself down: it hands leadership over first.
        live.filter(|&node| self.detector.leading() != Some(node))
            .collect()
    }

    /// Returns the new primaries for the partitions of `down`. Prefers nodes that may be primary
    /// and have not reported late loops.
    pub(super) fn promotions(
        &self,
        state: &ClusterState,
        down: &[RaftId],
        now: Instant,
        wall: UnixMillis,
    ) -> Vec<(PartitionId, RaftId)> {
        let fit = |node: RaftId| state.may_be_primary(node) && !self.doubts(node, now);
        failover::promotions(&*self.strategy, state, down, wall, &fit)
    }

    /// Returns whether `node` has recently reported that its event loops were lagging.
    #[must_use]
    pub fn doubts(&self, node: RaftId, now: Instant) -> bool {
        let lasts: Duration = self.detector.config().lease * LATE_LEASES;
        let late_at = self
            .reports
            .get(&node)
            .and_then(|reported| reported.late_at);
        late_at.is_some_and(|at| now.saturating_since(at) <= lasts)
    }

    fn is_majority_late(&self, now: Instant) -> bool {
        let late = self.reports.keys().filter(|&&node| self.doubts(node, now));
        late.count() * 2 > self.reports.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::detector::DetectorConfig;
    use crate::id::{Epoch, Incarnation};

    #[test]
    fn a_heartbeat_that_was_overtaken_does_not_change_the_health() {
        let mut coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
        for (number, sent, counts, known) in [
            (2, Health::Healthy, true, Health::Healthy),
            (1, Health::Down, false, Health::Healthy),
            (4, Health::Down, false, Health::Down),
            (3, Health::Healthy, false, Health::Down),
        ] {
            let request = LeaseRequest {
                node: RaftId(1),
                incarnation: Incarnation {
                    count: 1,
                    random: 0,
                },
                number,
                released: Epoch::default(),
            };
            let report = HealthReport::new(sent, "").unwrap();
            assert_eq!(
                coordinator.handle_health(request, &report, false, Instant::ZERO),
                counts
            );
            assert_eq!(coordinator.reports[&RaftId(1)].report.health, known);
        }
    }
}
