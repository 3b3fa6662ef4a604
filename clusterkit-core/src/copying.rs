//! Progress reports of partition transfers, sent by the receiving node to the leader and from there
//! to all nodes.
//!
//! Reports are not part of the replicated state, because each one supersedes the one before. They
//! have one effect: a transfer that makes progress does not time out ([`crate::coordinator`]).
//! Every node keeps a [`ProgressTracker`]: the receiving node with its own reports, the leader with
//! those of all nodes, and the others with the reports that the leader forwards.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::collections::SharedSort as _;
use crate::config::ConfigError;
use crate::id::{PartitionId, RaftId, StageId};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// The longest text of a progress report, in bytes.
pub const COPY_TEXT_MAX_BYTES: usize = 128;

/// The maximum number of reports in one message; the next message carries the rest.
pub const COPY_REPORTS_PER_MESSAGE: usize = 256;

/// The progress of one transfer, in units that the application chooses.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CopyProgress {
    /// How much is done.
    pub done: u64,
    /// The total amount, if the application knows it.
    pub total: Option<u64>,
    /// Free text from the application, for example a unit or a file name; at most 128 bytes.
    pub text: Arc<str>,
}

impl CopyProgress {
    /// Creates the progress of a transfer.
    ///
    /// # Errors
    /// [`ConfigError`] when the text is too long.
    pub fn new(done: u64, total: Option<u64>, text: &str) -> Result<Self, ConfigError> {
        if text.len() > COPY_TEXT_MAX_BYTES {
            let limit = format_args!("at most {COPY_TEXT_MAX_BYTES} bytes");
            return Err(ConfigError::new("text", text, limit));
        }
        let text = Arc::from(text);
        Ok(Self { done, total, text })
    }
}

impl fmt::Display for CopyProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.done)?;
        if let Some(total) = self.total {
            write!(f, " of {total}")?;
        }
        match &*self.text {
            "" => Ok(()),
            text => write!(f, " {text}"),
        }
    }
}

/// A progress report about one transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CopyReport {
    /// The receiving node.
    pub node: RaftId,
    /// The partition.
    pub partition: PartitionId,
    /// The stage under which the transfer was requested.
    pub stage: StageId,
    /// The progress of the transfer.
    pub progress: CopyProgress,
    /// When the transfer last made progress, by the wall clock of the leader.
    pub advanced_at: UnixMillis,
}

impl CopyReport {
    /// Creates a report on the receiving node.
    #[must_use]
    pub const fn new(
        node: RaftId,
        partition: PartitionId,
        stage: StageId,
        progress: CopyProgress,
    ) -> Self {
        Self {
            node,
            partition,
            stage,
            progress,
            advanced_at: UnixMillis(0),
        }
    }

    /// Estimates the remaining time at `now` from the average rate since `asked_at`. `None` if the
    /// rate or the total is unknown, or if the transfer should have finished by then.
    pub(crate) fn left_ms(&self, asked_at: UnixMillis, now: UnixMillis) -> Option<u64> {
        let CopyProgress { done, total, .. } = self.progress;
        let rest = u128::from(total?.checked_sub(done)?);
        let took = u128::from(self.advanced_at.0.checked_sub(asked_at.0)?);
        let left = (took * rest).checked_div(u128::from(done))?;
        let idle = now.0.saturating_sub(self.advanced_at.0);
        u64::try_from(left).ok()?.checked_sub(idle)
    }

    /// Returns whether the cluster still waits for this transfer.
    #[must_use]
    pub fn is_awaited(&self, state: &ClusterState) -> bool {
        let partition = state.partition(self.partition);
        partition.is_some_and(|partition| {
            partition.is_syncing(self.node, self.stage)
                && !partition.has_synced(self.node, self.stage)
        })
    }
}

/// The latest progress report of each transfer, in the order of arrival.
#[derive(Clone, Debug, Default)]
pub struct ProgressTracker {
    newest: u64,
    reports: BTreeMap<(PartitionId, StageId, RaftId), Entry>,
}

#[derive(Clone, Debug)]
struct Entry {
    /// The sequence number of the report.
    number: u64,
    /// The highest amount ever reported as done.
    most: u64,
    report: CopyReport,
}

