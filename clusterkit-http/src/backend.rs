//! The interface between the endpoints and the embedded node: [`Backend`]. The crate `clusterkit`
//! implements it.
//!
//! The endpoints read the state of the cluster from the [`ControlPlane`] of the node. The backend
//! adds the identity of the node, and carries out operations that need its clock, its placement or
//! its network.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::transport::PeerHandler;
use clusterkit_core::adjust::{Adjustment, MayStop};
use clusterkit_core::command::{Applied, Expected};
use clusterkit_core::control::{ControlPlane, View};
use clusterkit_core::explain::PreviewId;
use clusterkit_core::id::{ClusterId, NodeId, PartitionId, PlanId, RaftId};
use clusterkit_core::lease::DeathNotice;
use clusterkit_core::load::{Balancing, LoadStep};
use clusterkit_core::operation::Operation;
use clusterkit_core::platform::DesiredSize;
use clusterkit_core::security::Principal;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;

use crate::DurationHistogram;
use crate::api::compat::{JoinDocument, JoinReplyDocument};
use crate::api::load::{LoadDocument, LoadPlanDocument};
use crate::api::v1::{
    ExplainDocument, PlansDocument, RebalanceDocument, RotationRequest, StatusDocument,
    TokenRequest,
};
use crate::api::verify::Comparison;
use crate::api::{Problem, ProblemCode};
use crate::server::{Handler, Request};

/// The ids with which this node identifies itself to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built by the embedding crate; peers check only these ids"
)]
pub struct PeerIdentity {
    /// The cluster of this node; `None` before the node has joined or bootstrapped one.
    pub cluster: Option<ClusterId>,
    /// The Raft id of this node; `None` before the node has joined a cluster.
    pub raft_id: Option<RaftId>,
}

/// Information about this process, for the health documents.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built by the embedding crate for every response"
)]
pub struct NodeInfo {
    /// The id of the node, which the operator chose.
    pub id: NodeId,
    /// The display name of the node.
    pub name: Arc<str>,
    /// Time since the process started.
    pub uptime: Duration,
    /// The current time.
    pub now: UnixMillis,
    /// Time at which this node was last in contact with the cluster.
    pub last_sync: UnixMillis,
}

/// A metric of the embedding crate for `GET /metrics`.
#[derive(Clone, Debug)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built by the embedding crate for every response"
)]
pub struct MetricValue {
    /// The name of the metric, without the prefix `clusterkit_` and without `_total` at its end.
    pub name: &'static str,
    /// The help text in the output of `GET /metrics`.
    pub help: &'static str,
    /// The value.
    pub value: MetricData,
}

/// The value of a [`MetricValue`].
#[derive(Clone, Copy, Debug)]
#[allow(clippy::exhaustive_enums, reason = "the endpoint handles every case")]
pub enum MetricData {
    /// A counter, which starts at 0 with the process.
    Counter(u64),
    /// A gauge: the current value.
    Gauge(u64),
}

/// The result of authenticating the sender of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the endpoints handle every case")]
pub enum Access {
    /// The cluster is not secured: every caller may do everything.
    Open,
    /// The cluster is secured, and the request arrived in plaintext.
    Plain {
        /// Whether health and metrics may be read anyway.
        may_read: bool,
    },
    /// The caller presents neither a key nor a token.
    Anonymous {
        /// Whether the cluster state may be read anyway.
        may_read: bool,
    },
    /// The caller's credentials were rejected, for this reason.
    Unauthenticated(String),
    /// The caller's token may be too new for this node to know. The caller should retry.
    Later(String),
    /// The authenticated principal.
    Known(Principal),
}

/// The replicated partitions of the whole cluster, for backups. `clusterkit-replica` implements it.
///
/// A snapshot is a byte string that is transferred in chunks. The caller chooses the id `transfer`,
/// begins at `offset` 0, and starts over after any error.
#[async_trait]
pub trait Snapshots: Send + Sync + 'static {
    /// Returns whether `partition` has no data.
    async fn is_empty(&self, partition: PartitionId) -> Result<bool, Problem>;

    /// Returns the next chunk of a snapshot that has every write acknowledged before the transfer.
    /// The last chunk is empty.
    async fn download(
        &self,
        partition: PartitionId,
        transfer: u64,
        offset: u64,
    ) -> Result<Bytes, Problem>;

    /// Receives the next chunk of a snapshot. An empty chunk ends the upload and replaces
    /// `partition`; the caller repeats it until this returns true. `run` must equal the run in the
    /// [`RestoreMarker`](crate::api::backup::RestoreMarker).
    async fn upload(
        &self,
        partition: PartitionId,
        run: u64,
        transfer: u64,
        offset: u64,
        chunk: Bytes,
    ) -> Result<bool, Problem>;

    /// Receives the next chunk of a snapshot, and changes nothing. Returns true once this node's
    /// store has found no fault in the snapshot's first page. The default implementation checks
    /// nothing.
    async fn check(
        &self,
        _partition: PartitionId,
        _transfer: u64,
        _offset: u64,
        _chunk: Bytes,
    ) -> Result<bool, Problem> {
        Ok(true)
    }

    /// Compares the replicas of `partition`. The caller repeats the call with the same `transfer`
    /// while it returns `None`.
    async fn compare(
        &self,
        _partition: PartitionId,
        _transfer: u64,
    ) -> Result<Option<Comparison>, Problem> {
        let message = "this node cannot compare replicas";
        Err(Problem::new(ProblemCode::Rejected, message))
    }
}

