//! The parts of sentences that `status` and `outage` share.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::node::Node;
use crate::pause::Work;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// Describes what happens to the replicas of the nodes that are down.
pub(super) fn repair(state: &ClusterState, down: &[&Arc<Node>], now: UnixMillis) -> String {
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
        let more = drained.map_or_else(
            || String::from("add a node"),
            |node| format!("run `clusterkit drain {} --cancel`", node.id),
        );
        return format!("no other node can take the missing replicas: start it again, or {more}");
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
    let is_urgent = all.any(|it| it.primary.is_some() && state.is_below_min_in_sync(it));
    if is_protected && !is_urgent {
        return String::from(
            "no replicas are replaced while so many nodes are down (max_down_permille): start them again, add nodes, or remove them",
        );
    }
    let replaced = match is_protected {
        true => "other nodes get replicas of the partitions below min_in_sync",
        false => "other nodes rebuild the missing replicas",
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

pub(super) fn rounded(left: Duration) -> String {
    match left.as_secs() {
        seconds @ ..120 => format!("{} s", seconds.max(1)),
        seconds => format!("{} min", seconds.div_ceil(60)),
    }
}

/// Returns the ids of up to three nodes, and how many more there are.
pub(super) fn names(nodes: &[&Arc<Node>]) -> String {
    let first: Vec<&str> = nodes.iter().take(3).map(|node| node.id.as_str()).collect();
    match nodes.len() {
        0..=3 => first.join(", "),
        all => format!("{} and {} more nodes", first.join(", "), all - 3),
    }
}

/// Returns that `nodes` are down, as a sentence.
pub(super) fn are_down(nodes: &[&Arc<Node>]) -> String {
    let verb = if nodes.len() == 1 { "is" } else { "are" };
    format!("{} {verb} down", names(nodes))
}
