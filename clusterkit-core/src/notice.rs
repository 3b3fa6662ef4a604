//! `Notice`: one line of the status about something that waits, keeps failing or is set up wrongly.
//!
//! A node commits its notices with its `ApplicationReport`, so every node shows them. They end with their cause or with
//! their process. `status/notices.rs` adds those that follow from the state. A danger to the data is an `Alarm` instead.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::time::UnixMillis;

/// An application's error can have any length, and goes into the log.
const ERROR_MAX_BYTES: usize = 300;

/// What a notice means for the cluster. Later values are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Severity {
    /// The cluster can still be healthy.
    Warning,
    /// The status is at best `degraded`.
    Degraded,
    /// The status is `unavailable`, and no node is ready.
    Unready,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Notice {
    /// A name for programs, such as `requests`. It is text, so that a new kind needs no feature level.
    pub kind: Arc<str>,
    pub severity: Severity,
    /// What waits or fails, and for whom.
    pub text: Arc<str>,
    /// `None` for a setting.
    pub since: Option<UnixMillis>,
    pub last_error: Option<Arc<str>>,
    /// What ends it, unless the text says so.
    pub next: Option<Arc<str>>,
}

impl Notice {
    /// Returns a warning.
    #[must_use]
    pub fn new(kind: &str, text: impl Into<Arc<str>>) -> Self {
        Self {
            kind: kind.into(),
            severity: Severity::Warning,
            text: text.into(),
            since: None,
            last_error: None,
            next: None,
        }
    }

    #[must_use]
    pub const fn with_severity(mut self, severity: Severity) -> Self {
        self.severity = severity;
        self
    }

    #[must_use]
    pub const fn since(mut self, since: UnixMillis) -> Self {
        self.since = Some(since);
        self
    }

    #[must_use]
    pub fn with_error(mut self, error: &dyn Display) -> Self {
        let error = error.to_string();
        self.last_error = Some(error[..error.floor_char_boundary(ERROR_MAX_BYTES)].into());
        self
    }

    #[must_use]
    pub fn with_next(mut self, next: impl Into<Arc<str>>) -> Self {
        self.next = Some(next.into());
        self
    }
}

/// A notice in the status.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShownNotice {
    pub notice: Notice,
    /// The ids of the nodes that report it. Empty if it follows from the state.
    pub nodes: Vec<String>,
}

impl ShownNotice {
    /// Returns the text, with the nodes unless it names them, and with the last error.
    pub(crate) fn summary(&self) -> String {
        let text = &self.notice.text;
        let text = match &self.nodes[..] {
            [] => text.to_string(),
            [node] if text.starts_with(node.as_str()) => text.to_string(),
            [first, _, _, _, ..] => {
                format!("{first} and {} more nodes: {text}", self.nodes.len() - 1)
            }
            nodes => format!("{}: {text}", nodes.join(", ")),
        };
        match &self.notice.last_error {
            Some(error) => format!("{text} (last error: {error})"),
            None => text,
        }
    }
}
