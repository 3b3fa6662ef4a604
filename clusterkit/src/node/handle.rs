//! [`NodeHandle`]: what the other crates of ClusterKit need from a node beyond its API. `report.rs`
//! has the method that reports findings, and `host` in `clusterkit-replica` is the main caller.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::tasks::TaskGroup;
use clusterkit_core::alarm::AlarmKind;
use clusterkit_core::command::{Command, Expected};
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{Epoch, LogIndex, PartitionId, RaftId};
use clusterkit_core::time::{Instant, UnixMillis};

use crate::node::ClusterKit;
use crate::node::requests::Attempt;
use crate::peers::messenger::RpcError;

/// The internal methods of a running node.
#[derive(Debug)]
pub struct NodeHandle(ClusterKit);

impl NodeHandle {
    /// If this file is in the data directory, the store comes from a history that the cluster has
    /// lost.
    pub const DIVERGED_FILE: &str = "clusterkit.diverged";

    /// Wraps a running node.
    #[must_use]
    pub const fn new(node: ClusterKit) -> Self {
        Self(node)
    }

    /// Returns the node.
    #[must_use]
    pub const fn node(&self) -> &ClusterKit {
        &self.0
    }

    /// Returns an empty group for tasks on the runtime that serves messages and typed calls.
    #[must_use]
    pub fn message_tasks(&self) -> TaskGroup {
        TaskGroup::on(self.0.inner.runtimes.messages.clone())
    }

    /// Waits until the last alarm of `kind` is committed, so that it would survive a crash. `kind`
    /// must be a kind that needs an acknowledgement.
    pub async fn alarm_committed(&self, kind: AlarmKind) {
        self.0.inner.alarms.committed(kind).await;
    }

