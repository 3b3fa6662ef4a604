//! [`Health`]: the status that an application reports about its own node.
//!
//! A node sends it to the leader with its heartbeats. `state/primaries/fitness.rs` and
//! [`crate::coordinator`] act on it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::config::ConfigError;
use crate::id::PartitionId;
use crate::notice::Notice;
use crate::time::UnixMillis;

/// The longest reason in a [`HealthReport`], in bytes.
pub const HEALTH_REASON_MAX_BYTES: usize = 256;

/// The status that an application reports about its own node.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "what the cluster does about each is documented"
)]
pub enum Health {
    /// The node can do its work.
    #[default]
    Healthy,
    /// The node should not be a primary. In-sync replicas on other nodes are promoted in its place;
    /// a partition without another in-sync replica keeps its primary. The node keeps its replicas
    /// and no data moves.
    Unhealthy,
    /// The cluster should treat the node as down, although it runs, until it reports another
    /// status.
    Down,
}

impl Health {
    /// Returns the name: `healthy`, `unhealthy` or `down`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
            Self::Down => "down",
        }
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The health that a node sends with its heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthReport {
    /// The status given by the application.
    pub health: Health,
    /// The reason given by the application, at most 256 bytes.
    pub reason: Arc<str>,
    /// Whether the application's runtime is blocked, so that it cannot finish its in-flight work.
    /// Other nodes then take over its primary roles at once.
    #[serde(default)]
    pub is_blocked: bool,
    /// Whether the node refuses writes for lack of disk space.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_disk_full: bool,
}

impl HealthReport {
    /// Creates a report.
    ///
    /// # Errors
    /// [`ConfigError`] when the reason is too long.
    pub fn new(health: Health, reason: &str) -> Result<Self, ConfigError> {
        let report = Self {
            health,
            reason: Arc::from(reason),
            is_blocked: false,
            is_disk_full: false,
        };
        report.validate().map(|()| report)
    }

    /// Creates the report of a node that refuses writes for lack of disk space.
    #[must_use]
    pub fn disk_full() -> Self {
        Self {
            health: Health::Unhealthy,
            // The previous release recognises a full disk by the first two words.
            reason: Arc::from(
                "disk full: writes are refused until data is deleted or space is added",
            ),
            is_blocked: false,
            is_disk_full: true,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        if self.reason.len() <= HEALTH_REASON_MAX_BYTES {
            return Ok(());
        }
        let limit = format_args!("at most {HEALTH_REASON_MAX_BYTES} bytes");
        Err(ConfigError::new("reason", &self.reason, limit))
    }
}

/// An unhealthy status that a node has reported about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnhealthyReport {
    /// The status; never [`Health::Healthy`].
    pub health: Health,
    /// The reason given by the application.
    pub reason: Arc<str>,
    /// When the cluster first learned that the node is not healthy.
    pub since: UnixMillis,
    /// Whether the node cannot serve the partitions of which it stays the primary: see
    /// [`HealthReport::is_blocked`].
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_blocked: bool,
    /// See [`HealthReport::is_disk_full`]. Read it through `ClusterState::is_disk_full`, which also
    /// handles older feature levels.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub(crate) is_disk_full: bool,
}

/// The final version of an application's state. In this version the state is retired and has no
/// data.
pub const RETIRED: u32 = u32::MAX;

/// What a process reports about its application: see `state/replicas/application.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ApplicationReport {
    /// The version of each of the application's states in this build. States with version 0 are
    /// left out.
    pub versions: BTreeMap<String, u32>,
    /// Whether this node prevents the cluster from raising the versions of the application's
    /// states.
    pub holds_version: bool,
    /// The partitions whose replicas have halted at an entry that this build cannot apply.
    pub halted: BTreeSet<PartitionId>,
    /// Whether the node does not return after its process has ended.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub is_ephemeral: bool,
    /// If the process was asked to stop, the time at which that request expires: see
    /// `platform/prestop.rs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_request: Option<UnixMillis>,
    /// Whether primaries must wait indefinitely for a missing replica, or `None` if this node has
    /// no such setting: see `state/replicas/awaited.rs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub awaits_replicas: Option<bool>,
    /// The waits and failures that the node reports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<Notice>,
    /// The machine on which the process runs: see `state/membership/machines.rs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<Arc<str>>,
    /// Whether the application's hooks move its data, so that the application may make its final
    /// copy during `Releasing`: see `state/primaries/handovers.rs`.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub moves_data: bool,
}
