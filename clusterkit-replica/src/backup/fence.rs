//! Keeps the application away from all partitions while a restore is unfinished. It would read partitions that are still
//! empty, and the restore would replace its writes.

use clusterkit_http::api::backup::RestoreMarker;
use clusterkit_http::api::{Problem, ProblemCode};

use crate::engine::{Engine, WAIT_TIMEOUT, awaits_restore};
use crate::error::Error;

impl Engine {
    fn awaits_restore(&self) -> bool {
        awaits_restore(&self.running().log_view())
    }

    /// Returns whether `run` is the one that may replace partitions.
    pub(super) fn is_current_run(&self, run: u64) -> bool {
        RestoreMarker::of(&self.running().log_view().state).is_some_and(|it| it.run == run)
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
        self.metrics.set_restoring(is_unfinished);
    }

    pub(super) fn refuse_during_restore(&self) -> Result<(), Problem> {
        let message = "the cluster is in the middle of a restore";
        match self.awaits_restore() {
            true => Err(Problem::new(ProblemCode::Rejected, message)),
            false => Ok(()),
        }
    }

    /// Ends [`Self::restore_begins`], if a restore is unfinished.
    pub(crate) fn cancel_jobs_for_restore(&self) {
        if self.awaits_restore() {
            self.backups.restore_seen.notify_waiters();
        }
    }

    /// Waits until a restore is unfinished. A job must end then: what it has read will be replaced.
    pub(crate) async fn restore_begins(&self) {
        let seen = self.backups.restore_seen.notified();
        if !self.awaits_restore() {
            seen.await;
        }
    }

    /// Waits until no restore is unfinished.
    pub(crate) async fn restored(&self) {
        let mut view = self.running().log_view();
        while awaits_restore(&view) {
            view = self.running().log_changed(view.version).await;
        }
    }

    /// Lets a request of the application pass. It waits a while, because this node learns late that a restore has ended.
    pub(crate) async fn pass_fence(&self) -> Result<(), Error> {
        if !self.awaits_restore() {
            return Ok(());
        }
        let restored = Box::pin(tokio::time::timeout(WAIT_TIMEOUT, self.restored()));
        restored.await.map_err(|_| Error::RestoreInProgress)
    }
}
