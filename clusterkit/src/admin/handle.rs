//! [`Admin`]: the operator commands of a node. The files beside this one implement most of them.

use std::sync::Arc;

use clusterkit_core::adjust::{Adjustment, MayStop};
use clusterkit_core::config::{ConfigChange, WritePolicy};
use clusterkit_core::explain::{PlanRecord, PreviewId};
use clusterkit_core::id::{NodeId, PartitionId};
use clusterkit_core::platform::DesiredSize;
use clusterkit_core::security::Grant;
use clusterkit_core::time::UnixMillis;
use clusterkit_tls::Token;

use crate::error::NodeError;
use crate::node::ClusterKit;
use crate::planning::planner::{Explained, RebalanceReport};
use crate::security::ca::Overlap;

/// Operator commands for a running cluster, returned by [`ClusterKit::admin`].
///
/// Every node accepts every command, and forwards changes to the leader. The HTTP endpoints under
/// `/v1` offer the same commands.
#[derive(Clone, Copy, Debug)]
pub struct Admin<'a> {
    pub(crate) node: &'a ClusterKit,
    pub(crate) operator: Option<&'a str>,
}

impl ClusterKit {
    /// Takes the next step of `clusterkit prestop`. Returns what this node waits for, `None` when
    /// it may stop.
    #[doc(hidden)] // for the simulator
    pub async fn prestop(&self, desired: Option<DesiredSize>) -> Option<String> {
        self.inner.prestop.step(desired).await
    }

    /// Returns the operator commands: drain and remove nodes, change their weights, rebalance,
    /// explain, pause.
    #[must_use]
    pub const fn admin(&self) -> Admin<'_> {
        Admin {
            node: self,
            operator: None,
        }
    }
}

impl<'a> Admin<'a> {
    /// Attributes the changes that follow to `operator`, a name of at most 128 bytes. The Raft log
    /// keeps the name, and events have it in [`Event::by`](crate::event::Event::by).
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # use clusterkit::admin::Work;
    /// # use clusterkit::{ClusterKit, Options};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    /// # let node = ClusterKit::start(options).await?;
    /// # node.wait_ready(Duration::from_secs(10)).await?;
    /// node.admin().by("ada").pause(Work::Balance, "peak hours").await?;
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub const fn by(mut self, operator: &'a str) -> Self {
        self.operator = Some(operator);
        self
    }
}

