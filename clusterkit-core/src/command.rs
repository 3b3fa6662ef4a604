//! Commands: the inputs of the state machine, and the entries of the Raft log.
//!
//! A command is a decision that is already made and contains everything needed to apply it. The
//! proposer ([`crate::coordinator`] or the embedding node) computes it; [`crate::state`] only
//! checks and applies it.

mod levels;
mod rejected;

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::alarm::Alarm;
use crate::config::{ClusterConfig, ConfigChange, WritePolicy};
use crate::event::{Event, LeaveReason, PlanTrigger};
use crate::health::{ApplicationReport, HealthReport};
use crate::id::{
    ClusterId, Epoch, Incarnation, KeyId, LogIndex, PartitionId, PlanId, RaftId, StageId, TokenId,
};
use crate::intent::Intent;
use crate::model::balancing::{Balancing, LoadStep};
use crate::model::credentials::{Authority, CaRotation, TokenRecord};
use crate::model::lease_terms::LeaseTerms;
use crate::model::slow_node::Resource;
use crate::node::NodeSpec;
use crate::pause::Work;
use crate::time::UnixMillis;

pub use rejected::Rejected;

/// One entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Command {
    /// Bootstraps the cluster with its first node. Rejected once a cluster exists.
    Bootstrap {
        /// The new identity of the cluster.
        cluster: ClusterId,
        /// The settings that all nodes share.
        config: ClusterConfig,
        /// The first node; it becomes [`RaftId::BOOTSTRAP`] and is active at once.
        node: NodeSpec,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Admits a node. For a disk that is already a member, returns that member again.
    Join {
        /// The node's description of itself.
        node: NodeSpec,
        /// The member that is down and whose id this node takes over because its disk was lost.
        replaces: Option<RaftId>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Announces that a process of a known node has started on the node's disk.
    Announce {
        /// The node.
        node: RaftId,
        /// The description that the new process gives of the node.
        spec: NodeSpec,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Makes a joining node active because it has caught up with the Raft log.
    Activate {
        /// The node.
        node: RaftId,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Changes the settings of a node that the operator controls. `None` keeps the current value.
    UpdateNode {
        /// The node.
        node: RaftId,
        /// The new weight.
        weight: Option<u32>,
        /// The new failure domain.
        zone: Option<Arc<str>>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Marks several nodes down at once.
    MarkDown {
        /// The nodes.
        nodes: Vec<RaftId>,
        /// The new primary for partitions whose primary goes down. For a partition that is missing
        /// here, or whose named node is not live and in sync, the best live in-sync replica is
        /// promoted.
        promotions: Vec<(PartitionId, RaftId)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Marks nodes up again whose process has not restarted.
    MarkUp {
        /// The nodes.
        nodes: Vec<RaftId>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Stops waiting for nodes that are down, so that their replicas can be rebuilt on other nodes.
    Evict {
        /// The nodes.
        nodes: Vec<RaftId>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Starts or cancels moving a node's data away.
    Drain {
        /// The node.
        node: RaftId,
        /// `true` starts the drain, `false` cancels it.
        on: bool,
        /// Whether the node leaves the cluster once it is empty.
        leave: bool,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Removes a node permanently.
    Remove {
        /// The node.
        node: RaftId,
        /// The reason.
        reason: LeaveReason,
        /// Removes the node even if it still holds data. This may lose the last replica of a
        /// partition.
        force: bool,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Changes the settings that may change while the cluster runs.
    UpdateConfig {
        /// The new values.
        change: ConfigChange,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Sets the target rows of partitions. Replaces the active plan. Running moves continue if they
    /// fit the new rows.
    Plan {
        /// The epoch of the topology from which the plan was computed. The plan is rejected if the
        /// epoch has changed since.
        base: Epoch,
        /// The value of [`crate::state::ClusterState::eligibility_changed_at`] when the plan was
        /// computed. The plan is rejected if the value has changed since; such a change does not
        /// raise the epoch.
        eligibility_changed_at: LogIndex,
        /// The reason for the plan.
        trigger: PlanTrigger,
        /// The node that caused the plan, if any.
        trigger_node: Option<RaftId>,
        /// The value of [`crate::state::ClusterState::plan_basis`] when the plan was computed.
        basis: u64,
        /// The target rows, the preferred primary first.
        targets: Vec<(PartitionId, Vec<RaftId>)>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Starts some moves of the active plan.
    StartMoves {
        /// The plan.
        plan: PlanId,
        /// The moves to start.
        moves: Vec<MoveStart>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Reports that a node has finished copying partitions and holds every write.
    Synced {
        /// The node.
        node: RaftId,
        /// The partitions, each with the stage that requested the transfer.
        stages: Vec<(PartitionId, StageId)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Reports replicas that a primary has admitted to its in-sync replica set: it no longer
    /// acknowledges a write without this node. Unlike [`Self::Synced`], the report is valid only in
    /// the epoch of that primary, because its successor does not know of the admission. If it first
    /// arrives in a later epoch, the node must sync again.
    Admitted {
        /// The node with the replicas.
        node: RaftId,
        /// The partitions, each with the stage that requested the transfer and the epoch of the
        /// primary.
        stages: Vec<(PartitionId, StageId, Epoch)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Switches moves: the target nodes become the members of the partitions.
    Switch {
        /// The partitions, each with the stage of its move.
        stages: Vec<(PartitionId, StageId)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Cancels moves.
    Revert {
        /// The partitions, each with the stage of its move.
        stages: Vec<(PartitionId, StageId)>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Reports that a former member has released its replicas of partitions, or that a primary has
    /// finished its in-flight work for a planned handover.
    Released {
        /// The node.
        node: RaftId,
        /// The partitions, each with the stage that requested the release.
        stages: Vec<(PartitionId, StageId)>,
        /// Wall-clock time. Absent in entries below feature level 2.
        #[serde(default)]
        at: UnixMillis,
    },
    /// Writes a value of custom data.
    SetData {
        /// The key, 1 to 512 bytes.
        key: String,
        /// The value, at most 1 MiB.
        #[serde(with = "crate::bytes")]
        value: Arc<[u8]>,
        /// The precondition on the current value; if it fails, nothing is written.
        expected: Expected,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Removes a value of custom data.
    DeleteData {
        /// The key.
        key: String,
        /// The precondition on the current value; if it fails, nothing is removed.
        expected: Expected,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Pauses a kind of work, or resumes it.
    Pause {
        /// The kind of work.
        work: Work,
        /// `true` pauses, `false` resumes.
        on: bool,
        /// The reason, at most 256 bytes. Pausing work that is already paused changes only the
        /// reason.
        reason: Arc<str>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Closes cleanup stages without waiting for former members to delete their replicas, and
    /// completes planned handovers without waiting for the primary's in-flight work.
    Abandon {
        /// The partitions, each with its cleanup stage or the stage of its handover.
        stages: Vec<(PartitionId, StageId)>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Drops the moves of the active plan that have not started and whose only purpose is balance.
    CancelPlan {
        /// The plan.
        plan: PlanId,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Records the health that a node reports about itself.
    SetHealth {
        /// The node.
        node: RaftId,
        /// The process that sent the report. A report of an earlier process is rejected.
        incarnation: Incarnation,
        /// The report.
        report: HealthReport,
        /// The new primary for each partition of which the node is primary. For a partition that is
        /// missing here, or whose named node cannot take over, the best in-sync replica is
        /// promoted. A partition without a replica that can take over keeps its primary.
        promotions: Vec<(PartitionId, RaftId)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Declares or withdraws what an operator intends to do with a node. Replaces an earlier
    /// intent.
    SetIntent {
        /// The node.
        node: RaftId,
        /// The intent; `None` withdraws the current one.
        intent: Option<Intent>,
        /// Declares the intent even if a restart would leave partitions with too few in-sync
        /// replicas, or if no other node can become their primary. The node then stays primary of
        /// the latter.
        force: bool,
        /// The new primary for each partition of which the node is primary, as in
        /// [`Self::SetHealth`].
        promotions: Vec<(PartitionId, RaftId)>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        #[serde(default)]
        by: Option<Arc<str>>,
    },
    /// Ends expired intents.
    ExpireIntents {
        /// Wall-clock time. Intents with an expiry time up to this one end.
        at: UnixMillis,
    },
    /// Announces a graceful shutdown after which the node will come back. Other nodes take over the
    /// node's primary roles. The node gets new ones only after its next process is announced.
    Stop {
        /// The node.
        node: RaftId,
        /// The process that stops. A command from an earlier process is rejected.
        incarnation: Incarnation,
        /// The new primary for each partition of which the node is primary, as in
        /// [`Self::SetHealth`].
        promotions: Vec<(PartitionId, RaftId)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Announces that a process exits and issues no more ownership tokens. Its node is marked down
    /// immediately, without failure detection, and is expected back.
    Goodbye {
        /// The node.
        node: RaftId,
        /// The process that exits. A command from an earlier process is rejected.
        incarnation: Incarnation,
        /// The new primary for each partition of which the node is still primary, as in
        /// [`Self::MarkDown`].
        promotions: Vec<(PartitionId, RaftId)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Reports replicas that lack writes although the state has them as in sync. They must sync
    /// again.
    ///
    /// Two cases are accepted. A node reports its own replicas as `lost`, that is damaged or
    /// missing. Or a primary reports replicas on other nodes that it cannot reach, so that it can
    /// acknowledge writes without them. The latter is rejected for a replica without which fewer
    /// than [`min_in_sync`](ClusterConfig::min_in_sync) live replicas would be in sync: the state
    /// then records a [broken link](crate::state::ClusterState::broken_links).
    Lagging {
        /// The node that reports.
        reporter: RaftId,
        /// The process that reports.
        incarnation: Incarnation,
        /// The replicas: partition, the partition's epoch as known to `reporter`, and the member
        /// that has the replica.
        copies: Vec<(PartitionId, Epoch, RaftId)>,
        /// Whether the replicas are completely unusable.
        lost: bool,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Records the leader of a term. Each new leader proposes this command first.
    Lead {
        /// The leader.
        node: RaftId,
        /// The term.
        term: u64,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Secures the cluster: from now on, a node needs a token to join.
    AddAuthority {
        /// The CA.
        authority: Authority,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Rotates the CA of a secured cluster. If the new CA is already the current one, nothing
    /// changes.
    ReplaceAuthority {
        /// The new CA.
        authority: Authority,
        /// The overlap period in which the previous CA stays trusted. `None` distrusts it at once.
        succession: Option<CaRotation>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Ends the overlap period of a CA rotation: the previous CA is no longer trusted.
    DropAuthority {
        /// The previous CA.
        authority: KeyId,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Stores the certificate with which the holders of a token authenticate the cluster's new CA.
    /// Ignored if the token is invalid, or if the CA was replaced again.
    Introduce {
        /// The token.
        token: TokenId,
        /// The CA.
        authority: KeyId,
        /// The CA's certificate, cross-signed with the token's key.
        #[serde(with = "crate::bytes")]
        introduction: Arc<[u8]>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Adds a token. If the cluster knows it already, nothing changes.
    AddToken {
        /// The token.
        token: TokenRecord,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Revokes a token. Nodes that have joined with it stay members.
    RevokeToken {
        /// The name of the token.
        name: Arc<str>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Declares that the application commits no write to a partition while fewer of its members are
    /// in sync than [`min_in_sync`](ClusterConfig::min_in_sync). A member that leaves such a
    /// partition's in-sync replica set then stays an [eligible
    /// replica](crate::state::ClusterState::eligible_replicas). Cannot be withdrawn.
    EnforceMinInSync {
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Expires the [broken links](crate::state::ClusterState::broken_links) that primaries no
    /// longer report.
    ExpireLinks {
        /// A link expires if it was not reported after this log index.
        until: LogIndex,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Atomically checks that [`may_stop`](crate::adjust::may_stop()) finds no risk and declares
    /// the restart of a node. So two nodes that the cluster cannot spare together never both get a
    /// reservation.
    ReserveStop {
        /// The node.
        node: RaftId,
        /// How long the reservation lasts, as in [`Intent::Restart`].
        ttl_ms: u64,
        /// The Raft voters.
        voters: Vec<RaftId>,
        /// The new primary for each partition of which the node is primary, as in
        /// [`Self::SetHealth`].
        promotions: Vec<(PartitionId, RaftId)>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Does what [`Self::Activate`] does for several nodes, in one epoch. Ignores nodes that are
    /// not members.
    ActivateAll {
        /// The nodes.
        nodes: Vec<RaftId>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Drops the partition changes of the newest event, if they exceed
    /// [`events_kept`](ClusterConfig::events_kept). Otherwise they stay in memory and in snapshots
    /// until the next event.
    CondenseEvents {
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Sets the settings of the balancer.
    SetBalancing {
        /// The settings.
        balancing: Balancing,
        /// Whether an operator has chosen the settings. Otherwise they come from the leader's
        /// options, and are ignored once an operator has chosen any.
        is_chosen: bool,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Records the nodes that get new replicas only if no other node can take them.
    SetNearlyFull {
        /// All such nodes.
        nodes: Vec<RaftId>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Starts a plan that takes these steps. Rejected while another plan is active or due.
    LoadPlan {
        /// As in [`Self::Plan`].
        base: Epoch,
        /// As in [`Self::Plan`].
        eligibility_changed_at: LogIndex,
        /// At most one step for each partition.
        steps: Vec<LoadStep>,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Replaces the alarms of a process. Earlier alarms that need an acknowledgement stay.
    SetAlarms {
        /// The node.
        node: RaftId,
        /// The process. A command from an earlier process is rejected.
        incarnation: Incarnation,
        /// At most one alarm of each kind.
        alarms: Vec<Alarm>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Replaces what a process reports about its application.
    ReportApplication {
        /// The node.
        node: RaftId,
        /// Its process.
        incarnation: Incarnation,
        /// The report.
        report: ApplicationReport,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Clears the alarms that need an acknowledgement.
    Acknowledge {
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Sets the length of leases.
    SetLeaseTerms {
        /// The terms.
        terms: LeaseTerms,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Resets the time of the partitions whose timestamps are in the future to the current time.
    ResetTime {
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Gives every partition a new epoch for a restore, above the epochs of the cluster that the
    /// backup was taken from.
    RaiseEpochs {
        /// The epoch of that cluster at the time of the backup.
        above: Epoch,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Records that a backup is complete.
    RecordBackup {
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Lets the primaries of these epochs act without comparing their logs with the replicas that
    /// are down.
    GiveUpReplicas {
        /// The partitions, each with the epoch of its primary.
        partitions: Vec<(PartitionId, Epoch)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Changes the write policy, together with the settings of [`Self::UpdateConfig`].
    UpdatePolicy {
        /// The new policy.
        policy: WritePolicy,
        /// The other settings to change.
        change: ConfigChange,
        /// Wall-clock time.
        at: UnixMillis,
        /// The operator who requested the command: see [`Self::by`].
        by: Option<Arc<str>>,
    },
    /// Records that the primaries of these epochs have reached too few replicas to be sure that
    /// they have every write that a quorum acknowledged.
    LoseQuorumWrites {
        /// The partitions, each with the epoch of its primary.
        partitions: Vec<(PartitionId, Epoch)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Records that `resource` makes `node` slow, or with `None` that the node is fast again.
    MarkSlow {
        /// The node.
        node: RaftId,
        /// What makes it slow.
        resource: Option<Resource>,
        /// The new primaries of its partitions.
        promotions: Vec<(PartitionId, RaftId)>,
        /// Wall-clock time.
        at: UnixMillis,
    },
    /// Raises the cluster's feature level even though members with a lower level are absent: see
    /// [`crate::member::floor`].
    RaiseLevel {
        /// The new level. A lower level than the cluster has changes nothing.
        level: u32,
        /// Wall-clock time.
        at: UnixMillis,
    },
}

/// The longest operator name in [`Command::by`], in bytes.
pub const BY_MAX_BYTES: usize = 128;

impl Command {
    /// Returns the name of the operator who requested this command, at most [`BY_MAX_BYTES`] long.
    /// Returns `None` if a node decided the command, or if the name is not known.
    #[must_use]
    pub const fn by(&self) -> Option<&Arc<str>> {
        match self {
            Self::UpdateNode { by, .. }
            | Self::Drain { by, .. }
            | Self::Remove { by, .. }
            | Self::UpdateConfig { by, .. }
            | Self::UpdatePolicy { by, .. }
            | Self::Plan { by, .. }
            | Self::Revert { by, .. }
            | Self::SetData { by, .. }
            | Self::DeleteData { by, .. }
            | Self::Pause { by, .. }
            | Self::Abandon { by, .. }
            | Self::CancelPlan { by, .. }
            | Self::ReplaceAuthority { by, .. }
            | Self::AddToken { by, .. }
            | Self::RevokeToken { by, .. }
            | Self::ReserveStop { by, .. }
            | Self::SetBalancing { by, .. }
            | Self::LoadPlan { by, .. }
            | Self::Acknowledge { by, .. }
            | Self::ResetTime { by, .. }
            | Self::SetIntent { by, .. } => by.as_ref(),
            Self::Bootstrap { .. }
            | Self::Join { .. }
            | Self::Announce { .. }
            | Self::Activate { .. }
            | Self::MarkDown { .. }
            | Self::MarkUp { .. }
            | Self::Evict { .. }
            | Self::StartMoves { .. }
            | Self::Synced { .. }
            | Self::Admitted { .. }
            | Self::Switch { .. }
            | Self::Released { .. }
            | Self::SetHealth { .. }
            | Self::ExpireIntents { .. }
            | Self::Stop { .. }
            | Self::Goodbye { .. }
            | Self::Lagging { .. }
            | Self::AddAuthority { .. }
            | Self::DropAuthority { .. }
            | Self::Introduce { .. }
            | Self::EnforceMinInSync { .. }
            | Self::ExpireLinks { .. }
            | Self::ActivateAll { .. }
            | Self::CondenseEvents { .. }
            | Self::SetNearlyFull { .. }
            | Self::SetAlarms { .. }
            | Self::ReportApplication { .. }
            | Self::SetLeaseTerms { .. }
            | Self::RaiseEpochs { .. }
            | Self::RecordBackup { .. }
            | Self::RaiseLevel { .. }
            | Self::GiveUpReplicas { .. }
            | Self::MarkSlow { .. }
            | Self::LoseQuorumWrites { .. }
            | Self::Lead { .. } => None,
        }
    }

    /// Returns the command that writes `value` under `key` in the custom data if `expected` holds.
    /// `None` deletes the key.
    #[must_use]
    pub fn write_data(key: String, value: Option<Arc<[u8]>>, expected: Expected) -> Self {
        let by = None;
        match value {
            Some(value) => Self::SetData {
                key,
                value,
                expected,
                by,
            },
            None => Self::DeleteData { key, expected, by },
        }
    }

    /// Returns the command with the name of the operator who requested it, truncated to
    /// [`BY_MAX_BYTES`]. Commands that only nodes propose are unchanged.
    #[must_use]
    pub fn asked_by(mut self, operator: Option<&str>) -> Self {
        let name = operator.map(|name| Arc::from(&name[..name.floor_char_boundary(BY_MAX_BYTES)]));
        match &mut self {
            Self::UpdateNode { by, .. }
            | Self::Drain { by, .. }
            | Self::Remove { by, .. }
            | Self::UpdateConfig { by, .. }
            | Self::UpdatePolicy { by, .. }
            | Self::Plan { by, .. }
            | Self::Revert { by, .. }
            | Self::SetData { by, .. }
            | Self::DeleteData { by, .. }
            | Self::Pause { by, .. }
            | Self::Abandon { by, .. }
            | Self::CancelPlan { by, .. }
            | Self::ReplaceAuthority { by, .. }
            | Self::AddToken { by, .. }
            | Self::RevokeToken { by, .. }
            | Self::ReserveStop { by, .. }
            | Self::SetBalancing { by, .. }
            | Self::LoadPlan { by, .. }
            | Self::Acknowledge { by, .. }
            | Self::ResetTime { by, .. }
            | Self::SetIntent { by, .. } => *by = name,
            _ => {}
        }
        self
    }
}

/// A move to start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "an entry of the log: what is added is a new format"
)]
pub struct MoveStart {
    /// The partition.
    pub partition: PartitionId,
    /// The preferred source for each joining node, in the order of the target row. If an entry is
    /// missing, or that node has no in-sync replica, the joining node copies from another in-sync
    /// member.
    pub sources: Vec<RaftId>,
}

impl From<PartitionId> for MoveStart {
    fn from(partition: PartitionId) -> Self {
        Self {
            partition,
            sources: Vec::new(),
        }
    }
}

/// The precondition of a compare-and-set on custom data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::exhaustive_enums, reason = "the conditions of compare-and-set")]
pub enum Expected {
    /// No condition.
    #[default]
    Any,
    /// The key has no value.
    Absent,
    /// The current value was written at this log index.
    Version(LogIndex),
}

/// The result of a command that was applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The log index of the command.
    pub index: LogIndex,
    /// The epoch after the command.
    pub epoch: Epoch,
    /// The member that the command admitted or changed.
    pub node: Option<RaftId>,
    /// Stages named in the command that are not open or not ready. The command ignored them.
    pub refused: Vec<(PartitionId, StageId)>,
    /// The events that the command caused.
    pub events: Vec<Event>,
}
