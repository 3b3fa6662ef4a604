//! Failure detector of the leader: heartbeats with a timeout, cross-checked by indirect probes.
//!
//! A [`Detector`] only finds nodes that are unreachable or have recovered. [`crate::coordinator`]
//! turns its verdicts into commands and promotions. [`crate::lease`] limits what a node may still
//! do while it cannot reach the leader.
//!
//! A tracked node is *up* while its heartbeats arrive and *suspect* after the heartbeat timeout,
//! which is the lease plus the drift margin. It is *down* once that is committed to the Raft log,
//! and *up* again when its heartbeats resume. The detector collects suspects for one window and
//! reports them down together. Suspects that refuse connections need no window, unless other nodes
//! are late too.
//!
//! Members also probe each other ([`Mesh`]) and send the successful probes (*sightings*) to the
//! leader. A suspect that other members have seen is *vouched for*: it is not reported down, but
//! gets no lease, because its link to the leader is broken. A member that reaches it is a better
//! leader; [`Verdicts::hearers`] lists these members. If no possible leader reaches every node, the
//! detector reports the suspect down after
//! [`seen_by_others_limit`](DetectorConfig::seen_by_others_limit), so that its partitions get new
//! primaries.
//!
//! Invariants:
//! - a node whose heartbeat arrived within the lease is never reported down;
//! - a node that a live member has seen within the heartbeat timeout is not reported down before
//!   its heartbeats have been missing for the
//!   [`seen_by_others_limit`](DetectorConfig::seen_by_others_limit). A leader that is partitioned
//!   from one node therefore cannot remove it;
//! - sightings only delay verdicts. A dead node is not seen again, and its last sighting expires
//!   before the window ends if the window is longer than the heartbeat interval;
//! - a node is reported down only if an earlier poll already suspected it. Queued heartbeats
//!   are therefore handled first;
//! - after a late poll, no node is reported down for one window, up to four times in a row: the
//!   leader itself was paused or had no CPU time;
//! - a leader that is scheduled late adds a grace period to the heartbeat timeout, as in Lifeguard.
//!   The grace period is a multiple of the leader's recent scheduling delay. A node that refuses
//!   connections gets no grace period;
//! - a new leader reports no node down for one full lease;
//! - missed heartbeats count only while a quorum confirms this leader. A leader that was
//!   partitioned from all nodes starts again like a new leader once it is confirmed. Before its
//!   first confirmation, a leader reports no node down.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::config::ConfigError;
use crate::id::{Incarnation, RaftId};
use crate::planted;
use crate::time::Instant;

mod config;
mod local_health;
mod mesh;
mod refusal;
mod sighting;
#[cfg(test)]
mod tests;

pub use config::DetectorConfig;
pub use local_health::LocalHealth;
pub use mesh::{Mesh, PROBES_PER_NODE};
use sighting::{Sighting, Stranded, Vouched};

/// How many late polls in a row delay verdicts. A leader that is always late must still report dead
/// nodes: a wrong verdict costs a failover, a missing one leaves partitions without a primary.
const EXCUSES_MAX: u32 = 4;

/// Missed heartbeats do not count while the last confirmation of the leadership is older than the
/// lease divided by this number. An election takes less time, so another leader may exist by then.
const CONFIRMED_PART: u32 = 2;

/// How often per lease an unconfirmed leader checks again whether it is confirmed.
const LOOKS_PER_LEASE: u32 = 4;

/// The time between the poll that suspects a refusing node and the one that may report it.
const RECHECK: Duration = Duration::from_millis(1);

/// The largest number of strikes (recent failures) that is remembered for a node. The return delay
/// reaches its maximum with fewer strikes.
const STRIKES_MAX: u32 = 16;

/// The detector's verdict on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_enums, reason = "a documented, closed cycle")]
pub enum Liveness {
    /// Its heartbeats arrive.
    Up,
    /// No heartbeat for longer than the lease and the drift margin, but not marked down yet.
    Suspect,
    /// Marked down in the replicated state.
    Down,
}