    /// Tracks a request that has arrived at `begun`.
    #[must_use]
    pub fn attempt(&self, begun: Instant) -> Attempt<'_> {
        Attempt::begin(&self.0, begun)
    }

    /// Runs `send`, and passes it the relay for the member `to`, if that member is reached through
    /// a relay.
    ///
    /// # Errors
    /// The error of `send`, or an error that says that a better route was found meanwhile.
    pub async fn on_route<F>(
        &self,
        to: RaftId,
        send: impl FnOnce(Option<RaftId>) -> F,
    ) -> Result<Bytes, RpcError>
    where
        F: Future<Output = Result<Bytes, RpcError>>,
    {
        self.0.inner.relays.on_route(to, send).await
    }

    /// Records how long `peer` took to accept entries.
    pub fn record_append(&self, peer: RaftId, took: Duration) {
        let inner = &self.0.inner;
        // The delay may have another cause than the network, so no tolerance for the network is
        // applied.
        if let Some(delay) = inner
            .slow_nodes
            .delay_beyond_distance(peer, took, Duration::ZERO)
        {
            inner.delays.record_delay(peer, delay);
        }
    }

    /// Runs `write`, which ends with an fsync of the WAL, and records its time.
    pub async fn time_fsync<F: Future>(&self, write: F) -> F::Output {
        let inner = &self.0.inner;
        // An fsync that a measurement round has requested is not recorded as a delay, or it would
        // keep the measurement going.
        let accused = inner.local.raft_id().filter(|_| !self.needs_fsync());
        inner.delays.begin_fsync(self.0.now());
        let written = write.await;
        let took = inner.delays.end_fsync(self.0.now());
        if let Some(me) = accused {
            inner.delays.record_delay(me, took);
        }
        written
    }

    /// Returns whether slow-node detection needs to time an fsync, even if there is nothing to
    /// write.
    #[must_use]
    pub fn needs_fsync(&self) -> bool {
        self.0.inner.delays.needs_fsync(self.0.now())
    }

    /// Returns how long a primary waits for one of the `missing` replicas, with whose log it needs
    /// to compare its own. Returns `None` if it waits without a limit.
    #[must_use]
    pub fn replica_wait_limit(&self, missing: &[RaftId]) -> Option<Duration> {
        // Check the local setting too, because the cluster's log may not have the setting of this
        // process yet.
        let is_limited = self.0.inner.settings.application.awaits_replicas != Some(true);
        let limit = self.0.log_view().state.replica_wait_limit(missing);
        limit.filter(|_| is_limited)
    }

    /// Returns whether a primary's wait for missing replicas has a limit for every replica.
    #[must_use]
    pub fn prefers_availability(&self) -> bool {
        self.0.log_view().state.prefers_availability()
    }

    /// Ends the wait for missing replicas, for the primaries of these partitions and epochs. The
    /// cluster state shows whether the command has succeeded.
    pub async fn give_up_replicas(&self, partitions: Vec<(PartitionId, Epoch)>) {
        let at = self.0.wall();
        if let Err(error) = self
            .0
            .inner
            .raft
            .propose(Command::GiveUpReplicas { partitions, at })
            .await
        {
            tracing::debug!(%error, "could not give the missing replicas up yet");
        }
    }

    /// Records that the primaries of these partitions and epochs may lack quorum writes. The
    /// cluster state shows whether the command has succeeded.
    pub async fn lose_quorum_writes(&self, partitions: Vec<(PartitionId, Epoch)>) {
        let command = Command::LoseQuorumWrites {
            partitions,
            at: self.0.wall(),
        };
        if let Err(error) = self.0.inner.raft.propose(command).await {
            tracing::debug!(%error, "could not record the loss yet");
        }
    }

    /// Tells the cluster which replicas on this node must not be primaries.
    pub fn report_halted(&self, partitions: BTreeSet<PartitionId>) {
        self.0.inner.alarms.halted.send_replace(partitions);
    }

    /// Sets or deletes the custom data under `key`, if that still has the `expected` version.
    /// Returns false if the outcome is unknown.
    pub async fn replace_data(
        &self,
        key: &str,
        expected: Option<LogIndex>,
        value: Option<Vec<u8>>,
    ) -> bool {
        let expected = expected.map_or(Expected::Absent, Expected::Version);
        let writing =
            self.0
                .inner
                .raft
                .write_data(key.into(), value.map(Into::into), expected, None);
        matches!(writing.await, Ok(_) | Err(ProposeError::Rejected(_)))
    }

    /// Reports that this build cannot read the node's data, for this `reason`. The node is not
    /// ready until a call with `None` clears the reason.
    pub fn report_unreadable(&self, reason: Option<String>) {
        self.0.inner.alarms.unreadable.send_replace(reason);
    }

    /// Returns a text that changes when the executable of this process is replaced.
    #[must_use]
    pub fn executable_stamp() -> String {
        format!("{:?}", crate::config::files::executable_stamp())
    }

    /// Returns the time of the cluster, or `None` until this node has compared its clock with the
    /// other members.
    #[must_use]
    pub fn checked_wall(&self) -> Option<UnixMillis> {
        let is_checked = self.0.inner.cluster_clock.is_checked();
        is_checked.then(|| self.0.wall())
    }

    /// Waits until a test has advanced the time. Only one task may wait.
    pub async fn time_advanced(&self) {
        self.0.inner.cluster_clock.stepped.notified().await;
    }

    /// Returns `Options::scrub_interval` of this node.
    #[must_use]
    pub fn scrub_interval(&self) -> Duration {
        self.0.inner.settings.scrub_interval
    }

    /// Returns the longest `Options::lock_grace` among the nodes.
    #[must_use]
    pub fn lock_grace(&self) -> Duration {
        self.0
            .inner
            .clocks
            .periods
            .longest(|periods| periods.lock_grace)
    }

    /// Returns the longest window of request ids among the nodes.
    #[must_use]
    pub fn request_id_window(&self) -> Duration {
        self.0
            .inner
            .clocks
            .periods
            .longest(|periods| periods.request_ids)
    }
}
