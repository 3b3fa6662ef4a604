//! [`Supervisor`]: ties the tasks of one open log to the lifetime of that log. The tasks end when
//! the log stops, and a panic fails the log.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::task::JoinError;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::shared::Shared;

/// Tasks on the runtime that opened the log. They end when the log stops, or when the supervisor is
/// dropped.
#[derive(Debug)]
pub(super) struct Supervisor {
    shared: Arc<Shared>,
    home: Handle,
    tracker: TaskTracker,
}

impl Supervisor {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            home: Handle::current(),
            tracker: TaskTracker::new(),
        }
    }

    /// Starts a task that is cancelled when the log stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.shared.stop.clone().run_until_cancelled_owned(task);
        self.spawn_graceful(task.map(drop));
    }

    /// Starts a task that ends by itself when the log stops. A panic fails the log.
    pub(super) fn spawn_graceful(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        let task = AssertUnwindSafe(task).catch_unwind().map(move |ended| {
            if ended.is_err() {
                shared.fail(String::from(
                    "a task of the etcd control plane has panicked",
                ));
            }
        });
        self.tracker.spawn_on(task.boxed(), &self.home);
    }

    /// Runs `work`, and cancels it if the future is dropped. Returns `None` if the log stops first.
    ///
    /// `work` runs on the log's runtime, because a connection belongs to the runtime that opens it,
    /// and the caller's runtime may be blocked or shut down.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let work = self.shared.stop.clone().run_until_cancelled_owned(work);
        let task = AbortOnDropHandle::new(self.tracker.spawn_on(work.boxed(), &self.home));
        match task.await.map_err(JoinError::try_into_panic) {
            Ok(value) => value,
            Err(Ok(panic)) => resume_unwind(panic),
            Err(Err(_)) => None,
        }
    }

    /// Waits for the tasks of a log that has stopped.
    pub(super) async fn join(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}
