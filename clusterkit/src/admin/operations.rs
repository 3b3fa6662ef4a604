//! Control of running operations: cancelling and pausing them, handovers and restarts, and the
//! health that an application reports.
//!
//! `clusterkit_core::operation` finds the operations in the state. `clusterkit_core::state` and the
//! leader decide what a pause stops.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::command::Applied;
use clusterkit_core::config::ConfigError;
use clusterkit_core::health::{Health, HealthReport, UnhealthyReport};
use clusterkit_core::id::NodeId;
use clusterkit_core::intent::{DeclaredIntent, Intent};
use clusterkit_core::operation::{Operation, operations};
use clusterkit_core::pause::{Pause, Work};

use crate::admin::Admin;
use crate::error::NodeError;
use crate::node::ClusterKit;
use crate::node::inner::Inner;

/// How much longer than its deadline a handover may take, because the leader may change.
const LEADER_CHANGE: Duration = Duration::from_secs(10);

impl Admin<'_> {
    /// Returns all operations that are running in the cluster, as this node knows them: each with
    /// its progress, its deadline and the conditions that it waits for. The copy of a replica has
    /// the progress that the application reports ([`Copying`](crate::hooks::Copying)). Only the
    /// leader knows of protected mode, and lists it as a blocker.
    #[must_use]
    pub fn operations(self) -> Vec<Operation> {
        self.node.inner.operations()
    }

    /// Cancels the operation that has the id `id` in [`Self::operations`]: see
    /// [`Operation::cancel`].
    ///
    /// # Errors
    /// [`NodeError::UnknownOperation`] when the operation has ended, [`NodeError::NotCancellable`]
    /// when it cannot be cancelled.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn cancel(self, id: &str) -> Result<(), NodeError> {
        let unknown = || NodeError::UnknownOperation { id: id.to_owned() };
        let operations = self.operations();
        let found = operations.iter().find(|operation| operation.id == id);
        let found = found.ok_or_else(unknown)?;
        let applied = self.node.inner.cancel(found, self.operator).await?;
        if !applied.refused.is_empty() {
            return Err(unknown());
        }
        self.node.wait_applied(applied.index).await;
        Ok(())
    }

    /// Moves all roles of `node` to other nodes until [`Self::cancel_intent`]. In-sync replicas
    /// take over its primaries once its work on them has ended. The call returns after that. If
    /// `node` is the Raft leader, it transfers leadership soon after. `node` keeps its replicas,
    /// and no data moves. Replaces an earlier intent for `node`.
    ///
    /// # Errors
    /// [`NodeError::Propose`] with the partitions that no other node could take over now; with
    /// `force`, `node` stays the primary of those partitions. [`NodeError::UnknownNode`] when there
    /// is no such node.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn handover(self, node: &NodeId, force: bool) -> Result<(), NodeError> {
        self.intend(node, Some(Intent::Handover), force).await
    }

    /// Announces that the process of `node` will stop and start again within `ttl`, 1 second to 24
    /// hours. `node` hands over its roles as with [`Self::handover`]. While it is down, its
    /// replicas are not rebuilt on other nodes. The intent ends when the node has started again,
    /// when `ttl` has passed, or with [`Self::cancel_intent`]. The node then gets its share of
    /// primaries back as soon as it is in sync.
    ///
    /// # Errors
    /// As [`Self::handover`]. Also [`NodeError::Propose`] when `ttl` is out of bounds, and, unless
    /// forced, when partitions would have no live in-sync replica without `node`, or fewer than
    /// `min_in_sync`; the error names them. The quorum is not checked: [`Self::reserve_stop`] does
    /// that.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn restart_intent(
        self,
        node: &NodeId,
        ttl: Duration,
        force: bool,
    ) -> Result<(), NodeError> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.intend(node, Some(Intent::Restart { ttl_ms }), force)
            .await
    }

    /// Atomically checks that [`Self::may_stop`] finds no risk, and does what
    /// [`Self::restart_intent`] does. While the reservation lasts, `node` counts as stopped. So
    /// concurrent reservations never cause the loss of the quorum.
    ///
    /// # Errors
    /// [`NodeError::Propose`] with the risks if the cluster cannot spare `node` now: try again
    /// later. Otherwise as [`Self::restart_intent`].
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn restart(node: clusterkit::ClusterKit) -> Result<(), clusterkit::error::NodeError> {
    /// node.admin().reserve_stop(node.node_id(), Duration::from_secs(120)).await?;
    /// node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn reserve_stop(self, node: &NodeId, ttl: Duration) -> Result<(), NodeError> {
        let reservation = Adjustment::ReserveStop {
            node: node.clone(),
            ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        };
        self.switch(&reservation).await?;
        self.handed_over(node).await
    }

    /// Cancels the intent for `node`: it may have roles again. Does nothing if there is no intent.
    ///
    /// # Errors
    /// [`NodeError`] when there is no such node, or Raft is unavailable.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn cancel_intent(self, node: &NodeId) -> Result<(), NodeError> {
        self.intend(node, None, false).await
    }

    /// Returns the intent for `node`, as far as this node knows, or `None`.
    #[must_use]
    pub fn intent(self, node: &NodeId) -> Option<DeclaredIntent> {
        let view = self.node.inner.view();
        let node = view.state.node_by_id(node.as_str())?;
        view.state.intent(node.raft_id)
    }

    async fn intend(
        self,
        node: &NodeId,
        intent: Option<Intent>,
        force: bool,
    ) -> Result<(), NodeError> {
        let id = node.clone();
        self.switch(&Adjustment::Intent {
            node: id,
            intent,
            force,
        })
        .await?;
        self.handed_over(node).await
    }

    /// Waits until the work of `node` has ended and other nodes have taken over.
    async fn handed_over(self, node: &NodeId) -> Result<(), NodeError> {
        let inner = &self.node.inner;
        let mut view = inner.view();
        let deadline = view.state.config().handover_deadline_ms;
        let limit = Duration::from_millis(deadline) + LEADER_CHANGE;
        let waiting = async {
            loop {
                let node = view
                    .state
                    .node_by_id(node.as_str())
                    .map(|node| node.raft_id);
                let mut open = view.state.handovers();
                if !open.any(|(_, open)| Some(open.primary) == node) {
                    return;
                }
                drop(open);
                view = inner.raft.control().changed(view.version).await;
            }
        };
        let waited = inner.runtimes.timeout(limit, waiting).await;
        waited.map_err(|_| NodeError::Timeout {
            what: format!("other nodes to take over the primaries of `{node}`"),
            after: limit,
        })
    }

    /// Pauses `work` in the whole cluster until [`Self::resume`], across restarts and changes of
    /// the leader. Moves in progress continue, but no new ones start. Failovers and the first
    /// placement are never paused. Pausing the same work again changes the `reason`.
    ///
    /// The leader still plans the work that is not paused. For example, while balance is paused,
    /// lost replicas are replaced and drains continue. After [`Self::resume`], the leader replans
    /// the paused work.
    ///
    /// # Errors
    /// [`NodeError`] when `reason` is longer than 256 bytes; empty is allowed.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use clusterkit::admin::Work;
    /// use clusterkit::{ClusterKit, Options};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    /// # let node = ClusterKit::start(options).await?;
    /// # node.wait_ready(Duration::from_secs(10)).await?;
    /// node.admin().pause(Work::Balance, "peak hours").await?;
    /// assert_eq!(node.admin().paused()[0].to_string(), "balance is paused: peak hours");
    /// node.admin().resume(Work::Balance).await?;
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn pause(self, work: Work, reason: &str) -> Result<(), NodeError> {
        let reason = Arc::from(reason);
        self.switch(&Adjustment::Pause { work, reason }).await
    }

    /// Resumes `work`. Does nothing if it is not paused.
    ///
    /// # Errors
    /// [`NodeError::Propose`] when Raft is unavailable.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn resume(self, work: Work) -> Result<(), NodeError> {
        self.switch(&Adjustment::Resume { work }).await
    }

    /// Clears the alarms about lost data and diverged replicas. It changes no data.
    ///
    /// # Errors
    /// [`NodeError::Propose`] when Raft is unavailable.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn acknowledge(self) -> Result<(), NodeError> {
        self.switch(&Adjustment::Acknowledge).await
    }

    /// Lets the timestamps of replicated partitions go back to the current time, if they are in the
    /// future.
    ///
    /// # Errors
    /// [`NodeError::Propose`] when Raft is unavailable.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn reset_time(self) -> Result<(), NodeError> {
        self.switch(&Adjustment::ResetTime).await
    }

    /// Returns the pauses in force, as far as this node knows.
    #[must_use]
    pub fn paused(self) -> Vec<Pause> {
        self.node.inner.view().state.pauses().to_vec()
    }

    /// Returns the unhealthy status that `node` reported about itself, as the cluster knows it.
    /// `None` when the node is healthy or not a member.
    #[must_use]
    pub fn unhealthy_report(self, node: &NodeId) -> Option<UnhealthyReport> {
        let view = self.node.inner.view();
        let node = view.state.node_by_id(node.as_str())?;
        view.state.unhealthy_report(node.raft_id).cloned()
    }

    /// Carries out `adjustment`, and waits until this node has applied it.
    async fn switch(self, adjustment: &Adjustment) -> Result<(), NodeError> {
        let applied = self
            .node
            .inner
            .planner
            .adjust(adjustment, self.operator)
            .await?;
        self.node.wait_applied(applied.index).await;
        Ok(())
    }
}

