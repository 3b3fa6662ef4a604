//! The risks of stopping several nodes at once. A command that has such a risk is rejected, and
//! `adjust::may_stop` shows the risks to operators.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::id::{PartitionId, RaftId};
use crate::model::stop_risk::{MayStop, StopRisk, copy_risks};
use crate::node::Node;
use crate::planted;
use crate::state::ClusterState;
use crate::state::replay::FINDINGS;

/// Whether a replica on a full disk counts as able to acknowledge writes. Below feature level 11,
/// `apply` counts such a replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FullDisks {
    Count,
    DoNotCount,
}

impl FullDisks {
    pub(crate) const fn in_apply(state: &ClusterState) -> Self {
        if state.feature_level() >= FINDINGS {
            Self::DoNotCount
        } else {
            Self::Count
        }
    }
}

/// Returns two lists: the partitions that would have no live in-sync replica without the nodes
/// `stopped`, and the partitions in which fewer than `min_in_sync` replicas could acknowledge a
/// write. The nodes `leaving` also count as stopped.
pub(crate) fn copies_without(
    state: &ClusterState,
    stopped: &[RaftId],
    leaving: &[RaftId],
    full_disks: FullDisks,
) -> (Vec<PartitionId>, Vec<PartitionId>) {
    planted!(StopCountsFullDisks => let full_disks = FullDisks::Count);
    let min_in_sync = state.config().min_in_sync as usize;
    let mut lost = Vec::new();
    let mut short = Vec::new();
    for (id, partition) in state.partitions_by_id() {
        let in_sync = || partition.in_sync().filter(|&node| state.is_live(node));
        if !in_sync().any(|node| stopped.contains(&node)) {
            continue;
        }
        let stays = |node: &RaftId| !stopped.contains(node) && !leaving.contains(node);
        let able = || in_sync().filter(|node| !state.is_halted(*node, id));
        let stops_last_able =
            able().any(|node| stopped.contains(&node)) && !able().any(|node| stays(&node));
        // A node with a full disk accepts no writes anyway, and may have to be stopped to get a
        // larger disk.
        let stops_writer = full_disks == FullDisks::DoNotCount
            && state
                .writable_replicas(id)
                .any(|node| stopped.contains(&node));
        let left = if stops_writer {
            state.writable_replicas(id).filter(stays).count()
        } else {
            state.available_replicas(id).filter(stays).count()
        };
        if stops_last_able || !in_sync().any(|node| stays(&node)) {
            lost.push(id);
        } else if left < min_in_sync {
            short.push(id);
        }
    }
    (lost, short)
}

/// Computes the result of [`may_stop`](crate::adjust::may_stop) for members that are given by their
/// Raft ids.
pub(crate) fn risks_of_stopping(
    state: &ClusterState,
    stopped: &[RaftId],
    voters: &[RaftId],
    full_disks: FullDisks,
) -> MayStop {
    let leaves = |node: &RaftId| !state.should_run(*node);
    let leaving: Vec<RaftId> = state
        .nodes()
        .map(|node| node.raft_id)
        .filter(leaves)
        .collect();
    let (lost, short) = copies_without(state, stopped, &leaving, full_disks);
    let is_full_peer = |node: &&Arc<Node>| {
        let mut rows = short.iter().filter_map(|id| state.partition(*id));
        state.is_disk_full(node.raft_id)
            && !stopped.contains(&node.raft_id)
            && rows.any(|row| row.is_member(node.raft_id))
    };
    let full = state.nodes().filter(is_full_peer);
    let full = full.filter(|_| full_disks == FullDisks::DoNotCount);
    let full_disks = full.map(|node| node.id.clone()).collect();
    let mut risks = copy_risks(lost, short, state.config().min_in_sync);
    let votes = voters
        .iter()
        .any(|voter| stopped.contains(voter) && state.is_live(*voter));
    let left =
        |voter: &&RaftId| state.is_live(**voter) && !stopped.contains(voter) && !leaves(voter);
    let live = voters.iter().filter(left).count();
    let needed = voters.len() / 2 + 1;
    if votes && live < needed {
        let [voters, live, needed] =
            [voters.len(), live, needed].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        let risk = StopRisk::NoMajority {
            voters,
            live,
            needed,
        };
        // Losing the quorum ranks after losing all replicas, and before under-replication, which is
        // repaired.
        let lost = |risk: &&StopRisk| matches!(risk, StopRisk::NoCopy { .. });
        let at = risks.iter().take_while(lost).count();
        risks.insert(at, risk);
    }
    MayStop {
        epoch: state.epoch(),
        risks,
        full_disks,
    }
}
