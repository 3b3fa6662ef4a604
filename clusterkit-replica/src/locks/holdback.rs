//! [`Holdback`]: delays the grant of a lock that is free in the replicated state, while a guard may
//! still hold it.
//!
//! The state forgets locks when data is lost or restored, and expires them early when the time of
//! the whole cluster steps forward. All waits here are on the monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit::cluster::{Instant, UnixMillis};
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_core::state::Loss;

use crate::host::Host;

#[derive(Default)]
pub(super) struct Holdback {
    /// The grants and renewals that this node has acknowledged, by the name of the lock.
    promises: BTreeMap<String, Promise>,
    /// The number of promises at which the expired ones are dropped.
    sweeps_at: usize,
    /// For each data loss: when this node first saw it, and how old the loss was at that time.
    losses: BTreeMap<Epoch, (Instant, Duration)>,
}

pub(super) struct Promise {
    pub(super) token: u64,
    /// The epoch of the grant or renewal. Under another primary, the lock may have been released.
    pub(super) epoch: Epoch,
    pub(super) until: Instant,
    pub(super) is_released: bool,
}

/// Returns the last time at which the state of `partition` may have been rolled back to an earlier
/// state.
pub(super) fn last_rewind(host: &Host, partition: PartitionId) -> Option<UnixMillis> {
    let view = host.view();
    let losses = [
        view.last_possible_loss(partition),
        view.last_set_aside(),
        view.last_restore(),
    ];
    losses.into_iter().flatten().map(|loss| loss.at).max()
}

impl Holdback {
    pub(super) fn promise(&mut self, name: &str, promise: Promise, now: Instant) {
        if self.promises.len() >= self.sweeps_at {
            self.promises.retain(|_, promise| now < promise.until);
            self.sweeps_at = 2 * self.promises.len();
        }
        // A release, or the next grant, may overtake the response to a renewal.
        let is_late = |known: &Promise| {
            known.epoch == promise.epoch
                && (known.token, known.is_released) > (promise.token, false)
        };
        if !self.promises.get(name).is_some_and(is_late) {
            self.promises.insert(name.to_owned(), promise);
        }
    }

    pub(super) fn release(&mut self, name: &str, token: u64) {
        if let Some(promise) = self.promises.get_mut(name) {
            promise.is_released |= promise.token == token;
        }
    }

    /// Returns for how long the free lock `name` must not be granted to a caller that asks for
    /// `ttl`.
    pub(super) fn left(
        &mut self,
        host: &Host,
        partition: PartitionId,
        name: &str,
        ttl: Duration,
    ) -> Duration {
        let view = host.view();
        let now = host.now();
        let grace = host.handle().lock_grace();
        let mut left_of = |loss: Option<Loss>, wait: Duration| {
            let Loss { epoch, at, .. } = loss?;
            let (met, age) = *self
                .losses
                .entry(epoch)
                .or_insert_with(|| (now, host.node().wall().saturating_since(at)));
            Some(wait.saturating_sub(age + now.saturating_since(met)))
        };
        let after_loss = left_of(view.last_possible_loss(partition), grace)
            .max(left_of(view.last_set_aside(), grace));
        let after_restore = left_of(view.last_restore(), grace.min(ttl));
        // A restore raises the epoch, but keeps the primary.
        let epoch = view.epoch_of(partition);
        let is_restored = view
            .last_restore()
            .is_some_and(|restore| restore.epoch == epoch);
        let promise = self
            .promises
            .get(name)
            .filter(|promise| !promise.is_released && (promise.epoch == epoch || is_restored));
        let promised = promise.map(|promise| promise.until.saturating_since(now));
        after_loss
            .max(after_restore)
            .max(promised)
            .unwrap_or_default()
    }
}
