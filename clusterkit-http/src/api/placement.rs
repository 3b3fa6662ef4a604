//! The documents about placement: rebalance and its preview, explanations, and runtime changes.
//!
//! Reasons, limits (placement constraints) and loads are values of `clusterkit_core::explain`.
//! Reasons and limits are sent together with their text.

use clusterkit_core::config::{ClusterConfig, ConfigChange, WritePolicy};
use clusterkit_core::event::{PlanTrigger, Role};
use clusterkit_core::explain::{
    Explanation, Limit, NodeLoad, Outcome, Placed, PlanRecord, Preview, PreviewId, PrimaryChange,
    Reason, Transfer,
};
use clusterkit_core::id::{Epoch, LogIndex, NodeId, PartitionId, PlanId};
use serde::{Deserialize, Serialize};

use super::text::rfc3339;

/// The response to `POST /v1/rebalance`: the moves of the plan. With `dry_run`, the moves are not
/// applied.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RebalanceDocument {
    /// Whether this is only a preview, so that nothing was changed.
    pub dry_run: bool,
    /// The epoch on which the placement was computed.
    pub epoch: Epoch,
    /// The id of the placement. A request with this id in `apply` applies exactly this placement.
    /// `None` for the preview of another change.
    #[serde(default)]
    pub id: Option<PreviewId>,
    /// The plan; `None` for a dry run, or if nothing has to be moved.
    pub plan: Option<PlanId>,
    /// The partitions whose holders or primary change.
    pub moves: Vec<MoveDocument>,
    /// Number of replica transfers.
    pub copies: usize,
    /// The proven minimum of transfers for any placement under the same constraints; `None` without
    /// a proof.
    #[serde(default)]
    pub minimum: Option<usize>,
    /// All replicas that are added or deleted.
    #[serde(default)]
    pub transfers: Vec<Transfer>,
    /// All changes of a primary.
    #[serde(default)]
    pub primary_changes: Vec<PrimaryChange>,
    /// For each node, its number of replicas and primaries before and after the plan, and the
    /// target.
    #[serde(default)]
    pub nodes: Vec<NodeLoad>,
    /// The constraints that restrict the placement.
    #[serde(default)]
    pub limits: Vec<LimitDocument>,
}

impl RebalanceDocument {
    /// Creates the document for `preview`. The caller must set `moves`, `plan` and `dry_run`.
    #[must_use]
    pub fn new(preview: Preview) -> Self {
        Self {
            epoch: preview.epoch,
            id: Some(preview.id),
            copies: preview.moves as usize,
            minimum: preview.minimum.map(|minimum| minimum as usize),
            transfers: preview.transfers,
            primary_changes: preview.primary_changes,
            nodes: preview.nodes,
            limits: preview.limits.into_iter().map(Into::into).collect(),
            ..Self::default()
        }
    }
}

/// One partition of a [`RebalanceDocument`].
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MoveDocument {
    /// The partition.
    pub partition: PartitionId,
    /// The current holders, the primary first.
    pub from: Vec<String>,
    /// The new holders, the primary first.
    pub to: Vec<String>,
}

impl MoveDocument {
    /// Creates the document for a move of `partition` from the holders `from` to the holders `to`.
    #[must_use]
    pub const fn new(partition: PartitionId, from: Vec<String>, to: Vec<String>) -> Self {
        Self {
            partition,
            from,
            to,
        }
    }
}

/// A constraint that restricts a placement, with its text.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LimitDocument {
    /// The limit. In JSON, the field `limit` has its name, and its values are fields next to it.
    #[serde(flatten)]
    pub limit: Limit,
    /// The limit as a sentence.
    pub text: String,
}

impl LimitDocument {
    /// Returns whether fewer nodes accept data than the replication factor.
    #[must_use]
    pub const fn is_under_replicated(&self) -> bool {
        matches!(self.limit, Limit::UnderReplicated { .. })
    }
}

impl From<Limit> for LimitDocument {
    fn from(limit: Limit) -> Self {
        let text = limit.to_string();
        Self { limit, text }
    }
}

