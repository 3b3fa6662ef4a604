//! [`TopologyDelta`]: the difference between two topologies, which a watch sends in place of the
//! whole document (`topology`).

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::config::ConfigError;
use clusterkit_core::id::{ClusterId, Epoch, PartitionId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_core::topology::{Topology, TopologyRow};
use serde::{Deserialize, Serialize};

use super::topology::MemberDocument;

/// The event `delta` of `GET /v1/watch`. It names nodes by Raft id, because positions in the node
/// table shift.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TopologyDelta {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The epoch of the topology to which this delta applies.
    pub base_epoch: Epoch,
    /// The epoch of the result.
    pub epoch: Epoch,
    /// The nodes that are new or have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<MemberDocument>,
    /// The nodes that are no longer members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<RaftId>,
    /// The partitions that have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rows: Vec<Row>,
}

/// `[partition, epoch, primary, replicas, behind, joining]`: an array, because field names would
/// double its size.
pub(crate) type Row = (PartitionId, Epoch, Option<RaftId>, Ids, Ids, Ids);
type Ids = Vec<RaftId>;

impl TopologyDelta {
    /// Returns the delta that turns `base` into `next`.
    ///
    /// Returns `None` if the whole document should be sent instead: a cluster-wide setting or more
    /// than half of the partitions have changed.
    #[must_use]
    pub fn between(base: &Topology, next: &Topology) -> Option<Self> {
        if settings(base) != settings(next) {
            return None;
        }
        let changed = next
            .unshared(base)
            .filter(|&partition| !is_same_row(base, next, partition));
        let changed: Vec<PartitionId> = changed.collect();
        if changed.len() > next.partitions().len() / 2 {
            return None;
        }
        let nodes = next.nodes().iter();
        let nodes = nodes.filter(|node| base.member(node.raft_id) != Some(node));
        let former = base.nodes().iter().map(|node| node.raft_id);
        Some(Self {
            cluster: next.cluster(),
            base_epoch: base.epoch(),
            epoch: next.epoch(),
            nodes: nodes.map(|node| MemberDocument::from(&**node)).collect(),
            removed: former.filter(|&id| next.member(id).is_none()).collect(),
            rows: changed
                .into_iter()
                .map(|partition| row(next, partition))
                .collect(),
        })
    }

    /// Returns the topology that results from `base`.
    ///
    /// # Errors
    /// [`ConfigError`] if `base` has another cluster id or epoch than this delta expects, or if a
    /// row names a partition or node that does not exist. Fetch the whole topology then.
    pub fn apply(&self, base: &Topology) -> Result<Topology, ConfigError> {
        if self.cluster != base.cluster() {
            return Err(ConfigError::new("cluster", self.cluster, base.cluster()));
        }
        if self.base_epoch != base.epoch() {
            return Err(ConfigError::new(
                "base_epoch",
                self.base_epoch,
                base.epoch(),
            ));
        }

        let changed = self.nodes.iter().map(|member| Arc::new(Node::from(member)));
        let nodes = base.nodes().iter().cloned().chain(changed);
        let mut nodes: BTreeMap<_, _> = nodes.map(|node| (node.raft_id, node)).collect_tree();
        for id in &self.removed {
            nodes.remove(id);
        }
        let nodes: Vec<_> = nodes.into_values().collect();

        let mut rows = Vec::new();
        for (partition, epoch, primary, replicas, behind, joining) in self.rows.iter().cloned() {
            if partition.0 >= base.partition_count() {
                let limit = format_args!("below {}", base.partition_count());
                return Err(ConfigError::new("partition", partition, limit));
            }
            let row = TopologyRow {
                primary,
                replicas,
                behind,
                joining,
                epoch,
            };
            rows.push((partition, row));
        }
        if let Some(next) = base.updated(self.epoch, nodes.clone(), &rows) {
            return Ok(next);
        }
        let mut parts = base.parts();
        parts.epoch = self.epoch;
        parts.nodes = nodes;
        for (partition, row) in rows {
            parts.rows[partition.index()] = row;
        }
        Topology::new(parts)
    }
}

/// Returns everything that a delta cannot change.
fn settings(topology: &Topology) -> impl PartialEq {
    (
        (topology.cluster(), topology.name(), topology.generation()),
        (topology.partitioner().config(), topology.partition_count()),
        topology.replication_factor(),
    )
}

fn ids<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> impl Iterator<Item = RaftId> {
    nodes.into_iter().map(|node| node.raft_id)
}

/// Compares without allocating, because it runs for whole blocks of partitions.
fn is_same_row(a: &Topology, b: &Topology, partition: PartitionId) -> bool {
    a.partition_epoch(partition) == b.partition_epoch(partition)
        && ids(a.primary(partition)).eq(ids(b.primary(partition)))
        && ids(a.replicas(partition)).eq(ids(b.replicas(partition)))
        && ids(a.behind(partition)).eq(ids(b.behind(partition)))
        && ids(a.joining(partition)).eq(ids(b.joining(partition)))
}

pub(crate) fn row(topology: &Topology, partition: PartitionId) -> Row {
    (
        partition,
        topology.partition_epoch(partition),
        ids(topology.primary(partition)).next(),
        ids(topology.replicas(partition)).collect(),
        ids(topology.behind(partition)).collect(),
        ids(topology.joining(partition)).collect(),
    )
}
