//! Shared text for findings about nodes that are down: why they went down, how to bring them back,
//! and what happens to their replicas.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::facts::Facts;
use super::finding::{Finding, Severity};
use super::text::{names, nodes_are, rounded};
use crate::detector::DetectorConfig;
use crate::event::{EventKind, LeaveReason};
use crate::id::RaftId;
use crate::node::{Node, NodeStatus};
use crate::pause::Work;
use crate::state::ClusterState;
use crate::text::shell_word;
use crate::time::UnixMillis;

/// A restart clears the report of a node. If the node goes down again within this time, the report
/// may still be the reason.
const REASON_KEPT_FOR: Duration = Duration::from_mins(10);

impl Facts<'_> {
    /// Returns a finding about the nodes `down`. `advice` is the advice for the case that their
    /// processes are not running.
    pub(super) fn about_absent(
        &self,
        code: &str,
        severity: Severity,
        down: &[&Arc<Node>],
        cause: String,
        advice: String,
    ) -> Finding {
        Finding::new(code, severity, cause)
            .about(down)
            .since(down.iter().map(|node| node.status_since).min())
            .advise(self.allowing_for_flaps(advice, down))
    }

    /// Says that `nodes` are down, with the last known reason.
    pub(super) fn are_down(&self, nodes: &[&Arc<Node>]) -> String {
        let reason = nodes.iter().find_map(|node| {
            let reason = last_report(self.state, node)?;
            Some(format!(" (last report of {}: {reason})", node.id))
        });
        format!("{} down{}", nodes_are(nodes), reason.unwrap_or_default())
    }

    /// Returns advice on how to bring `nodes` back. `them` is the text by which the advice refers
    /// to the nodes.
    pub(super) fn start_again(&self, them: &str, nodes: &[&Arc<Node>]) -> String {
        match nodes.first() {
            // Kubernetes starts a pod again by itself.
            Some(node) if self.local.is_on_kubernetes => format!(
                "find out what keeps {them} down, with `kubectl describe pod {}`",
                shell_word(node.id.as_str())
            ),
            _ => format!("start {them} again"),
        }
    }

    /// Describes what happens to the replicas of the nodes that are `down`.
    pub(super) fn repair(&self, down: &[&Arc<Node>]) -> String {
        let state = self.state;
        let now = self.now;
        if state.is_paused(Work::Repair) {
            return String::from("repair is paused, so their replicas are not replaced");
        }
        let live = state.nodes().filter(|node| state.is_live(node.raft_id));
        let live = live.filter(|node| node.takes_data()).count();
        if live < state.config().replication_factor as usize {
            let drained = state.nodes().find(|node| {
                let departure = state.departure(node);
                node.status.is_live() && departure.is_drained() && !departure.is_leaving()
            });
            let drained = drained.map(|node| shell_word(node.id.as_str()));
            let more = drained.map_or_else(
                || String::from("add a node"),
                |node| format!("run `clusterkit drain {node} --cancel`"),
            );
            let start = self.start_again(if down.len() == 1 { "it" } else { "them" }, down);
            return format!("no other node can take the missing replicas: {start}, or {more}");
        }
        let waited_for = down
            .iter()
            .filter(|node| !state.departure(node).is_evicted());
        let is_protected = state.exceeds_max_down(
            waited_for
                .clone()
                .filter(|node| state.departure(node).is_awaited())
                .count(),
        );
        let mut all = state.partitions().iter();
        let is_urgent = all
            .any(|partition| partition.primary.is_some() && state.is_below_min_in_sync(partition));
        if is_protected && !is_urgent {
            return format!(
                "no replicas are replaced while so many nodes are down (max_down_permille): {}, \
                 add nodes, or remove them",
                self.start_again("them", down)
            );
        }
        let replaced = if is_protected {
            "other nodes get replicas of the partitions below min_in_sync"
        } else {
            "other nodes rebuild the missing replicas"
        };
        let left = waited_for.map(|node| {
            let waited = now.saturating_since(node.status_since);
            let delay = state.repair_delay(node).saturating_sub(waited);
            let restart = state.departure(node).awaited_until().unwrap_or_default();
            delay.max(restart.saturating_since(now))
        });
        match left.min() {
            None | Some(Duration::ZERO) => String::from(replaced),
            Some(left) => format!("{replaced} in {}, unless the node returns", rounded(left)),
        }
    }

    /// Adds a note to `advice` about the flapping nodes among `down`. They may be running, because
    /// the leader keeps a flapping node marked down for a while.
    ///
    /// Only the leader's failure detector knows for sure which nodes flap. But every node has the
    /// failure events from which the detector counts strikes.
    fn allowing_for_flaps(&self, advice: String, down: &[&Arc<Node>]) -> String {
        let config = DetectorConfig::default();
        let flaps = |node: &&Arc<Node>| {
            node.status == NodeStatus::Down
                && strikes(self.state, node.raft_id, &config, self.now) > 1
        };
        let flapping = Vec::from_iter(down.iter().copied().filter(flaps));
        if flapping.is_empty() {
            return advice;
        }
        let note = format!(
            "{} failed repeatedly: a flapping node that runs is marked up by itself, after at \
             most {} s of steady heartbeats",
            names(&flapping),
            config.return_delay_max.as_secs()
        );
        if flapping.len() == down.len() {
            format!("{note}. If it does not run: {advice}")
        } else {
            format!("{advice}; {note}")
        }
    }
}

/// Returns what `node` reported about its health before it went down.
fn last_report(state: &ClusterState, node: &Node) -> Option<String> {
    if let Some(report) = state.unhealthy_report(node.raft_id) {
        return Some(String::from(&*report.reason)).filter(|reason| !reason.is_empty());
    }
    let events = state.events().rev();
    let mut recent = events.take_while(|event| node.status_since < event.at + REASON_KEPT_FOR);
    recent.find_map(|event| match &event.kind {
        EventKind::NodeUnhealthy(report) if report.node == node.raft_id => {
            let age = rounded(node.status_since.saturating_since(event.at));
            Some(format!("{}, {age} before it went down", report.reason))
        }
        _ => None,
    })
}

/// Returns how often `node` has failed recently. One strike expires with every `strike_memory`.
fn strikes(state: &ClusterState, node: RaftId, config: &DetectorConfig, now: UnixMillis) -> u64 {
    let left_at = |(strikes, since): (u64, UnixMillis), at: UnixMillis| {
        strikes
            .saturating_sub(at.saturating_since(since).as_secs() / config.strike_memory.as_secs())
    };
    let failures = state.events().filter(|event| {
        matches!(&event.kind, EventKind::NodeLeft(left)
            if left.node == node && left.reason == LeaveReason::Failed)
    });
    let last = failures.fold((0, now), |known, event| {
        (left_at(known, event.at) + 1, event.at)
    });
    left_at(last, now)
}
