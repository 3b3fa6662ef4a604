//! [`WritePolicy`]: the settings of a cluster that decide where a write goes, and what it waits
//! for.
//!
//! These settings are not part of [`ClusterConfig`](super::ClusterConfig), whose fields are fixed.
//! `state/primaries/policy.rs` applies them.

use alloc::string::String;
use alloc::vec::Vec;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use super::ConfigError;
use crate::limits::NODE_TEXT_MAX_BYTES;
use crate::text::{canonical_name, clean};

const ZONES_MAX: usize = 16;

/// What the writes of `clusterkit-replica` wait for, unless they choose a level themselves.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AckMode {
    /// Every in-sync replica.
    #[default]
    All,
    /// A majority of the replicas, so that a slow, distant or dead replica delays no write.
    Quorum,
}

impl AckMode {
    /// Returns the name: `all` or `quorum`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Quorum => "quorum",
        }
    }
}

impl FromStr for AckMode {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let named = [Self::All, Self::Quorum]
            .into_iter()
            .find(|mode| mode.as_str().eq_ignore_ascii_case(clean(text)));
        named.ok_or_else(|| ConfigError::new("ack", text, "all or quorum"))
    }
}

/// The lowest allowed rate of moves, in bytes per second. At a lower rate, a sender would mistake
/// the pause between two chunks for an abandoned transfer.
const MOVE_RATE_MIN: u64 = 1_000_000;

/// A change to where the primaries are, and to what their writes wait for. `None` keeps the current
/// value.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WritePolicy {
    /// What a write waits for. Default `all`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ack: Option<AckMode>,
    /// Each primary is in the first of these zones that has an in-sync replica. Default: none; at
    /// most 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_zones: Option<Vec<String>>,
    /// Whether a node that is much slower than its peers gives up its roles, so that writes do not
    /// wait for it. Default `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bypass_slow_nodes: Option<bool>,
    /// How fast each node of `clusterkit-replica` may fetch snapshots. Default 0, which is no
    /// limit; otherwise at least 1,000,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_bytes_per_second: Option<u64>,
}

impl WritePolicy {
    /// Returns whether no field is set.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.ack.is_none()
            && self.primary_zones.is_none()
            && self.bypass_slow_nodes.is_none()
            && self.move_bytes_per_second.is_none()
    }

    /// Checks the limits of the fields.
    ///
    /// # Errors
    /// [`ConfigError`] if there are too many zones, if a name is empty or too long, or if the rate
    /// of moves is too low.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if let Some(rate @ 1..MOVE_RATE_MIN) = self.move_bytes_per_second {
            let limit = format_args!("0 for no limit, or at least {MOVE_RATE_MIN}");
            return Err(ConfigError::new("move_bytes_per_second", rate, limit));
        }
        let zones = self.primary_zones.as_deref().unwrap_or_default();
        if zones.len() > ZONES_MAX
            || zones
                .iter()
                .any(|zone| !(1..=NODE_TEXT_MAX_BYTES).contains(&canonical_name(zone).len()))
        {
            let limit =
                format_args!("at most {ZONES_MAX} zones, each of 1 to {NODE_TEXT_MAX_BYTES} bytes");
            return Err(ConfigError::new("primary_zones", zones.join(","), limit));
        }
        Ok(())
    }
}
