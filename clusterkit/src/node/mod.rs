//! The running embedded node: [`ClusterKit`].
//!
//! A thin handle over `inner.rs`: lookups read one snapshot, and changes are proposed to Raft.
//! Further methods are in this folder, and in `admin/`, `service/` and `lifecycle/`.

pub(crate) mod delegation;
pub(crate) mod handle;
pub(crate) mod inner;
mod internal;
mod jobs;
pub(crate) mod load;
pub(crate) mod local_finding;
mod messaging;
mod readiness;
mod report;
pub(crate) mod requests;
pub(crate) mod status;
mod streams;
pub(crate) mod turn;
mod versions;
mod work;

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use clusterkit_base::tasks::Task;
use clusterkit_client::NodeRef;
use clusterkit_core::command::Command;
use clusterkit_core::config::AckMode;
use clusterkit_core::control::{ControlStats, View};
use clusterkit_core::id::{Epoch, Incarnation, LogIndex, NodeId, PartitionId, RaftId};
use clusterkit_core::lease::{NoToken, OwnershipToken};
use clusterkit_core::node::Node;
use clusterkit_core::time::{Instant, UnixMillis};
use clusterkit_core::topology::{LookupError, Topology};
use clusterkit_http::server::RunningServer;
use clusterkit_tls::Token;
use futures_util::future::{BoxFuture, Shared};

use crate::error::NodeError;
use crate::hooks::{EventStream, HookStats};
use crate::member::local::Phase;
use crate::node::inner::Inner;
use crate::rt::runtime::OwnRuntime;
use crate::telemetry::families::Metric;

/// A running node of a cluster. Clones share it; call [`shutdown`](Self::shutdown) to stop it.
///
/// # Examples
/// ```
/// use clusterkit::{ClusterKit, Options};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
/// let node = ClusterKit::start(options).await?;
/// let found = node.locate(b"user:123")?;
/// assert_eq!(found.primary.id, "node-1");
/// node.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ClusterKit {
    pub(crate) inner: Arc<Inner>,
    pub(crate) life: Arc<Life>,
}

/// The server and the loops of a running node. They end when the node stops.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) server: RunningServer,
    pub(crate) loops: Vec<Task<()>>,
}

/// The parts of a node that are dropped together with its last handle.
pub(crate) struct Life {
    pub(crate) inner: Arc<Inner>,
    pub(crate) running: Mutex<Option<Running>>,
    /// The future of the node's shutdown, once that has begun. Every clone of the handle can wait
    /// for it.
    pub(crate) stopping: OnceLock<Stopping>,
    pub(crate) _runtime: OwnRuntime,
}

pub(crate) type Stopping = Shared<BoxFuture<'static, ()>>;

/// The location of a key, read from one snapshot.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Located {
    /// The key's partition.
    pub partition: PartitionId,
    /// The node that serves writes.
    pub primary: NodeRef,
    /// The partition's epoch, for use as a fencing token.
    pub epoch: Epoch,
}

impl Located {
    /// Returns the replicas, in order of preference. Writes must reach more nodes: see
    /// [`ClusterKit::write_set`].
    pub fn replicas(&self) -> impl Iterator<Item = &Node> {
        self.primary.topology().replicas(self.partition)
    }
}

/// A summary of the cluster as this node knows it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterInfo {
    /// The cluster's name.
    pub name: String,
    /// The cluster's identity.
    pub id: String,
    /// The version of the topology.
    pub epoch: Epoch,
    /// The members.
    pub nodes: Vec<Arc<Node>>,
    /// The leader, if this node knows it.
    pub leader: Option<Arc<Node>>,
    /// The number of partitions.
    pub partition_count: u32,
    /// The target number of replicas of each partition, including the primary.
    pub replication_factor: u32,
}

/// Counters of one node since it started.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeMetrics {
    /// Raft statistics of this node.
    pub log: ControlStats,
    /// Counters of the hooks on this node.
    pub hooks: HookStats,
    /// How often this node used the systematic layout instead of the placement that its strategy
    /// computed, because the search gave up or its certificate was wrong.
    pub placement_fallbacks: u64,
}

impl fmt::Debug for ClusterKit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClusterKit").field(&self.inner).finish()
    }
}

impl ClusterKit {
    /// Returns whether the cluster is secured: connections to its port are encrypted, and callers
    /// are authenticated.
    #[must_use]
    pub fn is_secured(&self) -> bool {
        self.inner.security.credentials.is_some()
    }

