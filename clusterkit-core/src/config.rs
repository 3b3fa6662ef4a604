//! [`ClusterConfig`]: the settings that all nodes of a cluster share, and their limits.
//!
//! The settings are replicated through Raft. Per-process options (addresses, directories, timing)
//! are in the `clusterkit` crate.

mod policy;

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::hash::HashConfig;

pub use crate::limits::{
    CLUSTER_NAME_MAX_BYTES, ConfigError, DATA_KEY_MAX_BYTES, DATA_KEYS_MAX, DATA_VALUE_MAX_BYTES,
    DEADLINE_MIN_MS, EVENTS_KEPT_MAX, NODES_MAX, PARTITIONS_MAX, REPLICATION_FACTOR_MAX,
    SERVICES_MAX,
};
pub use policy::{AckMode, WritePolicy};

/// The settings that all nodes of a cluster share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterConfig {
    /// The display name of the cluster. Default `clusterkit-cluster`; 1 to 128 bytes.
    pub name: String,
    /// Number of partitions. Default 256; 1 to 65,536. Fixed for the life of the cluster. With too
    /// few partitions data spreads unevenly; too many cost memory and time for each change.
    pub partition_count: u32,
    /// Desired number of replicas of each partition, including the primary. Default 3; 1 to 7.
    pub replication_factor: u32,
    /// How a key is mapped to a partition. Fixed for the life of the cluster.
    pub hash: HashConfig,
    /// Maximum number of partitions that move at the same time in the whole cluster. Default 4,096;
    /// 1 to 65,536. The leader starts with 64 moves and raises the number towards this limit only
    /// while transfers finish quickly.
    pub moves_in_flight: u32,
    /// Maximum number of transfers that one node receives at the same time, and that it serves as a
    /// source. Default 2,048; 1 to 65,536. Low values make moves slow; high values take capacity
    /// from the node's clients. The leader starts with 32 and raises the number only while
    /// transfers finish quickly.
    pub moves_per_node: u32,
    /// How long a node may stay down before its replicas are rebuilt on other nodes, in
    /// milliseconds. Default 300,000 (5 minutes). Short values copy data on every restart; long
    /// values leave partitions under-replicated.
    pub repair_delay_ms: u64,
    /// Minimum number of in-sync replicas of a partition. If a partition has fewer, repair does not
    /// wait for `repair_delay_ms`. Default 1 (repair always waits); 1 to the replication factor.
    pub min_in_sync: u32,
    /// Share of the nodes, in permille, that may be down before the cluster stops copying data and
    /// only fails over. Default 334; 1 to 1000.
    pub max_down_permille: u32,
    /// Whether a primary stops serving when its lease expires because no leader is reachable.
    /// Default true. With false it continues with the last topology it knows (*keep serving*): an
    /// isolated primary and its successor may then both serve (split brain). Ownership tokens
    /// expire with the lease in both cases.
    pub strict_lease: bool,
    /// Timeout for copying a partition to a joining node, in milliseconds. Default 3,600,000 (1
    /// hour); 1,000 or more. A move that takes longer is cancelled and retried later. If the
    /// application reports progress, the timeout runs from the last progress. Short values abort
    /// transfers of large partitions; with long values a stuck move blocks other moves for a long
    /// time.
    pub copy_deadline_ms: u64,
    /// Timeout for a former member to release its replica of a partition, in milliseconds. Default
    /// 600,000 (10 minutes); 1,000 or more. When it expires, the leader closes the cleanup stage,
    /// and the partition can move again. A late acknowledgement from the former member is rejected.
    pub cleanup_deadline_ms: u64,
    /// Timeout for a primary to finish its in-flight work in a planned handover, in milliseconds.
    /// Default 10,000. When it expires, the successor takes over, and work that still runs loses
    /// its ownership. With 0, roles always change at once. A failover never waits for the failed
    /// node's work.
    #[serde(default = "handover_deadline_ms")]
    pub handover_deadline_ms: u64,
    /// Maximum number of events that the replicated state keeps for slow hooks and watchers. The
    /// same number limits the partition changes in all kept events together. Default 8,192; 1 to
    /// 65,536. Fixed for the life of the cluster. In place of older events, hooks receive the
    /// current state of the partitions, and event watchers must start over. Every node keeps all
    /// these events in memory.
    pub events_kept: u32,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            name: String::from("clusterkit-cluster"),
            partition_count: 256,
            replication_factor: 3,
            hash: HashConfig::default(),
            moves_in_flight: 4_096,
            moves_per_node: 2_048,
            repair_delay_ms: 300_000,
            min_in_sync: 1,
            max_down_permille: 334,
            strict_lease: true,
            copy_deadline_ms: 3_600_000,
            cleanup_deadline_ms: 600_000,
            handover_deadline_ms: handover_deadline_ms(),
            events_kept: 8_192,
        }
    }
}

impl ClusterConfig {
    /// Checks every field against its limits.
    ///
    /// # Errors
    /// [`ConfigError`] naming the first field out of bounds.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.name.is_empty() || self.name.len() > CLUSTER_NAME_MAX_BYTES {
            return Err(ConfigError::new(
                "cluster_name",
                &self.name,
                "1 to 128 bytes",
            ));
        }
        within("partition_count", self.partition_count, PARTITIONS_MAX)?;
        within(
            "replication_factor",
            self.replication_factor,
            REPLICATION_FACTOR_MAX,
        )?;
        within("moves_in_flight", self.moves_in_flight, PARTITIONS_MAX)?;
        within("moves_per_node", self.moves_per_node, PARTITIONS_MAX)?;
        within("min_in_sync", self.min_in_sync, self.replication_factor)?;
        within("max_down_permille", self.max_down_permille, 1_000)?;
        within("events_kept", self.events_kept, EVENTS_KEPT_MAX)?;
        deadline("copy_deadline_ms", self.copy_deadline_ms)?;
        deadline("cleanup_deadline_ms", self.cleanup_deadline_ms)?;
        self.hash.validate(self.partition_count)
    }
}

