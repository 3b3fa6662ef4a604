//! Checks that the cluster stays available for writes during the faults that it must tolerate: a
//! hung or slow disk, a DNS outage, a broken link, the latency that the profile allows, and fewer
//! crashed nodes than the replication factor.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::durability::number;
use super::scenes::LONG;
use super::world::World;
use crate::check::{ClientCall, History, Outcome};
use crate::coverage::{Cause, Checker};
use crate::{Fault, Side, Violation};

/// The final period of a long fault, during which writes must succeed.
const WINDOW: Duration = Duration::from_secs(3);

/// How many writes to one key may fail in the window, if none succeeds.
const FAILURES_MAX: usize = 1;

impl World {
    /// Remembers the voters before the first fault.
    pub(super) fn note_first_voters(&mut self) {
        let leader = self.nodes.iter().find(|node| node.led.is_some());
        let leader = leader.and_then(|node| node.probe.cluster());
        let voters = || {
            leader
                .map(|cluster| cluster.metrics().log.voters)
                .unwrap_or_default()
        };
        self.first_voters.get_or_insert_with(voters);
    }

    /// Records that the cluster had to accept writes in the last [`WINDOW`], if it must tolerate
    /// the injected faults.
    pub(super) fn expect_service(&mut self) {
        match self.is_tolerated() {
            Some(true) => {
                let window = self.now - WINDOW..self.now;
                self.shared.verdicts().must_serve.push(window);
            }
            _ => Checker::Availability.skip(Cause::TooManyFaults),
        }
    }

    /// Checks that every partition had an owner while the cluster had to accept writes.
    /// [`check_served`] can miss this, because a client that waits for an owner makes too few
    /// calls.
    pub(super) fn check_owned(&self) -> Result<(), Violation> {
        let claims = self.tokens.claims();
        let state = self.oracle.newest();
        let partitions = state.map_or(0, |state| state.config().partition_count);
        for window in &self.shared.verdicts().must_serve {
            Checker::Availability.ran();
            let during = claims
                .iter()
                .filter(|claim| claim.from < window.end && window.start < claim.until);
            let owned = BTreeSet::from_iter(during.map(|claim| claim.partition.0));
            if let Some(partition) = (0..partitions).find(|partition| !owned.contains(partition)) {
                let detail = format!(
                    "partition {partition} had no owner in {window:?}, long after the faults began"
                );
                return Err(Violation::new("stays-unavailable", detail, window.end));
            }
        }
        Ok(())
    }

    /// Returns whether the faults leave a quorum, and a replica of each partition. Returns `None`
    /// for other kinds of faults.
    fn is_tolerated(&self) -> Option<bool> {
        let mut impaired = BTreeSet::new();
        for scheduled in self.faults.faults() {
            if scheduled.at + LONG > self.now + Duration::from_secs(1) {
                return None;
            }
            impaired.extend(match scheduled.fault {
                Fault::Crash { node, .. }
                | Fault::HungDisk { node, .. }
                | Fault::SlowDisk { node, .. }
                | Fault::Pause { node, .. } => Some(node),
                // Only one end of the link counts as impaired. The other end is enough for a quorum
                // and for the data.
                Fault::Cut {
                    from: Side::Node(node),
                    to: Side::Node(_),
                    ..
                } => Some(node),
                Fault::DnsOutage { .. } | Fault::Latency { .. } | Fault::Policy { .. } => None,
                Fault::Reset { lasts, .. } if lasts < WINDOW => None,
                _ => return None,
            });
        }
        let state = self.oracle.newest()?;
        let voters = self.first_voters.as_ref()?;
        let numbers = voters
            .iter()
            .filter_map(|&voter| number(&state.name_of(voter)));
        let sound = numbers.filter(|voter| !impaired.contains(voter)).count();
        let config = state.config();
        let needed = self
            .durability
            .read_quorum(config.replication_factor as usize);
        Some(
            (sound * 2 > voters.len() || (self.etcd.is_some() && !impaired.contains(&0)))
                && impaired.len() + needed <= config.replication_factor as usize
                && self.nodes.len() - impaired.len() >= config.min_in_sync as usize,
        )
    }
}

/// Checks that the writes in `window` succeeded, except for isolated failures.
pub fn check_served(history: &History, window: &Range<Duration>) -> Result<(), Violation> {
    let mut keys: BTreeMap<&str, (usize, bool)> = BTreeMap::new();
    for operation in history.operations() {
        let is_write = !matches!(operation.call, ClientCall::Read { .. });
        if is_write && operation.returned_at.is_some_and(|at| window.contains(&at)) {
            let (tried, is_served) = keys.entry(&operation.key).or_default();
            *tried += 1;
            *is_served |= matches!(operation.outcome, Outcome::Done(_));
        }
    }
    let mut keys = keys.into_iter();
    let Some((key, (tried, _))) =
        keys.find(|&(_, (tried, is_served))| tried > FAILURES_MAX && !is_served)
    else {
        return Ok(());
    };
    let detail = format!(
        "none of {tried} writes to `{key}` succeeded in {window:?}, long after the faults began"
    );
    Err(Violation::new("stays-unavailable", detail, window.end))
}
