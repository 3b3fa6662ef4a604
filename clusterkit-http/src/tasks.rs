//! Starts the tasks of this crate. Each one ends with its owner.

use futures_util::FutureExt as _;
use tokio_util::task::AbortOnDropHandle;

/// Tasks that end with their owner.
#[cfg(feature = "server")]
pub(crate) type TaskSet = tokio::task::JoinSet<()>;

/// A task that ends with its owner.
#[derive(Debug)]
pub(crate) struct OwnedTask<T = ()>(
    #[cfg_attr(
        not(feature = "server"),
        allow(dead_code, reason = "dropping it aborts the task")
    )]
    AbortOnDropHandle<T>,
);

impl<T: Send + 'static> OwnedTask<T> {
    #[allow(
        clippy::disallowed_methods,
        reason = "this is the file that spawns, and the handle is owned by the caller"
    )]
    pub(crate) fn spawn(task: impl Future<Output = T> + Send + 'static) -> Self {
        Self(AbortOnDropHandle::new(tokio::spawn(task.boxed())))
    }

    /// Spawns `task` on another runtime.
    #[cfg(feature = "server")]
    pub(crate) fn spawn_on(
        runtime: &tokio::runtime::Handle,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Self {
        Self(AbortOnDropHandle::new(runtime.spawn(task.boxed())))
    }

    /// Waits for the output. Returns `None` if the task has panicked, or its runtime has ended.
    #[cfg(feature = "server")]
    pub(crate) async fn join(self) -> Option<T> {
        self.0.await.ok()
    }
}

#[cfg(feature = "server")]
impl OwnedTask {
    /// Waits for the end of the task. Aborts it after `limit`. Returns whether it ended by itself.
    pub(crate) async fn join_within(self, limit: std::time::Duration) -> bool {
        let mut handle = self.0;
        if tokio::time::timeout(limit, &mut handle).await.is_ok() {
            return true;
        }
        handle.abort();
        let _ = handle.await;
        false
    }
}
