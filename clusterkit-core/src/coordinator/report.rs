//! The leader's handling of a heartbeat message: health, liveness, sightings, transfers and lease,
//! in this order.

use super::Coordinator;
use super::heartbeat::{CopiesSeen, CopyNews, Heartbeat, HeartbeatReply};
use crate::detector::Heard;
use crate::health::{Health, HealthReport, UnhealthyReport};
use crate::lease::{LeaseGrant, LeaseRequest};
use crate::model::clocks::Time;
use crate::node::NodeStatus;
use crate::state::ClusterState;
use crate::time::Instant;

impl Coordinator {
    /// Handles the heartbeat of a member, or of this leader itself. Returns the response, and
    /// whether the leader should decide immediately.
    ///
    /// Call [`Self::handle_proof`] first: only a confirmed leader renews leases.
    pub fn handle_report(
        &mut self,
        heartbeat: &Heartbeat,
        state: &ClusterState,
        time: Time,
    ) -> (HeartbeatReply, bool) {
        let Some(record) = state.node(heartbeat.node) else {
            let is_removed = state.applied().0 >= heartbeat.node.0;
            return if is_removed {
                (HeartbeatReply::Removed, false)
            } else {
                (HeartbeatReply::Unknown, false)
            };
        };
        let node = heartbeat.node;
        let process = heartbeat.incarnation;
        let now = time.now;
        let counts = self.handle_health(heartbeat.lease, &heartbeat.health, heartbeat.late, now);
        let is_own = self.detector.leading() == Some(node);
        let heard = if counts && !is_own {
            self.handle_heartbeat(node, process, heartbeat.applied, now)
        } else {
            Heard::Counted
        };
        let waits = matches!(record.status, NodeStatus::Joining | NodeStatus::Down);
        let is_news = waits || differs(state.unhealthy_report(node), &heartbeat.health);
        match heard {
            Heard::Counted => {}
            Heard::Stale => return (HeartbeatReply::Superseded, is_news),
            _ => return (HeartbeatReply::Unknown, is_news),
        }
        for seen in heartbeat.sightings.iter().filter(|_| counts) {
            // Sightings of unknown nodes or of earlier processes do not count.
            let _ = self.handle_sighting(node, seen.node, seen.incarnation, seen.age, now);
        }
        for copy in heartbeat.copies.iter().filter(|copy| copy.node == node) {
            self.handle_copy(copy.clone(), now, time.wall);
        }
        // A node gets no lease if its application reports it as down. Nor does it get one before it
        // has applied the last shortening of the leases, because it would hold the lease for too
        // long.
        let may_hold = counts && heartbeat.applied >= state.lease_shortened_at();
        let grant = if may_hold {
            self.renew(&heartbeat.lease, state, now)
        } else {
            None
        };
        let copies = self.copy_news(heartbeat.copies_seen);
        (HeartbeatReply::Counted { grant, copies }, is_news)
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
