//! The work that runs on this node while it owns a partition: writes under `ClusterKit::guard`,
//! jobs under `ClusterKit::run_while_owned`, and the work of other processes under a `Delegation`.
//!
//! The work has to end before another node becomes the owner. This table shows when it has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_core::lease::{NoToken, Ownership, OwnershipToken};
use clusterkit_core::time::Instant;
use tokio::sync::watch;

/// The work on this node.
#[derive(Debug, Default)]
pub(crate) struct Guards(watch::Sender<Table>);

#[derive(Debug, Default)]
struct Table {
    /// How many pieces of work run under each ownership.
    running: BTreeMap<Ownership, usize>,
    delegated: BTreeMap<Ownership, Delegated>,
    /// Whether no further work may start, because this node stops.
    closed: bool,
}

/// The delegations of one ownership.
#[derive(Debug, Default)]
struct Delegated {
    count: usize,
    /// The latest time until which another process was told that it may work.
    promised: Instant,
}

impl Table {
    fn is_delegated(&self, partition: PartitionId) -> bool {
        let epochs = (partition, Epoch(0))..=(partition, Epoch(u64::MAX));
        self.delegated.range(epochs).next().is_some()
    }

    fn runs_here_on(&self, partition: PartitionId) -> bool {
        self.running.keys().any(|(id, _)| *id == partition)
    }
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
            debug_assert!(running.is_some(), "work is counted until it ends");
            let Some(running) = running.filter(|running| **running > 1) else {
                table.running.remove(&self.ownership);
                // Notify only if a task is waiting. A task that begins to wait later checks the
                // table first.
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
        running.ok_or(NoToken::LeaseExpired)
    }

    /// Counts a delegation of `ownership`, until [`Self::end_delegation`].
    pub(crate) fn delegate(&self, ownership: Ownership) {
        self.0.send_if_modified(|table| {
            table.delegated.entry(ownership).or_default().count += 1;
            false
        });
    }

    pub(crate) fn end_delegation(&self, ownership: Ownership) {
        self.0.send_modify(|table| {
            if let Some(delegated) = table.delegated.get_mut(&ownership) {
                delegated.count -= 1;
                if delegated.count == 0 {
                    table.delegated.remove(&ownership);
                }
            }
        });
    }

    /// Calls `prove` for the deadline until which another process may work under `ownership`, and
    /// records and returns that deadline.
    pub(crate) fn promise(
        &self,
        ownership: Ownership,
        prove: impl FnOnce() -> Option<Instant>,
    ) -> Option<Instant> {
        let mut until = None;
        self.0.send_if_modified(|table| {
            // Call `prove` under the lock, so that whoever has seen the end of the ownership then
            // reads its last promised deadline.
            until = prove();
            if let Some((delegated, until)) = table.delegated.get_mut(&ownership).zip(until) {
                delegated.promised = delegated.promised.max(until);
            }
            false
        });
        until
    }

    /// Returns the latest time that was promised under `ownership`, if it is still delegated.
    pub(crate) fn promised(&self, ownership: &Ownership) -> Option<Instant> {
        Some(self.0.borrow().delegated.get(ownership)?.promised)
    }

    /// Returns whether work runs under `ownership`.
    pub(crate) fn runs(&self, ownership: &Ownership) -> bool {
        let table = self.0.borrow();
        table.running.contains_key(ownership) || table.delegated.contains_key(ownership)
    }

    /// Returns whether `partition` is delegated.
    pub(crate) fn is_delegated(&self, partition: PartitionId) -> bool {
        self.0.borrow().is_delegated(partition)
    }

    /// Waits until no work runs on `partition`.
    pub(crate) async fn ended_on(&self, partition: PartitionId) {
        self.wait(|table| !table.runs_here_on(partition) && !table.is_delegated(partition))
            .await;
    }

    /// Waits until no work of this process runs on `partition`.
    pub(crate) async fn ended_here_on(&self, partition: PartitionId) {
        self.wait(|table| !table.runs_here_on(partition)).await;
    }

    /// Waits until no work of this process runs under these ownerships.
    pub(crate) async fn ended_here(&self, ownerships: &[Ownership]) {
        self.wait(|table| {
            !ownerships
                .iter()
                .any(|ownership| table.running.contains_key(ownership))
        })
        .await;
    }

    /// Waits until `ownership` is not delegated.
    pub(crate) async fn delegation_ended(&self, ownership: &Ownership) {
        self.wait(|table| !table.delegated.contains_key(ownership))
            .await;
    }

    /// Waits until nothing is delegated.
    pub(crate) async fn delegations_ended(&self) {
        self.wait(|table| table.delegated.is_empty()).await;
    }

    /// Prevents further work, and waits for the running work for at most `limit`.
    pub(crate) async fn finish(&self, limit: Duration) {
        self.0.send_modify(|table| table.closed = true);
        let count = |table: &Table| table.running.values().sum::<usize>() + table.delegated.len();
        let running = count(&self.0.borrow());
        if running == 0 {
            return;
        }
        tracing::info!(running, "waiting for guarded work");
        let finished = self.wait(|table| count(table) == 0);
        if tokio::time::timeout(limit, finished).await.is_err() {
            tracing::warn!(
                running,
                "stopped waiting for guarded work that did not finish in time: a job must return \
                 when `is_releasing` is true"
            );
        }
    }

    async fn wait(&self, is_done: impl Fn(&Table) -> bool) {
        let mut table = self.0.subscribe();
        // The sender lives as long as `self`.
        let _ = table.wait_for(|table| is_done(table)).await;
    }
}
