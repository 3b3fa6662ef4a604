//! Sightings: indirect probes, in which another member reached a node whose heartbeats the leader
//! misses.
//!
//! The link between the leader and a node may be broken while other members reach the node. Missed
//! heartbeats are therefore not enough to report a node down that a prober has seen recently. The
//! age of a sighting counts from when the probe was *sent*. Only sightings by nodes that are up are
//! accepted: a part of the cluster that the leader cannot reach at all cannot vouch for itself. A
//! missing report is not a sighting.
//!
//! The leader itself probes nodes that are joining, because they send no heartbeats yet, and nodes
//! whose heartbeats it misses. These sightings delay the verdict on the node, but they make no
//! other member a better leader.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Detector, Heard};
use crate::collections::SharedSort as _;
use crate::id::{Incarnation, RaftId};
use crate::planted;
use crate::time::Instant;

/// One node was seen by another node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sighting {
    by: RaftId,
    /// The process that answered.
    incarnation: Incarnation,
    /// When the probe was sent, by the clock of this process. The value is too late by the time
    /// that the report spent in transit.
    at: Instant,
}

/// A silent node that other members have seen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vouched {
    /// When the newest sighting expires.
    pub(super) until: Instant,
}

/// A node that is running, but cannot be marked up because it has no link to this leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stranded {
    pub(crate) node: RaftId,
    pub(crate) process: Incarnation,
    /// The members that reach it.
    pub(crate) hearers: Vec<RaftId>,
}

impl Detector {
    /// Records a sighting: node `by` probed node `of` at `age` before `now`, and the process
    /// `incarnation` responded. Call it after each accepted heartbeat of `by`.
    pub(crate) fn handle_sighting(
        &mut self,
        by: RaftId,
        of: RaftId,
        incarnation: Incarnation,
        age: Duration,
        now: Instant,
    ) -> Heard {
        if by == of || !self.nodes.contains_key(&by) {
            return Heard::Unknown;
        }
        let patience = self.config.patience();
        let Some(node) = self.nodes.get_mut(&of) else {
            return Heard::Unknown;
        };
        if !incarnation.may_follow(node.incarnation) {
            return Heard::Stale;
        }
        // Drop expired sightings, so that the list holds only current probers.
        node.sightings
            .retain(|seen| now.saturating_since(seen.at) < patience);
        if node.sightings.is_empty() {
            node.sighted_since = now;
        }
        let new = Sighting {
            by,
            incarnation,
            at: now - age,
        };
        match node.sightings.iter_mut().find(|seen| seen.by == by) {
            Some(seen) if seen.at <= new.at => *seen = new,
            Some(_) => {}
            None => node.sightings.push(new),
        }
        Heard::Counted
    }

    /// Returns the sightings of the node `of` that are valid at `now`.
    fn counting(&self, of: RaftId, now: Instant) -> impl Iterator<Item = Sighting> + '_ {
        let patience = self.config.patience();
        let node = self.nodes.get(&of);
        let since = node.map(|node| node.incarnation).unwrap_or_default();
        let seen = node.into_iter().flat_map(|node| node.sightings.iter());
        seen.copied().filter(move |seen| {
            seen.incarnation >= since
                && now.saturating_since(seen.at) < patience
                && self.is_up(seen.by, now)
        })
    }

    fn is_up(&self, node: RaftId, now: Instant) -> bool {
        let leads = self.leading == Some(node);
        let node = self.nodes.get(&node);
        leads || node.is_some_and(|node| !node.down_in_log && !node.is_silent(&self.config, now))
    }

    /// Returns every silent node that other members have seen, sorted by node id.
    pub(super) fn seen_by_others(&self, now: Instant) -> Vec<(RaftId, Vouched)> {
        let patience = self.config.patience();
        let silent = self.nodes.iter().filter(|&(id, node)| {
            self.leading != Some(*id) && !node.down_in_log && node.is_silent(&self.config, now)
        });
        let seen_by_others = silent.filter_map(|(&id, _)| {
            let newest = self.counting(id, now).map(|seen| seen.at).max()?;
            let until = newest + patience;
            Some((id, Vouched { until }))
        });
        planted!(MarkDownDespiteSighting => return seen_by_others.take(0).collect());
        seen_by_others.collect()
    }

    /// Returns the nodes that are marked down and still silent, although their heartbeats have had
    /// ample time to arrive since other members first saw them.
    pub(super) fn stranded(&self, now: Instant) -> Vec<Stranded> {
        planted!(DownNodeIsNotSighted => return Vec::new());
        let limit = self.config.patience() * 2;
        let silent = self.nodes.iter().filter(|(id, node)| {
            let since = node.sighted_since.max(node.last_heard);
            node.down_in_log && self.leading != Some(**id) && now >= since + limit
        });
        let stranded = silent.filter_map(|(&node, _)| {
            let seen = || {
                self.counting(node, now)
                    .filter(|seen| self.leading != Some(seen.by))
            };
            Some(Stranded {
                node,
                process: seen().map(|seen| seen.incarnation).max()?,
                hearers: seen().map(|seen| seen.by).collect(),
            })
        });
        stranded.collect()
    }

    /// Returns the members that reach nodes in `lost`, sorted so that the member that reaches the
    /// most nodes comes first. Counts only sightings made after this leader began to suspect the
    /// node, so that the node is known to be alive.
    pub(super) fn hearers(&self, lost: &[RaftId], now: Instant) -> Vec<RaftId> {
        let mut hearers: Vec<(RaftId, usize)> = Vec::new();
        for &node in lost {
            let since = self.nodes.get(&node).and_then(|node| node.suspect_since);
            let seen = self.counting(node, now);
            let seen = seen.filter(|seen| self.leading != Some(seen.by));
            for seen in seen.filter(|seen| since.is_some_and(|since| since <= seen.at)) {
                match hearers.iter_mut().find(|(by, _)| *by == seen.by) {
                    Some((_, hears)) => *hears += 1,
                    None => hearers.push((seen.by, 1)),
                }
            }
        }
        hearers.order_by_key(|&(by, hears)| (core::cmp::Reverse(hears), by));
        hearers.into_iter().map(|(by, _)| by).collect()
    }
}