/// A reason, with its text.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReasonDocument {
    /// The reason. In JSON, the field `reason` has its name, and its values are fields next to it.
    #[serde(flatten)]
    pub reason: Reason,
    /// The reason as a sentence.
    pub text: String,
}

impl From<Reason> for ReasonDocument {
    fn from(reason: Reason) -> Self {
        let text = reason.to_string();
        Self { reason, text }
    }
}

/// `GET /v1/explain?partition=&node=&key=`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExplainDocument {
    /// The requested partition, or the partition of the requested key.
    pub partition: Option<PartitionId>,
    /// The requested node.
    pub node: Option<NodeId>,
    /// The reasons for the current placement, from a plan that was computed for this request.
    pub present: ExplanationDocument,
    /// The reasons for the last move, from the newest committed plan that affected the partition or
    /// node; `None` if the responding node retains no such plan.
    pub recorded: Option<ExplanationDocument>,
    /// The responding node retains all plans after this Raft log index; 0 means the whole log.
    #[serde(default)]
    pub recorded_after: LogIndex,
    /// The last step of the balancer or of an operator that affected the partition or node, among
    /// the last 1,024.
    #[serde(default)]
    pub last_step: Option<super::load::StepDocument>,
    /// All reasons, with one sentence per line.
    pub text: String,
}

impl ExplainDocument {
    /// Creates the explanation for `partition` and `node`. The node retains all plans after the
    /// index `after`.
    #[must_use]
    pub fn new(
        partition: Option<PartitionId>,
        node: Option<NodeId>,
        present: Explanation,
        recorded: Option<Explanation>,
        after: LogIndex,
    ) -> Self {
        let mut text = present.to_string();
        text.push('\n');
        text.push_str(&match (&recorded, after) {
            (Some(recorded), _) => format!(
                "The last plan that affected it was computed on epoch {}:\n{recorded}",
                recorded.epoch
            ),
            (None, LogIndex(0)) => String::from("No plan has affected it yet."),
            (None, after) => format!(
                "No plan after log entry {after} has affected it; this node remembers no older \
                 plans."
            ),
        });
        Self {
            recorded_after: after,
            last_step: None,
            partition,
            node,
            present: present.into(),
            recorded: recorded.map(Into::into),
            text,
        }
    }
}

/// The reasons that follow from one plan.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExplanationDocument {
    /// The id of the committed plan; `None` if the plan was only computed for this request.
    #[serde(default)]
    pub plan: Option<PlanId>,
    /// The epoch on which the plan was computed.
    pub epoch: Epoch,
    /// Time at which the plan was computed, RFC 3339.
    pub at: String,
    /// The cause of the plan.
    pub trigger: PlanTrigger,
    /// The node that caused the plan, if there is one.
    pub trigger_node: Option<NodeId>,
    /// Number of replica transfers in the plan.
    pub copies: usize,
    /// The proven minimum of transfers for any placement under the same constraints; `None` without
    /// a proof.
    pub minimum: Option<usize>,
    /// The reasons that apply to the cluster and to the requested node.
    pub reasons: Vec<ReasonDocument>,
    /// The reasons that apply to the requested partition, with one entry per affected node.
    pub placed: Vec<PlacedDocument>,
}

impl From<Explanation> for ExplanationDocument {
    fn from(explanation: Explanation) -> Self {
        Self {
            plan: explanation.plan,
            epoch: explanation.epoch,
            at: rfc3339(explanation.at),
            trigger: explanation.trigger,
            trigger_node: explanation.trigger_node,
            copies: explanation.moves as usize,
            minimum: explanation.minimum.map(|minimum| minimum as usize),
            reasons: explanation.reasons.into_iter().map(Into::into).collect(),
            placed: explanation.placed.into_iter().map(Into::into).collect(),
        }
    }
}

/// `GET /v1/plans`: the most recent committed plans.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlansDocument {
    /// The responding node retains all plans after this Raft log index; 0 means the whole log.
    pub after: LogIndex,
    /// The plans that changed something, newest first.
    pub plans: Vec<PlanDocument>,
}

impl PlansDocument {
    /// Creates the document for the `plans` after the log index `after`.
    #[must_use]
    pub const fn new(after: LogIndex, plans: Vec<PlanDocument>) -> Self {
        Self { after, plans }
    }
}

