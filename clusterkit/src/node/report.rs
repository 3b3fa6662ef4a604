//! [`NodeHandle::report`]: how the other crates of ClusterKit add findings to the status.
//! `telemetry/notices.rs`, `member/alarms.rs` and `member/health.rs` hold them until they are
//! committed.

use std::sync::PoisonError;

use clusterkit_core::alarm::Alarm;
use clusterkit_core::health::HealthReport;

use crate::node::handle::NodeHandle;
use crate::node::local_finding::LocalFinding;

impl NodeHandle {
    /// Shows `findings` in the status, in place of the previous findings of `source`. Returns
    /// whether the findings have changed.
    pub fn report(
        &self,
        source: &'static str,
        findings: impl IntoIterator<Item = LocalFinding>,
    ) -> bool {
        self.replace(source, Vec::from_iter(findings))
    }

    fn replace(&self, source: &'static str, findings: Vec<LocalFinding>) -> bool {
        let inner = &self.node().inner;
        // The lock is held until the function returns, so that concurrent reports take effect in
        // the order in which they are recorded.
        let mut reported = inner
            .reported
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let previous = reported
            .insert(source, findings.clone())
            .unwrap_or_default();
        let is_changed = previous != findings;

        let mut storage_full = None;
        let mut is_storage_concerned = false;
        for finding in previous {
            match finding {
                LocalFinding::Alarm { kind, .. } => {
                    let is_repeated = findings.iter().any(|finding| finding.is_alarm(kind));
                    if !is_repeated && !kind.needs_acknowledgement() {
                        inner.alarms.clear(kind);
                    }
                }
                LocalFinding::StorageFull => is_storage_concerned = true,
                LocalFinding::Notice(_) | LocalFinding::FailedAttempt { .. } => {}
            }
        }

        let mut notices = Vec::new();
        for finding in findings {
            match finding {
                LocalFinding::Notice(notice) => notices.push(notice),
                LocalFinding::FailedAttempt { notice, backoff } => {
                    let now = self.node().now();
                    inner.notices.record_failure(notice, now..now, backoff);
                }
                LocalFinding::Alarm {
                    kind,
                    text,
                    partitions,
                } => {
                    let alarm = Alarm::new(kind, &text, partitions, self.node().wall());
                    inner.alarms.raise(alarm);
                }
                LocalFinding::StorageFull => {
                    storage_full = Some(HealthReport::disk_full());
                    is_storage_concerned = true;
                }
            }
        }
        inner.notices.set(source, notices);
        if is_storage_concerned {
            inner
                .health
                .send_modify(|health| health.storage_full = storage_full);
        }
        is_changed
    }
}
