//! The state that a process keeps for discovery, replication, jobs and shutdown, and for the oracle of its decisions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::id::{DiskId, Epoch, LogIndex, PartitionId, RaftId, StageId};
use clusterkit_core::member::CorrelationId;
use clusterkit_core::member::joining::ClusterSearch;
use clusterkit_core::time::Instant;

use super::disk::Disk;
use crate::core_level::world::agenda::{Answer, Slot};

/// What one leader has received and decided, for `oracles::decisions`.
#[derive(Debug, Default)]
pub(crate) struct LeaderHistory {
    /// When the last heartbeats of each node arrived, by this process's own clock.
    pub(crate) heard: BTreeMap<RaftId, VecDeque<Instant>>,
    /// When each node last reported itself down. A paused leader receives many heartbeats at one moment.
    pub(crate) gone: BTreeMap<RaftId, Instant>,
    /// Sightings of nodes that other members have reported.
    pub(crate) seen: BTreeMap<(RaftId, RaftId), Seen>,
    /// Live nodes that the leader has proposed to mark down, each with the log entry if that is known. The leader
    /// repeats the proposal until it has applied it.
    pub(crate) marked_down: BTreeMap<RaftId, Option<LogIndex>>,
    /// Moves that the leader has proposed to cancel.
    pub(crate) reverted: BTreeSet<(PartitionId, StageId)>,
    /// The pending proposals, each with the nodes that it marks down for the first time.
    pub(crate) open: BTreeMap<CorrelationId, Vec<RaftId>>,
}

/// A reported answer to a probe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    /// How long before its report the probe was sent.
    pub(crate) age: Duration,
    pub(crate) process: (Slot, u32),
    /// When the report arrived, by the leader's clock.
    pub(crate) told_at: Instant,
}

impl LeaderHistory {
    /// Ends a proposal. The leader has no reason to repeat one that was refused.
    pub(crate) fn close(&mut self, correlation_id: CorrelationId, result: &Answer) {
        for node in self.open.remove(&correlation_id).into_iter().flatten() {
            match result {
                Answer::Applied(applied) => {
                    self.marked_down.insert(node, Some(applied.index));
                }
                Answer::Rejected(_) | Answer::NoLeader => drop(self.marked_down.remove(&node)),
                Answer::Unknown => {}
            }
        }
    }

    /// Returns when the last heartbeat of `node` before `by` arrived.
    pub(crate) fn heard_before(&self, node: RaftId, by: Instant) -> Option<Instant> {
        let heard = self.heard.get(&node)?;
        heard.iter().copied().rfind(|&at| at <= by)
    }
}

/// The search of one process for its cluster.
#[derive(Debug)]
pub(crate) struct Search {
    pub(crate) joining: ClusterSearch,
    /// Number of the current round of questions, 0 between two rounds.
    pub(crate) round: u64,
    /// Number of responses that are still missing.
    pub(crate) open: usize,
    pub(crate) pause: Duration,
    pub(crate) begun: Duration,
    /// Whether every address of the last round answered.
    pub(crate) is_complete: bool,
    /// Whether a member of a settled cluster has talked to this process.
    pub(crate) knows_cluster: bool,
    /// Nodes whose responses back this one, and the times of the responses.
    pub(crate) backers: BTreeMap<DiskId, Duration>,
}

/// What the application of one process knows of the copies on other nodes, as a primary and as a copying node.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// The copies without which this primary acknowledges no write, each with the stage under which it was
    /// admitted and the epoch of the primary.
    pub(crate) admitted: BTreeMap<(PartitionId, RaftId), (StageId, Epoch)>,
    /// Since when this primary has not reached a copy that it needs.
    pub(crate) missing: BTreeMap<(PartitionId, RaftId), Duration>,
    /// The epoch of the primary that has admitted the copy on this node.
    pub(crate) admitted_by: BTreeMap<PartitionId, Epoch>,
}

/// A running job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Job {
    /// The epoch of the ownership under which the job runs.
    pub(crate) epoch: Epoch,
    /// Whether that ownership is lost.
    pub(crate) is_lost: bool,
}

/// The graceful shutdown of a process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stop {
    /// The shutdown deadline.
    pub(crate) by: Duration,
    /// Time until the next process starts, and the feature level of that process.
    pub(crate) lasts: Duration,
    pub(crate) feature_level: u32,
    /// The process must have applied this entry before it continues.
    pub(crate) after: LogIndex,
    /// Whether only closing is left.
    pub(crate) closing: bool,
}

/// The second process of a node.
#[derive(Debug)]
pub(crate) struct Twin {
    pub(crate) disk: Disk,
    pub(crate) address: Arc<str>,
    pub(crate) life: u32,
    /// `None` while the twin does not run.
    pub(crate) search: Option<Search>,
    /// Whether the twin runs on the original directory, and the process of the slot on the copy.
    pub(crate) is_original: bool,
}