impl ProgressTracker {
    /// Returns whether there are no reports.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.reports.is_empty()
    }

    /// Records `report` unchanged, in place of an older one about the same transfer. An identical
    /// report is ignored.
    pub fn record(&mut self, report: CopyReport) {
        let key = (report.partition, report.stage, report.node);
        let known = self.reports.get(&key);
        if known.is_some_and(|known| known.report == report) {
            return;
        }
        let most = known.map_or(0, |known| known.most);
        self.newest += 1;
        let entry = Entry {
            number: self.newest,
            most: most.max(report.progress.done),
            report,
        };
        self.reports.insert(key, entry);
    }

    /// Records a report that arrived from the receiving node at the time `at`. Returns whether the
    /// transfer made progress: more is done than in any earlier report under its stage.
    pub fn heed(&mut self, mut report: CopyReport, at: UnixMillis) -> bool {
        let key = (report.partition, report.stage, report.node);
        let known = self.reports.get(&key);
        let advances = known.is_none_or(|known| report.progress.done > known.most);
        report.advanced_at = known
            .filter(|_| !advances)
            .map_or(at, |known| known.report.advanced_at);
        self.record(report);
        advances
    }

    /// Returns the report about the transfer of `partition` to `node` under `stage`.
    #[must_use]
    pub fn find(
        &self,
        node: RaftId,
        partition: PartitionId,
        stage: StageId,
    ) -> Option<&CopyReport> {
        let found = self.reports.get(&(partition, stage, node));
        found.map(|entry| &entry.report)
    }

    /// Returns the reports after sequence number `seen`, oldest first, as many as fit into one
    /// message, and the value of `seen` for the next call.
    #[must_use]
    pub fn after(&self, seen: u64) -> (Vec<CopyReport>, u64) {
        let entries = self.reports.values();
        let mut newer: Vec<&Entry> = entries.filter(|entry| entry.number > seen).collect();
        newer.order_by_key(|entry| entry.number);
        newer.truncate(COPY_REPORTS_PER_MESSAGE);
        let upto = newer.last().map_or(seen, |entry| entry.number);
        let reports = newer.into_iter().map(|entry| entry.report.clone());
        (reports.collect(), upto)
    }

    /// Drops reports about transfers that the cluster does not wait for. Keeps reports about stages
    /// that `state` has not opened yet: the reporting node may have applied more of the Raft log.
    pub fn retain_awaited(&mut self, state: &ClusterState) {
        let applied = state.applied().0;
        self.reports.retain(|_, Entry { report, .. }| {
            // A stage is the log index that opened it.
            report.stage.0 > applied || report.is_awaited(state)
        });
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    const NOW: UnixMillis = UnixMillis(5);
    const LATER: UnixMillis = UnixMillis(9);

    fn report(partition: u32, done: u64, text: &str) -> CopyReport {
        let progress = CopyProgress::new(done, Some(10), text).unwrap();
        CopyReport::new(RaftId(2), PartitionId(partition), StageId(7), progress)
    }

    #[test]
    fn a_copy_advances_only_when_more_is_done() {
        let mut book = ProgressTracker::default();
        let advanced_at = |book: &ProgressTracker| {
            let found = book.find(RaftId(2), PartitionId(1), StageId(7));
            found.unwrap().advanced_at
        };
        assert!(book.heed(report(1, 0, ""), NOW), "the first report");
        assert!(!book.heed(report(1, 0, ""), LATER), "the same again");
        assert!(!book.heed(report(1, 0, "still here"), LATER));
        assert_eq!(advanced_at(&book), NOW);
        assert!(book.heed(report(1, 4, ""), LATER));
        assert_eq!(advanced_at(&book), LATER);
        assert!(!book.heed(report(1, 0, "again from the start"), LATER));
        assert!(
            !book.heed(report(1, 3, ""), LATER),
            "an earlier report had more done"
        );
        assert!(book.heed(report(1, 5, ""), LATER));
    }

    #[test]
    fn each_report_is_passed_on_once_and_many_in_several_messages() {
        let mut book = ProgressTracker::default();
        for partition in 0..300 {
            book.record(report(partition, 1, ""));
        }
        let (first, seen) = book.after(0);
        assert_eq!((first.len(), seen), (256, 256));
        book.record(report(3, 2, ""));
        let (rest, seen) = book.after(seen);
        assert_eq!((rest.len(), seen), (45, 301));
        assert_eq!(rest[44], report(3, 2, ""));
        assert_eq!(book.after(seen), (Vec::new(), 301));
    }

    #[test]
    fn a_text_that_is_too_long_is_refused_with_the_limit() {
        let refused = CopyProgress::new(0, None, &"x".repeat(129)).unwrap_err();
        assert!(refused.to_string().ends_with("must be at most 128 bytes"));
    }
}
