//! The limits of a cluster and of its settings. `config.rs` checks the settings against them.

/// The largest partition count.
pub const PARTITIONS_MAX: u32 = 65_536;
/// The largest replication factor.
pub const REPLICATION_FACTOR_MAX: u32 = 7;
/// The longest cluster name, in bytes.
pub const CLUSTER_NAME_MAX_BYTES: usize = 128;
/// The longest value of custom data, in bytes (1 MiB).
pub const DATA_VALUE_MAX_BYTES: usize = 1 << 20;
/// The longest key of custom data, in bytes.
pub const DATA_KEY_MAX_BYTES: usize = 512;
/// The maximum number of keys of custom data.
pub const DATA_KEYS_MAX: usize = 4_096;
/// The maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 4_096;
/// The maximum number of services that a node announces.
pub const SERVICES_MAX: usize = 32;
/// The largest number of events that the replicated state keeps.
pub const EVENTS_KEPT_MAX: u32 = 65_536;

/// The shortest deadline of an operation, in milliseconds.
pub const DEADLINE_MIN_MS: u64 = 1_000;
