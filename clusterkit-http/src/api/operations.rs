//! The documents about running operations, paused work, and nodes that may be stopped.
//!
//! Blockers are values of `clusterkit_core::operation`. They are sent together with their text.

use clusterkit_core::adjust::{MayStop, StopRisk};
use clusterkit_core::event::EventKind;
use clusterkit_core::health::Health;
use clusterkit_core::id::{Epoch, NodeId, PartitionId};
use clusterkit_core::intent::DeclaredIntent;
use clusterkit_core::node::Node;
use clusterkit_core::operation::{Blocker, Operation, OperationKind, OperationState, Progress};
use clusterkit_core::pause::{Pause, Work};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use serde::{Deserialize, Serialize};

use super::placement::RebalanceDocument;
use super::text::rfc3339;

/// Work that an operator has paused.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PauseDocument {
    /// The kind of work.
    pub work: Work,
    /// Start time of the pause, RFC 3339.
    pub since: String,
    /// The reason that the operator gave; may be empty.
    pub reason: String,
    /// The operator, if known.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub by: Option<String>,
    /// What would move if the work were resumed. Only `GET /v1/pauses` reports it, because it needs
    /// a plan.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub held: Option<HeldDocument>,
}

/// What a pause holds back.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HeldDocument {
    /// Number of replica transfers that are held back.
    pub copies: usize,
    /// Number of partitions whose holders or primary do not change.
    pub partitions: usize,
}

impl From<&RebalanceDocument> for HeldDocument {
    fn from(plan: &RebalanceDocument) -> Self {
        Self {
            copies: plan.copies,
            partitions: plan.moves.len(),
        }
    }
}

impl From<&Pause> for PauseDocument {
    fn from(pause: &Pause) -> Self {
        Self {
            work: pause.work,
            since: rfc3339(pause.since),
            reason: pause.reason.to_string(),
            by: None,
            held: None,
        }
    }
}

/// `GET /v1/pauses`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PausesDocument {
    /// The work that an operator has paused.
    pub paused: Vec<PauseDocument>,
}

impl From<&ClusterState> for PausesDocument {
    fn from(state: &ClusterState) -> Self {
        let by = |work: Work| {
            let mut newest = state.events().rev();
            let found = newest.find(|event| match &event.kind {
                EventKind::WorkPaused(paused) => paused.work == work,
                _ => false,
            });
            found?.by.as_deref().map(String::from)
        };
        let paused = state.pauses().iter().map(|pause| PauseDocument {
            by: by(pause.work),
            ..PauseDocument::from(pause)
        });
        Self {
            paused: paused.collect(),
        }
    }
}

/// The body of `PUT /v1/pauses/{work}`. It is optional.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PauseRequest {
    /// The reason for the pause, at most 256 bytes.
    pub reason: String,
}

/// `GET /v1/operations`: the running operations of the cluster.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationsDocument {
    /// The epoch of the topology that was used for the response.
    pub epoch: Epoch,
    /// First the operations of nodes, then the plan, then the partitions in ascending order.
    pub operations: Vec<OperationDocument>,
    /// Number of operations omitted because of `limit`.
    pub left_off: usize,
    /// Whether re-replication is suspended because too many nodes are down. Only the leader knows
    /// this; other nodes return `None`.
    pub protected: Option<bool>,
    /// The work that an operator has paused.
    pub paused: Vec<PauseDocument>,
}

impl OperationsDocument {
    /// Creates the document for `operations`. Lists the first `limit` of them.
    #[must_use]
    pub fn new(
        state: &ClusterState,
        operations: &[Operation],
        protected: Option<bool>,
        limit: usize,
    ) -> Self {
        let listed = operations.iter().take(limit).map(OperationDocument::from);
        Self {
            epoch: state.epoch(),
            operations: listed.collect(),
            left_off: operations.len().saturating_sub(limit),
            protected,
            paused: PausesDocument::from(state).paused,
        }
    }
}

/// The body of `POST /v1/recovery`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RecoveryRequest {
    /// The permanently lost nodes.
    pub lost: Vec<NodeId>,
}

impl RecoveryRequest {
    /// Creates the request.
    #[must_use]
    pub const fn new(lost: Vec<NodeId>) -> Self {
        Self { lost }
    }
}

/// The response to `POST /v1/recovery`: the cluster continues without the lost nodes once `node`
/// has restarted.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecoveryDocument {
    /// The responding node.
    pub node: NodeId,
    /// The partitions whose latest writes are lost, because only the lost nodes had in-sync
    /// replicas.
    pub partitions: Vec<PartitionId>,
    /// The subset of `partitions` that is lost entirely, because only the lost nodes had replicas.
    #[serde(default)]
    pub without_copy: Vec<PartitionId>,
    /// When the node was last in contact with the cluster, RFC 3339. It does not know what has
    /// changed since.
    #[serde(default)]
    pub known_at: String,
}

impl RecoveryDocument {
    /// Creates the document.
    #[must_use]
    pub fn new(
        node: NodeId,
        partitions: Vec<PartitionId>,
        without_copy: Vec<PartitionId>,
        known_at: UnixMillis,
    ) -> Self {
        Self {
            node,
            partitions,
            without_copy,
            known_at: rfc3339(known_at),
        }
    }
}

/// `POST /v1/prestop`: whether the responding node may stop now.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrestopDocument {
    /// Whether the node may stop. Otherwise, repeat the request.
    pub may_stop: bool,
    /// What the node waits for; absent if it may stop.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub waits_for: Option<String>,
}

