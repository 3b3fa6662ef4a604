//! The counters and gauges that the parts of this node keep. `handlers/metrics.rs` adds those that
//! are read from the cluster's state.

use std::sync::atomic::Ordering;

use prometheus_client::registry::Registry;

use super::handlers::metrics::{counter, gauge};
use crate::node::inner::Inner;

pub(super) fn register(node: &Inner, registry: &mut Registry) {
    let hooks = node.hook_counters.figures();
    let credentials = node.security.credentials.as_ref();
    let has_key = credentials.is_some_and(|credentials| credentials.authority().is_some());
    let clock_error = node.cluster_clock.error_ms().unwrap_or(0);
    gauge(
        registry,
        "clock_error_seconds",
        "By how much the wall clock of this machine is off, if the other nodes \
               disagree with it",
        clock_error.unsigned_abs() / 1_000,
    );
    counter(
        registry,
        "requests_failed",
        "Requests of clients that failed because of the cluster",
        node.requests.failed(),
    );
    counter(
        registry,
        "hooks_succeeded",
        "Hook calls that succeeded",
        hooks.succeeded,
    );
    counter(
        registry,
        "hooks_failed",
        "Hooks that failed or timed out",
        hooks.failed,
    );
    counter(
        registry,
        "hooks_panicked",
        "Hooks that panicked",
        hooks.panicked,
    );
    counter(
        registry,
        "hooks_missed",
        "Events in dropped ranges from which events about nodes reached no hook",
        hooks.missed,
    );
    counter(
        registry,
        "hooks_recalled",
        "Partitions reported to hooks from the current state because their events were \
         dropped",
        hooks.recalled,
    );
    counter(
        registry,
        "placement_fallbacks",
        "Placements replaced by the systematic layout",
        node.planner.fallbacks(),
    );
    counter(
        registry,
        "copies",
        "Partition copies that the application has completed on this node",
        node.measured.copied.load(Ordering::Relaxed),
    );
    counter(
        registry,
        "failovers",
        "Failed nodes whose partitions got other primaries while this node was the leader",
        node.measured.replaced.load(Ordering::Relaxed),
    );
    counter(
        registry,
        "leader_changes",
        "Times at which this node has become the leader",
        node.measured.leaderships.load(Ordering::Relaxed),
    );
    gauge(
        registry,
        "starved",
        "Whether the threads of this node have recently been scheduled much too late",
        u64::from(node.is_starved()),
    );
    gauge(
        registry,
        "authority_copies",
        "Whether this node holds the cluster's CA key",
        u64::from(has_key),
    );
    let first_expiry = credentials.and_then(|credentials| {
        let own = credentials.certificate_expiry().into_iter();
        own.chain(credentials.keyring().external_expiry()).min()
    });
    if let Some(at) = first_expiry {
        gauge(
            registry,
            "certificate_ends_timestamp_seconds",
            "When the first of the certificates that this node serves expires, unless it is \
             renewed",
            at.0 / 1_000,
        );
    }
}