/// The result of handling a heartbeat or a sighting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
#[non_exhaustive]
pub enum Heard {
    /// Accepted.
    Counted,
    /// Ignored: it came from an earlier process of the node, or its start count is impossible
    /// ([`Incarnation::AHEAD_MAX`]).
    Stale,
    /// Ignored: the node is not tracked, because it was removed or is not known yet.
    Unknown,
}

/// The result of a poll. Lists are sorted by node id, except `hearers`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct Verdicts {
    /// Nodes to mark down with one command. Repeated after a lease until they are marked
    /// down (see [`Detector::track`]), because a proposal may get lost.
    pub down: Vec<RaftId>,
    /// Nodes to mark up: they are marked down, and their heartbeats have resumed. Repeated like
    /// `down`.
    pub up: Vec<RaftId>,
    /// Nodes without a heartbeat for longer than the lease and the drift margin, including those in
    /// `down`.
    pub suspect: Vec<RaftId>,
    /// Suspects that are not in `down` although their window has passed, because other members see
    /// them.
    pub seen_by_others: Vec<RaftId>,
    /// Members that reach nodes in `seen_by_others`, sorted so that the member that reaches the
    /// most nodes comes first. Each would be a better leader.
    pub hearers: Vec<RaftId>,
    /// Nodes in `down` that other members still see: [`DetectorConfig::seen_by_others_limit`] has
    /// expired.
    pub down_although_seen: Vec<RaftId>,
    /// Nodes that are marked down and stay silent, although other members keep seeing them.
    pub(crate) stranded: Vec<Stranded>,
    /// Flapping nodes whose heartbeats have resumed. They stay down until heartbeats have arrived
    /// for this long without a gap.
    pub returning: Vec<(RaftId, Duration)>,
    /// When to poll again at the latest. Always later than this poll.
    pub next: Instant,
}

#[derive(Clone, Debug)]
struct Tracked {
    down_in_log: bool,
    incarnation: Incarnation,
    last_heard: Instant,
    /// While the node is down: the time since which its heartbeats have arrived without a gap
    /// longer than a lease.
    heard_since: Option<Instant>,
    suspect_since: Option<Instant>,
    /// Whether the node has refused a connection since its last heartbeat.
    refuses: bool,
    /// When a verdict was last issued that the log has not confirmed.
    issued_at: Option<Instant>,
    strikes: u32,
    struck_at: Instant,
    /// The last sighting by each node that has recently seen this one.
    sightings: Vec<Sighting>,
    /// The time since which `sightings` has continuously held a recent sighting.
    sighted_since: Instant,
}

impl Tracked {
    fn new(down_in_log: bool, now: Instant) -> Self {
        Self {
            down_in_log,
            incarnation: Incarnation::default(),
            last_heard: now,
            heard_since: None,
            suspect_since: None,
            refuses: false,
            issued_at: None,
            strikes: 0,
            struck_at: now,
            sightings: Vec::new(),
            sighted_since: now,
        }
    }

    fn is_silent(&self, config: &DetectorConfig, now: Instant) -> bool {
        now.saturating_since(self.last_heard) >= config.patience()
    }

    /// Returns the number of unexpired strikes at `now`. One strike expires for each period of
    /// `memory` that passes without a new strike.
    fn strikes(&self, memory: Duration, now: Instant) -> u32 {
        let faded = now.saturating_since(self.struck_at).as_nanos() / memory.as_nanos().max(1);
        self.strikes
            .saturating_sub(u32::try_from(faded).unwrap_or(u32::MAX))
    }

    /// Returns how long heartbeats must arrive before the node is up again: zero after a first
    /// failure, one window after a second one, and twice as long after each further one.
    fn return_delay(&self, config: &DetectorConfig, now: Instant) -> Duration {
        match self.strikes(config.strike_memory, now) {
            0 | 1 => Duration::ZERO,
            strikes => config
                .window
                .saturating_mul(1 << (strikes - 2))
                .min(config.return_delay_max),
        }
    }
}

