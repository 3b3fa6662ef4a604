//! What this node measures for `GET /metrics`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::hooks::HookKind;
use clusterkit_core::id::RaftId;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::Instant;
use non_structural_derive::non_structural_derive;

use crate::telemetry::durations::DurationHistogram;
use crate::telemetry::families::Metric;
use crate::telemetry::load::LoadMetrics;

const COMMIT_BOUNDS: &[f64] = &[0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0];
const FSYNC_BOUNDS: &[f64] = &[0.001, 0.005, 0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];
const HEARTBEAT_BOUNDS: &[f64] = &[0.0005, 0.001, 0.005, 0.01, 0.05, 0.1, 0.25, 0.5, 1.0];
const FAILOVER_BOUNDS: &[f64] = &[0.25, 0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 30.0];
const COPY_BOUNDS: &[f64] = &[0.01, 0.1, 1.0, 10.0, 60.0, 300.0, 1_800.0, 3_600.0];
const HOOK_BOUNDS: &[f64] = &[0.001, 0.01, 0.1, 1.0, 10.0, 60.0];

/// The durations and counters of one node.
#[derive(Debug)]
#[non_structural_derive(Send, Sync)]
pub(crate) struct Measured {
    pub(crate) commits: DurationHistogram,
    pub(crate) fsyncs: DurationHistogram,
    heartbeats: DurationHistogram,
    failovers: DurationHistogram,
    copies: DurationHistogram,
    pub(crate) hooks: DurationHistogram,
    /// How many copies the application has completed on this node.
    pub(crate) copied: AtomicU64,
    /// The number of failed nodes that other nodes took over from while this node was the leader.
    pub(crate) replaced: AtomicU64,
    /// How often this node has become the leader.
    pub(crate) leaderships: AtomicU64,
    pub(crate) load: LoadMetrics,
    /// The metrics of the application, and of layers above the node.
    pub(crate) registered: Mutex<Vec<Metric>>,
}

impl Default for Measured {
    fn default() -> Self {
        let hooks = DurationHistogram::new(
            "hook_duration",
            "Time until a hook call completed, including the copy or the end of work that it \
             requested",
            HOOK_BOUNDS,
        );
        let all = HookKind::ALL.into_iter();
        let hooks = all.fold(hooks, |hooks, hook| hooks.with(&[("hook", hook.as_str())]));
        Self {
            commits: DurationHistogram::new(
                "commit_duration",
                "Time from a proposal of this node to its commit",
                COMMIT_BOUNDS,
            )
            .with(&[]),
            fsyncs: DurationHistogram::new(
                "raft_fsync_duration",
                "Time of a durable write of the Raft log, including its fsync",
                FSYNC_BOUNDS,
            )
            .with(&[]),
            heartbeats: DurationHistogram::new(
                "heartbeat",
                "Time until the leader acknowledged a heartbeat of this node",
                HEARTBEAT_BOUNDS,
            ),
            failovers: DurationHistogram::new(
                "failover",
                "Time from the last heartbeat of a failed node to the new primaries of its \
                 partitions, as the leader saw it",
                FAILOVER_BOUNDS,
            )
            .with(&[]),
            copies: DurationHistogram::new(
                "copy_duration",
                "Time that the application needed to copy a partition to this node",
                COPY_BOUNDS,
            )
            .with(&[("result", "ok")])
            .with(&[("result", "failed")])
            .with(&[("result", "cancelled")]),
            hooks,
            copied: AtomicU64::new(0),
            replaced: AtomicU64::new(0),
            leaderships: AtomicU64::new(0),
            load: LoadMetrics::default(),
            registered: Mutex::default(),
        }
    }
}

impl Measured {
    /// Returns all histograms.
    pub(crate) fn durations(&self) -> Vec<DurationHistogram> {
        let all = [
            &self.commits,
            &self.fsyncs,
            &self.heartbeats,
            &self.failovers,
            &self.copies,
            &self.hooks,
        ];
        all.into_iter().cloned().collect()
    }

    /// Records that `peer` acknowledged a heartbeat after `took`.
    pub(crate) fn heartbeat_acked(&self, peer: &str, took: Duration) {
        self.heartbeats.record(&[("peer", peer)], took);
    }

    /// Records that a copy ended after `took` with this result: `ok`, `failed` or `cancelled`.
    pub(crate) fn copy_ended(&self, result: &'static str, took: Duration) {
        self.copies.record(&[("result", result)], took);
        let is_complete = u64::from(result == "ok");
        self.copied.fetch_add(is_complete, Ordering::Relaxed);
    }

    /// Records that this node has become the leader.
    pub(crate) fn leads(&self) {
        self.leaderships.fetch_add(1, Ordering::Relaxed);
    }
}

/// When the leader last heard from each member, to measure failovers.
#[derive(Debug, Default)]
pub(crate) struct LastHeartbeats(BTreeMap<RaftId, Instant>);

impl LastHeartbeats {
    pub(crate) fn note(&mut self, node: RaftId, now: Instant) {
        self.0.insert(node, now);
    }

    /// Forgets all heartbeats: another leader receives them now.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the last heartbeats of the nodes that `command` marks down. A node that has said
    /// goodbye did not fail.
    pub(crate) fn of_failed(&mut self, command: &Command, state: &ClusterState) -> Vec<Instant> {
        self.0.retain(|node, _| state.node(*node).is_some());
        let Command::MarkDown { nodes, .. } = command else {
            return Vec::new();
        };
        let failed = nodes.iter().filter(|node| !state.has_said_goodbye(**node));
        failed
            .filter_map(|node| self.0.get(node).copied())
            .collect()
    }
}

impl Measured {
    /// Records the failover of nodes whose last heartbeats arrived at these times.
    pub(crate) fn failed_over(self: &Arc<Self>, heartbeats: &[Instant], now: Instant) {
        let replaced = u64::try_from(heartbeats.len()).unwrap_or(u64::MAX);
        self.replaced.fetch_add(replaced, Ordering::Relaxed);
        for heartbeat in heartbeats {
            self.failovers.record(&[], now.saturating_since(*heartbeat));
        }
    }
}
