//! Recognises nodes that fail again and again. One that is down may be running: the leader holds it down for a while.
//!
//! Only the leader's detector knows that for sure. Every node has the events from which it counts its strikes.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::text::names;
use crate::detector::DetectorConfig;
use crate::event::{EventKind, LeaveReason};
use crate::id::RaftId;
use crate::node::NodeStatus;
use crate::notice::Notice;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// A node with so many remembered outages is in a crash loop, until it has run for [`STEADY_AFTER`].
const LOOP_OUTAGES: u32 = 3;
const STEADY_AFTER: Duration = Duration::from_secs(15);

/// Returns a notice about the nodes that run, but keep failing.
pub(super) fn crash_loops(state: &ClusterState, now: UnixMillis) -> Option<Notice> {
    let looping = Vec::from_iter(state.nodes().filter(|node| {
        let outages = state
            .outages(node.raft_id)
            .filter(|_| node.status.is_live());
        outages
            .is_some_and(|outages| outages.count >= LOOP_OUTAGES && now < outages.at + STEADY_AFTER)
    }));
    (!looping.is_empty()).then(|| {
        Notice::new("flapping", format!("{} failed repeatedly", names(&looping)))
            .with_next("a flapping node gets fewer primaries; its log says why it fails")
    })
}

/// Returns the advice `next`, with a note on the down nodes that flap.
pub(super) fn qualify(next: String, state: &ClusterState, now: UnixMillis) -> String {
    let config = DetectorConfig::default();
    let down = state.nodes().filter(|node| node.status == NodeStatus::Down);
    let (flapping, others): (Vec<_>, Vec<_>) =
        down.partition(|node| strikes(state, node.raft_id, &config, now) > 1);
    if flapping.is_empty() {
        return next;
    }
    let note = format!(
        "{} failed repeatedly: a flapping node that runs is marked up by itself, after at most {} s of steady heartbeats",
        names(&flapping),
        config.return_delay_max.as_secs()
    );
    match others.is_empty() {
        true => format!("{note}. If it does not run: {next}"),
        false => format!("{next}; {note}"),
    }
}

/// Returns how often `node` has failed recently. One strike expires with every `strike_memory`.
fn strikes(state: &ClusterState, node: RaftId, config: &DetectorConfig, now: UnixMillis) -> u64 {
    let left_at = |(strikes, since): (u64, UnixMillis), at: UnixMillis| {
        strikes
            .saturating_sub(at.saturating_since(since).as_secs() / config.strike_memory.as_secs())
    };
    let failures = state.events().filter(|event| {
        matches!(&event.kind, EventKind::NodeLeft(left) if left.node == node && left.reason == LeaveReason::Failed)
    });
    let last = failures.fold((0, now), |known, event| {
        (left_at(known, event.at) + 1, event.at)
    });
    left_at(last, now)
}
