//! Keeps the application away from all partitions while a restore is unfinished. Otherwise the
//! application would read partitions that are still empty, and the restore would overwrite its
//! writes. The application's requests wait in `Host::pass_fence`, and this module ends its jobs.

use clusterkit_http::api::{Problem, ProblemCode};

use super::Backups;

impl Backups {
    /// Returns whether `run` is the current run of a restore, which alone may replace partitions.
    pub(super) fn is_current_run(&self, run: u64) -> bool {
        self.host.view().restore_run() == Some(run)
    }

    /// Logs the beginning and the end of a restore.
    pub(crate) fn report_restore(&self, was_unfinished: bool, is_unfinished: bool) {
        match (was_unfinished, is_unfinished) {
            (false, true) => tracing::warn!(
                "a restore from a backup is unfinished: reads and writes are refused until it ends"
            ),
            (true, false) => tracing::info!("the restore has ended"),
            _ => return,
        }
        self.host.metrics.set_restoring(is_unfinished);
    }

    pub(super) fn refuse_during_restore(&self) -> Result<(), Problem> {
        let message = "the cluster is in the middle of a restore";
        if self.host.awaits_restore() {
            Err(Problem::new(ProblemCode::Rejected, message))
        } else {
            Ok(())
        }
    }

    /// Wakes all callers of [`Self::restore_begins`], if a restore is unfinished.
    pub(crate) fn cancel_jobs_for_restore(&self) {
        if self.host.awaits_restore() {
            self.restore_seen.notify_waiters();
        }
    }

    /// Waits until a restore is in progress. A job must end then, because the data that it has read
    /// will be replaced.
    pub(crate) async fn restore_begins(&self) {
        let seen = self.restore_seen.notified();
        if !self.host.awaits_restore() {
            seen.await;
        }
    }
}
