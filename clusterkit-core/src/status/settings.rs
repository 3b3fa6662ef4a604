//! The rules about settings that do not suit the cluster, and about unfinished rollouts.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::facts::Facts;
use super::finding::{Finding, Severity};
use crate::load::PARTITIONS_PER_NODE_MIN;
use crate::text::{canonical_name, counted};

fn setting(cause: String, advice: &str) -> Finding {
    let finding = Finding::new("setting", Severity::Warning, cause);
    finding.advise(advice).listed_as("setting")
}

pub(super) fn rollouts(facts: &Facts<'_>) -> Vec<Finding> {
    let rollout = |cause| Finding::new("rollout", Severity::Warning, cause).listed_as("setting");
    facts.state.rollouts().map(rollout).collect()
}

/// Warns if the control plane survives the stop of a node, but `min_in_sync` then refuses writes.
pub(super) fn no_spare_replica(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let votes = facts.votes;
    let replicas = facts.wanted;
    let minimum = state.config().min_in_sync as usize;
    let has_spare_vote = !(1..3).contains(&(votes.voters.len() + votes.standbys.len()));
    // While nodes or replicas are missing, other findings say how to restore them.
    let is_complete =
        state.is_placed() && facts.short.is_empty() && facts.down(&|_| true).is_empty();
    let applies = is_complete && state.enforces_min_in_sync() && has_spare_vote;
    Vec::from_iter((applies && (2..=minimum).contains(&replicas)).then(|| {
        let more = if replicas < state.config().replication_factor as usize {
            "add a node"
        } else {
            "raise the replication factor"
        };
        let fewer = replicas - 1;
        setting(
            format!(
                "writes fail while any node is down, because min_in_sync is {minimum} with \
                 {replicas} replicas"
            ),
            &format!("{more}, or accept fewer copies with `clusterkit config min_in_sync={fewer}`"),
        )
    }))
}

pub(super) fn empty_primary_zones(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for zone in facts.state.primary_zones() {
        if !facts
            .state
            .nodes()
            .any(|node| canonical_name(&node.zone) == zone)
        {
            let cause = format!("primary_zones has {zone:?}, but no node is in that zone");
            findings.push(setting(cause, "`clusterkit nodes` shows the zones"));
        }
    }
    findings
}

pub(super) fn few_partitions(facts: &Facts<'_>) -> Vec<Finding> {
    let partitions = facts.state.partitions().len();
    Vec::from_iter(
        (partitions < facts.takers * PARTITIONS_PER_NODE_MIN).then(|| {
            let cause = format!(
                "{} on {}: below {PARTITIONS_PER_NODE_MIN} for each node, data and load spread \
                 unevenly",
                counted(partitions, "partition"),
                counted(facts.takers, "node")
            );
            setting(
                cause,
                "restore a backup into a cluster with a multiple of them",
            )
        }),
    )
}

/// Warns if a platform seems to replace nodes under new names, while the cluster waits for the old
/// ones.
pub(super) fn replaced_names(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let down = facts
        .down(&|node| state.departure(node).may_return() && !state.was_never_active(node.raft_id));
    let since = down.iter().map(|node| node.status_since).min();
    let has_successor = state
        .nodes()
        .any(|node| Some(node.joined_at) > since && state.has_new_name(node));
    Vec::from_iter((down.len() > 1 && has_successor).then(|| {
        setting(
            format!(
                "{}, and nodes with new names have joined",
                facts.are_down(&down)
            ),
            "if stopped nodes never return, as in a Deployment, set CLUSTERKIT_EPHEMERAL=true, so \
             that they hand their data over",
        )
    }))
}
