//! The client, which keeps its topology current in the background and routes calls by it. The
//! module `builder` connects it to a cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clusterkit_base::tasks::Task;
use clusterkit_core::id::{Epoch, PartitionId, RaftId};
use clusterkit_core::topology::{LookupError, Topology};
use clusterkit_http::client::HttpClient;

use crate::breaker::CircuitBreaker;
use crate::budget::Budget;
use crate::error::NodeFailure;
use crate::shared::{Shared, Wanted};
use crate::typed::Sender;
use crate::{
    Call, NodeRef, RefreshError, RetryBudget, RetryPolicy, RoutingPolicy, Target, TargetRole,
};

/// The primary of a partition, and the epoch of its last change.
pub(crate) type Route = (Option<RaftId>, Epoch);

/// Returns the route of `partition` in `topology`.
pub(crate) fn route(topology: &Topology, partition: PartitionId) -> Route {
    let primary = topology.primary(partition).map(|node| node.raft_id);
    (primary, topology.partition_epoch(partition))
}

/// Settings of calls that do not set their own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallDefaults {
    pub(crate) deadline: Duration,
    pub(crate) attempt_timeout: Duration,
}

/// A client of a cluster. Clones share everything; dropping the last one ends the background task.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    shared: Arc<Shared>,
    routing: Arc<dyn RoutingPolicy>,
    retry: Arc<dyn RetryPolicy>,
    defaults: CallDefaults,
    turn: AtomicU64,
    budget: Budget,
    breaker: CircuitBreaker,
    sender: Sender,
    _follower: Task,
}

impl Client {
    pub(crate) fn new(
        shared: Arc<Shared>,
        routing: Arc<dyn RoutingPolicy>,
        retry: Arc<dyn RetryPolicy>,
        budget: RetryBudget,
        defaults: CallDefaults,
        http: HttpClient,
        follower: Task,
    ) -> Self {
        let turn = crate::shared::random();
        Self {
            inner: Arc::new(Inner {
                sender: Sender::new(http, Arc::clone(&shared), defaults.attempt_timeout),
                shared,
                routing,
                retry,
                defaults,
                turn: AtomicU64::new(turn),
                budget: Budget::new(budget, turn),
                breaker: CircuitBreaker::default(),
                _follower: follower,
            }),
        }
    }

    /// Returns the current topology: an atomic load, no lock.
    ///
    /// Lookups that must agree with each other should use one snapshot.
    #[must_use]
    pub fn topology(&self) -> Arc<Topology> {
        self.inner.shared.topology()
    }

    /// Returns the HTTP client with the credentials of this client: its token, or the identity of
    /// its node.
    #[must_use]
    pub fn http(&self) -> &HttpClient {
        &self.inner.sender.http
    }

    /// Returns the primary of `key` in the current topology.
    ///
    /// # Errors
    /// [`LookupError::NoPrimary`] while the partition has none.
    #[inline]
    pub fn locate(&self, key: &[u8]) -> Result<Target, LookupError> {
        let topology = self.inner.shared.current();
        let found = topology.locate(key)?;
        let partition = found.partition;
        let index = found.primary_index();
        let primary = NodeRef::new(topology, index);
        Ok(Target::new(primary, partition, TargetRole::Primary))
    }

    /// Returns every node that a write of `partition` must reach, from one snapshot: the primary,
    /// replicas that are up, and nodes that are joining the partition.
    ///
    /// For applications that replicate from the client.
    #[must_use]
    pub fn write_set(&self, partition: PartitionId) -> Vec<Target> {
        let topology = self.topology();
        let primary = topology.primary(partition).map(|node| node.raft_id);
        let joining: Vec<_> = topology
            .joining(partition)
            .map(|node| node.raft_id)
            .collect();
        let role = |member| {
            if Some(member) == primary {
                TargetRole::Primary
            } else if joining.contains(&member) {
                TargetRole::Joining
            } else {
                TargetRole::Replica
            }
        };
        topology
            .write_set(partition)
            .map(|node| node.raft_id)
            .filter_map(|member| Target::of(&topology, member, partition, role(member)))
            .collect()
    }

    /// Starts a call for `key`.
    pub fn call(&self, key: &[u8]) -> Call<'_> {
        self.call_partition(self.topology().partition(key))
    }

    /// Starts a call for a whole partition.
    pub fn call_partition(&self, partition: PartitionId) -> Call<'_> {
        Call::new(self, partition, self.inner.defaults)
    }

    /// Fetches the topology now from the first node that responds, and returns the current one.
    ///
    /// Rarely needed: changes are pushed, and calls refresh by themselves.
    ///
    /// # Errors
    /// [`RefreshError`] when no node responds; the client keeps its topology.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the requests.
    pub async fn refresh(&self) -> Result<Arc<Topology>, RefreshError> {
        self.refresh_wanted(Wanted::default())
            .await
            .map_err(|failures| RefreshError::NoNodeAnswered { failures })
    }

    /// Waits, without a timeout, until the client knows `epoch` or a later one.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn wait_for_epoch(&self, epoch: Epoch) -> Arc<Topology> {
        self.wait_until(|topology| topology.epoch() >= epoch).await
    }

    /// Waits, without a timeout, for a topology that satisfies `condition`.
    ///
    /// Topologies in between may be skipped: `condition` gets the current one after each change.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn wait_until(&self, condition: impl Fn(&Topology) -> bool) -> Arc<Topology> {
        let mut publications = self.inner.shared.publications();
        loop {
            publications.borrow_and_update();
            let topology = self.topology();
            if condition(&topology) {
                return topology;
            }
            publications
                .changed()
                .await
                .expect("invariant: the sender lives in the client that is borrowed here");
        }
    }

    /// Waits until the primary or the epoch of `partition` is no longer what it is in `known`.
    pub(crate) async fn rerouted(&self, known: &Topology, partition: PartitionId) {
        let old = route(known, partition);
        self.wait_until(|topology| route(topology, partition) != old)
            .await;
    }

    pub(crate) async fn refresh_wanted(
        &self,
        wanted: Wanted<'_>,
    ) -> Result<Arc<Topology>, Vec<NodeFailure>> {
        self.inner.shared.refresh(wanted).await
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.inner.shared
    }

    pub(crate) fn sender(&self) -> &Sender {
        &self.inner.sender
    }

    pub(crate) fn defaults(&self) -> CallDefaults {
        self.inner.defaults
    }

    pub(crate) fn routing(&self) -> &dyn RoutingPolicy {
        &*self.inner.routing
    }

    pub(crate) fn retry(&self) -> &dyn RetryPolicy {
        &*self.inner.retry
    }

    pub(crate) fn breaker(&self) -> &CircuitBreaker {
        &self.inner.breaker
    }

    /// Withdraws a retry from the budget. Returns whether one was available.
    pub(crate) fn may_retry(&self) -> bool {
        self.inner.budget.take(&self.inner.turn)
    }

    /// Refunds a retry to the budget.
    pub(crate) fn refund(&self) {
        self.inner.budget.refund();
    }

    pub(crate) fn next_turn(&self) -> u64 {
        self.inner.turn.fetch_add(1, Ordering::Relaxed)
    }
}