/// The load of the whole cluster, and its balancer.
#[async_trait]
pub trait Balancer: Send + Sync + 'static {
    /// Returns the load with at most `limit` partitions.
    async fn load(&self, limit: usize, has_names: bool) -> Result<LoadDocument, Problem>;

    /// Returns the effect of `steps`, or of the next round.
    async fn preview(&self, steps: Option<Vec<LoadStep>>) -> Result<LoadPlanDocument, Problem>;

    /// Sets the settings of the balancer.
    async fn set(&self, balancing: Balancing, operator: Option<&str>) -> Result<Applied, Problem>;

    /// Carries out `steps`, unless the topology has changed since `state`.
    async fn take(
        &self,
        state: &ClusterState,
        steps: Vec<LoadStep>,
        operator: Option<&str>,
    ) -> Result<PlanId, Problem>;
}

/// The operations that the endpoints need from the embedded node. `operator` is the name of the
/// caller who requests a change; it is recorded in the Raft log and its events.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns the application's handler for all paths that are not the cluster's, if there is one.
    fn application(&self) -> Option<Arc<dyn Handler>> {
        None
    }

    /// Authenticates the request with this head.
    fn access(&self, _head: &Request) -> Access {
        Access::Open
    }

    /// Returns the cluster's CA certificates as PEM, `None` if it is not secured.
    #[doc(alias = "CA")]
    fn authorities(&self) -> Option<String> {
        None
    }

    /// Rotates the cluster's CA. Returns until when the previous CA is still trusted.
    async fn rotate_authority(
        &self,
        _wanted: RotationRequest,
    ) -> Result<Option<UnixMillis>, Problem> {
        Err(not_secured())
    }

    /// Creates a token, and returns its text.
    async fn create_token(
        &self,
        _wanted: TokenRequest,
        _operator: Option<&str>,
    ) -> Result<String, Problem> {
        Err(not_secured())
    }

    /// Revokes the token with this name.
    async fn revoke_token(&self, _name: &str, _operator: Option<&str>) -> Result<Applied, Problem> {
        Err(not_secured())
    }

    /// Returns the control plane, `None` while the node has not joined a cluster. The endpoints
    /// then respond with 503 `not_ready`, except for health, readiness and peer requests.
    fn control(&self) -> Option<Arc<dyn ControlPlane>>;

    /// Returns the handler for peer requests. The endpoints also call it before the node has
    /// joined, because the leader calls a joining node at the address that the node announced.
    fn peer(&self) -> Arc<dyn PeerHandler>;

    /// Authenticates and handles the notice that the process of a member is dead. The sender of the
    /// notice is unauthenticated.
    fn report_death(&self, _notice: &DeathNotice) -> Result<(), Problem> {
        let message = "this node takes no death notices";
        Err(Problem::new(ProblemCode::NotFound, message))
    }

    /// Returns the ids of this node. Must be cheap, because it is called for every peer request.
    fn identity(&self) -> PeerIdentity;

    /// Returns information about this process.
    fn info(&self) -> NodeInfo;

    /// Returns the reason why this node is not ready, or `None` if it can serve its own replicas.
    /// Problems of other nodes and their partitions are ignored.
    fn unready_because(&self) -> Option<String>;

    /// Returns what a node without a control plane waits for, `None` unless it is still starting.
    fn waits_for(&self) -> Option<String> {
        None
    }

    /// Returns which replicas this ready node still waits for since its start; none by default.
    fn unsynced_because(&self) -> Option<String> {
        None
    }

    /// Takes the next step towards the stop of this node. Returns what it waits for, `None` when it
    /// may stop.
    async fn prestop(&self, _desired: Option<DesiredSize>) -> Result<Option<String>, Problem> {
        Err(Problem::new(
            ProblemCode::NotFound,
            "this node cannot prepare its stop",
        ))
    }

    /// Returns the reason why this node is not healthy, or `None` if it is ready and in contact
    /// with a quorum.
    fn unhealthy_because(&self) -> Option<String>;

    /// Returns the work that the cluster still has to do, or `None` if the cluster is settled.
    fn unsettled_because(&self) -> Option<String>;

    /// Returns whether this node is in contact with a quorum. Without one, the leader that it knows
    /// may be stale.
    fn has_quorum(&self) -> bool;

    /// Returns whether the cluster of this node has formed beside an older one, which has the data.
    fn is_in_second_cluster(&self) -> bool {
        false
    }

    /// Returns whether this node has had no contact with a quorum for longer than an election
    /// takes.
    fn is_cut_off(&self) -> bool {
        false
    }

    /// Waits until this node is cut off.
    async fn cut_off(&self) {
        std::future::pending().await
    }

    /// Returns whether this process may still lack entries that the node's previous process had
    /// applied.
    fn is_resuming(&self) -> bool {
        false
    }

    /// Returns the status of the whole cluster in `view`.
    fn status(&self, view: &View) -> StatusDocument;

    /// Returns additional metrics for `GET /metrics`; none by default.
    fn figures(&self) -> Vec<MetricValue> {
        Vec::new()
    }

    /// Returns the durations that the embedding crate measures for `GET /metrics`; none by default.
    fn durations(&self) -> Vec<DurationHistogram> {
        Vec::new()
    }

    /// Returns the metrics that layers above the node have registered; none by default.
    fn registered_metrics(&self) -> Vec<crate::metrics::Metric> {
        Vec::new()
    }

    /// Returns the replicated partitions, if the application has them; none by default.
    fn snapshots(&self) -> Option<Arc<dyn Snapshots>> {
        None
    }

    /// Returns the typed calls of the application; none by default.
    fn calls(&self) -> Option<Arc<dyn crate::calls::CallService>> {
        None
    }

    /// Returns the interface to the load and its balancer; none by default.
    fn balancer(&self) -> Option<Arc<dyn Balancer>> {
        None
    }

    /// Returns whether the documents of the Go releases show addresses as `:port`, for old clients
    /// on this machine. Default false.
    fn legacy_addresses(&self) -> bool {
        false
    }

    /// Admits a node that sent `POST /join`. Only called on the leader.
    ///
    /// Before the backend proposes anything, it must call the node at the announced address
    /// (`Identify`). If no node or another node responds, it must refuse with `address_unverified`.
    /// Otherwise a single join with a wrong address could break the quorum.
    async fn join(&self, join: JoinDocument) -> Result<JoinReplyDocument, Problem>;

    /// Starts a drain of `node` (`on`), or cancels it. With `leave`, the node leaves when it has no
    /// data.
    async fn drain(
        &self,
        node: &NodeId,
        on: bool,
        leave: bool,
        operator: Option<&str>,
    ) -> Result<Applied, Problem>;

    /// Removes `node` permanently. With `force`, removes it even if it still holds data.
    async fn remove(
        &self,
        node: &NodeId,
        force: bool,
        operator: Option<&str>,
    ) -> Result<Applied, Problem>;

    /// Computes a placement. Unless `dry_run` is set, proposes it as the plan.
    async fn rebalance(
        &self,
        dry_run: bool,
        operator: Option<&str>,
    ) -> Result<RebalanceDocument, Problem>;

    /// Computes the placement again, and proposes it if it still has the id `id`. Otherwise refuses
    /// with `stale_epoch`.
    async fn apply_rebalance(
        &self,
        id: PreviewId,
        operator: Option<&str>,
    ) -> Result<RebalanceDocument, Problem>;

    /// Returns the moves that `adjustment` would cause, without applying it.
    async fn preview(&self, adjustment: &Adjustment) -> Result<RebalanceDocument, Problem>;

    /// Applies `adjustment`. The cluster then starts the necessary moves by itself.
    async fn adjust(
        &self,
        adjustment: &Adjustment,
        operator: Option<&str>,
    ) -> Result<Applied, Problem>;

    /// Writes `value` under `key` in the custom data if `expected` holds. `None` deletes the key.
    async fn write_data(
        &self,
        key: String,
        value: Option<Arc<[u8]>>,
        expected: Expected,
        operator: Option<&str>,
    ) -> Result<Applied, Problem>;

    /// Schedules recovery from a permanent loss of quorum: at its next start, this node continues
    /// without the nodes `lost`. Returns the partitions whose latest writes are lost as a result.
    /// With `dry_run`, schedules nothing.
    async fn recover(&self, lost: &[NodeId], dry_run: bool) -> Result<Vec<PartitionId>, Problem>;

    /// Returns whether `nodes` may be stopped at the same time.
    async fn may_stop(&self, nodes: &[NodeId]) -> Result<MayStop, Problem>;

    /// Explains the holders of `partition`, the partitions of `node`, or both. The endpoint has
    /// checked that the partition and the node exist.
    async fn explain(
        &self,
        partition: Option<PartitionId>,
        node: Option<&NodeId>,
    ) -> Result<ExplainDocument, Problem>;

    /// Returns the most recent plans, each with its proven minimum of transfers.
    async fn plans(&self) -> Result<PlansDocument, Problem>;

    /// Returns the running operations that this node knows, and whether re-replication is suspended
    /// because too many nodes are down. Only the leader knows the latter; other nodes return
    /// `None`.
    fn operations(&self) -> (Vec<Operation>, Option<bool>);

    /// Cancels `operation`, which must be a cancellable one from [`Self::operations`].
    async fn cancel(
        &self,
        operation: &Operation,
        operator: Option<&str>,
    ) -> Result<Applied, Problem>;
}

fn not_secured() -> Problem {
    Problem::new(
        ProblemCode::Rejected,
        "this cluster is not secured, so it has no tokens",
    )
}
