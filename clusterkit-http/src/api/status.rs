//! `/v1/status`: the health of the whole cluster. `clusterkit_core::status` computes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::control::View;
use clusterkit_core::id::{Epoch, RaftId};
use clusterkit_core::node::{Node, NodeStatus};
use clusterkit_core::state::ClusterState;
use clusterkit_core::status::{Status, Votes};
use serde::{Deserialize, Serialize};

use super::text::rfc3339;

/// `GET /v1/status`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatusDocument {
    /// `healthy`, `moving`, `degraded` or `unavailable`.
    pub state: String,
    /// When the state began, RFC 3339. `None` if nothing is wrong or if the time is not known.
    pub since: Option<String>,
    /// A human-readable summary.
    pub text: String,
    /// What happens next, or what the operator can do.
    pub next: Option<String>,
    /// Everything that is wrong or worth knowing, the worst first. The fields above, `warnings`,
    /// `alarms` and `notices` are derived from this list.
    #[serde(default)]
    pub findings: Vec<FindingDocument>,
    /// One line for each problem that `text` omits, whatever the state.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The alarms that are raised, the most urgent first.
    #[serde(default)]
    pub alarms: Vec<AlarmDocument>,
    /// Notices about work that waits or keeps failing, and about wrong settings, the worst first;
    /// absent if there are none. `findings` includes them too.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub notices: Vec<NoticeDocument>,
    /// The partitions.
    pub partitions: PartitionTotals,
    /// The nodes.
    #[serde(default)]
    pub nodes: NodeTotals,
    /// The reasons for which nodes are going away, such as `restart` or `leaving`, by node id;
    /// absent if all nodes stay.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub departures: BTreeMap<String, Vec<String>>,
    /// How many nodes may fail before some data becomes unavailable.
    pub may_fail: FaultToleranceDocument,
    /// The voters.
    pub quorum: QuorumDocument,
    /// The control plane.
    #[serde(default)]
    pub control_plane: ControlPlaneDocument,
    /// The id of the leader, if this node knows one.
    pub leader: Option<String>,
    /// The epoch of the topology that was evaluated.
    pub epoch: Epoch,
}

/// Something that is wrong with the cluster, or worth knowing about it.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FindingDocument {
    /// A stable, machine-readable name, such as `node_down`. Later releases may add codes.
    pub code: String,
    /// `info`, `warning`, `moving`, `degraded` or `unavailable`. With the first two, the cluster
    /// can be healthy.
    pub severity: String,
    /// The ids of the nodes, or the names of the tokens, that the finding is about. Empty if it
    /// concerns the whole cluster.
    pub subject: Vec<String>,
    /// A human-readable description of what is wrong.
    pub cause: String,
    /// When it began, RFC 3339, if that is known.
    pub since: Option<String>,
    /// What the operator can do, or what happens next, unless `cause` says so.
    pub advice: Option<String>,
    /// The code of an earlier finding of which this finding is a symptom. Following the advice of
    /// the earlier finding resolves both.
    pub part_of: Option<String>,
}

/// A danger to the data.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AlarmDocument {
    /// `awaits_replica`, `data_loss`, `divergence`, `replica_halted`, `wrong_clock` or
    /// `time_ahead`. Later releases may add kinds.
    pub kind: String,
    /// A human-readable description, which names the nodes or partitions.
    pub text: String,
    /// When it was raised, RFC 3339.
    pub since: String,
}

/// Something that waits, keeps failing or is set up wrongly.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NoticeDocument {
    /// What it is about, such as `requests`, `link`, `hook` or `setting`. Later releases may add
    /// kinds.
    pub kind: String,
    /// The ids of the nodes that report it, or that it is about. Empty if it concerns the whole
    /// cluster.
    pub nodes: Vec<String>,
    /// A human-readable description of what waits or fails, and for whom.
    pub text: String,
    /// When it began, RFC 3339, if that is known.
    pub since: Option<String>,
    /// The error of the last attempt.
    pub last_error: Option<String>,
    /// What resolves the problem, unless `text` says so.
    pub next: Option<String>,
}

/// Numbers of nodes.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeTotals {
    /// All members.
    pub total: usize,
    /// The members that are not down, as far as the responding node knows.
    pub up: usize,
    /// The number of zones that the members are in.
    pub zones: usize,
}

impl From<&ClusterState> for NodeTotals {
    fn from(state: &ClusterState) -> Self {
        let zones: BTreeSet<&str> = state.nodes().map(|node| &*node.zone).collect_tree();
        let is_up = |node: &&Arc<Node>| node.status != NodeStatus::Down;
        Self {
            total: state.nodes().len(),
            up: state.nodes().filter(is_up).count(),
            zones: zones.len(),
        }
    }
}

