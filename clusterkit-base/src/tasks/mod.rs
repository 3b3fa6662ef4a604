//! Tasks and threads. No other module starts any.
//!
//! The code that starts a task owns the task and joins it. A task whose owner is dropped is
//! aborted. Futures are boxed, so that tokio's task is compiled once for each type of result.

mod execution;
mod group;
mod threads;

use std::any::Any;
use std::panic::resume_unwind;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle, JoinSet};

pub use execution::Execution;
pub use group::TaskGroup;
pub use threads::{Worker, detached_thread, repeat, repeat_during, run_on_thread};

/// How long to wait for an aborted task, which ends when it next yields. A task that takes longer
/// than this is hung.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// How a task ended.
#[derive(Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "an owner handles every case")]
pub enum Ended<T> {
    /// The task ran to its end.
    Done(T),
    /// The task panicked, with this message.
    Panicked(String),
    /// The task was aborted, or the runtime is shutting down.
    Aborted,
}

impl<T> Ended<T> {
    fn from_join(result: Result<T, JoinError>) -> Self {
        match result {
            Ok(value) => Self::Done(value),
            Err(error) => match error.try_into_panic() {
                Ok(panic) => Self::Panicked(panic_message(panic.as_ref())),
                Err(_) => Self::Aborted,
            },
        }
    }
}

/// One task. Aborted when dropped.
#[derive(Debug)]
pub struct Task<T = ()> {
    handle: JoinHandle<T>,
}

impl<T: Send + 'static> Task<T> {
    /// Starts `future` on the current runtime.
    #[allow(
        clippy::disallowed_methods,
        reason = "this is the file that spawns; the handle is owned and joined"
    )]
    pub fn spawn(future: impl Future<Output = T> + Send + 'static) -> Self {
        Self {
            handle: tokio::spawn(future.boxed()),
        }
    }

    /// Starts `future` on `runtime`.
    pub fn spawn_on(runtime: &Handle, future: impl Future<Output = T> + Send + 'static) -> Self {
        Self {
            handle: runtime.spawn(future.boxed()),
        }
    }

    /// Waits for the end. Dropping the future does not abort the task; dropping the task does.
    pub async fn join(&mut self) -> Ended<T> {
        Ended::from_join((&mut self.handle).await)
    }

    /// Waits up to `limit` for the task to end. After that, aborts the task and waits until it is
    /// gone, but gives up if the task blocks its thread.
    pub async fn join_within(mut self, limit: Duration) -> Ended<T> {
        match tokio::time::timeout(limit, self.join()).await {
            Ok(ended) => ended,
            Err(_) => {
                self.handle.abort();
                let aborted = tokio::time::timeout(ABORT_TIMEOUT, self.join()).await;
                aborted.unwrap_or(Ended::Aborted)
            }
        }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Tasks of one kind, joined as they end. Aborted when dropped.
#[derive(Debug)]
pub struct TaskSet<T> {
    set: JoinSet<T>,
}

impl<T: Send + 'static> Default for TaskSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Send + 'static> TaskSet<T> {
    /// Returns an empty set.
    #[must_use]
    pub fn new() -> Self {
        Self {
            set: JoinSet::new(),
        }
    }

    /// Starts `future` on the current runtime.
    pub fn spawn(&mut self, future: impl Future<Output = T> + Send + 'static) {
        self.set.spawn(future.boxed());
    }

    /// Starts `future` on `runtime`.
    pub fn spawn_on(&mut self, runtime: &Handle, future: impl Future<Output = T> + Send + 'static) {
        self.set.spawn_on(future.boxed(), runtime);
    }

    /// Waits for the next task to end. Returns `None` when there are no tasks.
    ///
    /// # Cancel safety
    /// Dropping the future loses no task and no result.
    pub async fn join_next(&mut self) -> Option<Ended<T>> {
        self.set.join_next().await.map(Ended::from_join)
    }

    /// Aborts every task and waits until they are gone.
    pub async fn abort_all(&mut self) {
        self.set.shutdown().await;
    }
}

/// Starts a task that keeps running when its handle is dropped. It must end by itself.
#[allow(clippy::disallowed_methods, reason = "this is the file that spawns")]
pub fn spawn_detached(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}

/// Runs `work` on `runtime`, and cancels it if the future is dropped. Returns `None` if `runtime`
/// ends first.
///
/// # Panics
/// If `work` panics.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let mut task = JoinSet::new();
    task.spawn_on(work.boxed(), runtime);
    match task.join_next().await?.map_err(JoinError::try_into_panic) {
        Ok(value) => Some(value),
        Err(Ok(panic)) => resume_unwind(panic),
        Err(Err(_)) => None,
    }
}

/// Returns the message of a panic.
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(ToString::to_string);
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| String::from("a panic without a message"))
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn joining_a_task_returns_how_it_ended() {
        let limit = Duration::from_secs(1);
        assert_eq!(
            Task::spawn(async { 7 }).join_within(limit).await,
            Ended::Done(7)
        );
        let ended = Task::<()>::spawn(pending()).join_within(limit).await;
        assert_eq!(ended, Ended::Aborted);
        let ended = Task::spawn(async { panic!("seven") })
            .join_within(limit)
            .await;
        assert_eq!(ended, Ended::<()>::Panicked(String::from("seven")));
    }

    #[tokio::test]
    async fn aborted_tasks_drop_what_they_hold() {
        let held = Arc::new(());
        let mut tasks = TaskSet::new();
        for _ in 0..3 {
            let held = Arc::clone(&held);
            tasks.spawn(async move {
                pending::<()>().await;
                drop(held);
            });
        }
        assert_eq!(Arc::strong_count(&held), 4);
        tasks.abort_all().await;
        assert_eq!(Arc::strong_count(&held), 1);
        assert_eq!(tasks.join_next().await, None);
    }
}
