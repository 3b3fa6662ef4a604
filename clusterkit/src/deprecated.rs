//! Names of release f3c2f78 that were replaced. They stay for the applications that use them.
//! The manual's page "Upgrades" lists the replacements.

use std::time::Duration;

use clusterkit_core::adjust::{Adjustment, MayStop};
use clusterkit_core::config::ConfigChange;
use clusterkit_core::event::CopyState;
use clusterkit_core::explain::{PlanRecord, PreviewId};
use clusterkit_core::health::UnhealthyReport;
use clusterkit_core::id::{NodeId, PartitionId};
use clusterkit_core::intent::DeclaredIntent;
use clusterkit_core::operation::Operation;
use clusterkit_core::pause::{Pause, Work};

use crate::config::options::Options;
use crate::error::NodeError;
use crate::node::ClusterKit;
use crate::node::replica_handle::ReplicaHandle;
use crate::planning::planner::{Explained, RebalanceReport};

#[doc(hidden)]
#[deprecated(note = "use `CopyState`")]
pub type Verdict = CopyState;

#[doc(hidden)]
#[deprecated(note = "use `UnhealthyReport`")]
pub type Veto = UnhealthyReport;

#[doc(hidden)]
#[deprecated(note = "use `DeclaredIntent`")]
pub type Intended = DeclaredIntent;

/// Defines methods that call those of the same name on [`Admin`](crate::Admin).
macro_rules! forward_to_admin {
    ($(async fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)+) => {$(
        #[doc(hidden)]
        #[deprecated(note = "call it on `admin()`")]
        pub async fn $name(&self, $($argument: $type),*) -> $result {
            self.admin().$name($($argument),*).await
        }
    )+};
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)+) => {$(
        #[doc(hidden)]
        #[deprecated(note = "call it on `admin()`")]
        pub fn $name(&self, $($argument: $type),*) -> $result {
            self.admin().$name($($argument),*)
        }
    )+};
}

impl ClusterKit {
    forward_to_admin! {
        async fn apply_rebalance(id: PreviewId) -> Result<RebalanceReport, NodeError>;
        async fn cancel(id: &str) -> Result<(), NodeError>;
        async fn cancel_intent(node: &NodeId) -> Result<(), NodeError>;
        async fn configure(change: ConfigChange) -> Result<(), NodeError>;
        async fn drain(node: &NodeId) -> Result<(), NodeError>;
        async fn explain(partition: PartitionId, node: Option<&NodeId>) -> Result<Explained, NodeError>;
        async fn explain_node(node: &NodeId) -> Result<Explained, NodeError>;
        async fn handover(node: &NodeId, force: bool) -> Result<(), NodeError>;
        async fn may_stop(nodes: &[NodeId]) -> Result<MayStop, NodeError>;
        async fn pause(work: Work, reason: &str) -> Result<(), NodeError>;
        async fn plans() -> Result<Vec<PlanRecord>, NodeError>;
        async fn preview(adjustment: &Adjustment) -> Result<RebalanceReport, NodeError>;
        async fn preview_rebalance() -> Result<RebalanceReport, NodeError>;
        async fn rebalance() -> Result<RebalanceReport, NodeError>;
        async fn remove(node: &NodeId, force: bool) -> Result<(), NodeError>;
        async fn restart_intent(node: &NodeId, ttl: Duration, force: bool) -> Result<(), NodeError>;
        async fn resume(work: Work) -> Result<(), NodeError>;
        async fn set_replication_factor(copies: u32) -> Result<(), NodeError>;
        async fn set_weight(node: &NodeId, weight: u32) -> Result<(), NodeError>;
        async fn set_zone(node: &NodeId, zone: &str) -> Result<(), NodeError>;
        async fn undrain(node: &NodeId) -> Result<(), NodeError>;
    }

    forward_to_admin! {
        fn intent(node: &NodeId) -> Option<DeclaredIntent>;
        fn operations() -> Vec<Operation>;
        fn paused() -> Vec<Pause>;
    }

    /// Stops the node without leaving the cluster, even with `leave_on_shutdown`.
    #[doc(hidden)]
    #[deprecated(note = "use `shutdown`")]
    pub async fn stop(&self) {
        ReplicaHandle::new(self.clone())
            .stop_without_leaving()
            .await;
    }

    /// Returns the last report of `node` if it is a member and has reported itself unhealthy.
    #[doc(hidden)]
    #[deprecated(
        note = "use `own_health` on that node, or `unhealthy_nodes` of `GET /health/detailed`"
    )]
    pub fn veto(&self, node: &NodeId) -> Option<UnhealthyReport> {
        let view = self.inner.view();
        let node = view.state.node_by_id(node.as_str())?;
        view.state.unhealthy_report(node.raft_id).cloned()
    }
}

impl Options {
    /// Sets whether `shutdown` leaves the cluster first. Default false.
    #[doc(hidden)]
    #[deprecated(note = "call `leave` before `shutdown`")]
    pub fn leave_on_shutdown(mut self, leave: bool) -> Self {
        self.leave_on_shutdown = leave;
        self
    }

    /// Sets how long running hooks may continue in a shutdown, in addition to `stop_limit`.
    #[doc(hidden)]
    #[deprecated(note = "use `stop_limit`")]
    pub fn hook_grace(mut self, grace: Duration) -> Self {
        self.hook_grace = Some(grace);
        self
    }
}
