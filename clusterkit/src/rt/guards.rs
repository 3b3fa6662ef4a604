//! The work that runs on this node while it owns a partition: writes under `ClusterKit::guard`, and jobs under
//! `ClusterKit::run_while_owned`.
//!
//! Before another node becomes the owner, the work has to end. This table tells when that is.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::id::PartitionId;
use clusterkit_core::lease::{NoToken, Ownership, OwnershipToken};
use tokio::sync::watch;

/// The work on this node.
#[derive(Debug, Default)]
pub(crate) struct Guards(watch::Sender<Table>);

#[derive(Debug, Default)]
struct Table {
    /// How many pieces of work run under each ownership.
    running: BTreeMap<Ownership, usize>,
    /// Whether no further work may start, because this node stops.
    closed: bool,
}

/// Counts a piece of work as running until it is dropped.
#[derive(Debug)]
pub(crate) struct Running<'a> {
    guards: &'a Guards,
    ownership: Ownership,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.guards.0.send_if_modified(|table| {
            let running = table.running.get_mut(&self.ownership);
            let Some(running) = running.filter(|running| **running > 1) else {
                table.running.remove(&self.ownership);
                // A task that begins to wait after this looks at the table first.
                return self.guards.0.receiver_count() > 0;
            };
            *running -= 1;
            false
        });
    }
}

impl Guards {
    /// Registers work that starts under `token`, unless this node stops.
    pub(crate) fn begin(&self, token: &OwnershipToken) -> Result<Running<'_>, NoToken> {
        let ownership = (token.partition(), token.epoch());
        let mut begun = false;
        self.0.send_if_modified(|table| {
            begun = !table.closed;
            if begun {
                *table.running.entry(ownership).or_default() += 1;
            }
            false
        });
        let guards = self;
        let running = begun.then(|| Running { guards, ownership });
        running.ok_or(NoToken::LeaseOver)
    }

    /// Returns whether work runs under `ownership`.
    pub(crate) fn runs(&self, ownership: &Ownership) -> bool {
        self.0.borrow().running.contains_key(ownership)
    }

    /// Waits until no work runs on `partition`.
    pub(crate) async fn ended_on(&self, partition: PartitionId) {
        let is_idle = |table: &Table| !table.running.keys().any(|(id, _)| *id == partition);
        self.wait(is_idle).await;
    }

    /// Waits until no work runs under these ownerships.
    pub(crate) async fn ended(&self, ownerships: &[Ownership]) {
        let runs = |table: &Table, ownership| table.running.contains_key(ownership);
        self.wait(|table| !ownerships.iter().any(|ownership| runs(table, ownership)))
            .await;
    }

    /// Prevents further work, and waits for the running work for at most `limit`.
    pub(crate) async fn finish(&self, limit: Duration) {
        self.0.send_modify(|table| table.closed = true);
        let running = self.0.borrow().running.values().sum::<usize>();
        if running == 0 {
            return;
        }
        tracing::info!(running, "waiting for guarded work");
        let finished = self.wait(|table| table.running.is_empty());
        if tokio::time::timeout(limit, finished).await.is_err() {
            tracing::warn!(
                running,
                "stopped waiting for guarded work that did not finish in time: a job must return when `is_releasing` is true"
            );
        }
    }

    async fn wait(&self, is_done: impl Fn(&Table) -> bool) {
        let mut table = self.0.subscribe();
        // The sender lives as long as `self`.
        let _ = table.wait_for(|table| is_done(table)).await;
    }
}
