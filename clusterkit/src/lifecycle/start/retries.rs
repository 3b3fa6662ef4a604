//! [`Retries`]: paces the attempts of a starting node to find its cluster, and tells the operator
//! what it waits for, in log lines and in the response to a readiness probe.

use std::sync::PoisonError;
use std::time::Duration;

use clusterkit_core::member::ROUND_PAUSE;
use clusterkit_core::time::Instant;

use crate::config::options::Settings;
use crate::member::local::LocalNode;

/// How often a waiting node logs what it waits for.
const REMIND_EVERY: Duration = Duration::from_secs(10);

/// The backoff between attempts, until the join timeout.
pub(super) struct Retries<'a> {
    settings: &'a Settings,
    local: &'a LocalNode,
    backoff: Duration,
    logged: Option<(String, Instant)>,
}

impl<'a> Retries<'a> {
    pub(super) fn new(settings: &'a Settings, local: &'a LocalNode) -> Self {
        Self {
            settings,
            local,
            backoff: ROUND_PAUSE.0,
            logged: None,
        }
    }

    /// Returns the time until the join timeout. A node that expects other nodes has no join
    /// timeout.
    pub(super) fn left(&self) -> Duration {
        let deadline = self.local.started + self.settings.join_timeout;
        match self.settings.expect {
            0 | 1 => deadline.saturating_since(self.settings.environment.clock.now()),
            _ => Duration::MAX,
        }
    }

    /// Reports `why` the node waits, and pauses. Returns false if the join timeout has expired by
    /// then.
    pub(super) async fn pause(&mut self, why: &str) -> bool {
        self.report(why);
        let backoff = self.backoff;
        let left = self.left();
        tokio::time::sleep(backoff.min(left)).await;
        self.backoff = (backoff * 2).min(ROUND_PAUSE.1);
        left > backoff
    }

    /// Logs `why` when it changes, and every [`REMIND_EVERY`].
    pub(super) fn report(&mut self, why: &str) {
        let now = self.settings.environment.clock.now();
        let is_old =
            |(logged, at): &(String, _)| logged != why || now.saturating_since(*at) >= REMIND_EVERY;
        if !self.logged.as_ref().is_none_or(is_old) {
            return;
        }
        tracing::info!(%why, "waiting for other nodes");
        self.logged = Some((why.to_owned(), now));
        let waits_for = self.local.waits_for.lock();
        *waits_for.unwrap_or_else(PoisonError::into_inner) =
            format!("this node has not joined a cluster yet: {why}");
    }
}
