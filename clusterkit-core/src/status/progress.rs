//! The rules about work in progress, and about work that waits.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use super::facts::Facts;
use super::finding::{Finding, Severity};
use super::text::rounded;
use crate::id::NodeId;
use crate::operation::{Blocker, Operation, OperationKind, OperationState, planned};
use crate::text::counted;

/// An operation that has run for less than this is ordinary work, and causes no finding.
const OPERATION_SHOWN_AFTER: Duration = Duration::from_secs(10);

pub(super) fn rebalance(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let moving = |cause| Finding::new("rebalance", Severity::Moving, cause);
    Vec::from_iter(if !state.is_placed() {
        let finding = moving("no partition is placed yet".into());
        Some(finding.advise("partitions are placed when enough nodes have joined"))
    } else if let Some(plan) = state.plan() {
        let all = counted(plan.partitions_to_move as usize, "partition");
        let finding = moving(format!("{} of {all} moved", plan.partitions_moved))
            .since(plan.started_at)
            .advise("the current replicas serve until the new ones are in sync");
        Some(finding)
    } else {
        // A change has just been made. What moves is not known yet.
        let last_change = state.events().next_back().map(|event| event.at);
        planned(state).map(|due| moving(due).since(last_change))
    })
}

pub(super) fn pauses(facts: &Facts<'_>) -> Vec<Finding> {
    let pauses = facts.state.pauses();
    let findings = pauses.iter().map(|pause| {
        Finding::new("paused", Severity::Info, pause.to_string())
            .since(pause.since)
            .advise(format!("`clusterkit resume {}` ends the pause", pause.work))
    });
    findings.collect()
}

/// Returns one finding for each node for which operations have waited a long time, and one finding
/// for all other long waits.
pub(super) fn long_operations(facts: &Facts<'_>) -> Vec<Finding> {
    let mut by_node: BTreeMap<Option<&NodeId>, Vec<&Operation>> = BTreeMap::new();
    for operation in &facts.local.operations {
        // Repairs are skipped, because the findings about nodes that are down already describe
        // them.
        if operation.kind != OperationKind::Repair
            && facts.now >= operation.since + OPERATION_SHOWN_AFTER
            && let Some(blocker) = operation.blockers.first()
        {
            let waiting = by_node.entry(awaited_node(blocker)).or_default();
            waiting.push(operation);
        }
    }
    let findings = by_node.into_iter().filter_map(|(node, waiting)| {
        let oldest = waiting.iter().min_by_key(|operation| operation.since)?;
        let id = &oldest.id;
        let blocker = oldest.blockers.first()?.to_string();
        let who = match waiting.len() {
            1 => format!("{id} waits"),
            count => format!("{id} and {} more wait", count - 1),
        };
        let end = match oldest.state {
            OperationState::Paused => String::from("`clusterkit resume` continues it"),
            OperationState::Overdue => String::from("it is overdue"),
            _ => format!(
                "its deadline is in {}",
                rounded(oldest.deadline.saturating_since(facts.now))
            ),
        };
        let cause = format!("{who} ({})", blocker.trim_end_matches('.'));
        let node = node.and_then(|id| facts.state.node_by_id(id.as_str()));
        let finding = Finding::new("operation", Severity::Warning, cause)
            .about(node.as_slice())
            .since(oldest.since)
            .advise(format!("{end}: see `clusterkit operations`"));
        Some(finding.listed_as("operation"))
    });
    findings.collect()
}

const fn awaited_node(blocker: &Blocker) -> Option<&NodeId> {
    match blocker {
        Blocker::CopyUnanswered { node, .. }
        | Blocker::ReleaseUnanswered { node, .. }
        | Blocker::WorkUnfinished { node, .. }
        | Blocker::RepairDelay { node, .. }
        | Blocker::NodeDown { node }
        | Blocker::NotCaughtUp { node } => Some(node),
        _ => None,
    }
}

/// Finds a final copy that is overdue, or a move that may have been cancelled because of such a
/// copy and that waits for its next attempt.
pub(super) fn late_final_copy(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let late = state.handovers().find_map(|(id, open)| {
        state.final_copy_due(id).filter(|due| *due <= facts.now)?;
        let primary = state.node(open.primary)?;
        let cause = format!(
            "partition {id} takes no request until the hook `Releasing` of {} returns",
            primary.id
        );
        let finding = Finding::new("hook", Severity::Degraded, cause);
        Some(finding.about(&[primary]).since(open.asked_at))
    });
    let cancelled = || {
        state.cancelled_moves().find_map(|(id, cancelled)| {
            let primary = state.node(state.partition(id)?.primary?)?;
            let is_leaving = state.application_report(primary.raft_id)?.moves_data
                && !state.target(id)?.contains(&primary.raft_id);
            if is_leaving {
                let name = &primary.id;
                let cause = format!("{name} keeps partition {id}, because its move was cancelled");
                let finding = Finding::new("hook", Severity::Warning, cause);
                Some(finding.about(&[primary]).since(cancelled.at))
            } else {
                None
            }
        })
    };
    let advice = "a move is cancelled and retried if `Releasing` takes three times \
                  `handover_deadline_ms`, which `clusterkit config` can raise";
    let finding = late.or_else(cancelled);
    Vec::from_iter(finding.map(|finding| finding.advise(advice).listed_as("hook")))
}

/// Finds a leaving node that must stay, because the other replicas of its partitions have halted.
pub(super) fn last_applier(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let leaver = state.partitions_by_id().find_map(|(id, partition)| {
        let primary = state
            .node(partition.primary?)
            .filter(|node| state.departure(node).is_leaving())?;
        let mut others = partition
            .involved()
            .filter(|node| *node != primary.raft_id)
            .peekable();
        if others.peek().is_some() && state.drops_last_applier(id, others) {
            Some(primary)
        } else {
            None
        }
    });
    Vec::from_iter(leaver.map(|leaver| {
        let cause = format!(
            "{} cannot leave, because the other nodes cannot read its data; if it is killed, its \
             partitions are unavailable",
            leaver.id
        );
        Finding::new("stop", Severity::Warning, cause)
            .about(&[leaver])
            .advise(
                "roll out a build that reads the data, overwrite the data, or give new fields up \
                 with CLUSTERKIT_REMOVED_FIELDS",
            )
            .listed_as("stop")
    }))
}
