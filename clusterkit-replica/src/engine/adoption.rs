//! Keeps operations out of the log until the other nodes can apply them, so that an application can
//! adopt request ids, further states and versions by a rolling upgrade.
//!
//! A node that was down meanwhile, or joins later, may still lack a state. It stops when it meets
//! the data of that state: see `partitions::apply` and `partitions::install`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::id::PartitionId;
use futures_util::future::join_all;

use crate::engine::Engine;
use crate::error::Error;
use crate::machine::NamedState;
use crate::net::queries::{Query, QueryReply};

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The backoff before the members are asked again about a state that a timer needs.
const TIMER_BACKOFF: Duration = Duration::from_secs(1);

/// How long the first command of each name waits for a response from a member that may not know the
/// command.
const READER_TIMEOUT: Duration = Duration::from_millis(250);

impl Engine {
    /// Fails unless the cluster uses `version` of `state`, or a later one.
    pub(crate) fn require_version(&self, state: usize, version: u32) -> Result<(), Error> {
        let NamedState { name, versions, .. } = &self.machine.states[state];
        if versions.cluster() < version {
            self.machine
                .observe_versions(self.host.view().state_versions());
        }
        let used = versions.cluster();
        (version <= used).ok_or_else(|| Error::NotUpgraded {
            needs: format!(
                "the operation needs version {version} of the state `{name}`, but the cluster \
                 uses version {used}"
            ),
        })
    }

    /// Waits until a write to `state` is allowed: no restore is unfinished, and the state is
    /// adopted.
    pub(crate) async fn admit_state(&self, state: usize) -> Result<(), Error> {
        self.host.pass_fence().await?;
        self.adopt(state).await
    }

    /// Returns whether [`Self::admit_state`] would succeed without waiting, unless a restore is
    /// unfinished.
    pub(crate) fn is_adopted(&self, state: usize) -> bool {
        self.machine.states[state].is_used()
    }

    /// Allows writes to `state` once all live members have that state, or one member has already
    /// allowed writes to it.
    pub(crate) async fn adopt(&self, state: usize) -> Result<(), Error> {
        match &self.machine.states[state] {
            state if state.is_used() => Ok(()),
            state => Box::pin(self.ask_members(state)).await,
        }
    }

    /// Adopts the states whose first write is the operation of a timer.
    pub(super) async fn adopt_for_timers(self: Arc<Self>) {
        loop {
            for state in self.partitions.unused_states_with_timers().await {
                if let Err(error) = self.adopt(state).await {
                    tracing::debug!(%error, "a timer waits for the other nodes");
                }
            }
            tokio::time::sleep(TIMER_BACKOFF).await;
        }
    }

    /// Fails if a live member reports that it cannot read `entry`, because that member's replicas
    /// would halt at the entry. Sets `is_adopted` on success, and does nothing if it is already
    /// set.
    pub(crate) async fn adopt_operation(
        &self,
        is_adopted: &AtomicBool,
        partition: PartitionId,
        entry: Bytes,
    ) -> Result<(), Error> {
        let _alone = tokio::time::timeout(READER_TIMEOUT, self.adopting.lock()).await;
        if is_adopted.load(Ordering::Relaxed) {
            return Ok(());
        }
        let view = self.host.view();
        let query = Query::Outcomes(partition, Some(entry));
        let replies = join_all(view.live_peers().into_iter().map(async |node| {
            (
                &node.id,
                self.peers.query(node.raft_id, &query, READER_TIMEOUT).await,
            )
        }));
        for (node, reply) in replies.await {
            if let Some(QueryReply::Outcomes(_, false)) = reply {
                let needs = format!("the build of `{node}` cannot read the operation");
                return Err(Error::NotUpgraded { needs });
            }
        }
        is_adopted.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn ask_members(&self, state: &NamedState) -> Result<(), Error> {
        // Only one write at a time asks the members. If it succeeds, the other writes need not ask.
        let alone = tokio::time::timeout(QUERY_TIMEOUT, self.adopting.lock()).await;
        let _alone = alone.ok();
        if state.is_used() {
            return Ok(());
        }
        let view = self.host.view();
        let query = Query::State(state.name.clone());
        let others = view.live_peers().into_iter();
        let replies = join_all(others.map(async |node| {
            let reply = self.peers.query(node.raft_id, &query, QUERY_TIMEOUT).await;
            (&node.id, reply)
        }));
        let mut is_used = false;
        let mut obstacle = None;
        for (node, reply) in replies.await {
            match reply {
                Some(QueryReply::State(has_data)) => is_used |= has_data,
                Some(_) => obstacle = Some((node, "lacks it")),
                None => obstacle = obstacle.or(Some((node, "does not respond"))),
            }
        }
        if let Some((node, why)) = obstacle.filter(|_| !is_used) {
            let name = &state.name;
            let needs = format!("every node must have the state `{name}`, but `{node}` {why}");
            return Err(Error::NotUpgraded { needs });
        }
        state.mark_used();
        Ok(())
    }
}
