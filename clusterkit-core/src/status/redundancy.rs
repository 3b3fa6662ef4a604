//! The rules about replicas and voters that are missing.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

use super::facts::{Facts, live_in_sync};
use super::finding::{Finding, Severity};
use super::text::{names, partitions_are};
use crate::event::PlanTrigger;
use crate::node::Node;
use crate::operation::planned;
use crate::pause::Work;
use crate::state::ClusterState;
use crate::text::{counted, shell_word};

/// Finds the partitions that lack replicas, although none of their members is down.
pub(super) fn under_replicated(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let short = facts.short.iter().filter_map(|&id| {
        // A bypassed slow replica returns to the ISR as soon as it is needed.
        let is_short = state.writable_replicas(id).count() < facts.wanted;
        state.partition(id).filter(|_| is_short)
    });
    let down = facts.down(&|_| true);
    let short = short.filter(|row| !down.iter().any(|node| row.is_member(node.raft_id)));
    let short = Vec::from_iter(short);
    if short.is_empty() || grows(state) {
        return Vec::new();
    }
    let is_behind = |node: &&Arc<Node>| short.iter().any(|row| row.is_behind(node.raft_id));
    let behind = short.iter().flat_map(|partition| &partition.behind);
    let asked = behind.filter_map(|behind| behind.stage.map(|_| behind.asked_at));
    let planned = state.shared_plan().map(|plan| plan.accepted().started_at);
    let last_change = state.events().next_back().map(|event| event.at);
    let cause = format!("{} under-replicated", partitions_are(short.len()));
    let finding = Finding::new("under_replicated", Severity::Degraded, cause)
        .about(&Vec::from_iter(state.nodes().filter(is_behind)))
        .since(asked.chain(planned).min().or(last_change))
        .advise(if state.is_paused(Work::Repair) {
            "repair is paused, so the missing replicas are not rebuilt"
        } else {
            "the missing replicas are being rebuilt"
        });
    vec![finding]
}

/// Returns whether replicas are missing only because a new node is about to receive them.
fn grows(state: &ClusterState) -> bool {
    let mut homes = state.home().zip(state.partitions().iter());
    let has_lost_one = homes.any(|(home, partition)| live_in_sync(state, partition) < home.count());
    // The home placement does not include a member that a node with an empty disk has replaced, so
    // that case is checked separately.
    let mut replacements = state.nodes().filter(|node| !state.has_new_name(node));
    let is_refilling = replacements.any(|node| {
        state.partitions().iter().any(|partition| {
            !partition.is_member(node.raft_id)
                && partition.members().count() < state.config().replication_factor as usize
        })
    });
    if has_lost_one || is_refilling {
        return false;
    }
    match state.shared_plan() {
        Some(plan) => plan.accepted().trigger == PlanTrigger::NodeJoin,
        None => {
            let mut nodes = state
                .nodes()
                .filter(|node| node.takes_data() && node.status.is_live());
            nodes.any(|node| !state.holds_anything(node.raft_id)) && planned(state).is_some()
        }
    }
}

/// Finds the replicas and voters that were lost in a failure, and that no other node could replace.
/// A node that has left, or that an operator has drained or removed, does not count as failed.
pub(super) fn lost(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let failed = Vec::from_iter(state.nodes().filter(|node| {
        let departure = state.departure(node);
        departure.is_evicted() && !departure.is_drained() && !state.was_never_active(node.raft_id)
    }));
    let takers = facts.takers;
    let factor = state.config().replication_factor as usize;
    let replicas = if takers < factor {
        Some(format!("{takers} of {factor} replicas"))
    } else {
        None
    };
    let Some(first) = failed.iter().min_by_key(|node| node.status_since) else {
        return Vec::from_iter(replicas.and_then(|replicas| forgotten(facts, &replicas)));
    };
    let live = state.nodes().filter(|node| node.status.is_live()).count();
    let replacements = state
        .nodes()
        .filter(|node| node.joined_at > first.status_since);
    let unreplaced = failed.len().saturating_sub(replacements.count());
    let tolerated = |members: usize| members.min(facts.local.max_voters).saturating_sub(1) / 2;
    let voters = if !facts.votes.voters.is_empty() && tolerated(live) < tolerated(live + unreplaced)
    {
        Some(format!("{} that can vote", counted(live, "node")))
    } else {
        None
    };
    let left: Vec<String> = replicas.into_iter().chain(voters).collect();
    Vec::from_iter((!left.is_empty()).then(|| {
        let cause = format!(
            "{}, which leaves {}",
            facts.are_down(&failed),
            left.join(" and ")
        );
        let advice = format!(
            "{}, or add a node. If the cluster is to stay smaller, run `clusterkit remove {}`",
            facts.start_again(&names(&failed), &failed),
            shell_word(first.id.as_str())
        );
        facts.about_absent(
            "lost_redundancy",
            Severity::Degraded,
            &failed,
            cause,
            advice,
        )
    }))
}

/// Describes the failed nodes that are no longer members. `replicas` is the text that says how many
/// replicas remain.
fn forgotten(facts: &Facts<'_>, replicas: &str) -> Option<Finding> {
    let failed = facts.state.last_failed();
    let takers = facts.takers;
    let since = failed.iter().map(|node| node.status_since).min()?;
    let verb = if failed.len() == 1 { "has" } else { "have" };
    let cause = format!("{} {verb} failed, which leaves {replicas}", names(&failed));
    let minimum = takers.min(facts.state.config().min_in_sync as usize);
    let advice = format!(
        "add a node, or run `clusterkit config replication_factor={takers} min_in_sync={minimum}`"
    );
    let finding = Finding::new("lost_redundancy", Severity::Degraded, cause);
    Some(finding.about(&failed).since(since).advise(advice))
}

pub(super) fn too_few_nodes(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let config = facts.state.config();
    let factor = config.replication_factor as usize;
    let minimum = config.min_in_sync as usize;
    if facts.takers >= factor {
        return Vec::new();
    }
    let nodes = counted(factor - facts.takers, "more node");
    let mut cause = format!("replication factor {factor} needs {nodes}");
    if state.enforces_min_in_sync() && facts.wanted < minimum {
        cause += &format!(
            "; until then, {} can acknowledge a write, although min_in_sync is {minimum}",
            counted(facts.wanted, "replica")
        );
    }
    vec![Finding::new("too_few_nodes", Severity::Info, cause)]
}
