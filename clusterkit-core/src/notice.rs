//! `Notice`: a node's report that something is waiting, keeps failing or is misconfigured.
//!
//! A node commits its notices with its `ApplicationReport`, and `status/reports.rs` turns them into
//! findings on every node. A notice ends when its cause or its process ends. A danger to the data
//! is an `Alarm` instead.

use alloc::string::ToString;
use alloc::sync::Arc;
use core::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::model::codes::CODES;
use crate::time::UnixMillis;

/// The length to which an error is truncated. An application's error can have any length, and goes
/// into the Raft log.
const ERROR_MAX_BYTES: usize = 300;

/// What a notice means for the cluster. Later values are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Impact {
    /// The cluster can still be healthy.
    Warning,
    /// The status is at best `degraded`.
    Degraded,
    /// The status is `unavailable`, and no node is ready.
    Unready,
}

/// A wait, a failure or a setting that a node reports. The status shows it as a finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Notice {
    /// The code of its finding. It is text, so that a new kind needs no feature level.
    pub kind: Arc<str>,
    /// What the notice means for the cluster.
    #[serde(rename = "severity")]
    pub impact: Impact,
    /// What waits or fails, and for whom.
    pub text: Arc<str>,
    /// When the wait or the failure began. `None` for a notice about a setting.
    pub since: Option<UnixMillis>,
    /// The text of the last error.
    pub last_error: Option<Arc<str>>,
    /// What ends the condition, unless `text` already says so.
    pub next: Option<Arc<str>>,
}

impl Notice {
    /// Returns a warning.
    #[must_use]
    pub fn new(kind: &str, text: impl Into<Arc<str>>) -> Self {
        debug_assert!(CODES.contains(&kind), "{kind} is no code of a finding");
        Self {
            kind: kind.into(),
            impact: Impact::Warning,
            text: text.into(),
            since: None,
            last_error: None,
            next: None,
        }
    }

    /// Sets what the notice means for the cluster.
    #[must_use]
    pub const fn with_impact(mut self, impact: Impact) -> Self {
        self.impact = impact;
        self
    }

    /// Sets when the wait or the failure began.
    #[must_use]
    pub const fn since(mut self, since: UnixMillis) -> Self {
        self.since = Some(since);
        self
    }

    /// Sets the last error.
    #[must_use]
    pub fn with_error(mut self, error: &dyn Display) -> Self {
        let error = error.to_string();
        self.last_error = Some(error[..error.floor_char_boundary(ERROR_MAX_BYTES)].into());
        self
    }

    /// Sets what happens next, or what the operator can do.
    #[must_use]
    pub fn with_next(mut self, next: impl Into<Arc<str>>) -> Self {
        self.next = Some(next.into());
        self
    }
}
