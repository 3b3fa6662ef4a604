//! [`unsettled`]: the work that is pending before a cluster has converged.
//!
//! The embedding node decides whether that node itself is ready to serve.

use alloc::format;
use alloc::string::String;

use crate::coordinator::{may_plan_roles, plan_request};
use crate::id::PartitionId;
use crate::node::NodeStatus;
use crate::partition::Partition;
use crate::state::ClusterState;

/// Returns the most urgent pending work of the cluster, or `None` when it is settled. In a settled
/// cluster, every partition has a primary and as many in-sync replicas as possible, every expected
/// node is up and healthy, and no plan, move, handover or restart is pending. A slow node does not
/// count as pending work once it is bypassed.
#[doc(alias = "converged")]
#[must_use]
pub fn unsettled(state: &ClusterState) -> Option<String> {
    if state.cluster().is_none() {
        return Some(String::from("the cluster is not bootstrapped yet"));
    }
    let takers = state.nodes();
    let takers = takers.filter(|node| node.takes_data() && node.status.is_live());
    let takers = takers.count();
    let wanted = (state.config().replication_factor as usize).min(takers);

    let headless = |_, partition: &Partition| {
        partition.primary.is_none() && !(partition.is_unplaced() && takers == 0)
    };
    let moving = |_, partition: &Partition| {
        !partition.joining().is_empty() || !partition.leaving().is_empty()
    };
    let short = |_, partition: &Partition| partition.members().count() < wanted;
    let stale = |id, partition: &Partition| {
        let mut behind = partition.behind.iter().map(|behind| behind.node);
        behind.any(|node| state.is_live(node) && state.bypassed_replica(id) != Some(node))
    };
    partitions(state, "have no primary", headless)
        .or_else(|| nodes(state))
        .or_else(|| partitions(state, "are moving", moving))
        .or_else(|| partitions(state, "are under-replicated", short))
        .or_else(|| partitions(state, "have a lagging replica", stale))
        .or_else(|| {
            let waits = |_, partition: &Partition| state.blocking_links(partition).next().is_some();
            partitions(
                state,
                "wait for a replica that their primary cannot reach",
                waits,
            )
        })
        .or_else(|| handovers(state))
        .or_else(|| planned(state))
}

fn handovers(state: &ClusterState) -> Option<String> {
    let mut open = state.handovers();
    let count = open.len();
    let (first, _) = open.next()?;
    let first = format!("the first is {first}");
    Some(format!(
        "{count} partitions are being handed over to a new primary ({first})"
    ))
}

fn partitions(
    state: &ClusterState,
    what: &str,
    concerned: impl Fn(PartitionId, &Partition) -> bool,
) -> Option<String> {
    let mut found = state
        .partitions_by_id()
        .filter(|(id, partition)| concerned(*id, partition));
    let (first, _) = found.next()?;
    let count = 1 + found.count();
    Some(format!("{count} partitions {what} (the first is {first})"))
}

fn nodes(state: &ClusterState) -> Option<String> {
    state.nodes().find_map(|node| {
        let what = match node.status {
            NodeStatus::Joining => String::from("is joining"),
            NodeStatus::Down
                if !state.departure(node).is_evicted() && state.holds_anything(node.raft_id) =>
            {
                String::from("is down")
            }
            _ if state.intent(node.raft_id).is_some() => {
                String::from("has a pending handover or restart")
            }
            _ => {
                let report = state.unhealthy_report(node.raft_id)?;
                format!("reports itself {}: {}", report.health, report.reason)
            }
        };
        Some(format!("node `{}` {what}", node.id))
    })
}

/// Returns what the cluster has to plan or to move.
pub(crate) fn planned(state: &ClusterState) -> Option<String> {
    if state.plan_id().is_some() {
        return Some(String::from("a plan is being executed"));
    }
    let basis = state.plan_basis();
    let is_outdated =
        basis != state.planned_basis() || (state.primaries_outdated() && may_plan_roles(state));
    let due = is_outdated && plan_request(state, basis, state.planned_at()).is_some();
    due.then(|| String::from("a new placement has to be computed"))
}