/// The failure detector of one process. Does nothing unless this process is the leader.
///
/// Call [`poll`](Self::poll) after handling the messages that have arrived, and no later than the
/// `next` of the last result.
///
/// ```
/// use std::time::Duration;
/// use clusterkit_core::detector::{Detector, DetectorConfig};
/// use clusterkit_core::id::RaftId;
/// use clusterkit_core::time::Instant;
///
/// let mut detector = Detector::new(DetectorConfig::default())?;
/// let (me, other) = (RaftId(1), RaftId(7));
/// detector.lead(me, Instant::ZERO);
/// detector.track(me, false, Instant::ZERO);
/// detector.track(other, false, Instant::ZERO);
/// detector.confirm(Instant::ZERO, Instant::ZERO);          // A quorum follows this leader.
/// let mut now = detector.poll(Instant::ZERO).next;         // lease and margin: 1.05 s
/// let verdicts = detector.poll(now);
/// assert_eq!((verdicts.suspect, verdicts.down), (vec![other], vec![]));
/// now = verdicts.next;                                     // one window later
/// assert_eq!(detector.poll(now).down, vec![other]);
/// # Ok::<(), clusterkit_core::config::ConfigError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Detector {
    config: DetectorConfig,
    nodes: BTreeMap<RaftId, Tracked>,
    /// The node of this process, while it leads.
    leading: Option<RaftId>,
    /// The end of the open window. Invariant: open only while a node is suspect.
    cut_at: Option<Instant>,
    /// Until when no node is reported down, because this process was late.
    excused_until: Instant,
    excuses: u32,
    /// How many times verdicts were delayed because most nodes reported lagging event loops. It is
    /// reset when no node is suspect.
    doubts: u32,
    /// What [`LocalHealth`] adds to the heartbeat timeout.
    grace: Duration,
    /// The `next` of the last poll.
    asked: Option<Instant>,
    /// Whether the last confirmation of this leadership was too old when it was checked.
    unconfirmed: bool,
    /// When this leadership began, until a quorum confirms it for the first time.
    awaits_first_since: Option<Instant>,
}

impl Detector {
    /// Returns a detector that tracks no nodes.
    ///
    /// # Errors
    /// [`ConfigError`] from [`DetectorConfig::validate`].
    pub fn new(config: DetectorConfig) -> Result<Self, ConfigError> {
        config.validate()?;
        Ok(Self {
            config,
            nodes: BTreeMap::new(),
            leading: None,
            cut_at: None,
            excused_until: Instant::ZERO,
            excuses: 0,
            doubts: 0,
            grace: Duration::ZERO,
            asked: None,
            unconfirmed: false,
            awaits_first_since: None,
        })
    }

    /// Returns the configuration.
    #[must_use]
    pub const fn config(&self) -> &DetectorConfig {
        &self.config
    }

    /// Starts detection: this process, node `me`, became leader.
    ///
    /// All heartbeat timers restart at `now`: the previous leader may have granted leases until
    /// this moment, and no node has sent a heartbeat to this leader yet.
    pub fn lead(&mut self, me: RaftId, now: Instant) {
        self.leading = Some(me);
        self.cut_at = None;
        self.excuses = 0;
        self.excused_until = now;
        self.asked = None;
        self.unconfirmed = false;
        self.awaits_first_since = Some(now);
        for node in self.nodes.values_mut() {
            node.last_heard = node.last_heard.max(now);
            node.heard_since = None;
            node.suspect_since = None;
            node.refuses = false;
            node.issued_at = None;
        }
    }

    /// Records that a quorum confirmed this leader in a round begun at `begun_at`: the latest
    /// round known at `now`. Call it before each poll.
    ///
    /// While the last round is too old, no node is reported down. After that, the first recent
    /// round restarts all heartbeat timers at `now`. The time between two calls is ignored:
    /// otherwise a leader that rarely calls this method would restart its timers forever.
    pub fn confirm(&mut self, begun_at: Instant, now: Instant) {
        let Some(me) = self.leading else { return };
        let is_long = |since: Instant| {
            planted!(CountUnconfirmedSilence => return false);
            now.saturating_since(since) > self.config.lease / CONFIRMED_PART
        };
        if is_long(begun_at) {
            self.unconfirmed = true;
            return;
        }
        // Also restart the timers if the first confirmation took too long.
        if self.unconfirmed || self.awaits_first_since.is_some_and(is_long) {
            self.lead(me, now);
        }
        self.awaits_first_since = None;
    }

