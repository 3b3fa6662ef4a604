//! [`Intent`]: what an operator plans to do with a node, declared so that the cluster can prepare.
//!
//! `state/membership/intents.rs` applies an intent; [`crate::coordinator`] decides what the leader
//! does about it.

use core::fmt;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::ConfigError;
use crate::time::UnixMillis;

/// The shortest duration of an [`Intent::Restart`].
pub const RESTART_TTL_MIN: Duration = Duration::from_secs(1);

/// The longest duration of an [`Intent::Restart`].
pub const RESTART_TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// What an operator plans to do with a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Intent {
    /// The node is primary of no partition until the operator withdraws the intent. It keeps its
    /// replicas.
    Handover,
    /// The node's process will restart. Until it does, or until the TTL expires, the node is
    /// primary of no partition and its replicas are not replaced.
    Restart {
        /// Duration in milliseconds: 1 second to 24 hours.
        ttl_ms: u64,
    },
}

impl Intent {
    /// Returns the name: `handover` or `restart`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Handover => "handover",
            Self::Restart { .. } => "restart",
        }
    }

    /// Checks that the duration is within its limits.
    ///
    /// # Errors
    /// [`ConfigError`] when the TTL is too short or too long.
    pub fn validate(self) -> Result<(), ConfigError> {
        let Self::Restart { ttl_ms } = self else {
            return Ok(());
        };
        let range = RESTART_TTL_MIN..=RESTART_TTL_MAX;
        if range.contains(&Duration::from_millis(ttl_ms)) {
            return Ok(());
        }
        let least = RESTART_TTL_MIN.as_millis();
        let most = RESTART_TTL_MAX.as_millis();
        let limit = format_args!("{least} to {most}");
        Err(ConfigError::new("ttl_ms", ttl_ms, limit))
    }

    /// Returns the expiry time of an intent declared at `at`, or `None` if it never expires.
    #[must_use]
    pub const fn until(self, at: UnixMillis) -> Option<UnixMillis> {
        match self {
            Self::Handover => None,
            Self::Restart { ttl_ms } => Some(UnixMillis(at.0.saturating_add(ttl_ms))),
        }
    }
}

impl fmt::Display for Intent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// An intent that was declared and has not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeclaredIntent {
    /// The intent.
    pub intent: Intent,
    /// When it was declared.
    pub since: UnixMillis,
    /// When it expires; `None` if only the operator ends it.
    pub until: Option<UnixMillis>,
    /// Number of partitions of which the node was primary when the intent was declared.
    pub led: u32,
}
