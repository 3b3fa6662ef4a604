//! [`Host`]: the node on which the replicas run, with its view of the cluster, its clock, its tasks and its metrics.
//!
//! The node needs the handlers of the other parts to start, so they exist first, and `engine` attaches it later.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clusterkit::{ClusterKit, Execution, PartitionId, RaftId, View};
use clusterkit_core::detector::LocalHealth;
use clusterkit_core::level::REPLICA_STATES;
use clusterkit_core::time::Instant;
use clusterkit_http::api::backup::RESTORE_KEY;
use tokio::sync::watch;

use crate::error::Error;
use crate::metrics::Metrics;
use crate::protocol::Assignment;
use crate::rt::tasks::Tasks;

pub(crate) const STOPPED: &str = "the replica has stopped";

/// The timeout of a read. A write waits as long for write budget, and then again for its acknowledgement.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Host {
    node: OnceLock<ClusterKit>,
    is_open: watch::Sender<bool>,
    pub(crate) execution: Execution,
    pub(crate) metrics: Metrics,
    pub(crate) tasks: Tasks,
}

impl Host {
    pub(crate) fn new(execution: Execution) -> Arc<Self> {
        Arc::new(Self {
            node: OnceLock::new(),
            is_open: watch::Sender::new(false),
            execution,
            metrics: Metrics::new(),
            tasks: Tasks::new(),
        })
    }

    /// Takes the `node` that has just started.
    pub(crate) fn attach(&self, node: ClusterKit) {
        node.register_metrics(self.metrics.all());
        let _ = self.node.set(node);
    }

    /// Ends [`Self::started`], so that hooks and handlers use the replicas.
    pub(crate) fn open(&self) {
        self.is_open.send_replace(true);
    }

    /// Returns the node, once it has started.
    pub(crate) async fn started(&self) -> &ClusterKit {
        if !*self.is_open.borrow() {
            drop(self.is_open.subscribe().wait_for(|is_open| *is_open).await);
        }
        self.node()
    }

    /// Returns the node. For work that begins after its start.
    pub(crate) fn node(&self) -> &ClusterKit {
        self.node.get().expect("invariant: the node has started")
    }

    pub(crate) fn now(&self) -> Instant {
        self.node().now()
    }

    /// Sleeps for `period`, and returns the time up to which the silence of a peer counts: the current time, less the
    /// grace for the scheduling delay of the node, or of the calling task, which `health` tracks.
    pub(crate) async fn sleep_with_grace(
        &self,
        period: Duration,
        health: &mut LocalHealth,
    ) -> Instant {
        health.sleep_until(self.now() + period);
        tokio::time::sleep(period).await;
        let now = self.now();
        health.wake(now);
        now - health.grace(now).max(self.node().grace())
    }

    /// Returns the primary of `partition` in the current cluster state.
    pub(crate) fn primary(&self, partition: PartitionId) -> Option<RaftId> {
        let view = self.node().log_view();
        view.state.partition(partition)?.primary
    }

    /// Returns the id of this node, if `view` has the start of this process.
    pub(crate) fn member_in(&self, view: &View) -> Option<RaftId> {
        let node = self.node();
        let me = view.state.node_by_id(node.node_id().as_str())?;
        (me.incarnation == node.incarnation()).then_some(me.raft_id)
    }

    /// Returns whether the current cluster state places `partition` only on other nodes.
    pub(crate) fn is_elsewhere(&self, partition: PartitionId) -> bool {
        let (node, view) = (self.node(), self.node().log_view());
        let me = view.state.node_by_id(node.node_id().as_str());
        let record = view.state.partition(partition).zip(me);
        record.is_some_and(|(it, me)| {
            !it.is_unplaced() && !Assignment::of(it, me.raft_id).is_assigned
        })
    }

    /// Returns whether all members read what feature level 7 has added.
    pub(crate) fn has_level(&self) -> bool {
        self.node().log_view().state.feature_level() >= REPLICA_STATES
    }

    pub(crate) fn require_level(&self, what: &str) -> Result<(), Error> {
        self.has_level().then_some(()).ok_or_else(|| {
            let needs = format!("{what} needs feature level {REPLICA_STATES} on every member");
            Error::NotUpgraded { needs }
        })
    }

    pub(crate) fn awaits_restore(&self) -> bool {
        awaits_restore(&self.node().log_view())
    }

    /// Waits until no restore is unfinished.
    pub(crate) async fn restored(&self) {
        let mut view = self.node().log_view();
        while awaits_restore(&view) {
            view = self.node().log_changed(view.version).await;
        }
    }

    /// Lets a request of the application pass. It waits a while, because this node learns late that a restore has ended.
    pub(crate) async fn pass_fence(&self) -> Result<(), Error> {
        if !self.awaits_restore() {
            return Ok(());
        }
        let restored = Box::pin(tokio::time::timeout(WAIT_TIMEOUT, self.restored()));
        restored.await.map_err(|_| Error::RestoreInProgress)
    }
}

/// Returns whether a restore is unfinished in `view`.
pub(crate) fn awaits_restore(view: &View) -> bool {
    view.state.data(RESTORE_KEY).is_some()
}