    /// Returns whether a quorum has confirmed this leader, and the last confirmation was recent
    /// when it was checked.
    fn is_confirmed(&self) -> bool {
        planted!(CountUnconfirmedSilence => return !self.unconfirmed);
        !self.unconfirmed && self.awaits_first_since.is_none()
    }

    /// Stops detection: this process lost leadership.
    pub fn follow(&mut self) {
        self.leading = None;
        self.cut_at = None;
        self.asked = None;
    }

    /// Returns the node of this process, while it is the leader.
    #[must_use]
    pub const fn leading(&self) -> Option<RaftId> {
        self.leading
    }

    /// Returns whether this process is the leader.
    #[must_use]
    pub(crate) const fn is_leading(&self) -> bool {
        self.leading.is_some()
    }

    /// Tracks `node`, and records whether it is marked down in the replicated state.
    ///
    /// Idempotent: call it for every node whenever the state changes, including this process's own.
    /// A node that is new or was just marked up gets a full lease from `now`.
    pub fn track(&mut self, node: RaftId, down_in_log: bool, now: Instant) {
        let Some(tracked) = self.nodes.get_mut(&node) else {
            self.nodes.insert(node, Tracked::new(down_in_log, now));
            return;
        };
        if tracked.down_in_log == down_in_log {
            return;
        }
        tracked.down_in_log = down_in_log;
        tracked.suspect_since = None;
        tracked.issued_at = None;
        tracked.heard_since = None;
        tracked.sighted_since = now;
        if down_in_log {
            tracked.strikes =
                (tracked.strikes(self.config.strike_memory, now) + 1).min(STRIKES_MAX);
            tracked.struck_at = now;
        } else {
            tracked.last_heard = tracked.last_heard.max(now);
        }
    }