/// Numbers of partitions.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartitionTotals {
    /// All partitions.
    pub total: usize,
    /// The partitions that are fully replicated.
    #[serde(default)]
    pub full: usize,
    /// How many in-sync replicas each partition should have.
    #[serde(default)]
    pub wanted: usize,
    /// The partitions that are under-replicated: they have fewer in-sync replicas than `wanted`.
    pub short: usize,
    /// The partitions that no node serves.
    pub unserved: usize,
    /// The partitions that reject only writes, because fewer than `min_in_sync` replicas are in
    /// sync, or have disk space.
    #[serde(default)]
    pub read_only: usize,
}

/// The fault tolerance of the cluster: how many nodes may fail.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FaultToleranceDocument {
    /// The number of arbitrary nodes that may fail.
    pub nodes: usize,
    /// What sets the limit: `voters` or `copies`.
    pub limited_by: String,
}

/// The control plane of the cluster.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ControlPlaneDocument {
    /// `raft`, `etcd`, or the name of the application's own engine. Only Raft has voters.
    pub name: String,
    /// Why a control plane other than Raft commits nothing for the responding node.
    pub outage: Option<String>,
}

impl Default for ControlPlaneDocument {
    fn default() -> Self {
        Self {
            name: String::from("raft"),
            outage: None,
        }
    }
}

impl ControlPlaneDocument {
    /// Returns whether this is embedded Raft.
    #[must_use]
    pub fn is_raft(&self) -> bool {
        self.name == "raft"
    }
}

/// The Raft voters.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QuorumDocument {
    /// Whether the responding node is in contact with a quorum.
    pub ok: bool,
    /// The ids of the voters.
    pub voters: Vec<String>,
    /// How many voters are up, as far as the responding node knows.
    #[serde(default)]
    pub up: usize,
    /// The ids of the standbys, which replace a lost voter.
    #[serde(default)]
    pub standbys: Vec<String>,
}

impl StatusDocument {
    /// Creates the document for `status`, which was made from `view` and `votes`.
    #[must_use]
    pub fn new(status: Status, votes: &Votes, view: &View) -> Self {
        let limited_by = if status.is_limited_by_voters {
            "voters"
        } else {
            "copies"
        };
        // Without a quorum, the last known leader may be stale.
        let leader = view.leadership.leader.filter(|_| votes.has_quorum);
        let names = |nodes: &[RaftId]| nodes.iter().map(|&id| view.state.name_of(id)).collect();
        let up = votes.voters.iter().filter(|&&id| view.state.is_live(id));
        Self {
            state: status.verdict.as_str().into(),
            since: status.since.map(rfc3339),
            text: status.text,
            next: status.next,
            warnings: status.warnings,
            alarms: Vec::from_iter(status.alarms.iter().map(|alarm| AlarmDocument {
                kind: alarm.kind.as_str().into(),
                text: alarm.text.to_string(),
                since: rfc3339(alarm.since),
            })),
            notices: Vec::from_iter(status.findings.iter().filter_map(|finding| {
                Some(NoticeDocument {
                    kind: finding.notice_kind.as_deref()?.into(),
                    nodes: finding.subject.clone(),
                    text: finding.cause.clone(),
                    since: finding.since.map(rfc3339),
                    last_error: finding.last_error.as_deref().map(String::from),
                    next: finding.advice.clone(),
                })
            })),
            findings: Vec::from_iter(status.findings.into_iter().map(|finding| FindingDocument {
                code: finding.code,
                severity: finding.severity.as_str().into(),
                subject: finding.subject,
                cause: finding.cause,
                since: finding.since.map(rfc3339),
                advice: finding.advice,
                part_of: finding.part_of,
            })),
            partitions: PartitionTotals {
                total: status.partitions,
                full: status.partitions - status.short,
                wanted: status.wanted,
                short: status.short,
                unserved: status.unserved,
                read_only: status.read_only,
            },
            nodes: NodeTotals::from(&*view.state),
            departures: status.departures,
            may_fail: FaultToleranceDocument {
                nodes: status.may_fail,
                limited_by: limited_by.into(),
            },
            quorum: QuorumDocument {
                ok: votes.has_quorum,
                voters: names(&votes.voters),
                up: up.count(),
                standbys: names(&votes.standbys),
            },
            control_plane: ControlPlaneDocument::default(),
            leader: leader.map(|leader| view.state.name_of(leader)),
            epoch: view.topology.epoch(),
        }
    }

    /// Names the control plane, which is Raft by default.
    #[must_use]
    pub fn on_control_plane(mut self, name: &str, outage: Option<String>) -> Self {
        let name = name.to_owned();
        self.control_plane = ControlPlaneDocument { name, outage };
        self
    }
}
