//! Converts the documents of [`crate::api`] to their protobuf messages.

use clusterkit_core::hash::Reduction;
use clusterkit_core::id::RaftId;
use clusterkit_core::node::NodeStatus;
use clusterkit_core::topology::Topology;

use super::proto;
use crate::api::MemberDocument;
use crate::api::compat::HashConfigDocument;
use crate::api::delta::{self, TopologyDelta};
use crate::api::v1::{DataListDocument, LocateDocument, StatusDocument};

impl From<&Topology> for proto::Topology {
    fn from(topology: &Topology) -> Self {
        let partition_count = topology.partition_count();
        let hash = HashConfigDocument::describe(topology.partitioner().config(), partition_count);
        let nodes = topology.nodes().iter();
        let rows = topology
            .partitions()
            .map(|partition| delta::row(topology, partition));
        Self {
            cluster: topology.cluster().to_string(),
            name: topology.name().to_owned(),
            generation: topology.generation(),
            epoch: topology.epoch().value(),
            replication_factor: topology.replication_factor(),
            hash: Some(proto::Hash {
                algorithm: hash.algorithm,
                encoding: hash.encoding,
                reduce: hash
                    .reduce
                    .unwrap_or_else(|| Reduction::Modulo.as_str().into()),
                seed: hash.seed.unwrap_or_default(),
                partition_count,
            }),
            nodes: nodes
                .map(|member| node(MemberDocument::from(&**member)))
                .collect(),
            rows: rows.map(row).collect(),
        }
    }
}

impl From<TopologyDelta> for proto::TopologyDelta {
    fn from(delta: TopologyDelta) -> Self {
        Self {
            cluster: delta.cluster.to_string(),
            base_epoch: delta.base_epoch.value(),
            epoch: delta.epoch.value(),
            nodes: delta.nodes.into_iter().map(node).collect(),
            removed: ids(delta.removed),
            rows: delta.rows.into_iter().map(row).collect(),
        }
    }
}

impl From<LocateDocument> for proto::LocateResponse {
    fn from(located: LocateDocument) -> Self {
        let holders = located.holders.into_iter().map(|holder| proto::Holder {
            node: holder.node.to_string(),
            role: holder.role,
            address: holder.address,
            services: holder.services,
        });
        Self {
            partition: located.partition.0,
            epoch: located.epoch.value(),
            holders: holders.collect(),
        }
    }
}

impl From<StatusDocument> for proto::GetStatusResponse {
    fn from(status: StatusDocument) -> Self {
        Self {
            state: status.state,
            since: status.since,
            text: status.text,
            next: status.next,
            partitions: Some(proto::PartitionTotals {
                total: count(status.partitions.total),
                full: count(status.partitions.full),
                wanted: count(status.partitions.wanted),
                short: count(status.partitions.short),
                unserved: count(status.partitions.unserved),
                read_only: count(status.partitions.read_only),
            }),
            nodes: Some(proto::NodeTotals {
                total: count(status.nodes.total),
                up: count(status.nodes.up),
                zones: count(status.nodes.zones),
            }),
            may_fail: Some(proto::FaultTolerance {
                nodes: count(status.may_fail.nodes),
                limited_by: status.may_fail.limited_by,
            }),
            quorum: Some(proto::Quorum {
                ok: status.quorum.ok,
                voters: status.quorum.voters,
                up: count(status.quorum.up),
                standbys: status.quorum.standbys,
            }),
            leader: status.leader,
            epoch: status.epoch.value(),
        }
    }
}

impl From<DataListDocument> for proto::ListDataResponse {
    fn from(page: DataListDocument) -> Self {
        let entries = page.entries.into_iter().map(|entry| proto::DataKey {
            key: entry.key,
            version: entry.version.value(),
            value_bytes: count(entry.value_bytes),
        });
        Self {
            entries: entries.collect(),
            has_more: page.has_more,
        }
    }
}

fn node(member: MemberDocument) -> proto::Node {
    let status = match member.status {
        NodeStatus::Joining => proto::NodeStatus::Joining,
        NodeStatus::Active => proto::NodeStatus::Active,
        NodeStatus::Draining => proto::NodeStatus::Draining,
        NodeStatus::Down => proto::NodeStatus::Down,
        NodeStatus::Left => proto::NodeStatus::Unspecified,
    };
    proto::Node {
        raft_id: member.raft_id.value(),
        id: member.id.to_string(),
        name: member.name,
        address: member.address,
        services: member.services,
        zone: member.zone,
        weight: member.weight,
        status: status.into(),
        incarnation: member.incarnation,
    }
}

fn row(row: delta::Row) -> proto::Row {
    let (partition, epoch, primary, replicas, behind, joining) = row;
    proto::Row {
        partition: partition.0,
        epoch: epoch.value(),
        primary: primary.map(RaftId::value),
        replicas: ids(replicas),
        behind: ids(behind),
        joining: ids(joining),
    }
}

fn ids(ids: Vec<RaftId>) -> Vec<u64> {
    ids.into_iter().map(RaftId::value).collect()
}

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
