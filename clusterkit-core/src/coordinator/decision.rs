//! The result of one decision of the leader.

use alloc::vec::Vec;
use core::time::Duration;

use super::request::PlanRequest;
use crate::command::Command;
use crate::id::{Incarnation, RaftId};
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
    /// Protected mode: too many nodes are down, so only partitions below `min_in_sync` get new
    /// replicas.
    pub protected: bool,
    /// Nodes that send no heartbeats to this leader but respond to other members' probes. They get
    /// no lease, and are not marked down unless they were before.
    pub seen_by_others: Vec<RaftId>,
    /// Nodes that are marked down although other members still reach them: the leader has had no
    /// heartbeat from them for
    /// [`seen_by_others_limit`](crate::detector::DetectorConfig::seen_by_others_limit).
    pub down_although_seen: Vec<RaftId>,
    /// Flapping nodes that are running again, each with the time for which it must send heartbeats
    /// before it is marked up.
    pub returning: Vec<(RaftId, Duration)>,
    /// The nodes to transfer Raft leadership to, best first. Empty unless these nodes reach a node
    /// in `seen_by_others`, or this node is about to stop or to hand its roles over.
    pub next_leaders: Vec<RaftId>,
}

/// An attempt to transfer leadership for the sake of a node that is running, but that this leader
/// does not hear.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) process: Incarnation,
    /// The members that were offered the leadership.
    pub(super) successors: Vec<RaftId>,
    /// The term that the handover was to end.
    pub(super) term: Option<u64>,
}
