//! [`Facts`]: the input of the rules, and the figures of the status. `outage.rs` reports the
//! partitions that reject requests.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::alarm::AlarmKind;
use crate::id::{NodeId, PartitionId, RaftId};
use crate::node::{Node, NodeStatus};
use crate::notice::Notice;
use crate::operation::Operation;
use crate::partition::Partition;
use crate::planted;
use crate::state::{BrokenLink, ClusterState, RESTORE_KEY};
use crate::time::UnixMillis;

/// The Raft voters, and whether a quorum of them is reachable.
///
/// Both lists are empty on an external control plane, and on a starting node that has not received
/// the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "nodes build it for each request")]
pub struct Votes {
    /// The voters.
    pub voters: Vec<RaftId>,
    /// Whether a quorum, or the external control plane, currently supports a leader.
    pub has_quorum: bool,
    /// The non-voting members that replicate the Raft log and can replace a lost voter.
    pub standbys: Vec<RaftId>,
}

/// What the responding node knows besides the replicated state.
#[derive(Debug, Default)]
#[allow(clippy::exhaustive_structs, reason = "nodes build it for each request")]
pub struct LocalFacts {
    /// The responding node.
    pub node: Option<NodeId>,
    /// The node's own notices. Without a quorum, they do not reach the Raft log.
    pub notices: Vec<Notice>,
    /// The operations in progress.
    pub operations: Vec<Operation>,
    /// The configured number of voters.
    pub max_voters: usize,
    /// When the node last heard from a leader.
    pub last_contact: Option<UnixMillis>,
    /// The members that have not responded to the node for a long time, while it has no quorum.
    pub silent: Vec<RaftId>,
    /// Whether a recovery has been requested, so that the node's next start continues without the
    /// lost quorum.
    pub has_ordered_recovery: bool,
    /// The reason why the node's application reports the node as down.
    pub down_reason: Option<Arc<str>>,
    /// Why the external control plane commits nothing, during an outage.
    pub external_outage: Option<ExternalOutage>,
    /// Whether the node runs on Kubernetes, which changes the advice.
    pub is_on_kubernetes: bool,
}

/// Why a control plane other than Raft commits nothing.
#[derive(Debug)]
#[allow(clippy::exhaustive_structs, reason = "nodes build it for each request")]
pub struct ExternalOutage {
    /// The name of the control plane.
    pub control_plane: String,
    /// The cause, as text for the operator.
    pub cause: String,
    /// Whether the control plane has lost the cluster's log, so that repairing the control plane is
    /// not enough.
    pub needs_recovery: bool,
}

/// The reason why a partition rejects reads or writes, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    NoPrimary,
    /// The primary cannot work, and no replica can take over.
    BlockedPrimary,
    /// The primary does not reach a replica that it needs.
    BrokenLink,
    BelowMinInSync,
    /// The primary has no disk space, or too few in-sync replicas have disk space.
    FullDisk,
}

impl Outage {
    /// Returns whether the partition still serves reads.
    const fn is_read_only(self) -> bool {
        matches!(self, Self::BelowMinInSync | Self::FullDisk)
    }

    fn of(state: &ClusterState, id: PartitionId, partition: &Partition) -> Option<Self> {
        let Some(primary) = partition.primary else {
            return Some(Self::NoPrimary);
        };
        let report = state.unhealthy_report(primary);
        if report.is_some_and(|report| report.is_blocked) {
            Some(Self::BlockedPrimary)
        } else if blocking_link(state, partition).is_some() {
            Some(Self::BrokenLink)
        } else if state.enforces_min_in_sync() && state.is_below_min_in_sync(partition) {
            Some(Self::BelowMinInSync)
        } else {
            let (full, others) = state.full_replicas(id);
            let lacks_space = full > 0 && others < state.config().min_in_sync;
            if lacks_space || state.is_disk_full(primary) {
                Some(Self::FullDisk)
            } else {
                None
            }
        }
    }
}

/// Returns the broken link that blocks `partition`. A link to a replica with a full disk is
/// ignored: that replica is reachable, but rejects the entries.
pub(super) fn blocking_link<'a>(
    state: &'a ClusterState,
    partition: &'a Partition,
) -> Option<&'a BrokenLink> {
    let mut links = state.blocking_links(partition);
    links.find(|link| !state.is_disk_full(link.replica))
}

/// The input of the rules, with the counts that several of them need.
pub(super) struct Facts<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) votes: &'a Votes,
    pub(super) local: &'a LocalFacts,
    pub(super) now: UnixMillis,
    /// How many nodes may get replicas.
    pub(super) takers: usize,
    /// How many in-sync replicas each partition should have.
    pub(super) wanted: usize,
    /// The partitions that have fewer live in-sync replicas than `wanted`.
    pub(super) short: Vec<PartitionId>,
    /// The partitions that reject reads or writes.
    pub(super) outages: Vec<(Outage, PartitionId)>,
}