/// One committed plan.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlanDocument {
    /// The id of the plan.
    pub plan: Option<PlanId>,
    /// The epoch on which the plan was computed.
    pub epoch: Epoch,
    /// Time at which the plan was computed, RFC 3339.
    pub at: String,
    /// The cause of the plan.
    pub trigger: PlanTrigger,
    /// The node that caused the plan, if there is one.
    pub trigger_node: Option<NodeId>,
    /// Number of replica transfers in the plan.
    pub copies: usize,
    /// The proven minimum of transfers for any placement under the same constraints; `None` without
    /// a proof.
    pub minimum: Option<usize>,
    /// Number of partitions whose primary changes.
    pub primary_changes: usize,
}

impl From<&PlanRecord> for PlanDocument {
    /// Sets `minimum` only if the proof in `record` is valid.
    fn from(record: &PlanRecord) -> Self {
        let proven = record.verify().ok();
        Self {
            plan: record.plan,
            epoch: record.epoch,
            at: rfc3339(record.at),
            trigger: record.trigger,
            trigger_node: record.trigger_node.clone(),
            copies: record.placement.moves as usize,
            minimum: proven.map(|verdict| verdict.moves as usize),
            primary_changes: record.placement.primary_changes as usize,
        }
    }
}

/// The reasons why one node keeps, gains, loses or does not have a replica of one partition.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlacedDocument {
    /// The partition.
    pub partition: PartitionId,
    /// The node.
    pub node: NodeId,
    /// `kept`, `added`, `dropped` or `absent`.
    pub outcome: Outcome,
    /// The role of the node before the plan: `primary`, `replica` or `none`.
    pub role_before: Role,
    /// The role of the node after the plan.
    pub role_after: Role,
    /// The reasons, the strongest one first.
    pub reasons: Vec<ReasonDocument>,
}

impl From<Placed> for PlacedDocument {
    fn from(placed: Placed) -> Self {
        Self {
            partition: placed.partition,
            node: placed.node,
            outcome: placed.outcome,
            role_before: placed.role_before,
            role_after: placed.role_after,
            reasons: placed.reasons.into_iter().map(Into::into).collect(),
        }
    }
}

/// `POST /v1/nodes/{id}`. Missing fields are not changed.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NodeChangeDocument {
    /// The share of the data relative to other nodes. With 0, the node gets no data.
    #[serde(default)]
    pub weight: Option<u32>,
    /// The failure domain, at most 256 bytes; empty for none.
    #[serde(default)]
    pub zone: Option<String>,
}

/// `POST /v1/config`: the settings to change. Missing fields are not changed.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ConfigChangeDocument {
    /// The fields of the document.
    #[serde(flatten)]
    pub change: ConfigChange,
}

/// `POST /v1/config`: the settings to change. Missing fields are not changed.
// `ConfigChangeDocument` is `Copy`, so it cannot have the zones.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
#[allow(
    missing_docs,
    reason = "the fields are flattened, so their types describe them"
)]
pub struct SettingsChangeDocument {
    #[serde(flatten)]
    pub change: ConfigChange,
    #[serde(flatten)]
    pub policy: WritePolicy,
}

/// `GET /v1/config`: the settings that all nodes share.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConfigDocument {
    /// The name of the cluster.
    pub cluster_name: String,
    /// Number of partitions. It cannot be changed.
    pub partition_count: u32,
    /// Whether a process stops acting as primary when its lease expires. It cannot be changed.
    pub strict_lease: bool,
    /// The settings that `POST /v1/config` changes. In JSON, their fields are next to those above.
    #[serde(flatten)]
    pub changeable: ConfigChange,
    /// Further settings that `POST /v1/config` changes. A backup does not include them.
    #[serde(flatten)]
    pub policy: WritePolicy,
}

impl From<&ClusterConfig> for ConfigDocument {
    fn from(config: &ClusterConfig) -> Self {
        Self {
            cluster_name: config.name.clone(),
            partition_count: config.partition_count,
            strict_lease: config.strict_lease,
            changeable: config.into(),
            policy: WritePolicy::default(),
        }
    }
}
