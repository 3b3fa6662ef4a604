//! The limits of a cluster, and [`ConfigError`] for a value that exceeds one. `config.rs` checks
//! the settings against them.

use alloc::string::{String, ToString};
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::text::escaped;

/// The largest partition count.
pub const PARTITIONS_MAX: u32 = 65_536;
/// The largest replication factor.
pub const REPLICATION_FACTOR_MAX: u32 = 7;
/// The longest cluster name, in bytes.
pub const CLUSTER_NAME_MAX_BYTES: usize = 128;
/// The longest address, zone, name or service name, in bytes.
pub const NODE_TEXT_MAX_BYTES: usize = 256;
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

/// An invalid setting: the field, the given value and the allowed values.
///
/// Its `Debug` text is the message, because a `main` that returns the error prints that.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigError {
    /// The name of the field.
    pub field: String,
    /// The given value, shortened to 80 characters.
    pub value: String,
    /// A description of the allowed values.
    pub limit: String,
}

impl ConfigError {
    /// Creates the error for a `field` that has `value` and must be `limit`.
    pub fn new(field: &str, value: impl fmt::Display, limit: impl fmt::Display) -> Self {
        Self::of_texts(field, value.to_string(), limit.to_string())
    }

    fn of_texts(field: &str, mut value: String, limit: String) -> Self {
        if let Some((cut, _)) = value.char_indices().nth(80) {
            value.truncate(cut);
            value.push_str("...");
        }
        Self {
            field: field.to_string(),
            value,
            limit,
        }
    }
}

impl fmt::Debug for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            field,
            value,
            limit,
        } = self;
        let field = escaped(field);
        let value = escaped(value);
        let limit = escaped(limit);
        if value.is_empty() {
            write!(f, "{field} is empty, must be {limit}")
        } else {
            write!(f, "{field} is `{value}`, must be {limit}")
        }
    }
}

impl core::error::Error for ConfigError {}
