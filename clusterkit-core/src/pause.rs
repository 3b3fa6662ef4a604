//! Kinds of [`Work`] that an operator can pause, and the record of a [`Pause`].
//!
//! Pauses are part of the replicated state. `state/placing/pauses.rs` decides which moves they
//! prevent. Failovers, first placements and moves that have started always continue.

use alloc::string::String;
use alloc::sync::Arc;
use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::config::ConfigError;
use crate::time::UnixMillis;

/// The longest reason for a pause, in bytes.
pub const PAUSE_REASON_MAX_BYTES: usize = 256;

/// The reasons for which data moves, the most urgent first. Each can be paused separately.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "a switch for each, documented as a closed set"
)]
pub enum Work {
    /// Creating missing replicas: those of a lost node, or more after the replication factor was
    /// raised.
    ///
    /// While repair is paused, no missing replica is created, however long a node stays down.
    /// Failovers continue.
    Repair,
    /// Moving data away from nodes that are being drained or that leave.
    ///
    /// While drain is paused, a new drain is recorded but the node keeps its replicas.
    Drain,
    /// All other moves: filling nodes that have joined, changed weights and zones, surplus
    /// replicas, and the distribution of primaries.
    Balance,
}

impl Work {
    /// Every kind of work.
    pub const ALL: [Self; 3] = [Self::Repair, Self::Drain, Self::Balance];

    /// Returns the name: `repair`, `drain` or `balance`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::Drain => "drain",
            Self::Balance => "balance",
        }
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Work {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let named = |work: &&Self| work.as_str() == text;
        let found = Self::ALL.iter().find(named).copied();
        found.ok_or_else(|| ConfigError::new("work", text, "`balance`, `repair` or `drain`"))
    }
}

/// A kind of work that is paused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pause {
    /// The paused work.
    pub work: Work,
    /// When it was paused.
    pub since: UnixMillis,
    /// The reason given by the operator; may be empty.
    pub reason: Arc<str>,
}

impl Pause {
    /// Checks the length of `reason`.
    ///
    /// # Errors
    /// [`ConfigError`] when it is too long.
    pub(crate) fn check(reason: &str) -> Result<(), ConfigError> {
        if reason.len() <= PAUSE_REASON_MAX_BYTES {
            return Ok(());
        }
        let limit = format_args!("at most {PAUSE_REASON_MAX_BYTES} bytes");
        Err(ConfigError::new("reason", reason, limit))
    }

    pub(crate) fn new(work: Work, since: UnixMillis, reason: &str) -> Self {
        let reason = Arc::from(String::from(reason));
        Self {
            work,
            since,
            reason,
        }
    }
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is paused", self.work)?;
        match &*self.reason {
            "" => Ok(()),
            reason => write!(f, ": {reason}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn work_parses_its_own_names_only() {
        for work in Work::ALL {
            assert_eq!(work.as_str().parse(), Ok(work));
        }
        let refused = "Balance".parse::<Work>().unwrap_err().to_string();
        assert_eq!(
            refused,
            "work is `Balance`, must be `balance`, `repair` or `drain`"
        );
    }
}