impl ClusterKit {
    /// Reports the health of this node to the cluster, with a reason of at most 256 bytes. The
    /// leader learns of it at once. The status is valid until the next call, or until the process
    /// ends.
    ///
    /// An [`Health::Unhealthy`] node hands its primaries over to in-sync replicas on other nodes,
    /// where there are any, and gets no new primaries. It keeps its replicas, and no data moves. A
    /// node that reports [`Health::Down`] issues no ownership tokens from this call on. It is
    /// marked down as soon as its lease has expired, although it is still running.
    ///
    /// # Errors
    /// [`ConfigError`] when `reason` is too long; nothing is changed.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use clusterkit::status::Health;
    /// use clusterkit::{ClusterKit, Options};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    /// # let node = ClusterKit::start(options).await?;
    /// # node.wait_ready(Duration::from_secs(10)).await?;
    /// node.set_health(Health::Unhealthy, "the disk is slow")?;
    /// assert_eq!(node.own_health().health, Health::Unhealthy);
    /// node.set_health(Health::Healthy, "")?;
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn set_health(&self, health: Health, reason: &str) -> Result<(), ConfigError> {
        HealthReport::new(health, reason).map(|report| self.set_health_report(report))
    }

    /// As [`Self::set_health`], for a report that may be [blocked](HealthReport::is_blocked).
    #[doc(hidden)] // for the agent
    pub fn set_health_report(&self, report: HealthReport) {
        self.inner.health.send_if_modified(|known| {
            let changed = known.reported != report;
            let is_down = report.health == Health::Down;
            self.inner
                .ownership
                .is_down
                .store(is_down, Ordering::SeqCst);
            known.reported = report;
            changed
        });
    }

    /// Returns the health that the application reported last.
    #[must_use]
    pub fn own_health(&self) -> HealthReport {
        self.inner.health.borrow().reported.clone()
    }
}

impl Inner {
    pub(crate) fn operations(&self) -> Vec<Operation> {
        let member = self.member.published.load();
        let view = self.view();
        let Some(member) = &*member else {
            return Vec::new();
        };
        let protected = member.protected;
        let copies = &member.copies;
        operations(&view.state, protected, copies, self.clock.wall())
    }

    pub(crate) async fn cancel(
        &self,
        operation: &Operation,
        operator: Option<&str>,
    ) -> Result<Applied, NodeError> {
        let command = operation.cancel(self.clock.wall());
        let command = command.ok_or_else(|| NodeError::NotCancellable {
            id: operation.id.clone(),
        })?;
        Ok(self.raft.propose_for(operator, command).await?)
    }
}
