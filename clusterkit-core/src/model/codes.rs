//! The codes of the findings, and how they relate. A released code keeps its name and its meaning.

/// Every code. Of two findings with the same severity, the one with the earlier code ranks first.
pub const CODES: &[&str] = &[
    "second_cluster",
    "control_plane",
    "application_down",
    "no_quorum",
    "no_primary",
    "blocked_primary",
    "unreachable_replica",
    "awaits_replica",
    "data_loss",
    "divergence",
    "below_min_in_sync",
    "no_disk_space",
    "restore",
    "data_directory",
    "node_down",
    "unhealthy",
    "under_replicated",
    "lost_redundancy",
    "replica_halted",
    "wrong_clock",
    "time_ahead",
    "slow",
    "link",
    "limit",
    "requests",
    "copy",
    "hook",
    "replica",
    "operation",
    "stop",
    "join",
    "flapping",
    "elections",
    "cpu",
    "latency",
    "log",
    "disk_nearly_full",
    "machine",
    "token_expiry",
    "ca_key",
    "seed",
    "rollout",
    "schema",
    "application",
    "setting",
    "rebalance",
    "paused",
    "too_few_nodes",
];

/// The findings that are root causes: they say what is wrong with the nodes in their subject, and
/// how to fix it.
pub(crate) const CAUSES: &[&str] = &[
    "no_primary",
    "blocked_primary",
    "unreachable_replica",
    "below_min_in_sync",
    "no_disk_space",
    "node_down",
    "unhealthy",
    "slow",
    "copy",
    "hook",
];

/// The findings that need no remedy of their own while a higher-ranked cause is about the same
/// nodes.
pub(crate) const SYMPTOMS: &[&str] = &[
    "node_down",
    "unhealthy",
    "under_replicated",
    "lost_redundancy",
    "copy",
    "replica",
    "operation",
    "disk_nearly_full",
];

/// The findings that need no remedy of their own during an outage.
pub(crate) const SYMPTOMS_OF_OUTAGES: &[&str] = &["under_replicated", "requests"];
