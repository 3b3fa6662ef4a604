//! Heartbeats to the leader: when they are sent, what they contain, and how the responses are
//! handled.
//!
//! Each heartbeat requests a lease renewal. The leader's side is in [`crate::coordinator`], in
//! `heartbeat.rs`.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::message::{CopiesSeen, CopyNews, Heartbeat, HeartbeatReply};
use super::pace::Urgency;
use super::parts::{News, Purpose};
use super::{Member, NoReply, Participation, PeerReply, PeerRequest, Receiver, Time};
use crate::health::Health;
use crate::id::RaftId;
use crate::time::Instant;

/// The maximum number of heartbeats in flight without a response. Further heartbeats wait.
const UNANSWERED_MAX: usize = 4;

impl Member {
    /// Sends a heartbeat to the leader if one is due. Returns when the next one is due.
    pub(super) fn heartbeat(&mut self, time: Time) -> Instant {
        if self.status != Participation::Member {
            return Instant::FAR_FUTURE;
        }
        let urgency = self.urgency();
        let left = self.reporting.pace.left(urgency, time.now);
        if !left.is_zero() {
            return time.now + left;
        }
        self.reporting.pace.sent(urgency, time.now);
        self.reporting.said = Some(self.news());
        self.reporting.tried_at = Some(time.now);
        if self.leadership.is_leader {
            self.report_to_oneself(time);
        } else if let Some(leader) = self.leadership.leader
            && self.reporting.unanswered < UNANSWERED_MAX
        {
            self.send_report(leader, time);
        }
        let urgency = self.urgency();
        time.now + self.reporting.pace.left(urgency, time.now)
    }

    pub(super) fn send_report(&mut self, to: RaftId, time: Time) {
        let (heartbeat, copies_upto) = self.next_heartbeat(time);
        self.reporting.unanswered += 1;
        let limit = self.response_timeout(time.now);
        let purpose = Purpose::Heartbeat { copies_upto };
        let to = Receiver::Member(to);
        let request = PeerRequest::Heartbeat(Box::new(heartbeat));
        self.send(purpose, to, request, time.now, limit);
    }

    fn news(&self) -> News {
        News {
            released: self.lease.released(),
            leader: self.leadership.leader,
            term: self.leadership.term,
            health: self.health.clone(),
        }
    }

    fn urgency(&mut self) -> Urgency {
        if self.reporting.said != Some(self.news()) {
            Urgency::News
        } else if self.awaits_token() {
            Urgency::Waiting
        } else {
            Urgency::None
        }
    }

    /// Returns the heartbeat to send now, and the position up to which the leader knows this node's
    /// progress reports once it has received the heartbeat.
    fn next_heartbeat(&mut self, Time { now, wall }: Time) -> (Heartbeat, u64) {
        let term = self.leadership.term;
        let reporting = &mut self.reporting;
        if reporting.told.term != term {
            reporting.told = CopiesSeen { term, seen: 0 };
        }
        reporting.own.retain_awaited(&self.state);
        let (copies, copies_upto) = reporting.own.after(reporting.told.seen);
        let heartbeat = Heartbeat {
            node: self.settings.me,
            incarnation: self.settings.spec.incarnation,
            applied: self.state.applied(),
            lease: self.lease.request_at(now, self.system_wall.unwrap_or(wall)),
            health: self.health.clone(),
            late: core::mem::take(&mut reporting.late),
            copies,
            copies_seen: reporting.seen,
            sightings: self.sightings(now),
        };
        (heartbeat, copies_upto)
    }

    /// Handles this node's own heartbeat locally, because this node is the leader.
    fn report_to_oneself(&mut self, time: Time) {
        let (heartbeat, copies_upto) = self.next_heartbeat(time);
        let reply = self.hear(&heartbeat, time);
        self.take_heartbeat_reply(copies_upto, reply, time);
        if self.health.health == Health::Down {
            // A leader is never marked down, so another node has to lead first.
            self.hand_over(Vec::new());
        }
    }

    /// Handles the response to a heartbeat, or the lack of one.
    pub(super) fn heartbeat_answered(
        &mut self,
        copies_upto: u64,
        reply: Result<PeerReply, NoReply>,
        time: Time,
    ) {
        self.reporting.unanswered -= 1;
        if let Ok(PeerReply::Heartbeat(reply)) = reply {
            self.take_heartbeat_reply(copies_upto, reply, time);
        }
    }

    fn take_heartbeat_reply(&mut self, copies_upto: u64, reply: HeartbeatReply, time: Time) {
        match reply {
            HeartbeatReply::Removed => self.end(Participation::Left),
            HeartbeatReply::Superseded => self.end(Participation::Superseded),
            HeartbeatReply::Counted { grant, copies } => {
                if let Some(grant) = grant {
                    let wall = self.system_wall.unwrap_or(time.wall);
                    let now = self.lease.view().clock(time.now, wall);
                    self.lease.handle_grant(grant, now);
                    let now = self.lease.view().clock(time.now, wall);
                    let owns_all =
                        self.state.is_placed() && self.lease.is_live(now) && !self.awaits_token();
                    self.has_owned |= owns_all;
                    self.is_news = true;
                }
                let told = &mut self.reporting.told;
                told.seen = told.seen.max(copies_upto);
                self.take_copies(copies);
            }
            HeartbeatReply::NotLeader | HeartbeatReply::Unknown => {}
        }
    }

    /// Stores the progress reports that the leader has forwarded.
    fn take_copies(&mut self, news: CopyNews) {
        self.reporting.seen = news.upto;
        if news.reports.is_empty() {
            return;
        }
        let others = Arc::make_mut(&mut self.reporting.others);
        others.retain_awaited(&self.state);
        for report in news.reports {
            others.record(report);
        }
        self.is_news = true;
    }

    /// Returns whether this node waits for the token of a partition of which it is primary.
    fn awaits_token(&mut self) -> bool {
        let key = (self.state.epoch(), self.lease.fence());
        match self.reporting.awaited {
            Some((epoch, fence, awaits)) if (epoch, fence) == key => awaits,
            _ => {
                // Primaries change only with the epoch.
                let awaits = self.lease.awaits_fence();
                self.reporting.awaited = Some((key.0, key.1, awaits));
                awaits
            }
        }
    }
}
