//! Chooses which nodes may serve a call, and in which order, from one snapshot.
//!
//! A [`RoutingPolicy`] only decides. [`crate::Call`] tries, waits and refreshes, and the
//! [`crate::RetryPolicy`] decides whether to try again.

use std::fmt;

use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_core::topology::Topology;

use crate::TargetRole;

/// The nodes that may serve a call.
#[doc(alias = "ReadPreference")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ReadFrom {
    /// The primary only. Needed for writes and for reads that must see the last write. The default.
    #[default]
    Primary,
    /// The primary first; if it is unavailable, in-sync replicas in order of preference.
    PrimaryFirst,
    /// Any member of the ISR, round-robin.
    AnyInSync,
}

/// Input of a routing decision.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RouteRequest<'a> {
    /// The snapshot to decide over.
    pub topology: &'a Topology,
    /// The partition of the key.
    pub partition: PartitionId,
    /// Which nodes may serve the call.
    pub read_from: ReadFrom,
    /// A per-client call counter, for round-robin policies.
    pub turn: u64,
}

impl<'a> RouteRequest<'a> {
    /// Returns the request for the candidates of call number `turn` on `partition`.
    #[must_use]
    pub const fn new(
        topology: &'a Topology,
        partition: PartitionId,
        read_from: ReadFrom,
        turn: u64,
    ) -> Self {
        Self {
            topology,
            partition,
            read_from,
            turn,
        }
    }
}

/// A node that may serve a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "policies of applications build it"
)]
pub struct Candidate {
    /// The node. A node that is not in the snapshot is skipped.
    pub node: RaftId,
    /// Its role for the partition.
    pub role: TargetRole,
}

/// Chooses the candidates of a call and their order.
///
/// Must be pure and quick: it runs on every call, and again after every refresh.
pub trait RoutingPolicy: fmt::Debug + Send + Sync + 'static {
    /// Appends the nodes that may serve the call to `candidates`, best first. Without any candidate
    /// the call waits for a newer topology.
    fn route(&self, request: &RouteRequest<'_>, candidates: &mut Vec<Candidate>);
}

/// The default routing: follows [`ReadFrom`] exactly, with live nodes before nodes marked down.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct DefaultRouting;

impl RoutingPolicy for DefaultRouting {
    fn route(&self, request: &RouteRequest<'_>, candidates: &mut Vec<Candidate>) {
        let RouteRequest {
            topology,
            partition,
            ..
        } = *request;
        let primary = topology.primary(partition).map(|node| Candidate {
            node: node.raft_id,
            role: TargetRole::Primary,
        });
        candidates.extend(primary);
        if request.read_from == ReadFrom::Primary {
            return;
        }
        let replica = |node: &Node| Candidate {
            node: node.raft_id,
            role: TargetRole::Replica,
        };
        let replicas = topology.in_sync(partition);
        let others = replicas.filter(|node| Some(node.raft_id) != primary.map(|p| p.node));
        let (live, down): (Vec<&Node>, Vec<&Node>) = others.partition(|node| node.status.is_live());
        candidates.extend(live.into_iter().map(replica));
        if request.read_from == ReadFrom::AnyInSync && !candidates.is_empty() {
            let count = candidates.len() as u64;
            let first = usize::try_from(request.turn % count).unwrap_or_default();
            candidates.rotate_left(first);
        }
        // A node marked down may be up again, and trying it is better than failing.
        candidates.extend(down.into_iter().map(replica));
    }
}

/// Prefers replicas in one zone, for reads that they may serve. Otherwise the same as
/// [`DefaultRouting`].
#[derive(Clone, Debug)]
pub struct ZoneRouting(String);

impl ZoneRouting {
    /// Returns the routing for a client in `zone`.
    pub fn new(zone: impl Into<String>) -> Self {
        Self(zone.into())
    }
}

impl RoutingPolicy for ZoneRouting {
    fn route(&self, request: &RouteRequest<'_>, candidates: &mut Vec<Candidate>) {
        let mut found = Vec::new();
        DefaultRouting.route(request, &mut found);
        let fixed = usize::from(request.read_from != ReadFrom::AnyInSync).min(found.len());
        let distance = |candidate: &Candidate| {
            let node = request.topology.member(candidate.node);
            node.map(|node| (!node.status.is_live(), *node.zone != *self.0))
        };
        found[fixed..].sort_by_key(distance);
        candidates.append(&mut found);
    }
}
