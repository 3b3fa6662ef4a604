//! Decides when a member claims the leadership, and when a leader gives it up. Sans-IO: time is an
//! argument.
//!
//! A member whose lease is not renewed writes a suspicion to etcd. A leader that reaches etcd
//! refutes the suspicion, as in SWIM: its next confirmation deletes all suspicions. A member whose
//! suspicion is not deleted claims the leadership. So a member that is only cut off from the leader
//! cannot depose it. Safety rests on comparisons in etcd, never on these timers. `leadership.rs` is
//! the driver.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::id::{Incarnation, RaftId};
use clusterkit_core::time::Instant;

/// A member that is not a standby waits for this many election timeouts, plus a random jitter of up
/// to a third of that time.
const OBSERVER_TIMEOUTS: u32 = 10;

/// The longest that a live leader needs to delete a suspicion after etcd has recovered, in election
/// timeouts.
const RECOVERY_TIMEOUTS: u32 = 3;

/// The longest backoff between two suspicions.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The election timer of a member that is not the leader.
#[derive(Debug)]
pub(super) struct Election {
    timeout: Duration,
    /// The time after which a member that is not a standby suspects the leader.
    observer_timeout: Duration,
    /// The start of the timer: the last renewal, change of leader, or failed attempt.
    since: Instant,
    responded_at: Instant,
    /// A backoff that is added to the timeout, until the lease is renewed or the leader changes.
    backoff: Duration,
    /// Whether this member gave up the leadership because of complaints, and has had no response
    /// from a leader since. While this is set, it reports no leader as silent, so that members that
    /// cannot reach each other do not pass the leadership round forever.
    has_yielded: bool,
    phase: Phase,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Following,
    /// The suspicion is being written, perhaps in several attempts.
    Suspecting {
        since: Instant,
    },
    Suspected {
        revision: i64,
        at: Instant,
        took: Duration,
    },
}

/// What the `leader` record means for a member that it does not name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incumbent {
    /// A process that may be alive.
    Other,
    /// An earlier process of this member. That process may still be alive, if the current process
    /// runs on a copy of its data directory.
    Predecessor,
    /// No member, or a process that has ended or was removed.
    Vacant,
}

/// What a member does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Do nothing before this time.
    Wait(Instant),
    /// Write the suspicion. `is_silent` means that the leader has not responded at all.
    Suspect { is_silent: bool },
    /// Claim the leadership, if the suspicion that was written at this revision still exists.
    Claim { suspicion: Option<i64> },
}

impl Election {
    /// Starts the timer. `random` is in `0.0..1.0`.
    pub(super) fn new(timeout: Duration, random: f64, now: Instant) -> Self {
        let observer_timeout = (timeout * OBSERVER_TIMEOUTS).mul_f64(1.0 + random / 3.0);
        Self {
            timeout,
            observer_timeout,
            since: now,
            responded_at: now,
            backoff: Duration::ZERO,
            has_yielded: false,
            phase: Phase::Following,
        }
    }

    /// Returns the next step.
    pub(super) fn poll(&mut self, incumbent: Incumbent, is_standby: bool, now: Instant) -> Step {
        if let Phase::Suspected { revision, at, took } = self.phase
            && incumbent != Incumbent::Vacant
        {
            // A slow write shows that etcd delays the leader too. An observer writes too rarely to
            // notice that, so it always allows the longest grace period.
            let longest = self.timeout * RECOVERY_TIMEOUTS;
            let grace = if is_standby {
                longest.min(self.timeout / 2 + took * 2)
            } else {
                longest
            };
            let suspicion = Some(revision);
            return if now < at + grace {
                Step::Wait(at + grace)
            } else {
                Step::Claim { suspicion }
            };
        }
        let timeout = match (incumbent, is_standby) {
            (Incumbent::Predecessor, _) | (Incumbent::Vacant, true) => Duration::ZERO,
            (Incumbent::Vacant, false) | (Incumbent::Other, true) => self.timeout,
            (Incumbent::Other, false) => self.observer_timeout,
        };
        let due = self.since + timeout + self.backoff;
        if now < due {
            return Step::Wait(due);
        }
        if incumbent == Incumbent::Vacant {
            return Step::Claim { suspicion: None };
        }
        if matches!(self.phase, Phase::Following) {
            self.phase = Phase::Suspecting { since: now };
        }
        let is_silent = !self.has_yielded && now >= self.responded_at + self.timeout;
        Step::Suspect { is_silent }
    }

