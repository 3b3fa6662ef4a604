//! The records that only [`ClusterState`](super::ClusterState) contains. The files beside this one
//! write and use them.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::event::{ChangeReason, PlanTrigger};
use crate::health::ApplicationReport;
use crate::id::{Epoch, Incarnation, LogIndex, PartitionId, PlanId, RaftId, StageId};
use crate::model::balancing::{Balancing, TakenStep};
use crate::time::UnixMillis;

/// Time after which one outage of a node is forgotten, measured by the timestamps of commands.
const OUTAGE_MEMORY: Duration = Duration::from_secs(600);

/// The active plan, with the partitions that have not reached their target row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivePlan {
    /// The identity of the plan.
    pub id: PlanId,
    /// The reason for the plan.
    pub trigger: PlanTrigger,
    /// The node that caused the plan, if any.
    pub trigger_node: Option<RaftId>,
    /// The target rows that are not reached yet, the preferred primary first.
    pub targets: BTreeMap<PartitionId, Vec<RaftId>>,
    /// Number of partitions that the plan changes.
    pub partitions_to_move: u32,
    /// Number of partitions that have reached their target row.
    pub partitions_moved: u32,
    /// The nodes that gain or lose a replica or a primary role.
    pub nodes_affected: Vec<RaftId>,
    /// When the plan was accepted.
    pub started_at: UnixMillis,
}

/// A value of custom data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataEntry {
    /// The log index of the command that wrote the value. Compare-and-set compares this version.
    pub version: LogIndex,
    /// The value.
    #[serde(with = "crate::bytes")]
    pub value: Arc<[u8]>,
}

/// The replicas that a node had when it was last known to be up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Absence {
    pub(super) since: UnixMillis,
    /// Partitions of which the node was a member, or whose replica it had not released, in order.
    pub(super) held: Vec<PartitionId>,
    /// Partitions that the node was copying as a joining node, in order.
    pub(super) copied: Vec<PartitionId>,
    /// Whether the node has never been active.
    pub(super) was_joining: bool,
    /// Whether a plan was made during the absence. Such a plan gives the node nothing new.
    pub(super) passed_over: bool,
}

/// Consecutive moves of one partition that were cancelled although all joining nodes were up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CancelledMoves {
    /// Number of cancelled moves.
    pub times: u32,
    /// When the last of them was cancelled.
    pub at: UnixMillis,
}

/// A planned change of a primary that waits until the current primary has finished its in-flight
/// work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Handover {
    /// The current primary. It keeps its role and its epoch until it acknowledges.
    pub primary: RaftId,
    /// The epoch of the partition. Every other change of the ownership ends the handover.
    pub epoch: Epoch,
    /// The node that takes over: an in-sync member, or a synced joining node.
    pub successor: RaftId,
    /// The stage id that the primary must include in its acknowledgement.
    pub stage: StageId,
    /// The reason for the change.
    pub reason: ChangeReason,
    /// When the primary was first asked.
    pub asked_at: UnixMillis,
}

/// A link over which a primary cannot reach an in-sync replica that it needs to commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BrokenLink {
    /// The primary.
    pub primary: RaftId,
    /// The replica.
    pub replica: RaftId,
    /// When the primary first reported the broken link.
    pub since: UnixMillis,
    /// When the primary last reported the broken link.
    pub reported_at: UnixMillis,
    /// The log index of that report.
    pub reported_in: LogIndex,
}

/// A drain that has not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DrainBegun {
    /// When the drain started.
    pub at: UnixMillis,
    /// Number of partitions of which the node had a replica when the drain started.
    pub held: u32,
}

/// How often a node went down recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Outages {
    /// Number of remembered outages when the node last went down. One is forgotten every 10 minutes
    /// after that.
    pub count: u32,
    /// When the node last went down.
    pub at: UnixMillis,
}

impl Outages {
    /// Returns the number of outages that are still remembered at `now`.
    #[must_use]
    pub fn remembered(&self, now: UnixMillis) -> u32 {
        let faded = now.saturating_since(self.at).as_millis() / OUTAGE_MEMORY.as_millis();
        self.count
            .saturating_sub(u32::try_from(faded).unwrap_or(u32::MAX))
    }

    /// Returns the time at which only one outage is still remembered.
    pub(super) fn over_at(&self) -> UnixMillis {
        let memory = OUTAGE_MEMORY.saturating_mul(self.count.saturating_sub(1));
        let memory = u64::try_from(memory.as_millis()).unwrap_or(u64::MAX);
        UnixMillis(self.at.0.saturating_add(memory))
    }
}

/// The replicated state of load balancing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LoadState {
    pub(super) balancing: Balancing,
    /// Whether an operator has chosen `balancing`, so that the options of nodes no longer apply.
    pub(super) is_chosen: bool,
    /// While balancing is on, the preferred primary of each partition, which gets the role back
    /// after a failover. Otherwise empty.
    pub(super) preferred: Vec<Option<RaftId>>,
    /// The nodes whose disks are nearly full, sorted. May include former members.
    pub(super) nearly_full: Vec<RaftId>,
    /// The row to which an operator has pinned a partition, and the time at which the pin expires.
    pub(super) pins: BTreeMap<PartitionId, (Vec<RaftId>, UnixMillis)>,
    /// The steps taken, the newest last.
    pub(super) steps: VecDeque<TakenStep>,
}

impl LoadState {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Application {
    /// The version of each application state that the cluster uses. A version never falls.
    pub(super) versions: BTreeMap<String, u32>,
    /// The reports of the current processes, unless they are empty.
    pub(super) reports: BTreeMap<RaftId, (Incarnation, ApplicationReport)>,
    /// The machine that each member last reported. It is kept after the report is dropped, so that
    /// a restart moves no data.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) machines: BTreeMap<RaftId, Arc<str>>,
}

impl Application {
    pub(super) fn is_unused(&self) -> bool {
        self.versions.is_empty() && self.reports.is_empty() && self.machines.is_empty()
    }
}

/// The segments of the log by their first index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Timeline(pub(super) BTreeMap<LogIndex, Segment>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Segment {
    /// The entries of the leader that was elected at this time.
    Led(UnixMillis),
    /// The indexes that a recovery has skipped.
    Skipped,
}
