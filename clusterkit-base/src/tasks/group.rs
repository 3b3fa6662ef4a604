//! [`TaskGroup`]: background tasks that many parts start, and that end together.

use std::sync::{Mutex, PoisonError};

use futures_util::FutureExt as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Tasks on one runtime. They run until they return, or until [`Self::end`].
#[derive(Debug)]
pub struct TaskGroup {
    running: Mutex<JoinSet<()>>,
    runtime: Handle,
}

impl TaskGroup {
    /// Returns an empty group whose tasks run on the runtime of the caller.
    #[must_use]
    pub fn here() -> Self {
        Self::on(Handle::current())
    }

    /// Returns an empty group whose tasks run on `runtime`.
    #[must_use]
    pub fn on(runtime: Handle) -> Self {
        Self {
            running: Mutex::default(),
            runtime,
        }
    }

    /// Starts `task`.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        // Reap finished tasks.
        while tasks.try_join_next().is_some() {}
        // Boxed, so that tokio's task is compiled once.
        tasks.spawn_on(task.boxed(), &self.runtime);
    }

    /// Runs `work` as a task. Dropping the future ends it. Returns `None` if it panics, or the
    /// group ends.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (mut done, result) = oneshot::channel();
        self.spawn(async move {
            tokio::select! {
                biased;
                () = done.closed() => {}
                value = work => drop(done.send(value)),
            }
        });
        result.await.ok()
    }

    /// Ends all tasks, and waits for them.
    pub async fn end(&self) {
        // A task may start another one before it ends.
        loop {
            let mut tasks =
                std::mem::take(&mut *self.running.lock().unwrap_or_else(PoisonError::into_inner));
            if tasks.is_empty() {
                return;
            }
            tasks.shutdown().await;
        }
    }
}
