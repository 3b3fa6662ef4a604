//! Finds the replicas and voters that a failure has cost, and that no other node could replace.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::Votes;
use super::outage::Description;
use super::text::{are_down, names};
use crate::state::ClusterState;
use crate::text::counted;

/// Describes that loss. A node that has left, or that an operator has drained or removed, is none.
pub(super) fn lost(state: &ClusterState, votes: &Votes, max_voters: usize) -> Option<Description> {
    let failed = Vec::from_iter(state.nodes().filter(|node| {
        let departure = state.departure(node);
        departure.is_evicted() && !departure.is_drained() && !state.was_never_active(node.raft_id)
    }));
    let takers = state.nodes().filter(|node| node.takes_data()).count();
    let factor = state.config().replication_factor as usize;
    let replicas = (takers < factor).then(|| format!("{takers} of {factor} replicas"));
    let Some(first) = failed.iter().min_by_key(|node| node.status_since) else {
        let (forgotten, replicas) = state.last_forgotten().zip(replicas)?;
        let text = format!("{} has failed, which leaves {replicas}", forgotten.id);
        let minimum = takers.min(state.config().min_in_sync as usize);
        let next = format!(
            "add a node, or run `clusterkit config replication_factor={takers} min_in_sync={minimum}`"
        );
        return Some((Some(forgotten.status_since), text, Some(next)));
    };
    let live = state.nodes().filter(|node| node.status.is_live()).count();
    let replacements = state
        .nodes()
        .filter(|node| node.joined_at > first.status_since);
    let unreplaced = failed.len().saturating_sub(replacements.count());
    let tolerated = |members: usize| members.min(max_voters).saturating_sub(1) / 2;
    let voters = (!votes.voters.is_empty() && tolerated(live) < tolerated(live + unreplaced))
        .then(|| format!("{} that can vote", counted(live, "node")));
    let left: Vec<String> = replicas.into_iter().chain(voters).collect();
    (!left.is_empty()).then(|| {
        let text = format!("{}, which leaves {}", are_down(&failed), left.join(" and "));
        let next = format!(
            "start {} again, or add a node. If the cluster is to stay smaller, run `clusterkit remove {}`",
            names(&failed),
            first.id
        );
        (Some(first.status_since), text, Some(next))
    })
}

/// Returns how many nodes may fail before a partition has only halted replicas.
pub(super) fn spare_appliers(state: &ClusterState) -> usize {
    let appliers = state.partitions_by_id().map(|(id, _)| {
        state
            .available_replicas(id)
            .filter(|node| !state.is_halted(*node, id))
            .count()
    });
    appliers.min().unwrap_or(0).saturating_sub(1)
}
