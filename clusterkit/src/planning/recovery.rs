//! [`Recovery`]: orders and cancels the recovery from a lost quorum. `clusterkit_raft` carries it
//! out at the next start.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clusterkit_base::clock::Clock;
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{NodeId, PartitionId, RaftId};
use clusterkit_core::member::joining::Greeting;
use clusterkit_core::state::ClusterState;
use clusterkit_raft::{order_recovery, withdraw_recovery};

use crate::config::options::Settings;
use crate::discovery::Discovery;
use crate::error::NodeError;
use crate::member::alarms::OwnAlarms;
use crate::member::control::Control;
use crate::member::local::LocalNode;
use crate::member::parts::SharedParts;
use crate::member::peer_addresses::Routes;
use crate::member::raft::RaftHandle;
use crate::ownership::lease::OwnershipManager;

/// An operator's order to continue without the lost members.
pub(crate) struct Recovery {
    is_ordered: AtomicBool,
    settings: Arc<Settings>,
    clock: Arc<dyn Clock>,
    local: Arc<LocalNode>,
    raft: Arc<RaftHandle>,
    transport: Arc<Routes>,
    alarms: Arc<OwnAlarms>,
    ownership: Arc<OwnershipManager>,
    discovery: Arc<Discovery>,
}

impl Recovery {
    pub(crate) fn new(
        shared: &SharedParts,
        ownership: &Arc<OwnershipManager>,
        discovery: &Arc<Discovery>,
    ) -> Self {
        Self {
            is_ordered: AtomicBool::new(false),
            settings: Arc::clone(&shared.settings),
            clock: Arc::clone(&shared.clock),
            local: Arc::clone(&shared.local),
            raft: Arc::clone(&shared.raft),
            transport: Arc::clone(&shared.transport),
            alarms: Arc::clone(&shared.alarms),
            ownership: Arc::clone(ownership),
            discovery: Arc::clone(discovery),
        }
    }

    /// Returns whether the next start of this node is ordered to recover from a lost quorum.
    pub(crate) fn is_ordered(&self) -> bool {
        self.is_ordered.load(Ordering::Relaxed)
    }

    /// Forgets the recovery order if the cluster has a quorum again. Returns whether it did, in
    /// which case the caller must call [`Self::cancel`].
    pub(crate) fn take_obsolete_order(&self) -> bool {
        let is_obsolete = self.is_ordered() && self.ownership.has_lease();
        if is_obsolete {
            self.is_ordered.store(false, Ordering::Relaxed);
        }
        is_obsolete
    }

    /// Orders a recovery, in which this node continues without the nodes `lost`. On Raft, the
    /// recovery takes place at the node's next start. Returns the partitions whose last writes the
    /// recovery loses. With `dry_run`, orders nothing.
    pub(crate) async fn give_up(
        &self,
        lost: &[NodeId],
        dry_run: bool,
    ) -> Result<Vec<PartitionId>, NodeError> {
        let external = self.raft.try_control().and_then(Control::external);
        match external {
            Some(log) if log.is_halted() => {}
            // Any surviving node can lead, so only a log that has lost entries needs a recovery.
            Some(log) if let Some(reason) = log.outage() => {
                return Err(ProposeError::NoLeader { reason }.into());
            }
            None if !self.ownership.has_lease() => {}
            _ => return Err(NodeError::HasMajority),
        }
        let state = Arc::clone(&self.raft.view().state);
        let mut members = Vec::new();
        for id in lost {
            let node = state.node_by_id(id.as_str());
            let node = node.filter(|node| Some(node.raft_id) != self.local.raft_id());
            let unknown = || NodeError::UnknownNode {
                node: id.to_string(),
            };
            members.push(node.ok_or_else(unknown)?.raft_id);
        }
        let checks = members
            .iter()
            .map(|&member| self.check_unreachable(&state, member));
        futures_util::future::try_join_all(checks).await?;
        let without = state.without_complete_copy(|node| !members.contains(&node));
        if dry_run {
            return Ok(without);
        }
        if let Some(log) = external {
            log.recover(&members).await?;
            return Ok(without);
        }
        let storage = Arc::clone(&self.local.storage);
        let at = self.clock.wall();
        let ordering = move || order_recovery(&*storage, &members, at);
        let ordered = self.settings.environment.execution.run(ordering).await;
        let failed =
            |source: Box<dyn std::error::Error + Send + Sync>| NodeError::Storage { source };
        ordered
            .map_err(|panic| failed(panic.into()))?
            .map_err(|error| failed(Box::new(error)))?;
        self.is_ordered.store(true, Ordering::Relaxed);
        // On Kubernetes the process has to exit by itself, because `kubectl` cannot restart a
        // container. But Kubernetes restarts no container in a pod that is being deleted.
        let is_restarted =
            self.settings.is_on_kubernetes && !self.alarms.is_asked_to_stop(self.clock.wall());
        if lost.is_empty() || is_restarted {
            // End the process. The other nodes wait for this node, and a supervisor can restart it.
            self.local.fail(String::from(
                "a recovery was ordered: start this node again to complete it",
            ));
        }
        Ok(without)
    }

    /// Cancels the recovery that [`Self::give_up`] has ordered, because the cluster has a quorum
    /// again.
    pub(crate) async fn cancel(&self) {
        let storage = Arc::clone(&self.local.storage);
        let withdrawing = move || withdraw_recovery(&*storage);
        let withdrawn = self.settings.environment.execution.run(withdrawing).await;
        match withdrawn {
            Ok(Ok(())) => {
                tracing::warn!("the cluster has a quorum again: the recovery order is dropped")
            }
            // The storage reports its failures itself. The next start checks the order, too.
            _ => self.is_ordered.store(true, Ordering::Relaxed),
        }
    }

    /// Fails if `member` is reachable at its last known address.
    async fn check_unreachable(
        &self,
        state: &ClusterState,
        member: RaftId,
    ) -> Result<(), NodeError> {
        let Some(node) = state.node(member) else {
            return Ok(());
        };
        let address = self.transport.peer(node).address;
        let answer = self.discovery.identify(&address).await.ok();
        let is_it = |greeting: &Greeting| {
            (greeting.from.raft_id, greeting.cluster) == (Some(member), state.cluster())
        };
        match answer.filter(is_it) {
            Some(_) => Err(NodeError::StillRuns {
                node: node.id.to_string(),
                address: address.to_string(),
            }),
            None => Ok(()),
        }
    }
}
