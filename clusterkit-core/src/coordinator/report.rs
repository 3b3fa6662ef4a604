//! The leader's handling of a heartbeat message: health, liveness, sightings, transfers and lease, in this order.

use super::Coordinator;
use super::heartbeat::{CopiesSeen, CopyNews, Report, ReportReply};
use crate::detector::Heard;
use crate::health::{Health, HealthReport, UnhealthyReport};
use crate::lease::{LeaseGrant, LeaseRequest};
use crate::model::clocks::Time;
use crate::node::NodeStatus;
use crate::state::ClusterState;
use crate::time::Instant;

impl Coordinator {
    /// Handles the heartbeat of a member, or of this leader itself. Returns the response, and whether the leader should
    /// decide immediately.
    ///
    /// Call [`Self::handle_proof`] first: only a confirmed leader renews leases.
    pub fn handle_report(
        &mut self,
        report: &Report,
        state: &ClusterState,
        time: Time,
    ) -> (ReportReply, bool) {
        let Some(record) = state.node(report.node) else {
            let is_removed = state.applied().0 >= report.node.0;
            return match is_removed {
                true => (ReportReply::Removed, false),
                false => (ReportReply::Unknown, false),
            };
        };
        let (node, process, now) = (report.node, report.incarnation, time.now);
        let counts = self.handle_health(node, process, &report.health, report.late, now);
        let is_own = self.detector.leading() == Some(node);
        let heard = match counts && !is_own {
            true => self.handle_heartbeat(node, process, report.applied, now),
            false => Heard::Counted,
        };
        let waits = matches!(record.status, NodeStatus::Joining | NodeStatus::Down);
        let is_news = waits || differs(state.unhealthy_report(node), &report.health);
        match heard {
            Heard::Counted => {}
            Heard::Stale => return (ReportReply::Superseded, is_news),
            _ => return (ReportReply::Unknown, is_news),
        }
        for seen in report.sightings.iter().filter(|_| counts) {
            // Sightings of unknown nodes or of earlier processes do not count.
            let _ = self.handle_sighting(node, seen.node, seen.incarnation, seen.age, now);
        }
        for copy in report.copies.iter().filter(|copy| copy.node == node) {
            self.handle_copy(copy.clone(), now, time.wall);
        }
        // A node whose program reports it as down gets no lease, nor does one that would hold it for too long.
        let may_hold = counts && report.applied >= state.lease_shortened_at();
        let grant = may_hold
            .then(|| self.renew(&report.lease, state, now))
            .flatten();
        let copies = self.copy_news(report.copies_seen);
        (ReportReply::Counted { grant, copies }, is_news)
    }

    /// Renews a lease, as far as a quorum has confirmed this leader.
    fn renew(
        &mut self,
        request: &LeaseRequest,
        state: &ClusterState,
        now: Instant,
    ) -> Option<LeaseGrant> {
        self.leases.handle_request(request, state, now).ok()?;
        self.leases.grant(request.node, request.incarnation, now)
    }

    /// Returns the progress reports that a node at `seen` has not received.
    fn copy_news(&self, seen: CopiesSeen) -> CopyNews {
        let term = self.leases.term().unwrap_or_default();
        let known = if seen.term == term { seen.seen } else { 0 };
        let (reports, seen) = self.copies.after(known);
        let upto = CopiesSeen { term, seen };
        CopyNews { upto, reports }
    }
}

/// Returns whether the health that a node reports differs from its health in the log.
fn differs(known: Option<&UnhealthyReport>, report: &HealthReport) -> bool {
    match known {
        None => report.health != Health::Healthy,
        Some(known) => known.health != report.health || known.reason != report.reason,
    }
}
