//! Proposes the leader's decisions, one after the other.
//!
//! [`crate::coordinator`] makes the decisions. They are valid only in the term in which they were
//! made: a new leadership begins with an empty queue. A placement may take long, so it is computed
//! asynchronously.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::parts::Purpose;
use super::{CorrelationId, Member, Note, Output, Time};
use crate::command::{Applied, Command};
use crate::control::ProposeError;
use crate::id::RaftId;
use crate::time::{Instant, UnixMillis};

/// The backoff before the next decision after a proposal was refused or has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a leader tries to transfer its leadership, in leases.
const TRANSFER_LEASES: u32 = 2;

impl Member {
    /// Proposes the next command of the last decision, or decides again. Returns when to decide
    /// next.
    pub(super) fn lead(&mut self, time: Time) -> Instant {
        if !self.leadership.is_leader || self.leading.proposes {
            return Instant::FAR_FUTURE;
        }
        let lead = self.coordinator.unnamed(&self.state, time.wall);
        if let Some(first) = lead.or_else(|| self.change_terms(time)) {
            if self.leading.rests_until <= time.now {
                self.leading.proposes = true;
                self.leading.is_content = true;
                let correlation_id = self.correlation_id(Purpose::Decision { down: Vec::new() });
                self.put_to_log(correlation_id, first);
            }
            return self.leading.rests_until.max(time.now);
        }
        for (correlation_id, command) in core::mem::take(&mut self.leading.held) {
            self.put_to_log(correlation_id, command);
        }
        if !self.is_settled {
            return Instant::FAR_FUTURE;
        }
        if self.leading.queue.is_empty() {
            let successors = core::mem::take(&mut self.leading.successors);
            if !successors.is_empty() {
                self.hand_over(successors);
            }
            let leading = &mut self.leading;
            let is_due = time.now >= leading.next || leading.is_news;
            if !is_due || time.now < leading.rests_until {
                return if leading.is_news {
                    leading.rests_until
                } else {
                    leading.next.max(leading.rests_until)
                };
            }
            self.decide(time);
        }
        if let Some(command) = self.leading.queue.pop_front() {
            self.leading.proposes = true;
            let down = match &command {
                Command::MarkDown { nodes, .. } => nodes.clone(),
                _ => Vec::new(),
            };
            self.propose(Purpose::Decision { down }, command);
        }
        self.leading.next
    }

    /// Proposes a command that this node has decided as the leader.
    pub(super) fn propose(&mut self, purpose: Purpose, command: Command) {
        let correlation_id = self.correlation_id(purpose);
        match self.coordinator.unnamed(&self.state, UnixMillis(0)) {
            Some(_) => self.leading.held.push((correlation_id, command)),
            None => self.put_to_log(correlation_id, command),
        }
    }

    fn put_to_log(&mut self, correlation_id: CorrelationId, command: Command) {
        self.outputs.push_back(Output::Propose {
            correlation_id,
            command,
            term: self.leadership.term,
        });
    }

    fn decide(&mut self, time: Time) {
        self.coordinator
            .set_grace(self.local_health.grace(time.now));
        let decision = self.coordinator.decide(&self.state, time.now, time.wall);
        let leading = &mut self.leading;
        leading.decided_on = Arc::clone(&self.state);
        leading.decided_at = time.now;
        leading.is_news = false;
        leading.is_content = true;
        leading.next = decision.next;
        leading.successors = decision.next_leaders;
        leading.queue = decision.commands.into();
        leading.down_although_seen = decision.down_although_seen;
        if leading.protected != decision.protected {
            leading.protected = decision.protected;
            self.is_news = true;
            let note = Note::Protected(decision.protected);
            self.outputs.push_back(Output::Note(note));
        }
        if leading.seen_by_others != decision.seen_by_others {
            leading.seen_by_others.clone_from(&decision.seen_by_others);
            let note = Note::SeenByOthers(decision.seen_by_others);
            self.outputs.push_back(Output::Note(note));
        }
        let before = core::mem::replace(&mut leading.returning, decision.returning);
        for (node, delay) in &leading.returning {
            if before.iter().all(|(known, _)| known != node) {
                let note = Note::Returning(*node, *delay);
                self.outputs.push_back(Output::Note(note));
            }
        }
        if let Some(request) = decision.plan.filter(|_| !leading.places) {
            leading.places = true;
            let correlation_id = self.correlation_id(Purpose::Place);
            let request = Box::new(request);
            self.outputs.push_back(Output::Place {
                correlation_id,
                request,
            });
        }
    }

    /// Hands the leadership over to one of `to`, unless a transfer is in progress.
    pub(super) fn hand_over(&mut self, mut to: Vec<RaftId>) {
        if self.has_external_log {
            // Transfer only to nodes whose heartbeats have arrived. Otherwise a sole survivor would
            // yield to a dead node in every term, before it could mark that node down.
            let is_heard = |node: &RaftId| self.coordinator.has_heard(*node);
            let is_any_heard =
                to.is_empty() && self.state.nodes().any(|node| is_heard(&node.raft_id));
            to.retain(is_heard);
            if to.is_empty() && !is_any_heard {
                return;
            }
        }
        if core::mem::replace(&mut self.leading.transfers, true) {
            return;
        }
        let own_roles = to.is_empty() || self.state.hands_over_leadership(self.settings.me);
        let note = Note::HandsOver {
            own_roles,
            to: to.clone(),
        };
        let correlation_id = self.correlation_id(Purpose::Transfer);
        let limit = self.settings.timing.wait() * TRANSFER_LEASES;
        let transfer = Output::Transfer {
            correlation_id,
            to,
            limit,
        };
        self.outputs.extend([Output::Note(note), transfer]);
    }

    /// Handles the result of a proposed decision.
    pub(super) fn decision_answered(
        &mut self,
        down: &[RaftId],
        result: &Result<Applied, ProposeError>,
        now: Instant,
    ) {
        let leading = &mut self.leading;
        leading.proposes = false;
        let is_done = matches!(result, Ok(applied) if applied.refused.is_empty());
        leading.is_content &= is_done;
        let mut seen = leading.down_although_seen.clone();
        seen.retain(|node| is_done && down.contains(node));
        if !seen.is_empty() {
            let note = Note::DownAlthoughSeen(seen);
            self.outputs.push_back(Output::Note(note));
        }
        if !leading.queue.is_empty() {
            return;
        }
        leading.is_news = true;
        if !leading.is_content {
            leading.rests_until = now + RETRY_PAUSE;
        }
    }
}