    /// Removes the last strike of `node`: the node shut down gracefully.
    pub(crate) fn remove_strike(&mut self, node: RaftId) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.strikes = node.strikes.saturating_sub(1);
        }
    }

    /// Stops tracking a node that was removed.
    pub fn forget(&mut self, node: RaftId) {
        self.nodes.remove(&node);
    }

    /// Stops tracking every node for which `keep` returns `false`.
    pub fn retain(&mut self, mut keep: impl FnMut(RaftId) -> bool) {
        self.nodes.retain(|node, _| keep(*node));
    }

    /// Records a heartbeat of the process `incarnation` of `node`, handled at `now`.
    pub fn handle_heartbeat(
        &mut self,
        node: RaftId,
        incarnation: Incarnation,
        now: Instant,
    ) -> Heard {
        let lease = self.config.lease;
        let Some(tracked) = self.nodes.get_mut(&node) else {
            return Heard::Unknown;
        };
        if !incarnation.may_follow(tracked.incarnation) {
            return Heard::Stale;
        }
        tracked.incarnation = incarnation;
        if tracked.down_in_log {
            let steady = now.saturating_since(tracked.last_heard) <= lease;
            match tracked.heard_since {
                Some(_) if steady => {}
                _ => tracked.heard_since = Some(now),
            }
        } else {
            // The heartbeat arrived before the node was marked down in the Raft log, so withdraw
            // the verdict.
            tracked.issued_at = None;
        }
        tracked.last_heard = tracked.last_heard.max(now);
        tracked.suspect_since = None;
        tracked.refuses = false;
        Heard::Counted
    }

    /// Returns the liveness of `node` at `now`, `None` when it is not tracked.
    #[must_use]
    pub fn liveness(&self, node: RaftId, now: Instant) -> Option<Liveness> {
        let tracked = self.nodes.get(&node)?;
        Some(if tracked.down_in_log {
            Liveness::Down
        } else if self.leading != Some(node) && tracked.is_silent(&self.config, now) {
            Liveness::Suspect
        } else {
            Liveness::Up
        })
    }

    /// Returns how often `node` failed recently. One strike expires with every `strike_memory`.
    ///
    /// More than one means that the node flaps: prefer other nodes as primaries.
    #[must_use]
    pub fn strikes(&self, node: RaftId, now: Instant) -> u32 {
        self.nodes
            .get(&node)
            .map_or(0, |tracked| tracked.strikes(self.config.strike_memory, now))
    }

    /// Returns when the last heartbeat of `node` arrived, or when its heartbeat timer was
    /// restarted.
    #[must_use]
    pub fn last_heard(&self, node: RaftId) -> Option<Instant> {
        self.nodes.get(&node).map(|tracked| tracked.last_heard)
    }

    /// Withdraws the verdict on `node`, which the caller did not act on. The detector repeats the
    /// verdict if the node stays unreachable.
    pub fn withdraw(&mut self, node: RaftId) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.issued_at = None;
        }
    }

    /// Returns the verdicts on all nodes at `now`.
    pub fn poll(&mut self, now: Instant) -> Verdicts {
        let mut verdicts = Verdicts {
            down: Vec::new(),
            up: Vec::new(),
            suspect: Vec::new(),
            seen_by_others: Vec::new(),
            hearers: Vec::new(),
            down_although_seen: Vec::new(),
            stranded: Vec::new(),
            returning: Vec::new(),
            next: Instant::FAR_FUTURE,
        };
        if self.leading.is_none() {
            return verdicts;
        }
        self.excuse_lateness(now);
        let seen_by_others = self.seen_by_others(now);
        let due = self.suspect(&seen_by_others, now, &mut verdicts);
        if self.needs_no_window(&due, now) {
            self.cut_at = Some(now);
        }
        self.cut(due, now, &mut verdicts);
        let seen = |node: &&RaftId| seen_by_others.iter().any(|(id, _)| id == *node);
        verdicts.down_although_seen = verdicts.down.iter().filter(seen).copied().collect();
        if now >= self.excused_until {
            verdicts.hearers = self.hearers(&verdicts.seen_by_others, now);
            verdicts.stranded = self.stranded(now);
        }
        self.mark_up(now, &mut verdicts);
        verdicts.next = self.next_deadline(&seen_by_others, now);
        self.asked = Some(verdicts.next);
        verdicts
    }

    /// Delays verdicts for one window. Call it when most nodes report lagging event loops. Works at
    /// most four times while any node is suspect, so that a dead node is still reported down.
    pub fn excuse(&mut self, now: Instant) {
        if self.doubts < EXCUSES_MAX && now >= self.excused_until {
            self.doubts += 1;
            self.excused_until = now + self.config.window;
        }
    }

    /// Sets the [grace](LocalHealth::grace) for the next polls.
    pub(crate) const fn set_grace(&mut self, grace: Duration) {
        self.grace = grace;
    }

    fn excuse_lateness(&mut self, now: Instant) {
        let late = self
            .asked
            .is_some_and(|asked| now.saturating_since(asked) > self.config.window / 2);
        if !late {
            self.excuses = 0;
        } else if self.excuses < EXCUSES_MAX {
            self.excuses += 1;
            self.excused_until = now + self.config.window;
        }
    }

    /// Updates the suspects and returns the nodes to report down when the window ends: suspects of
    /// an earlier poll that no member has seen and that have no recent verdict.
    fn suspect(
        &mut self,
        seen_by_others: &[(RaftId, Vouched)],
        now: Instant,
        verdicts: &mut Verdicts,
    ) -> Vec<RaftId> {
        let config = self.config;
        let mut due = Vec::new();
        let mut waiting = false;
        for (id, node) in &mut self.nodes {
            let silent = self.leading != Some(*id) && node.is_silent(&self.config, now);
            if node.down_in_log || !silent {
                node.suspect_since = None;
                continue;
            }
            verdicts.suspect.push(*id);
            let is_vouched = seen_by_others.iter().any(|(seen, _)| seen == id)
                && now.saturating_since(node.last_heard) < config.seen_by_others_limit;
            let is_excused = !node.refuses && !node.is_silent(&config, now - self.grace);
            let reissue = |issued| now.saturating_since(issued) >= config.lease;
            match node.suspect_since {
                None => {
                    node.suspect_since = Some(now);
                    waiting = true;
                }
                Some(_) if is_excused => waiting = true,
                // Keep the node's window open: a sighting from before its death expires before the
                // window ends. After the window, a node that is still seen does not delay the
                // verdicts on other nodes, and gets a new window when the sightings end.
                Some(since) if is_vouched && now < since + config.window => waiting = true,
                Some(_) if is_vouched => verdicts.seen_by_others.push(*id),
                Some(_) if node.issued_at.is_none_or(reissue) => due.push(*id),
                Some(_) => {}
            }
        }
        if verdicts.suspect.is_empty() {
            self.doubts = 0;
        }
        if due.is_empty() && !waiting {
            self.cut_at = None;
        } else if self.cut_at.is_none() {
            self.cut_at = Some(now + self.config.window);
        }
        due
    }

    fn cut(&mut self, due: Vec<RaftId>, now: Instant, verdicts: &mut Verdicts) {
        let Some(cut_at) = self.cut_at else { return };
        if !self.is_confirmed() || now < cut_at.max(self.excused_until) {
            return;
        }
        if due.is_empty() {
            // All suspects are new in this poll: they get a window of their own.
            self.cut_at = Some(now + self.config.window);
            return;
        }
        for id in &due {
            if let Some(node) = self.nodes.get_mut(id) {
                node.issued_at = Some(now);
            }
        }
        let left_over = verdicts.suspect.len() > due.len() + verdicts.seen_by_others.len();
        self.cut_at = left_over.then_some(now + self.config.window);
        verdicts.down = due;
    }

    fn mark_up(&mut self, now: Instant, verdicts: &mut Verdicts) {
        let leading = self.leading;
        let config = self.config;
        for (id, node) in &mut self.nodes {
            if !node.down_in_log {
                continue;
            }
            if leading == Some(*id) && node.heard_since.is_none() {
                // The leader runs this code, so it is alive.
                node.heard_since = Some(now);
                node.last_heard = now;
            }
            let Some(since) = node.heard_since else {
                continue;
            };
            if leading != Some(*id) && now.saturating_since(node.last_heard) > config.lease {
                node.heard_since = None;
                continue;
            }
            let delay = node.return_delay(&config, now);
            let proven = now.saturating_since(since) >= delay;
            if !proven {
                verdicts.returning.push((*id, delay));
            }
            let reissue = |issued| now.saturating_since(issued) >= config.lease;
            if proven && node.issued_at.is_none_or(reissue) {
                node.issued_at = Some(now);
                verdicts.up.push(*id);
            }
        }
    }

    fn next_deadline(&self, seen_by_others: &[(RaftId, Vouched)], now: Instant) -> Instant {
        let config = &self.config;
        let mut next = Instant::FAR_FUTURE;
        let mut consider = |at: Instant| {
            if at > now {
                next = next.min(at);
            }
        };
        for (id, node) in &self.nodes {
            if let Some(issued) = node.issued_at {
                consider(issued + config.lease);
            }
            if node.down_in_log {
                if let Some(since) = node.heard_since {
                    consider(since + node.return_delay(config, now));
                    consider(node.last_heard + config.lease);
                }
            } else if self.leading != Some(*id) {
                consider(node.last_heard + config.patience());
                if let Some(since) = node.suspect_since.filter(|_| node.refuses) {
                    consider(since + RECHECK);
                }
                if let Some((_, seen_by_others)) =
                    seen_by_others.iter().find(|(seen, _)| seen == id)
                {
                    consider(seen_by_others.until);
                    consider(node.last_heard + config.seen_by_others_limit);
                }
            }
        }
        if let Some(cut_at) = self.cut_at {
            consider(cut_at.max(self.excused_until));
        }
        if !self.is_confirmed() {
            consider(now + config.lease / LOOKS_PER_LEASE);
        }
        next
    }
}