/// `GET /v1/settled`: whether the cluster is settled.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SettledDocument {
    /// Whether the cluster has nothing left to do.
    pub settled: bool,
    /// The work that is left, the most urgent first; absent if the cluster is settled.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub message: Option<String>,
    /// The epoch that the responding node knows.
    pub epoch: Epoch,
}

impl SettledDocument {
    /// Creates the document. `left` describes the work that is left, `None` if there is none.
    #[must_use]
    pub const fn new(left: Option<String>, epoch: Epoch) -> Self {
        Self {
            settled: left.is_none(),
            message: left,
            epoch,
        }
    }
}

/// One operation.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationDocument {
    /// The id of the operation. `DELETE /v1/operations/{id}` cancels it.
    pub id: String,
    /// The kind of the operation.
    pub kind: OperationKind,
    /// The node of the operation. For a plan, the node that caused it.
    pub node: Option<NodeId>,
    /// The partition of the operation.
    pub partition: Option<PartitionId>,
    /// The status of the operation.
    pub state: OperationState,
    /// Start time, RFC 3339.
    pub since: String,
    /// Time at which the operation should have ended, RFC 3339. A new leader extends it.
    pub deadline: String,
    /// The progress, in replica transfers or partitions.
    pub progress: Progress,
    /// The reasons why the operation must wait.
    pub blockers: Vec<BlockerDocument>,
    /// Whether the operation can be cancelled.
    pub cancellable: bool,
}

impl From<&Operation> for OperationDocument {
    fn from(operation: &Operation) -> Self {
        let blockers = operation.blockers.iter().cloned();
        Self {
            id: operation.id.clone(),
            kind: operation.kind,
            node: operation.node.clone(),
            partition: operation.partition,
            state: operation.state,
            since: rfc3339(operation.since),
            deadline: rfc3339(operation.deadline),
            progress: operation.progress,
            blockers: blockers.map(BlockerDocument::from).collect(),
            cancellable: operation.cancellable,
        }
    }
}

/// A reason why an operation must wait, with its text.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BlockerDocument {
    /// The blocker. In JSON, the field `blocker` has its name, and its values are fields next to
    /// it.
    #[serde(flatten)]
    pub blocker: Blocker,
    /// The blocker as a sentence.
    pub text: String,
}

impl From<Blocker> for BlockerDocument {
    fn from(blocker: Blocker) -> Self {
        let text = blocker.to_string();
        Self { blocker, text }
    }
}

/// `GET /v1/may-stop?nodes=a,b`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MayStopDocument {
    /// The epoch of the topology that was used for the response.
    pub epoch: Epoch,
    /// The requested nodes.
    pub nodes: Vec<NodeId>,
    /// Whether the nodes may be stopped at the same time.
    pub may_stop: bool,
    /// The risks of stopping them, the worst first.
    pub risks: Vec<StopRiskDocument>,
}

impl MayStopDocument {
    /// Creates the document from the result of the check for `nodes`.
    #[must_use]
    pub fn new(nodes: Vec<NodeId>, mut answer: MayStop) -> Self {
        let may_stop = answer.is_yes();
        let risks = std::mem::take(&mut answer.risks)
            .into_iter()
            .map(|risk| StopRiskDocument {
                text: answer.describe(&risk),
                risk,
            });
        Self {
            epoch: answer.epoch,
            nodes,
            may_stop,
            risks: risks.collect(),
        }
    }
}

/// A risk of stopping nodes, with its text.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StopRiskDocument {
    /// The risk. In JSON, the field `risk` has its name, and its values are fields next to it.
    #[serde(flatten)]
    pub risk: StopRisk,
    /// The risk as a sentence.
    pub text: String,
}

impl From<StopRisk> for StopRiskDocument {
    fn from(risk: StopRisk) -> Self {
        let text = risk.to_string();
        Self { risk, text }
    }
}

/// A handover or restart that an operator has announced for a node.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct IntentDocument {
    /// `handover` or `restart`.
    pub intent: String,
    /// Time of the announcement, RFC 3339.
    pub since: String,
    /// Time at which the announcement expires, RFC 3339; null if it never expires.
    pub until: Option<String>,
}

impl From<DeclaredIntent> for IntentDocument {
    fn from(intended: DeclaredIntent) -> Self {
        Self {
            intent: intended.intent.to_string(),
            since: rfc3339(intended.since),
            until: intended.until.map(rfc3339),
        }
    }
}

/// An unhealthy status that a node reported about itself.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnhealthyDocument {
    /// The node.
    pub node: NodeId,
    /// `unhealthy` or `down`.
    pub health: Health,
    /// The reason that the application gave.
    pub reason: String,
    /// Time at which the cluster learned of the status, RFC 3339.
    pub since: String,
}

impl UnhealthyDocument {
    /// Returns the unhealthy status of `node` in `state`, `None` if the node is healthy.
    #[must_use]
    pub fn of(state: &ClusterState, node: &Node) -> Option<Self> {
        state.unhealthy_report(node.raft_id).map(|report| Self {
            node: node.id.clone(),
            health: report.health,
            reason: report.reason.to_string(),
            since: rfc3339(report.since),
        })
    }

    /// Returns the unhealthy statuses of all nodes in `state`.
    #[must_use]
    pub fn all(state: &ClusterState) -> Vec<Self> {
        let nodes = state.nodes();
        nodes.filter_map(|node| Self::of(state, node)).collect()
    }
}
