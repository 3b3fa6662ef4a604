//! `Departure`: whether a node is going away, and what the cluster may still ask of it.
//!
//! Commands store the reasons in the node's record, its intent, its stop and the report of its
//! application. `ClusterState::departure` collects them, and `Reason::allows` has the table of
//! their effects. `member/departure.rs` has the steps of a graceful shutdown.

#[cfg(test)]
mod tests;

use crate::health::ApplicationReport;
use crate::intent::{DeclaredIntent, Intent};
use crate::node::{Drain, Node, NodeStatus};
use crate::time::UnixMillis;

/// The reasons for which a node is going away; none if it stays. It is derived, and never stored.
///
/// A node keeps a role only if every one of its reasons allows that role. Liveness, health and
/// weight are separate conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Departure {
    drain: Drain,
    is_evicted: bool,
    intent: Option<DeclaredIntent>,
    /// `Some` after the process has announced its stop, and `Some(true)` after its goodbye.
    stop: Option<bool>,
    is_ephemeral: bool,
    stop_request: Option<UnixMillis>,
}

/// One reason for a [`Departure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    /// The node does not return after its process has ended.
    Ephemeral,
    /// The platform has asked the process to stop. The request may have expired.
    StopRequested,
    /// An operator has declared a handover.
    Handover,
    /// An operator or `prestop` has declared a restart.
    Restart,
    /// The process has announced its stop.
    Stopping,
    /// The process has announced that it exits (its goodbye).
    Stopped,
    /// The data moves away, and the node stays a member.
    Draining,
    /// The data moves away, and then the membership ends.
    Leaving,
    /// The node is down, and its replicas are rebuilt elsewhere.
    Evicted,
}

/// A column of the table in `Reason::allows`. Each column is described by the method of
/// [`Departure`] that reads it.
#[derive(Clone, Copy)]
enum Role {
    Primary,
    Leader,
    Data,
    Voter,
    Awaited,
    Running,
}

impl Reason {
    const ALL: [Self; 9] = [
        Self::Ephemeral,
        Self::StopRequested,
        Self::Handover,
        Self::Restart,
        Self::Stopping,
        Self::Stopped,
        Self::Draining,
        Self::Leaving,
        Self::Evicted,
    ];

    const fn as_str(self) -> &'static str {
        match self {
            Self::Ephemeral => "ephemeral",
            Self::StopRequested => "stop_requested",
            Self::Handover => "handover",
            Self::Restart => "restart",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Draining => "draining",
            Self::Leaving => "leaving",
            Self::Evicted => "evicted",
        }
    }

    /// Returns whether this reason lets the node keep `role`. `apply` reads the columns `Primary`,
    /// `Data` and `Running` of this table, so a change to them needs a feature level.
    #[rustfmt::skip]
    const fn allows(self, role: Role) -> bool {
        let row = match self {
            //                      Primary Leader Data   Voter  Awaited Running
            Self::Ephemeral     => [true,   true,  true,  true,  false,  true],
            Self::StopRequested => [true,   true,  true,  true,  true,   true],
            Self::Handover      => [false,  false, true,  true,  true,   true],
            Self::Restart       => [false,  false, true,  true,  true,   false],
            Self::Stopping      => [false,  false, true,  true,  true,   false],
            Self::Stopped       => [false,  false, true,  true,  true,   false],
            Self::Draining      => [true,   true,  false, false, true,   true],
            Self::Leaving       => [true,   false, false, false, false,  true],
            Self::Evicted       => [true,   true,  false, false, false,  true],
        };
        row[role as usize]
    }
}

impl Departure {
    pub(crate) fn new(
        node: &Node,
        intent: Option<DeclaredIntent>,
        stop: Option<bool>,
        report: Option<&ApplicationReport>,
    ) -> Self {
        Self {
            drain: node.drain,
            is_evicted: node.evicted,
            intent,
            stop,
            is_ephemeral: report.is_some_and(|report| report.is_ephemeral),
            stop_request: report.and_then(|report| report.stop_request),
        }
    }

    fn has(self, reason: Reason) -> bool {
        let intent = self.intent.map(|declared| declared.intent);
        match reason {
            Reason::Ephemeral => self.is_ephemeral,
            Reason::StopRequested => self.stop_request.is_some(),
            Reason::Handover => intent == Some(Intent::Handover),
            Reason::Restart => matches!(intent, Some(Intent::Restart { .. })),
            Reason::Stopping => self.stop == Some(false),
            Reason::Stopped => self.stop == Some(true),
            Reason::Draining => self.drain == Drain::Empty,
            Reason::Leaving => self.drain == Drain::Leave,
            Reason::Evicted => self.is_evicted,
        }
    }

    #[inline]
    fn allows(self, role: Role) -> bool {
        Reason::ALL
            .into_iter()
            .all(|reason| reason.allows(role) || !self.has(reason))
    }

    /// Returns whether the node may become a primary. Otherwise it hands its primaries over.
    pub(crate) fn may_be_primary(self) -> bool {
        self.allows(Role::Primary)
    }

    /// Returns whether the node may take the leadership over, and keep it.
    pub(crate) fn may_lead(self) -> bool {
        self.allows(Role::Leader)
    }