impl Admin<'_> {
    /// Moves the data of `node` to other nodes. The node stays a member. [`undrain`](Self::undrain)
    /// cancels the drain.
    ///
    /// # Errors
    /// [`NodeError`] when there is no such node, or it is the last node that takes data.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn drain(self, node: &NodeId) -> Result<(), NodeError> {
        let drained = self
            .node
            .inner
            .planner
            .drain(node, true, false, self.operator);
        drained.await.map(|_| ())
    }

    /// Cancels a drain: `node` takes data again.
    ///
    /// # Errors
    /// [`NodeError`] when there is no such node.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn undrain(self, node: &NodeId) -> Result<(), NodeError> {
        self.node
            .inner
            .planner
            .drain(node, false, false, self.operator)
            .await
            .map(|_| ())
    }

    /// Removes a node from the cluster permanently. Refused while the node holds data, unless
    /// `force` is set. With `force`, the last replica of that data may be lost.
    ///
    /// # Errors
    /// [`NodeError`] when there is no such node, or it still holds data.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn remove(self, node: &NodeId, force: bool) -> Result<(), NodeError> {
        let removed = self.node.inner.planner.remove(node, force, self.operator);
        removed.await.map(|_| ())
    }

    /// Previews a rebalance: computes the plan without proposing it.
    ///
    /// # Errors
    /// [`NodeError::Placement`] when no placement can be computed.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn preview_rebalance(self) -> Result<RebalanceReport, NodeError> {
        self.node
            .inner
            .planner
            .rebalance(true, self.operator)
            .await
            .map(|done| done.report)
    }

    /// Rebalances now: computes a placement and proposes it as the plan.
    ///
    /// # Errors
    /// [`NodeError`]. If the plan was refused because the topology has changed, a retry can help.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn rebalance(self) -> Result<RebalanceReport, NodeError> {
        self.node
            .inner
            .planner
            .rebalance(false, self.operator)
            .await
            .map(|done| done.report)
    }

    /// Carries out exactly the rebalance that was previewed as `id`, on this node or another one.
    ///
    /// # Errors
    /// [`NodeError::StalePreview`] when the topology has changed since the preview, so that the
    /// plan would be a different one. Nothing was changed.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn apply_rebalance(self, id: PreviewId) -> Result<RebalanceReport, NodeError> {
        let done = self
            .node
            .inner
            .planner
            .apply_rebalance(id, self.operator)
            .await?;
        Ok(done.report)
    }

    /// Previews `adjustment`: returns what it would move, without carrying it out.
    ///
    /// # Errors
    /// The same [`NodeError`] that the change itself would return.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn preview(self, adjustment: &Adjustment) -> Result<RebalanceReport, NodeError> {
        let done = self.node.inner.planner.preview(adjustment).await?;
        Ok(done.report)
    }

    /// Changes the share of the data that `node` holds relative to other nodes; 0 moves all its
    /// data away. The cluster then moves the data.
    ///
    /// # Errors
    /// [`NodeError`] when there is no such node, or no other node could take the data.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn set_weight(self, node: &NodeId, weight: u32) -> Result<(), NodeError> {
        let adjustment = Adjustment::Node {
            node: node.clone(),
            weight: Some(weight),
            zone: None,
        };
        let adjusted = self.node.inner.planner.adjust(&adjustment, self.operator);
        adjusted.await.map(|_| ())
    }

    /// Changes the failure domain of `node` to `zone`, which has at most 256 bytes. An empty string
    /// removes the zone. The cluster then moves data where the new zone requires it.
    ///
    /// # Errors
    /// [`NodeError`] when there is no such node, or the text is too long.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn set_zone(self, node: &NodeId, zone: &str) -> Result<(), NodeError> {
        let adjustment = Adjustment::Node {
            node: node.clone(),
            weight: None,
            zone: Some(Arc::from(zone)),
        };
        let adjusted = self.node.inner.planner.adjust(&adjustment, self.operator);
        adjusted.await.map(|_| ())
    }

    /// Changes the number of replicas of every partition, 1 to 7, including the primary. The
    /// cluster then adds or removes replicas.
    ///
    /// # Errors
    /// [`NodeError`] when the number is out of bounds.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn set_replication_factor(self, copies: u32) -> Result<(), NodeError> {
        let change = ConfigChange {
            replication_factor: Some(copies),
            ..ConfigChange::default()
        };
        self.configure(change).await
    }

    /// Raises the cluster's `min_in_sync` to the value in this node's options, provided that one
    /// replica may still fail.
    #[doc(hidden)] // for the agent
    pub async fn raise_min_in_sync(self) -> Result<(), NodeError> {
        let wanted = self.node.inner.settings.config.min_in_sync;
        let view = self.node.inner.view();
        let config = view.state.config();
        if wanted <= config.min_in_sync || wanted >= config.replication_factor {
            return Ok(());
        }
        tracing::info!(
            "raising min_in_sync from {} to {wanted}",
            config.min_in_sync
        );
        self.configure(ConfigChange {
            min_in_sync: Some(wanted),
            ..ConfigChange::default()
        })
        .await
    }

    /// Changes settings that all nodes share. Either all settings in `change` take effect, or none.
    ///
    /// # Errors
    /// [`NodeError`] with the field that would be out of bounds.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn configure(self, change: ConfigChange) -> Result<(), NodeError> {
        let adjustment = Adjustment::Config(change);
        let adjusted = self.node.inner.planner.adjust(&adjustment, self.operator);
        adjusted.await.map(|_| ())
    }

    /// Changes which acknowledgements writes wait for, or the preferred zones of the primaries.
    ///
    /// # Errors
    /// [`NodeError`] if the zones are invalid.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn set_write_policy(self, policy: WritePolicy) -> Result<(), NodeError> {
        let adjustment = Adjustment::Policy(policy, ConfigChange::default());
        self.node
            .inner
            .planner
            .adjust(&adjustment, self.operator)
            .await
            .map(drop)
    }

    /// Creates a token, records its public part in the Raft log, and returns it. The cluster does
    /// not keep the secret. A join token expires after one day; others are valid until they are
    /// revoked.
    ///
    /// # Errors
    /// [`NodeError::NotSecured`], [`NodeError::NoAuthority`], or the reason why the cluster rejects
    /// the name.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn create_token(self, grant: Grant, name: &str) -> Result<Token, NodeError> {
        let made = self
            .node
            .inner
            .security
            .create_token(grant, name, None, None, self.operator);
        made.await
    }

    /// Revokes the token `name`. Nodes that have joined with it stay members.
    ///
    /// # Errors
    /// [`NodeError::Propose`] if there is no such token.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn revoke_token(self, name: &str) -> Result<(), NodeError> {
        let revoked = self.node.inner.security.revoke_token(name, self.operator);
        revoked.await.map(|_| ())
    }

    /// Rotates the cluster's CA, which signs the certificates of its nodes. Running nodes get new
    /// certificates without a restart, and no request fails. Returns the time until which clients
    /// also trust the previous CA.
    ///
    /// Returns `None` if the previous CA is no longer trusted: after [`Overlap::None`], or if its
    /// key was lost on every node. Then create new tokens for joining and for Rust clients.
    ///
    /// # Errors
    /// [`NodeError::NotSecured`], [`NodeError::Invalid`] with the limits of an overlap,
    /// [`NodeError::Authority`] if a node that may hold the key of the previous CA is unreachable,
    /// or [`NodeError::Propose`] during the overlap of an earlier rotation.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    #[doc(alias = "rotate_ca")]
    pub async fn rotate_authority(self, overlap: Overlap) -> Result<Option<UnixMillis>, NodeError> {
        self.node.inner.security.rotate_authority(overlap).await
    }

    /// Returns whether `nodes` may be stopped together. If not, the result says what would be lost:
    /// the last live replica of a partition,
    /// [`min_in_sync`](crate::cluster::ClusterConfig::min_in_sync), or the quorum.
    ///
    /// The result reflects everything that was committed before the call, but not nodes that stop
    /// later.
    ///
    /// # Errors
    /// [`NodeError::UnknownNode`] with the first node that is not a member. [`NodeError::Propose`]
    /// when Raft is unavailable: do not stop any node then.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use clusterkit::{ClusterKit, Options};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    /// # let node = ClusterKit::start(options).await?;
    /// # node.wait_ready(Duration::from_secs(10)).await?;
    /// let alone = node.admin().may_stop(&[node.node_id().clone()]).await?;
    /// assert!(!alone.is_yes(), "it holds the only replicas");
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn may_stop(self, nodes: &[NodeId]) -> Result<MayStop, NodeError> {
        self.node.inner.planner.may_stop(nodes).await
    }

    /// Explains why `partition` is where it is. With `node`, explains why the partition is, or is
    /// not, on that node.
    ///
    /// Works on every node: the node computes a plan from the state that it knows.
    ///
    /// # Errors
    /// [`NodeError::Invalid`] when there is no such partition, [`NodeError::UnknownNode`] when
    /// there is no such node.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn explain(
        self,
        partition: PartitionId,
        node: Option<&NodeId>,
    ) -> Result<Explained, NodeError> {
        self.node.inner.planner.explain(Some(partition), node).await
    }

    /// Explains why `node` holds the partitions that it holds, or holds none.
    ///
    /// # Errors
    /// [`NodeError::UnknownNode`] when there is no such node.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn explain_node(self, node: &NodeId) -> Result<Explained, NodeError> {
        self.node.inner.planner.explain(None, Some(node)).await
    }

    /// Returns the last plans in the Raft log that changed something, newest first, as far as this
    /// node remembers them. Each plan comes with its proof, if the placement strategy of this node
    /// can compute one.
    ///
    /// # Errors
    /// [`NodeError::Placement`] when a proof cannot be computed.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn plans(self) -> Result<Vec<PlanRecord>, NodeError> {
        self.node.inner.planner.plans().await
    }
}
