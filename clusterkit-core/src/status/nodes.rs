//! The rules about nodes that are down, unhealthy, slow or flapping.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use super::facts::{Facts, has_replicas, live_in_sync};
use super::finding::{Finding, Severity};
use super::text::{names, nodes_are, rounded};
use crate::state::ClusterState;
use crate::text::counted;

/// The maximum number of findings about unhealthy nodes, one for each reason. `clusterkit nodes`
/// shows all reasons.
const REASONS_SHOWN_MAX: usize = 5;

/// A node with at least this many remembered outages is in a crash loop, until it has run for
/// [`STEADY_AFTER`].
const LOOP_OUTAGES: u32 = 3;
const STEADY_AFTER: Duration = Duration::from_secs(15);

pub(super) fn down(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let members = facts.down(&|node| has_replicas(facts.state, node));
    if !members.is_empty() {
        let cause = facts.are_down(&members) + &scarce(facts.state);
        let advice = facts.repair(&members);
        findings.push(facts.about_absent("node_down", Severity::Degraded, &members, cause, advice));
    }
    let idle = facts.down(&|node| !has_replicas(facts.state, node));
    if !idle.is_empty() {
        let cause = format!("{} has no data and is down", names(&idle));
        let advice = format!("{} or remove it", facts.start_again("it", &idle));
        findings.push(facts.about_absent("node_down", Severity::Info, &idle, cause, advice));
    }
    findings
}

/// Returns a clause that counts the partitions below `min_in_sync`.
fn scarce(state: &ClusterState) -> String {
    let min = state.config().min_in_sync as usize;
    let all = state.partitions().iter();
    let below = all.filter(|row| live_in_sync(state, row) < min.min(row.members().count()));
    match below.count() {
        0 => String::new(),
        count => format!(
            ", which leaves {} with too few in-sync replicas for writes (min_in_sync is {min})",
            counted(count, "partition")
        ),
    }
}

/// Returns one finding for each reason that live nodes report.
pub(super) fn unhealthy(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let mut by_reason = BTreeMap::new();
    for node in state.nodes().filter(|node| node.status.is_live()) {
        if let Some(report) = state.unhealthy_report(node.raft_id) {
            let (first, nodes) = by_reason
                .entry(&report.reason)
                .or_insert((report, Vec::new()));
            if report.since < first.since {
                *first = report;
            }
            nodes.push(node);
        }
    }
    let findings = by_reason.into_values().map(|(report, nodes)| {
        let cure = if nodes.iter().all(|node| state.is_disk_full(node.raft_id)) {
            format!("add disk space on {}, or delete data", names(&nodes))
        } else {
            format!("repair {}", names(&nodes))
        };
        let cause = format!("{} unhealthy: {}", nodes_are(&nodes), report.reason);
        Finding::new("unhealthy", Severity::Degraded, cause)
            .about(&nodes)
            .since(report.since)
            .advise(cure + "; until then, in-sync replicas on healthy nodes are the primaries")
            .listed_as("unhealthy")
    });
    findings.take(REASONS_SHOWN_MAX).collect()
}

/// Describes the slow node, and whether writes still wait for it.
pub(super) fn slow(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let Some(slow) = state.live_slow_node() else {
        return Vec::new();
    };
    let in_sync = state
        .partitions()
        .iter()
        .filter(|partition| partition.is_in_sync(slow.node));
    let needed = state.partitions_by_id().filter(|(id, partition)| {
        partition.is_behind(slow.node) && state.bypassed_replica(*id).is_none()
    });
    let effect = match (in_sync.count(), needed.count()) {
        (0, 0) => String::from("writes do not wait for it"),
        (0, count) => format!(
            "it must return to the ISR of {}, and writes may wait for that",
            counted(count, "partition")
        ),
        (count, _) => {
            let reason = state
                .obstacle_to_bypass()
                .unwrap_or("they cannot spare it now");
            format!(
                "it is still in the ISR of {}, because {reason}",
                counted(count, "partition")
            )
        }
    };
    let name = state.name_of(slow.node);
    let cause = format!("{name} is slow: {}", slow.resource.symptom());
    let advice = format!(
        "{effect}; it gets its roles back when it has been fast for {}",
        rounded(slow.quiet_time())
    );
    let finding = Finding::new("slow", Severity::Degraded, cause)
        .about(state.node(slow.node).as_slice())
        .since(slow.since)
        .advise(advice);
    vec![finding.listed_as("slow")]
}

/// Finds the nodes that run, but keep failing.
pub(super) fn flapping(facts: &Facts<'_>) -> Vec<Finding> {
    let live = facts.state.nodes().filter(|node| node.status.is_live());
    let looping = Vec::from_iter(live.filter(|node| {
        facts.state.outages(node.raft_id).is_some_and(|outages| {
            outages.count >= LOOP_OUTAGES && facts.now < outages.at + STEADY_AFTER
        })
    }));
    Vec::from_iter((!looping.is_empty()).then(|| {
        let cause = format!("{} failed repeatedly", names(&looping));
        Finding::new("flapping", Severity::Warning, cause)
            .about(&looping)
            .advise("a flapping node gets fewer primaries; its log says why it fails")
            .listed_as("flapping")
    }))
}

pub(super) fn nearly_full(facts: &Facts<'_>) -> Vec<Finding> {
    let nodes = facts.state.nodes();
    let full = Vec::from_iter(nodes.filter(|node| facts.state.is_nearly_full(node.raft_id)));
    Vec::from_iter((!full.is_empty()).then(|| {
        let cause = format!("nearly full: {}", names(&full));
        Finding::new("disk_nearly_full", Severity::Warning, cause)
            .about(&full)
            .advise("add space or nodes, or lower the weight")
            .listed_as("setting")
    }))
}