impl<'a> Facts<'a> {
    pub(super) fn new(
        state: &'a ClusterState,
        votes: &'a Votes,
        local: &'a LocalFacts,
        now: UnixMillis,
    ) -> Self {
        let takers = state.nodes().filter(|node| node.takes_data()).count();
        // An evicted node gets no more data, but its replicas still count as missing.
        let missed = state.nodes();
        let missed = missed.filter(|node| state.departure(node).is_evicted());
        let missed = missed.filter(|node| has_replicas(state, node)).count();
        let wanted = (takers + missed).min(state.config().replication_factor as usize);
        let mut short = Vec::new();
        let mut outages = Vec::new();
        if state.is_placed() {
            for (id, partition) in state.partitions_by_id() {
                if live_in_sync(state, partition) < wanted {
                    short.push(id);
                }
                outages.extend(Outage::of(state, id, partition).map(|outage| (outage, id)));
            }
        }
        Self {
            state,
            votes,
            local,
            now,
            takers,
            wanted,
            short,
            outages,
        }
    }

    /// Returns the nodes that are down, and for which `counts` holds.
    pub(super) fn down(&self, counts: &dyn Fn(&Node) -> bool) -> Vec<&'a Arc<Node>> {
        let nodes = self.state.nodes();
        let down = nodes.filter(|node| node.status == NodeStatus::Down);
        down.filter(|node| counts(node)).collect()
    }

    /// Returns whether the cluster has Raft voters. Standbys count too, because Raft lists both
    /// nodes as standbys while it replaces its only voter.
    pub(super) const fn has_voters(&self) -> bool {
        !self.votes.voters.is_empty() || !self.votes.standbys.is_empty()
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.state.data(RESTORE_KEY).is_some()
    }

    pub(super) fn halted_primaries(&self) -> usize {
        let ids = self.state.partitions_by_id().map(|(id, _)| id);
        ids.filter(|id| self.state.has_halted_primary(*id)).count()
    }

    /// Returns how many partitions wait for a replica that is down, to compare their logs.
    fn awaiting(&self) -> usize {
        let alarms = self.state.alarms().into_iter();
        let awaiting = alarms.filter(|alarm| alarm.kind == AlarmKind::AwaitsReplica);
        awaiting.map(|alarm| alarm.partitions).sum()
    }

    pub(super) fn unserved(&self) -> usize {
        let all = self.state.partitions().len();
        if self.is_restoring() {
            return all;
        }
        let outages = self.outages.iter();
        let unserved = outages.filter(|(outage, _)| !outage.is_read_only()).count();
        all.min(unserved + self.halted_primaries() + self.awaiting())
    }

    pub(super) fn read_only(&self) -> usize {
        let outages = self.outages.iter();
        let read_only = outages.filter(|(outage, _)| outage.is_read_only()).count();
        let served = self.state.partitions().len() - self.unserved();
        read_only.saturating_sub(self.awaiting()).min(served)
    }

    /// Returns how many arbitrary nodes may fail, and whether the quorum sets that limit. As for
    /// `may_stop`, a node that is about to stop counts as stopped already.
    pub(super) fn fault_tolerance(&self) -> (usize, bool) {
        let state = self.state;
        let voters = &self.votes.voters;
        let stays = |node: &RaftId| state.is_live(*node) && state.should_run(*node);
        let spare_replicas = state.partitions_by_id().map(|(id, _)| {
            let writable = state.writable_replicas(id).filter(stays).count();
            planted!(MayFailCountsFullDisks =>
                let writable = writable.max(state.available_replicas(id).filter(stays).count()));
            let appliers = state.available_replicas(id).filter(stays);
            let appliers = appliers.filter(|node| !state.is_halted(*node, id)).count();
            let minimum = state.config().min_in_sync as usize;
            writable
                .saturating_sub(minimum)
                .min(appliers.saturating_sub(1))
        });
        let spare_replicas = spare_replicas.min().unwrap_or_default();
        if !self.votes.has_quorum {
            return (0, self.has_voters());
        }
        let up = voters.iter().copied().filter(stays).count();
        let spare_votes = up.saturating_sub(voters.len() / 2 + 1);
        if self.has_voters() && spare_votes < spare_replicas {
            (spare_votes, true)
        } else {
            (spare_replicas, false)
        }
    }
}

pub(super) fn has_replicas(state: &ClusterState, node: &Node) -> bool {
    let mut partitions = state.partitions().iter();
    partitions.any(|partition| partition.is_member(node.raft_id))
}

pub(super) fn live_in_sync(state: &ClusterState, partition: &Partition) -> usize {
    let live = partition.in_sync().filter(|node| state.is_live(*node));
    live.count()
}