/// Defines [`ConfigChange`] from the names of the settings that a running cluster can change.
macro_rules! changeable {
    ($($(#[$doc:meta])* $field:ident: $type:ty,)+) => {
        /// A change to the settings of a running cluster: see [`ClusterConfig`]. `None` keeps the
        /// current value. Running moves continue.
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        pub struct ConfigChange {
            $(
                $(#[$doc])*
                pub $field: Option<$type>,
            )+
        }

        impl ConfigChange {
            /// Returns `config` with the changed fields.
            ///
            /// # Errors
            /// [`ConfigError`] naming the first field that would be out of bounds.
            pub fn apply_to(self, config: &ClusterConfig) -> Result<ClusterConfig, ConfigError> {
                let mut changed = config.clone();
                $(changed.$field = self.$field.unwrap_or(config.$field);)+
                changed.validate()?;
                Ok(changed)
            }
        }

        impl ConfigChange {
            /// Returns the part of this change that would alter `config`.
            #[must_use]
            pub fn differing_from(self, config: &ClusterConfig) -> Self {
                Self { $($field: self.$field.filter(|value| *value != config.$field),)+ }
            }
        }

        /// The changed settings with their new values.
        impl fmt::Display for ConfigChange {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let changed = [$(self.$field.map(|to| format!("{} = {to}", stringify!($field))),)+];
                let changed: Vec<String> = changed.into_iter().flatten().collect();
                f.write_str(&changed.join(", "))
            }
        }

        impl From<&ClusterConfig> for ConfigChange {
            /// Returns the change that sets every field to its value in `config`.
            fn from(config: &ClusterConfig) -> Self {
                Self { $($field: Some(config.$field),)+ }
            }
        }
    };
}

changeable! {
    /// Number of replicas of each partition, including the primary.
    replication_factor: u32,
    /// How long a node may stay down before its replicas are rebuilt on other nodes.
    repair_delay_ms: u64,
    /// How many partitions may move at the same time.
    moves_in_flight: u32,
    /// How many transfers one node may receive at the same time.
    moves_per_node: u32,
    /// With fewer in-sync replicas than this, repair starts without delay.
    min_in_sync: u32,
    /// Share of the nodes that may be down before the cluster stops copying data, in permille.
    max_down_permille: u32,
    /// Timeout for copying a partition.
    copy_deadline_ms: u64,
    /// Timeout for a former member to release its replica.
    cleanup_deadline_ms: u64,
    /// Timeout for a primary to finish its in-flight work in a planned handover.
    handover_deadline_ms: u64,
}

const fn handover_deadline_ms() -> u64 {
    10_000
}

fn deadline(field: &str, value: u64) -> Result<(), ConfigError> {
    if value >= DEADLINE_MIN_MS {
        Ok(())
    } else {
        let limit = format_args!("{DEADLINE_MIN_MS} or more");
        Err(ConfigError::new(field, value, limit))
    }
}

fn within(field: &str, value: u32, max: u32) -> Result<(), ConfigError> {
    if (1..=max).contains(&value) {
        Ok(())
    } else {
        Err(ConfigError::new(field, value, format_args!("1 to {max}")))
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    fn check(change: impl FnOnce(&mut ClusterConfig), expected: &str) {
        let mut config = ClusterConfig::default();
        change(&mut config);
        assert_eq!(config.validate().unwrap_err().to_string(), expected);
    }

    #[test]
    fn each_config_error_names_the_field_the_value_and_the_limit() {
        assert_eq!(ClusterConfig::default().validate(), Ok(()));
        check(
            |c| c.partition_count = 0,
            "partition_count is `0`, must be 1 to 65536",
        );
        check(
            |c| c.partition_count = 65_537,
            "partition_count is `65537`, must be 1 to 65536",
        );
        check(
            |c| c.replication_factor = 0,
            "replication_factor is `0`, must be 1 to 7",
        );
        check(
            |c| c.copy_deadline_ms = 999,
            "copy_deadline_ms is `999`, must be 1000 or more",
        );
        check(|c| c.min_in_sync = 4, "min_in_sync is `4`, must be 1 to 3");
        check(
            |c| c.moves_in_flight = 0,
            "moves_in_flight is `0`, must be 1 to 65536",
        );
        check(
            |c| c.name.clear(),
            "cluster_name is empty, must be 1 to 128 bytes",
        );
    }

    #[test]
    fn a_config_change_keeps_other_fields_and_is_refused_if_the_result_is_invalid() {
        let config = ClusterConfig::default();
        let change = ConfigChange {
            moves_in_flight: Some(3),
            min_in_sync: Some(2),
            ..ConfigChange::default()
        };
        let changed = change.apply_to(&config).unwrap();
        assert_eq!((changed.moves_in_flight, changed.min_in_sync), (3, 2));
        let back = ConfigChange {
            moves_in_flight: Some(config.moves_in_flight),
            min_in_sync: Some(1),
            ..ConfigChange::default()
        };
        assert_eq!(back.apply_to(&changed).unwrap(), config);
        let fewer = ConfigChange {
            replication_factor: Some(1),
            ..ConfigChange::default()
        };
        let refused = fewer.apply_to(&changed).unwrap_err().to_string();
        assert_eq!(refused, "min_in_sync is `2`, must be 1 to 1");
    }
}