    /// Records a response of the leader.
    pub(super) fn responded(&mut self, renewed: bool, now: Instant) {
        self.responded_at = now;
        self.has_yielded = false;
        if renewed {
            self.restart(now);
        }
    }

    /// Restarts the timer, for a new leader.
    pub(super) fn restart(&mut self, now: Instant) {
        self.since = now;
        self.responded_at = now;
        self.phase = Phase::Following;
        self.backoff = Duration::ZERO;
    }

    /// Records that this member gives up the leadership, because most standbys report it as silent.
    pub(super) fn yielded(&mut self) {
        self.has_yielded = true;
    }

    /// Records that etcd has stored the suspicion.
    pub(super) fn suspected(&mut self, revision: i64, now: Instant) {
        if let Phase::Suspecting { since } = self.phase {
            let at = now;
            let took = now.saturating_since(since);
            self.phase = Phase::Suspected { revision, at, took };
            self.back_off();
        }
    }

    /// Records that a claim has failed.
    pub(super) fn lost(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Suspected { .. }) {
            self.back_off();
        }
        self.since = now;
        self.phase = Phase::Following;
    }

    /// Records that this process did not run for `pause`. It could not receive a response during
    /// that time, so the time does not count towards the election timeout.
    pub(super) fn paused(&mut self, pause: Duration, now: Instant) {
        self.since = now.min(self.since + pause);
        self.responded_at = now.min(self.responded_at + pause);
        if let Phase::Suspected { at, .. } = &mut self.phase {
            *at = now.min(*at + pause);
        }
    }

    fn back_off(&mut self) {
        self.backoff = (self.backoff * 2).max(self.timeout).min(BACKOFF_MAX);
    }
}

/// The members that have reported the leader as silent.
///
/// A leader that reaches only etcd would mark all other nodes down. Suspicions from members that
/// still get responses are not counted: a slow etcd causes those suspicions, and would delay any
/// other leader as well.
#[derive(Debug)]
pub(super) struct Complaints {
    validity: Duration,
    /// The incarnation of each complaining member, and when its complaint expires.
    silent: BTreeMap<RaftId, (Incarnation, Instant)>,
}

impl Complaints {
    /// Creates an empty set of complaints. Each complaint stays valid long enough for a standby
    /// with the election timeout `timeout` to repeat it.
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            validity: BACKOFF_MAX + timeout * (1 + RECOVERY_TIMEOUTS),
            silent: BTreeMap::new(),
        }
    }

    /// Records that a process has reported the leader as silent.
    pub(super) fn record(&mut self, member: RaftId, process: Incarnation, now: Instant) {
        self.silent.insert(member, (process, now + self.validity));
    }

    /// Returns the process that should lead instead, if more than half of the `standbys` complain.
    /// `standbys` includes the leader. Standbys that are down are counted only if they complain.
    pub(super) fn successor(
        &mut self,
        standbys: &[RaftId],
        is_live: impl Fn(RaftId) -> bool,
        now: Instant,
    ) -> Option<(RaftId, Incarnation)> {
        self.silent
            .retain(|member, (_, until)| now < *until && standbys.contains(member));
        let counts = |member: &&RaftId| is_live(**member) || self.silent.contains_key(member);
        let is_majority = self.silent.len() * 2 > standbys.iter().filter(counts).count();
        let best = self
            .silent
            .iter()
            .min_by_key(|(member, _)| !is_live(**member));
        best.filter(|_| is_majority)
            .map(|(member, (process, _))| (*member, *process))
    }
}
