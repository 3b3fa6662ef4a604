//! [`RoundRobinClient`]: round-robin over a fixed list of nodes.

use std::sync::atomic::{AtomicUsize, Ordering};

use clusterkit_core::config::ConfigError;

use crate::builder::{check_addresses, normalised};
use crate::{CallFailure, CallOutcome};

/// Sends requests round-robin to a fixed list of nodes. It is not topology-aware, so every node
/// must serve or forward every request.
///
/// It is the baseline for comparison with [`Client`](crate::Client), which sends each request
/// directly to the node that serves the key, and follows the cluster when nodes join, leave or
/// fail.
#[derive(Debug)]
pub struct RoundRobinClient {
    addresses: Vec<String>,
    next: AtomicUsize,
}

impl RoundRobinClient {
    /// Returns a client for 1 to 256 nodes (`host:port`).
    ///
    /// # Errors
    /// [`ConfigError`] if an address is malformed, or if there are too many or none.
    pub fn new<S: Into<String>>(
        addresses: impl IntoIterator<Item = S>,
    ) -> Result<Self, ConfigError> {
        let addresses = normalised(addresses);
        check_addresses("addresses", &addresses)?;
        Ok(Self {
            addresses,
            next: AtomicUsize::new(0),
        })
    }

    /// Runs `attempt` for the next address. While attempts fail without effect, it tries each other
    /// address once.
    ///
    /// # Errors
    /// The error of the last attempt.
    ///
    /// # Cancel safety
    /// Dropping the future drops the running attempt: whether it took effect is then unknown.
    pub async fn send<F, Fut, T, E>(&self, mut attempt: F) -> Result<T, E>
    where
        F: FnMut(String) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: CallFailure,
    {
        let count = self.addresses.len();
        let mut turn = self.next.fetch_add(1, Ordering::Relaxed) % count;
        let mut left = count;
        loop {
            left -= 1;
            let done = attempt(self.addresses[turn].clone()).await;
            turn = (turn + 1) % count;
            match done {
                Err(error) if left > 0 && has_no_effect(error.outcome()) => {}
                done => return done,
            }
        }
    }
}

const fn has_no_effect(outcome: CallOutcome) -> bool {
    matches!(
        outcome,
        CallOutcome::Moved { .. } | CallOutcome::Unavailable
    )
}
