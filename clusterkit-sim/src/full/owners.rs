//! Records which process held which ownership token, in virtual time.
//!
//! The world asks a process for its tokens after each new view, every few turns, and in every turn
//! of a shutdown. A token is valid from its grant until it expires by the clock of its machine,
//! even while the process is paused. It ends earlier if the process learns that it is not the
//! primary any more, or dies. [`crate::check::owners`] checks the record.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::cluster::Instant;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::state::ClusterState;

use crate::check::owners::PrimaryClaim;

/// The tokens of a run.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    /// The live tokens, by index of the node and by partition.
    open: BTreeMap<(usize, PartitionId), PrimaryClaim>,
    over: Vec<PrimaryClaim>,
}

/// A process that is asked for its tokens.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked<'a> {
    pub(super) index: usize,
    pub(super) node: RaftId,
    pub(super) cluster: &'a ClusterKit,
    /// Time on its clock since its start, and the error of the clock in parts per million.
    pub(super) local: Duration,
    pub(super) ppm: i32,
    /// Whether the process's lease may be older than its clock says, because of a suspend. Its
    /// tokens then count as valid only while the process returns them.
    pub(super) has_slept: bool,
}

impl Tokens {
    /// Records the tokens that the process holds for `partitions` partitions.
    pub(super) fn ask(&mut self, asked: Asked<'_>, partitions: u32, now: Duration) {
        let clock = Instant::ZERO + asked.local;
        for partition in (0..partitions).map(PartitionId) {
            let key = (asked.index, partition);
            let token = asked.cluster.ownership(partition);
            let Ok(token) = token else {
                self.end(key, now);
                continue;
            };
            let left = token.valid_until().saturating_since(clock) * u32::from(!asked.has_slept);
            let rate = u32::try_from(1_000_000 + asked.ppm.max(-999_999)).unwrap_or(1);
            let until = now + left * 1_000_000 / rate;
            let claim = PrimaryClaim {
                node: asked.node,
                partition,
                epoch: token.epoch(),
                from: now,
                until,
            };
            match self.open.get_mut(&key) {
                // This also extends a token that was renewed late, because no other node may have
                // had a token in between.
                Some(known) if known.epoch == claim.epoch && known.node == claim.node => {
                    known.until = known.until.max(until);
                }
                _ => {
                    self.end(key, now);
                    self.open.insert(key, claim);
                }
            }
        }
    }

    /// Ends the tokens that `state` contradicts. The process on `index` has applied that state, but
    /// is paused and cannot be asked.
    pub(super) fn learned(&mut self, index: usize, state: &ClusterState, now: Duration) {
        let is_over = |partition: PartitionId, claim: &PrimaryClaim| {
            let record = state.partition(partition);
            record.map(|record| (record.primary, record.epoch))
                != Some((Some(claim.node), claim.epoch))
        };
        let own = self.open.iter().filter(|((at, _), _)| *at == index);
        let over = own.filter(|((_, partition), claim)| is_over(*partition, claim));
        for key in over.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.end(key, now);
        }
    }

    /// Ends the tokens of the process on `index`, which has died.
    pub(super) fn died(&mut self, index: usize, now: Duration) {
        let keys: Vec<_> = self
            .open
            .keys()
            .filter(|(at, _)| *at == index)
            .copied()
            .collect();
        for key in keys {
            self.end(key, now);
        }
    }

    fn end(&mut self, key: (usize, PartitionId), now: Duration) {
        if let Some(mut claim) = self.open.remove(&key) {
            claim.until = claim.until.min(now);
            self.over.push(claim);
        }
    }

    /// Returns every token of the run.
    pub(super) fn claims(&self) -> Vec<PrimaryClaim> {
        self.over
            .iter()
            .chain(self.open.values())
            .copied()
            .collect()
    }
}
