//! The documents of `/v1`, except for the topology. Most are defined in the sibling modules and
//! re-exported here.

use std::collections::BTreeMap;

use clusterkit_core::command::Applied;
use clusterkit_core::id::{Epoch, LogIndex, NodeId, PartitionId};
use clusterkit_core::node::Node;
use clusterkit_core::topology::Topology;
use serde::{Deserialize, Serialize};

pub use super::events::{EventDocument, EventsDocument, event_kinds};
pub use super::operations::{
    BlockerDocument, HeldDocument, IntentDocument, MayStopDocument, OperationDocument,
    OperationsDocument, PauseDocument, PauseRequest, PausesDocument, PrestopDocument,
    RecoveryDocument, RecoveryRequest, SettledDocument, StopRiskDocument, UnhealthyDocument,
};
pub use super::placement::{
    ConfigChangeDocument, ConfigDocument, ExplainDocument, ExplanationDocument, LimitDocument,
    MoveDocument, NodeChangeDocument, PlacedDocument, PlanDocument, PlansDocument, ReasonDocument,
    RebalanceDocument, SettingsChangeDocument,
};
pub use super::security::{
    CreatedToken, GrantName, RotationDocument, RotationRequest, TokenDocument, TokenRequest,
    TokensDocument,
};
pub use super::status::{
    AlarmDocument, ControlPlaneDocument, FaultToleranceDocument, FindingDocument, NodeTotals,
    NoticeDocument, PartitionTotals, QuorumDocument, StatusDocument,
};
use super::topology::MemberDocument;

/// `GET /v1/nodes`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeListDocument {
    /// The epoch of the topology that was used for the response.
    pub epoch: Epoch,
    /// The members, in the order in which they joined.
    pub nodes: Vec<NodeDetailDocument>,
}

impl NodeListDocument {
    /// Creates the document for `nodes`.
    #[must_use]
    pub const fn new(epoch: Epoch, nodes: Vec<NodeDetailDocument>) -> Self {
        Self { epoch, nodes }
    }
}

/// `GET /v1/nodes/{id}`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDetailDocument {
    /// The node.
    pub node: MemberDocument,
    /// Whether the responding node knows it as the Raft leader.
    pub is_leader: bool,
    /// Its Raft role: `leader`, `voter`, `standby` or `observer`.
    #[serde(default)]
    pub log: String,
    /// Number of partitions of which it is the primary.
    pub primaries: usize,
    /// Number of partitions of which it is a replica.
    pub replicas: usize,
    /// Number of its replicas, primaries included, that lack writes.
    pub behind: usize,
    /// Number of partitions that are being transferred to it.
    pub joining: usize,
    /// The minimum number of replicas that it should hold; 0 if it accepts no data.
    #[serde(default)]
    pub share_floor: u32,
    /// The maximum number of replicas that it should hold.
    #[serde(default)]
    pub share_ceil: u32,
    /// The epoch of the topology that was used for the response.
    pub epoch: Epoch,
    /// The version of its build. Each node reports only its own.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub version: Option<String>,
    /// Its applied Raft log index. Each node reports only its own.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub applied: Option<LogIndex>,
    /// The unhealthy status that the node reported about itself; absent if it is healthy.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub unhealthy: Option<UnhealthyDocument>,
    /// The handover or restart that an operator has announced for it; absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub intent: Option<IntentDocument>,
    /// How often the last plan halved its share of primaries, because it had gone down several
    /// times; absent if it did not.
    #[serde(skip_serializing_if = "is_zero", default)]
    pub primary_halvings: u8,
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde calls it with a reference"
)]
const fn is_zero(number: &u8) -> bool {
    *number == 0
}

/// `GET /v1/locate?key=`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LocateDocument {
    /// The partition of the key.
    pub partition: PartitionId,
    /// The epoch of the topology that was used for the response.
    pub epoch: Epoch,
    /// The nodes that have the partition, the primary first.
    pub holders: Vec<HolderDocument>,
}

/// A node that has a partition.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HolderDocument {
    /// The id of the node.
    pub node: NodeId,
    /// `primary`, `replica`, `behind` (it lacks writes) or `joining` (its transfer is in progress).
    pub role: String,
    /// The address of its HTTP server, `host:port`.
    pub address: String,
    /// The addresses of the services of the application, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, String>,
}

impl LocateDocument {
    /// Creates the document for `partition`, which must exist.
    #[must_use]
    pub fn new(topology: &Topology, partition: PartitionId) -> Self {
        let holder = |node: &Node, role: &str| HolderDocument {
            node: node.id.clone(),
            role: role.to_owned(),
            address: node.address.to_string(),
            services: BTreeMap::clone(&node.services),
        };
        let primary = topology.primary(partition);
        let is = |node: &Node, other: &Node| node.raft_id == other.raft_id;
        let others = topology.members(partition);
        let others = others.filter(|node| !primary.is_some_and(|primary| is(node, primary)));
        let others = others.map(|node| {
            let has_all = topology.in_sync(partition).any(|other| is(node, other));
            holder(node, if has_all { "replica" } else { "behind" })
        });
        let joining = topology.joining(partition);
        Self {
            partition,
            epoch: topology.epoch(),
            holders: primary
                .map(|node| holder(node, "primary"))
                .into_iter()
                .chain(others)
                .chain(joining.map(|node| holder(node, "joining")))
                .collect(),
        }
    }
}

/// The response to a change that was committed.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChangedDocument {
    /// Always true.
    pub success: bool,
    /// The Raft log index of the change. For custom data it is the version of the new value.
    pub index: LogIndex,
    /// The epoch after the change.
    pub epoch: Epoch,
}

impl From<&Applied> for ChangedDocument {
    fn from(applied: &Applied) -> Self {
        Self {
            success: true,
            index: applied.index,
            epoch: applied.epoch,
        }
    }
}

/// `GET /v1/data?prefix=`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataListDocument {
    /// The keys, in ascending order.
    pub entries: Vec<DataKeyDocument>,
    /// Whether there are more keys. To get them, set `after` to the last key.
    pub has_more: bool,
}

/// One key of a [`DataListDocument`].
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataKeyDocument {
    /// The key.
    pub key: String,
    /// The version of the value. `If-Match` compares it.
    pub version: LogIndex,
    /// The size of the value.
    pub value_bytes: usize,
}
