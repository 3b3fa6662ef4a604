//! [`Finding`]: one entry of the status, and the order of the entries.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::text::rounded;
use crate::collections::SharedSort as _;
use crate::model::codes::{CAUSES, CODES, SYMPTOMS, SYMPTOMS_OF_OUTAGES};
use crate::node::Node;
use crate::time::UnixMillis;

/// Something that is wrong with a cluster, or worth knowing about it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// A stable, machine-readable name, such as `node_down`. Later releases may add codes.
    pub code: String,
    /// What the finding means for the cluster.
    pub severity: Severity,
    /// The ids of the nodes, or the names of the tokens, that the finding is about. Empty if it
    /// concerns the whole cluster.
    pub subject: Vec<String>,
    /// A human-readable description of what is wrong.
    pub cause: String,
    /// When it began, if that is known.
    pub since: Option<UnixMillis>,
    /// What the operator can do, or what happens next, unless `cause` says so.
    pub advice: Option<String>,
    /// The code of an earlier finding of which this finding is a symptom. Following the advice of
    /// the earlier finding resolves both.
    pub part_of: Option<String>,
    /// The kind under which the field `notices` of `/v1/status` lists this finding.
    pub notice_kind: Option<Arc<str>>,
    /// The last error that the reporting node has seen.
    pub last_error: Option<Arc<str>>,
}

/// What a [`Finding`] means for the cluster. Later values are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// The operator has probably chosen this. The cluster can still be healthy.
    Info,
    /// The operator should act. The cluster can still be healthy.
    Warning,
    /// The verdict is at best `moving`.
    Moving,
    /// The verdict is at best `degraded`.
    Degraded,
    /// The verdict is `unavailable`.
    Unavailable,
}

impl Severity {
    /// Returns the name: `info`, `warning`, `moving`, `degraded` or `unavailable`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Moving => "moving",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

impl Finding {
    pub(super) fn new(code: &str, severity: Severity, cause: String) -> Self {
        Self {
            code: code.into(),
            severity,
            subject: Vec::new(),
            cause,
            since: None,
            advice: None,
            part_of: None,
            notice_kind: None,
            last_error: None,
        }
    }

    pub(super) fn about(mut self, nodes: &[&Arc<Node>]) -> Self {
        self.subject = nodes.iter().map(|node| node.id.to_string()).collect();
        self
    }

    pub(super) fn since(mut self, since: impl Into<Option<UnixMillis>>) -> Self {
        self.since = since.into();
        self
    }

    pub(super) fn advise(mut self, advice: impl Into<String>) -> Self {
        self.advice = Some(advice.into());
        self
    }

    pub(super) fn listed_as(mut self, notice_kind: &str) -> Self {
        self.notice_kind = Some(notice_kind.into());
        self
    }

    /// Returns whether this finding is a problem that needs its own fix, and not a symptom of
    /// another finding.
    pub(super) const fn is_blocker(&self) -> bool {
        !matches!(self.severity, Severity::Info | Severity::Moving) && self.part_of.is_none()
    }

    pub(super) fn line(&self, now: UnixMillis) -> String {
        let mut line = self.cause.clone();
        if let Some(since) = self.since {
            line += &format!(", for {}", rounded(now.saturating_since(since)));
        }
        if let Some(advice) = &self.advice {
            line += &format!("; {advice}");
        }
        line
    }

    /// Returns the finding among `earlier` of which this finding is a symptom.
    fn cause_among<'a>(&self, earlier: &'a [Self]) -> Option<&'a Self> {
        let outage = earlier
            .first()
            .filter(|worst| worst.severity == Severity::Unavailable);
        if outage.is_some() && SYMPTOMS_OF_OUTAGES.contains(&&*self.code) {
            return outage;
        }
        let cause_of = |node: &String| {
            earlier.iter().find(|other| {
                other.code != self.code
                    && CAUSES.contains(&&*other.code)
                    && other.subject.contains(node)
            })
        };
        let is_explained = SYMPTOMS.contains(&&*self.code)
            && self.subject.iter().all(|node| cause_of(node).is_some());
        cause_of(self.subject.first().filter(|_| is_explained)?)
    }
}

/// Sorts `findings`, the worst first, and marks the symptoms.
pub(super) fn ranked(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.order_by_key(|finding| {
        // A node of a later release may report a code that this build does not know.
        let rank = CODES.iter().position(|code| *code == finding.code);
        (Reverse(finding.severity), rank.unwrap_or(CODES.len()))
    });
    for index in 0..findings.len() {
        let cause = findings[index].cause_among(&findings[..index]);
        findings[index].part_of = cause.map(|cause| cause.code.clone());
    }
    findings
}