    /// Returns whether plans may place replicas on the node.
    pub(crate) fn takes_data(self) -> bool {
        self.allows(Role::Data)
    }

    /// Returns whether the node may be a voter or a standby. Otherwise it votes only to keep three
    /// voters.
    #[must_use]
    pub fn may_vote(self) -> bool {
        self.allows(Role::Voter)
    }

    /// Returns whether the cluster waits for the node while it is down.
    pub(crate) fn is_awaited(self) -> bool {
        self.allows(Role::Awaited)
    }

    /// Returns whether the process is meant to run. Otherwise it counts as stopped already, and its
    /// end is no outage.
    pub(crate) fn should_run(self) -> bool {
        self.allows(Role::Running)
    }

    /// Returns whether the node has a repair delay: it is awaited, or was until its eviction.
    pub(crate) fn has_repair_delay(self) -> bool {
        Self {
            is_evicted: false,
            ..self
        }
        .is_awaited()
    }

    /// Returns until when a declared restart postpones the repair.
    pub(crate) fn awaited_until(self) -> Option<UnixMillis> {
        self.intent?.until.filter(|_| !self.is_leaving())
    }

    /// Returns whether the node is draining or leaving.
    pub(crate) fn is_drained(self) -> bool {
        self.drain != Drain::No
    }

    /// Returns whether the membership ends when the node is empty.
    #[must_use]
    pub fn is_leaving(self) -> bool {
        self.has(Reason::Leaving)
    }

    /// Returns whether the platform ends the process after a grace period, even if its data has not
    /// moved by then.
    #[must_use]
    pub fn has_deadline(self) -> bool {
        self.is_leaving() && self.was_asked_to_stop()
    }

    pub(crate) const fn is_evicted(self) -> bool {
        self.is_evicted
    }

    /// Returns whether the cluster is removing the node while it is down: the node is both evicted
    /// and leaving.
    #[must_use]
    pub fn is_forgotten(self) -> bool {
        self.is_evicted && self.is_leaving()
    }

    /// Returns whether a process that has ended may be followed by another: the node is not
    /// ephemeral.
    pub(crate) const fn may_return(self) -> bool {
        !self.is_ephemeral
    }

    /// Returns whether the process has begun or completed a graceful shutdown.
    pub(crate) const fn is_graceful(self) -> bool {
        self.stop.is_some()
    }

    pub(crate) fn is_restart_declared(self) -> bool {
        self.has(Reason::Restart)
    }

    /// Returns whether the process is shutting down, or `prestop` has cleared it to shut down.
    pub(crate) fn is_imminent(self) -> bool {
        self.is_graceful() || (self.was_asked_to_stop() && self.is_restart_declared())
    }

    /// Returns whether the last process has made a request to stop, even if that has expired.
    pub(crate) fn was_asked_to_stop(self) -> bool {
        self.has(Reason::StopRequested)
    }

    /// Returns whether the process has a request to stop that is valid at `now`.
    #[must_use]
    pub fn wants_to_stop(self, now: UnixMillis) -> bool {
        self.stop_request.is_some_and(|until| now < until)
    }

    /// Returns whether the request to stop has expired at `now`, although the process should keep
    /// running.
    #[must_use]
    pub fn is_stop_abandoned(self, now: UnixMillis) -> bool {
        self.was_asked_to_stop() && !self.wants_to_stop(now) && self.should_run()
    }

    /// Returns the names of the reasons that an operator sees at `now`, for a node with `status`.
    pub(crate) fn names(
        self,
        status: NodeStatus,
        now: UnixMillis,
    ) -> impl Iterator<Item = &'static str> {
        let is_shown = move |reason: &Reason| match reason {
            // An ephemeral node is not going away while it runs, so this reason is shown only when
            // it is not live.
            Reason::Ephemeral => self.is_ephemeral && !status.is_live(),
            Reason::StopRequested => self.wants_to_stop(now),
            _ => self.has(*reason),
        };
        Reason::ALL.into_iter().filter(is_shown).map(Reason::as_str)
    }

    /// Asserts the invariants that hold between any two commands for a member with `status`.
    pub(crate) fn debug_assert_invariants(self, status: NodeStatus) {
        debug_assert!(
            status == NodeStatus::Down || !(self.is_evicted || self.has(Reason::Stopped)),
            "an evicted or stopped node is {status}: {self:?}"
        );
        debug_assert!(
            !status.takes_part() || (status == NodeStatus::Draining) == self.is_drained(),
            "the status {status} contradicts the drain: {self:?}"
        );
        debug_assert_eq!(
            self.is_restart_declared(),
            self.intent.is_some_and(|declared| declared.until.is_some()),
            "a restart expires, and a handover does not"
        );
    }
}

impl Node {
    /// Tells whether plans may place data on the node: it is active, or down and expected back.
    #[must_use]
    pub fn takes_data(&self) -> bool {
        // A topology has only the node's record, so a reason that is stored elsewhere must never
        // keep data off the node.
        Departure::new(self, None, None, None).takes_data() && self.would_take_data()
    }
}
