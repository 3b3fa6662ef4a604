//! The result of one decision of the leader.

use alloc::vec::Vec;
use core::time::Duration;

use super::request::PlanRequest;
use crate::command::Command;
use crate::id::RaftId;
use crate::time::Instant;

/// The most partitions that one command names. Limits the size of a log entry.
pub(super) const BATCH: usize = 1_024;

/// The result of [`Coordinator::decide`](super::Coordinator::decide): what the leader has to do.
#[derive(Debug)]
#[must_use]
pub struct LeaderDecision {
    /// The commands to propose, in this order.
    pub commands: Vec<Command>,
    /// The placement to compute, if a new plan is needed.
    pub plan: Option<PlanRequest>,
    /// When to call [`Coordinator::decide`](super::Coordinator::decide) again at the latest.
    pub next: Instant,
    /// Protected mode: too many nodes are down, so no copies start.
    pub protected: bool,
    /// Nodes that send no heartbeats to this leader but answer other members. They are not marked
    /// down and get no lease.
    pub seen_by_others: Vec<RaftId>,
    /// Nodes that are marked down although other members still reach them: they were silent at the
    /// leader for [`seen_by_others_limit`](crate::detector::DetectorConfig::seen_by_others_limit).
    pub down_although_seen: Vec<RaftId>,
    /// Nodes that run again and stay marked down until they have reported for this long, because they went
    /// down again and again.
    pub returning: Vec<(RaftId, Duration)>,
    /// The nodes to hand Raft leadership to, best first. Empty unless these nodes hear a node in
    /// `seen_by_others`, or this node is about to stop or to hand its roles over.
    pub next_leaders: Vec<RaftId>,
}
