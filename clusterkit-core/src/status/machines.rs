//! Finds a machine whose failure would stop the cluster or a partition, because several nodes share
//! it.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

use super::facts::Facts;
use super::finding::{Finding, Severity};
use super::text::names;
use crate::id::RaftId;
use crate::text::{counted, escaped};

pub(super) fn crowded(facts: &Facts<'_>) -> Vec<Finding> {
    let state = facts.state;
    let votes = facts.votes;
    let mut machines: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for node in state.nodes().filter(|node| node.status.is_live()) {
        if let Some(machine) = state.machine_of(node.raft_id) {
            machines.entry(machine).or_default().push(node);
        }
    }
    machines.retain(|_, nodes| nodes.len() > 1);
    let first = machines.into_iter().find_map(|(machine, nodes)| {
        let has_most = |members: &mut dyn Iterator<Item = RaftId>| {
            let (here, all) = members.fold((0, 0), |(here, all), member| {
                (
                    here + usize::from(nodes.iter().any(|node| node.raft_id == member)),
                    all + 1,
                )
            });
            here > 1 && here * 2 > all
        };
        let majority = if has_most(&mut votes.voters.iter().copied()) {
            "the voters".into()
        } else {
            let partitions = state
                .partitions()
                .iter()
                .filter(|partition| has_most(&mut partition.members()));
            let count = Some(partitions.count()).filter(|count| *count > 0)?;
            format!("the replicas of {}", counted(count, "partition"))
        };
        let text = format!(
            "the machine {} runs {}, and so has most of {majority}",
            escaped(machine),
            names(&nodes)
        );
        let next = format!(
            "move {} to another machine; on Kubernetes, delete its pod",
            nodes.last()?.id
        );
        let finding = Finding::new("machine", Severity::Warning, text);
        Some(finding.about(&nodes).advise(next).listed_as("machine"))
    });
    Vec::from_iter(first)
}
