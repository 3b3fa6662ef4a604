//! Tells the operator what a starting node waits for, in log lines and in the response to a readiness probe.

use std::sync::PoisonError;
use std::time::Duration;

use clusterkit_core::time::Instant;

use crate::member::inner::Inner;

/// How often a waiting node logs what it waits for.
const REMIND_EVERY: Duration = Duration::from_secs(10);

/// Logs what a starting node waits for: when the reason changes, and every [`REMIND_EVERY`].
#[derive(Default)]
pub(super) struct Reminder {
    logged: Option<(String, Instant)>,
}

impl Reminder {
    pub(super) fn waits(&mut self, inner: &Inner, why: &str) {
        let now = inner.clock.now();
        let is_old =
            |(logged, at): &(String, _)| logged != why || now.saturating_since(*at) >= REMIND_EVERY;
        if !self.logged.as_ref().is_none_or(is_old) {
            return;
        }
        tracing::info!(%why, "waiting for other nodes");
        self.logged = Some((why.to_owned(), now));
        let waits_for = inner.local.waits_for.lock();
        *waits_for.unwrap_or_else(PoisonError::into_inner) =
            format!("this node has not joined a cluster yet: {why}");
    }
}
