//! [`may_stop`]: checks whether nodes can be stopped together safely, and lists the risks if they cannot.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::risk::{MayStop, StopRisk, copy_risks};
use crate::id::{NodeId, PartitionId, RaftId};
use crate::state::ClusterState;

/// Returns the partitions that would have no live in-sync replica without the nodes `stopped`, and those that
/// would have fewer than `min_in_sync`. The nodes `leaving` do not count either.
pub(crate) fn copies_without(
    state: &ClusterState,
    stopped: &[RaftId],
    leaving: &[RaftId],
) -> (Vec<PartitionId>, Vec<PartitionId>) {
    let min_in_sync = state.config().min_in_sync as usize;
    let (mut lost, mut short) = (Vec::new(), Vec::new());
    for (id, partition) in state.partitions_by_id() {
        let in_sync = || partition.in_sync().filter(|&node| state.is_live(node));
        if !in_sync().any(|node| stopped.contains(&node)) {
            continue;
        }
        let stays = |node: &RaftId| !stopped.contains(node) && !leaving.contains(node);
        let able = || in_sync().filter(|node| !state.is_halted(*node, id));
        let stops_last_able =
            able().any(|node| stopped.contains(&node)) && !able().any(|node| stays(&node));
        match in_sync().filter(stays).count() {
            left if left == 0 || stops_last_able => lost.push(id),
            _ if state.available_replicas(id).filter(stays).count() < min_in_sync => short.push(id),
            _ => {}
        }
    }
    (lost, short)
}

/// The error for a node that is not a member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("no member is called `{node}`")]
#[non_exhaustive]
pub struct UnknownMember {
    /// The requested node.
    pub node: NodeId,
}

/// Checks whether `nodes` can be stopped together in the current `state`. `voters` are the Raft voters;
/// if the list is empty, the quorum is not checked.
///
/// The result contains only risks that stopping the nodes would cause or increase. A partition that is already
/// under-replicated is not a risk if none of its live replicas is on `nodes`. Nodes that are shutting down,
/// or whose restart is declared, count as stopped already.
///
/// # Errors
/// [`UnknownMember`] naming the first of `nodes` that is not a member.
pub fn may_stop(
    state: &ClusterState,
    nodes: &[NodeId],
    voters: &[RaftId],
) -> Result<MayStop, UnknownMember> {
    let mut stopped: Vec<RaftId> = Vec::with_capacity(nodes.len());
    for node in nodes {
        let known = state.node_by_id(node.as_str());
        let known = known.ok_or_else(|| UnknownMember { node: node.clone() })?;
        stopped.push(known.raft_id);
    }
    Ok(risks_of_stopping(state, &stopped, voters))
}

/// Does what [`may_stop`] does, for members.
pub(crate) fn risks_of_stopping(
    state: &ClusterState,
    stopped: &[RaftId],
    voters: &[RaftId],
) -> MayStop {
    let leaves = |node: &RaftId| {
        state
            .departure_of(*node)
            .is_some_and(|departure| !departure.should_run())
    };
    let leaving: Vec<RaftId> = state.nodes().map(|it| it.raft_id).filter(leaves).collect();
    let (lost, short) = copies_without(state, stopped, &leaving);
    let mut risks = copy_risks(lost, short, state.config().min_in_sync);
    let votes = voters
        .iter()
        .any(|voter| stopped.contains(voter) && state.is_live(*voter));
    let left =
        |voter: &&RaftId| state.is_live(**voter) && !stopped.contains(voter) && !leaves(voter);
    let (live, needed) = (voters.iter().filter(left).count(), voters.len() / 2 + 1);
    if votes && live < needed {
        let [voters, live, needed] =
            [voters.len(), live, needed].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        let risk = StopRisk::NoMajority {
            voters,
            live,
            needed,
        };
        // Losing the quorum ranks after losing all replicas, and before under-replication, which is repaired.
        let lost = |risk: &&StopRisk| matches!(risk, StopRisk::NoCopy { .. });
        let at = risks.iter().take_while(lost).count();
        risks.insert(at, risk);
    }
    MayStop {
        epoch: state.epoch(),
        risks,
    }
}
