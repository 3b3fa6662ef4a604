//! A per-node circuit breaker, so that an unreachable node costs one timeout instead of one per
//! call.
//!
//! One call at a time probes such a node, with exponential backoff. The other calls take their next
//! candidate, or wait for a newer topology.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_core::id::RaftId;
use tokio::time::Instant;

/// The initial backoff before an unreachable node is probed.
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// The maximum backoff.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// What is known about one node.
#[derive(Clone, Copy, Debug, Default)]
struct Contact {
    /// When it last responded to any call.
    answered: Option<Instant>,
    /// When a call may next probe the node, and the current backoff. `None` while the node is
    /// reachable.
    next: Option<(Instant, Duration)>,
}

#[derive(Debug, Default)]
pub(crate) struct CircuitBreaker(Mutex<BTreeMap<RaftId, Contact>>);

impl CircuitBreaker {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<RaftId, Contact>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a call may try `node` now.
    pub(crate) fn may_try(&self, node: RaftId) -> bool {
        let mut nodes = self.lock();
        let Some((at, pause)) = nodes
            .get_mut(&node)
            .and_then(|contact| contact.next.as_mut())
        else {
            return true;
        };
        let now = clock::now();
        if now < *at {
            return false;
        }
        *pause = (*pause * 2).min(PAUSE_MAX);
        *at = now + *pause;
        true
    }

    /// Records that `node` has responded.
    pub(crate) fn record_response(&self, node: RaftId) {
        let contact = Contact {
            answered: Some(clock::now()),
            next: None,
        };
        self.lock().insert(node, contact);
    }

    /// Records that `node` did not respond to a request sent at `sent`. If it has responded to
    /// another one since, only that request was slow.
    pub(crate) fn record_no_response(&self, node: RaftId, sent: Instant) {
        let mut nodes = self.lock();
        let contact = nodes.entry(node).or_default();
        if contact.answered.is_none_or(|at| at < sent) && contact.next.is_none() {
            contact.next = Some((clock::now() + PAUSE_MIN, PAUSE_MIN));
        }
    }
}
