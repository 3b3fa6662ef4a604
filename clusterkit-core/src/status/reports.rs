//! The rules that turn the alarms and notices of the nodes into findings.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::facts::Facts;
use super::finding::{Finding, Severity};
use crate::alarm::AlarmKind;
use crate::collections::SharedSort as _;
use crate::notice::{Impact, Notice};

pub(super) fn alarms(facts: &Facts<'_>) -> Vec<Finding> {
    let findings = facts.state.alarms().into_iter().map(|alarm| {
        let severity = match alarm.kind {
            AlarmKind::AwaitsReplica => Severity::Unavailable,
            AlarmKind::ReplicaHalted if facts.halted_primaries() > 0 => Severity::Unavailable,
            AlarmKind::DataLoss if !facts.state.has_durable_data() => Severity::Warning,
            _ => Severity::Degraded,
        };
        Finding::new(alarm.kind.as_str(), severity, alarm.text.to_string())
            .since(alarm.since)
            .advise(alarm.kind.advice())
    });
    findings.collect()
}

/// Returns the notices of the live nodes as findings. Notices with the same text share one finding.
pub(super) fn notices(facts: &Facts<'_>) -> Vec<Finding> {
    let local = facts.local;
    let others = facts.state.notices();
    let others = others.filter(|(node, _)| Some(&node.id) != local.node.as_ref());
    let own = local
        .node
        .iter()
        .flat_map(|id| local.notices.iter().map(move |notice| (id, notice)));
    let mut all = Vec::from_iter(others.map(|(node, notice)| (&node.id, notice)).chain(own));
    all.order_by_key(|(id, _)| *id);
    let mut by_text = BTreeMap::new();
    for (id, notice) in all {
        let entry = by_text.entry(&notice.text);
        let (_, since, nodes) = entry.or_insert((notice, notice.since, Vec::new()));
        *since = notice.since.min(*since);
        nodes.push(id.to_string());
    }
    let findings = by_text.into_values();
    let findings = findings.map(|(notice, since, nodes)| reported(notice, nodes).since(since));
    findings.collect()
}

fn reported(notice: &Notice, nodes: Vec<String>) -> Finding {
    let text = &notice.text;
    let mut cause = match &nodes[..] {
        [node] if text.starts_with(node.as_str()) => text.to_string(),
        [first, _, _, _, ..] => format!("{first} and {} more nodes: {text}", nodes.len() - 1),
        nodes => format!("{}: {text}", nodes.join(", ")),
    };
    if let Some(error) = &notice.last_error {
        cause += &format!(" (last error: {error})");
    }
    let severity = match notice.impact {
        Impact::Warning => Severity::Warning,
        Impact::Degraded => Severity::Degraded,
        Impact::Unready => Severity::Unavailable,
    };
    Finding {
        subject: nodes,
        advice: notice.next.as_deref().map(String::from),
        last_error: notice.last_error.clone(),
        ..Finding::new(&notice.kind, severity, cause).listed_as(&notice.kind)
    }
}
