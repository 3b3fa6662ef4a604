//! The state that a process keeps for discovery, replication, jobs and shutdown, and for the oracle
//! of its decisions.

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
    /// When each node last reported itself down. A paused leader receives many heartbeats at one
    /// moment.
    pub(crate) gone: BTreeMap<RaftId, Instant>,
    /// The sightings that other members have reported, keyed by the reporter and the node that it
    /// saw.
    pub(crate) seen: BTreeMap<(RaftId, RaftId), Seen>,
    /// Live nodes that the leader has proposed to mark down, each with the log index of the command
    /// if that is known. The leader repeats the proposal until it has applied the command.
    pub(crate) marked_down: BTreeMap<RaftId, Option<LogIndex>>,
    /// Moves that the leader has proposed to cancel.
    pub(crate) reverted: BTreeSet<(PartitionId, StageId)>,
    /// The pending proposals, each with the nodes that it marks down for the first time.
    pub(crate) open: BTreeMap<CorrelationId, Vec<RaftId>>,
}

/// A response to a probe, as a member has reported it to the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    /// How long before its report the probe was sent.
    pub(crate) age: Duration,
    pub(crate) process: (Slot, u32),
    /// When the report arrived, by the leader's clock.
    pub(crate) told_at: Instant,
}

impl LeaderHistory {
    /// Records the result of a proposal. The leader has no reason to repeat a proposal that was
    /// refused.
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
    /// The number of the current round of greetings, or 0 between two rounds.
    pub(crate) round: u64,
    /// Number of responses that are still missing.
    pub(crate) open: usize,
    pub(crate) pause: Duration,
    pub(crate) begun: Duration,
    /// Whether every address of the last round answered.
    pub(crate) is_complete: bool,
    /// Whether a member of a settled cluster has talked to this process.
    pub(crate) knows_cluster: bool,
    /// The nodes whose responses back this node as the founder of a cluster, and the times of those
    /// responses.
    pub(crate) backers: BTreeMap<DiskId, Duration>,
}

/// What the application of one process knows of the copies on other nodes, as a primary and as a
/// copying node.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// The replicas without which this primary acknowledges no write, each with the stage under
    /// which it was admitted and the epoch of the primary.
    pub(crate) admitted: BTreeMap<(PartitionId, RaftId), (StageId, Epoch)>,
    /// For each replica that this primary needs but cannot reach, the time since which it has been
    /// unreachable.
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
    /// Whether the only remaining step is to close files and connections.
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
