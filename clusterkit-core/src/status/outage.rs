//! The rules about partitions that reject reads or writes. `facts.rs` determines the reason for
//! each partition.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::facts::{Facts, Outage, blocking_link};
use super::finding::Finding;
use super::finding::Severity::Unavailable;
use super::text::{names, partitions_are};
use crate::id::{PartitionId, RaftId};
use crate::node::Node;
use crate::partition::Partition;
use crate::text::counted;

/// The partitions that have the same kind of outage. The slice is never empty.
type Affected<'a> = [(PartitionId, &'a Partition)];

type Describe = fn(&Facts<'_>, &Affected<'_>) -> Option<Finding>;

pub(super) fn outages(facts: &Facts<'_>) -> Vec<Finding> {
    let kinds: [(Outage, Describe); 5] = [
        (Outage::NoPrimary, no_primary),
        (Outage::BlockedPrimary, blocked_primary),
        (Outage::BrokenLink, unreachable_replica),
        (Outage::BelowMinInSync, below_min_in_sync),
        (Outage::FullDisk, no_disk_space),
    ];
    let findings = kinds.into_iter().filter_map(|(kind, describe)| {
        let ids = facts.outages.iter().filter(|(outage, _)| *outage == kind);
        let affected = ids.filter_map(|&(_, id)| Some((id, facts.state.partition(id)?)));
        let affected = Vec::from_iter(affected);
        (!affected.is_empty()).then(|| describe(facts, &affected))?
    });
    findings.collect()
}

pub(super) fn restore(facts: &Facts<'_>) -> Vec<Finding> {
    Vec::from_iter(facts.is_restoring().then(|| {
        let cause = "a restore is unfinished: replicated partitions serve no requests";
        Finding::new("restore", Unavailable, cause.into())
            .advise("if `clusterkit restore` has ended, run it again")
    }))
}

/// Returns the nodes that are not live, and that one of the `affected` partitions `needs`.
fn missing<'a>(
    facts: &Facts<'a>,
    affected: &Affected<'_>,
    needs: &dyn Fn(PartitionId, &Partition, RaftId) -> bool,
) -> Vec<&'a Arc<Node>> {
    let is_needed = |node| affected.iter().any(|(id, row)| needs(*id, row, node));
    let down = facts.state.nodes().filter(|node| !node.status.is_live());
    down.filter(|node| is_needed(node.raft_id)).collect()
}

fn no_primary(facts: &Facts<'_>, affected: &Affected<'_>) -> Option<Finding> {
    let state = facts.state;
    let newest = missing(facts, affected, &|id, partition, node| {
        partition.is_in_sync(node) || state.eligible_replicas(id).contains(&node)
    });
    let cause = format!("{} unavailable", partitions_are(affected.len()));
    if newest.is_empty() {
        return Some(Finding::new("no_primary", Unavailable, cause));
    }
    let advice = format!(
        "{}: no other node has their newest data. If a node is permanently lost, `clusterkit \
         remove NODE --force` continues with older data",
        facts.start_again(&names(&newest), &newest)
    );
    let cause = format!("{cause}: {}", facts.are_down(&newest));
    Some(facts.about_absent("no_primary", Unavailable, &newest, cause, advice))
}

fn blocked_primary(facts: &Facts<'_>, affected: &Affected<'_>) -> Option<Finding> {
    let primary = facts.state.node(affected.first()?.1.primary?)?;
    let report = facts.state.unhealthy_report(primary.raft_id)?;
    let count = counted(affected.len(), "partition");
    let name = &primary.id;
    let cause = format!("{count} may reject requests on {name}: {}", report.reason);
    let finding = Finding::new("blocked_primary", Unavailable, cause)
        .about(&[primary])
        .since(report.since)
        .advise(format!("no in-sync replica can take over: repair {name}"));
    Some(finding)
}

fn unreachable_replica(facts: &Facts<'_>, affected: &Affected<'_>) -> Option<Finding> {
    let state = facts.state;
    let link = blocking_link(state, affected.first()?.1)?;
    let [primary, replica] = [link.primary, link.replica].map(|node| state.name_of(node));
    let are = partitions_are(affected.len());
    let finding = |cause| Finding::new("unreachable_replica", Unavailable, cause).since(link.since);
    Some(match state.unhealthy_report(link.replica) {
        Some(report) if report.is_blocked => {
            let reason = &report.reason;
            finding(format!(
                "{are} unavailable, waiting for {replica}: {reason}"
            ))
            .about(state.node(link.replica).as_slice())
            .advise(format!("repair {replica}"))
        }
        _ => finding(format!(
            "{are} unavailable: {primary} cannot reach {replica}"
        ))
        .advise(format!("check the link between {primary} and {replica}")),
    })
}

fn below_min_in_sync(facts: &Facts<'_>, affected: &Affected<'_>) -> Option<Finding> {
    let down = missing(facts, affected, &|_, row, node| row.is_member(node));
    let cause = format!(
        "{} cannot be written, with too few replicas in sync (min_in_sync is {})",
        counted(affected.len(), "partition"),
        facts.state.config().min_in_sync
    );
    if down.is_empty() {
        let finding = Finding::new("below_min_in_sync", Unavailable, cause);
        return Some(finding.advise("their replicas are catching up"));
    }
    let cause = format!("{cause}: {}", facts.are_down(&down));
    let advice = facts.repair(&down)
        + ". Until then, a partition whose primary failed during a write also rejects reads";
    Some(facts.about_absent("below_min_in_sync", Unavailable, &down, cause, advice))
}

fn no_disk_space(facts: &Facts<'_>, affected: &Affected<'_>) -> Option<Finding> {
    let state = facts.state;
    let holds = |node| affected.iter().any(|(_, row)| row.is_in_sync(node));
    let full = state
        .nodes()
        .filter(|node| state.is_disk_full(node.raft_id));
    let full = Vec::from_iter(full.filter(|node| holds(node.raft_id)));
    let reports = full
        .iter()
        .flat_map(|node| state.unhealthy_report(node.raft_id));
    let count = counted(affected.len(), "partition");
    let cause = format!("{count} cannot be written: disk full on {}", names(&full));
    // The outage may have begun only when another replica went down.
    let down = missing(facts, affected, &|_, row, node| row.is_member(node));
    let filled = reports.map(|report| report.since).min();
    let since = filled.max(down.iter().map(|node| node.status_since).min());
    let mut cure = String::from("delete data or add disk space");
    if !down.is_empty() {
        cure += &format!(", or {}", facts.start_again(&names(&down), &down));
    }
    let finding = Finding::new("no_disk_space", Unavailable, cause).about(&full);
    Some(
        finding
            .since(since)
            .advise(cure + "; reads and deletes still work"),
    )
}