    /// Returns the token with which other nodes can join this secured cluster: see
    /// [`Options::join_with`](crate::Options::join_with). It is also in the file `join-token` in
    /// the data directory. A token that the cluster has generated expires after one day;
    /// [`Admin::create_token`](crate::admin::Admin::create_token) creates another. Returns `None`
    /// if the token is no longer valid, or if the cluster is not secured.
    #[must_use]
    pub fn join_token(&self) -> Option<Token> {
        self.inner.security.credentials.as_ref()?.join_token()
    }

    /// Returns the current snapshot of the topology. Use one snapshot where several lookups must be
    /// consistent.
    #[must_use]
    pub fn topology(&self) -> Arc<Topology> {
        let control = self.inner.raft.control();
        let topology = control.views().read(|view| Arc::clone(&view.topology));
        if !self.inner.local.is_over() || topology.node_id().is_none() {
            return topology;
        }
        // A node that is no longer a member holds no role, whatever its last snapshot says.
        Arc::new(Topology::clone(&topology).seen_by(RaftId::default()))
    }

    /// Returns the partition of `key`.
    #[must_use]
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        let control = self.inner.raft.control();
        control.views().read(|view| view.topology.partition(key))
    }

    /// Returns the location of `key`: partition, primary, replicas and epoch from one snapshot.
    ///
    /// # Errors
    /// [`LookupError::NoPrimary`] while no in-sync replica of the partition is up.
    #[inline]
    pub fn locate(&self, key: &[u8]) -> Result<Located, LookupError> {
        let topology = self.inner.raft.control().views().topology();
        let found = topology.locate(key)?;
        let index = found.primary_index();
        Ok(Located {
            partition: found.partition,
            epoch: found.epoch,
            primary: NodeRef::new(topology, index),
        })
    }

    /// Returns the primary of `partition`: the node that serves its writes.
    #[must_use]
    pub fn primary(&self, partition: PartitionId) -> Option<Arc<Node>> {
        let topology = self.topology();
        let primary = topology.primary(partition)?;
        topology.member(primary.raft_id).map(Arc::clone)
    }

    /// Returns the replicas of `partition`, in order of preference.
    ///
    /// **Do not replicate writes to this list: use [`write_set`](Self::write_set).** This list
    /// lacks the nodes that are still copying the partition. Those nodes would miss the writes,
    /// which would be permanently lost when one of them becomes primary.
    #[must_use]
    pub fn replicas(&self, partition: PartitionId) -> Vec<Arc<Node>> {
        let topology = self.topology();
        let shared = |node: &Node| topology.member(node.raft_id).map(Arc::clone);
        topology.replicas(partition).filter_map(shared).collect()
    }

    /// Returns every node that a write of `partition` must reach, the primary first: the members
    /// that are up, and the nodes that are copying the partition.
    ///
    /// Call it for each write, *after* storing the write on the primary. The manual's page "Your
    /// own replication" has the whole protocol.
    #[must_use]
    pub fn write_set(&self, partition: PartitionId) -> Vec<Arc<Node>> {
        let topology = self.topology();
        let shared = |node: &Node| topology.member(node.raft_id).map(Arc::clone);
        topology.write_set(partition).filter_map(shared).collect()
    }

    /// Returns how many in-sync replicas a write to `partition` needs: the cluster's
    /// [`min_in_sync`](crate::Options::min_in_sync), or all members of the partition if it has
    /// fewer.
    #[must_use]
    pub fn min_in_sync(&self, partition: PartitionId) -> usize {
        let state = &self.view().state;
        state
            .partition(partition)
            .map_or(1, |record| state.replicas_needed(record).max(1))
    }

    /// Returns the cluster's setting [`ack`](crate::Options::ack): whether a replicated write waits
    /// for all in-sync replicas or for a majority.
    #[must_use]
    pub fn ack_mode(&self) -> AckMode {
        self.view().state.ack_mode()
    }

    /// Returns the members of the cluster, in order of joining.
    #[must_use]
    pub fn nodes(&self) -> Vec<Arc<Node>> {
        self.view().topology.nodes().to_vec()
    }

    /// Returns whether this node may serve writes of `partition` now. This is a convenience, not a
    /// proof: the result can change a moment later. [`Self::ownership`] returns a proof.
    ///
    /// Returns false as soon as the lease of this node has expired. On a new primary, returns false
    /// until the previous primary has released the partition. In a cluster bootstrapped with
    /// [`strict_lease(false)`](crate::Options::strict_lease), the result comes from the last known
    /// topology, as in [`Topology::is_primary`].
    #[must_use]
    pub fn is_primary(&self, partition: PartitionId) -> bool {
        let (is_named, is_strict) = self.inner.raft.control().views().read(|view| {
            let is_named = view.topology.is_primary(partition);
            (is_named, view.state.config().strict_lease)
        });
        let needs_lease = is_strict || self.inner.local.is_in_second_cluster();
        is_named && (!needs_lease || self.ownership(partition).is_ok())
    }

    /// Returns a proof that this node is the only one that may act as primary of `partition`. The
    /// token expires at [`OwnershipToken::valid_until`] (compare it with [`Self::now`]). It can
    /// become invalid earlier, which [`Self::check_ownership`] detects.
    ///
    /// Get a token before a write and check it after the write, or let [`Self::guard`] do both. An
    /// acknowledged write was then made by the only primary. If other nodes can reach the same
    /// storage, send it the partition and the token's epoch as a fencing token.
    ///
    /// # Errors
    /// [`NoToken`] when this node is not the primary, or cannot prove it at the moment: its lease
    /// has expired, or the previous primary has not released the partition yet. A retry can help.
    pub fn ownership(&self, partition: PartitionId) -> Result<OwnershipToken, NoToken> {
        self.inner.ownership.ownership(partition)
    }

    /// Checks that `token` is still valid.
    ///
    /// # Errors
    /// [`NoToken`] when it is not.
    pub fn check_ownership(&self, token: &OwnershipToken) -> Result<(), NoToken> {
        self.inner.ownership.check_ownership(token)
    }

    /// Returns a newer token of the same ownership. It proves that no other node was the primary
    /// since `token` was made, even if the lease expired and was renewed in between.
    ///
    /// # Errors
    /// [`NoToken`] when this node cannot prove that at the moment.
    pub fn renew_ownership(&self, token: &OwnershipToken) -> Result<OwnershipToken, NoToken> {
        self.inner.ownership.renew_ownership(token)
    }

    /// Returns the current time, on the clock that [`OwnershipToken::valid_until`] uses.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.inner.clock.now()
    }

    /// Returns whether this node is a replica of `partition`.
    #[must_use]
    pub fn is_replica(&self, partition: PartitionId) -> bool {
        self.topology().is_replica(partition)
    }

    /// Reports that this node's replicas of `partitions` are damaged or lost. The cluster stops
    /// using them: in-sync replicas on other nodes take over where this node was primary, and the
    /// application is told to copy these partitions again. If no other node has an in-sync replica,
    /// the event [`PartitionLost`](crate::event::PartitionLost) follows. Does nothing for
    /// partitions that are not on this node.
    ///
    /// From this call on, this node gets no ownership token for these partitions until another node
    /// is primary. The application must not serve their data to other nodes either.
    ///
    /// If the whole store is lost, see [`ProgramStore`](crate::options::ProgramStore).
    ///
    /// # Errors
    /// [`NodeError::Propose`] when Raft is unavailable: call it again.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn scrub(node: clusterkit::ClusterKit, key: &[u8]) -> Result<(), clusterkit::error::NodeError> {
    /// // A checksum did not match.
    /// node.report_lost(&[node.partition(key)]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn report_lost(&self, partitions: &[PartitionId]) -> Result<(), NodeError> {
        let reported = self.inner.ownership.report_lost(partitions).await?;
        self.wait_applied(reported).await;
        Ok(())
    }

    /// Reports replicas that this node cannot reach, each with the epoch in which this node is the
    /// primary of the partition. The cluster removes them from the in-sync replica set (ISR), and
    /// tells their nodes to catch up. From then on, the application may acknowledge writes without
    /// them.
    ///
    /// The topology shows which replicas are in sync. A report for an earlier epoch is ignored. A
    /// replica that is needed for [`min_in_sync`](crate::Options::min_in_sync) stays in sync, and
    /// the status names the broken link. Repeat the report while the link is broken. After 3 s, a
    /// replica of the partition on a node that is down is replaced without the repair delay.
    ///
    /// # Errors
    /// [`NodeError::Propose`] when Raft is unavailable: call it again.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn report_unreached(
        &self,
        copies: Vec<(PartitionId, Epoch, RaftId)>,
    ) -> Result<(), NodeError> {
        let reported = self.inner.ownership.report_unreached(copies).await?;
        self.wait_applied(reported).await;
        Ok(())
    }

    /// Declares that the application neither acknowledges nor exposes a write while fewer members
    /// of its partition are in sync than [`min_in_sync`](crate::Options::min_in_sync).
    /// `clusterkit-replica` does so by itself.
    ///
    /// If the failure of a replica takes a partition below that minimum, the failed replica is then
    /// known to have every acknowledged write. If the remaining replicas lose their data, it takes
    /// over without a [`PartitionLost`](crate::event::PartitionLost). The status reports partitions
    /// below the minimum as unavailable. The declaration holds for the whole cluster, and cannot be
    /// withdrawn.
    ///
    /// # Errors
    /// [`NodeError::Propose`] when Raft has no quorum: call it again.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn enforce_min_in_sync(&self) -> Result<(), NodeError> {
        if !self.log_view().state.enforces_min_in_sync() {
            let at = self.wall();
            self.inner
                .raft
                .propose(Command::EnforceMinInSync { at })
                .await?;
        }
        Ok(())
    }

    /// Reports that the application's storage cannot complete writes, for example because an fsync
    /// hangs. `None` clears the fault.
    ///
    /// While the fault lasts, this node is unhealthy and not ready, and shows `reason`, cut to 256
    /// bytes. In-sync replicas on other nodes take over its primaries without waiting for running
    /// work, and it gives up Raft leadership. The call does not block, and needs no disk. It does
    /// not change what [`set_health`](Self::set_health) has set.
    pub fn set_storage_fault(&self, reason: Option<&str>) {
        self.inner.health.send_if_modified(|known| {
            let changed = known.storage_fault.as_deref() != reason;
            known.storage_fault = reason.map(Arc::from);
            changed
        });
    }

    /// Returns this node's id.
    #[must_use]
    pub fn node_id(&self) -> &NodeId {
        &self.inner.local.spec.id
    }

    /// Returns the incarnation of this process, which counts the starts on its data directory. If a
    /// topology shows another incarnation for this node, the cluster had not yet learned of this
    /// start.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.inner.local.spec.incarnation
    }

    /// Returns the address that this node announces, with the port that it listens on.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.inner.local.spec.address
    }

    /// Returns a summary of the cluster as this node knows it.
    #[must_use]
    pub fn cluster(&self) -> ClusterInfo {
        let view = self.view();
        let topology = &view.topology;
        ClusterInfo {
            name: topology.name().to_owned(),
            id: topology.cluster().to_string(),
            epoch: topology.epoch(),
            nodes: topology.nodes().to_vec(),
            leader: view
                .leadership
                .leader
                .and_then(|id| topology.member(id).cloned()),
            partition_count: topology.partition_count(),
            replication_factor: topology.replication_factor(),
        }
    }

    /// Returns counters of this node since it started.
    #[must_use]
    pub fn metrics(&self) -> NodeMetrics {
        NodeMetrics {
            log: self.inner.raft.control().stats(),
            hooks: self.inner.hook_counters.figures(),
            placement_fallbacks: self.inner.planner.fallbacks(),
        }
    }

    /// Adds `metrics` to `GET /metrics`: see [`metrics`](crate::metrics). Call it once for each
    /// metric.
    pub fn register_metrics(&self, metrics: impl IntoIterator<Item = Metric>) {
        let registered = self.inner.measured.registered.lock();
        let mut registered = registered.unwrap_or_else(PoisonError::into_inner);
        registered.extend(metrics);
    }

    /// Waits for a snapshot of `epoch` or later.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn wait_for_epoch(&self, epoch: Epoch) -> Arc<Topology> {
        let mut view = self.view();
        while view.topology.epoch() < epoch {
            view = self.log_changed_for(view.version, None).await;
        }
        Arc::clone(&view.topology)
    }

    /// Waits for a snapshot newer than `after`.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn changed(&self, after: Epoch) -> Arc<Topology> {
        self.wait_for_epoch(after.next()).await
    }

    /// Returns the stream of events that are committed from now on.
    #[must_use]
    pub fn events(&self) -> EventStream {
        let control = self.inner.raft.control().plane();
        let after = control.view().state.last_event();
        let me = self.inner.raft.control().raft_id();
        EventStream::new(control, me, after, self.inner.local.stop.clone())
    }

    /// Waits until this node has applied everything that was committed before the call.
    ///
    /// # Errors
    /// [`NodeError::Propose`] when the leader is unreachable.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn read_barrier(&self) -> Result<(), NodeError> {
        Ok(self.inner.raft.control().read_barrier().await?)
    }

    /// Waits until this node is no longer a member: it left, was removed, or was stopped.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn left(&self) {
        let mut phase = self.inner.local.phase.subscribe();
        // The sender lives as long as `self`.
        let _ = phase.wait_for(|phase| *phase >= Phase::Left).await;
    }

    /// Returns the time of the cluster: the wall clock of this machine, unless the other nodes
    /// disagree with it.
    #[must_use]
    pub fn wall(&self) -> UnixMillis {
        self.inner.clock.wall()
    }

    /// Waits until this node has applied the Raft log up to `index`.
    pub(crate) async fn wait_applied(&self, index: LogIndex) {
        let control = self.inner.raft.control();
        let mut view = self.inner.view();
        while view.applied < index {
            view = control.changed(view.version).await;
        }
    }

    fn view(&self) -> Arc<View> {
        self.inner.view()
    }
}
