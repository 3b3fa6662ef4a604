//! Starts tasks and threads. No other module of this crate may do this. Each one has an owner that joins it.
//!
//! openraft starts its own tasks, and joins them when it is shut down.

use std::future::Future;
use std::io;
use std::panic::resume_unwind;
use std::sync::{Mutex, PoisonError};
use std::thread::JoinHandle;

use futures_util::FutureExt as _;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinSet};

/// A group of tasks that are stopped together.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    set: Mutex<JoinSet<()>>,
}

impl Tasks {
    /// Starts a task that runs until it returns or [`Tasks::stop`] is called.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.set
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .spawn(task.boxed());
    }

    /// Cancels every task and waits until all have ended.
    pub(crate) async fn stop(&self) {
        let mut set = std::mem::take(&mut *self.set.lock().unwrap_or_else(PoisonError::into_inner));
        set.shutdown().await;
    }
}

/// Starts a task. The caller must await the handle.
#[allow(
    clippy::disallowed_methods,
    reason = "the handle is awaited by its owner"
)]
pub(crate) fn spawn_owned(
    task: impl Future<Output = ()> + Send + 'static,
) -> tokio::task::JoinHandle<()> {
    tokio::spawn(task.boxed())
}

/// Runs `work` on `runtime`, and cancels it if the future is dropped. Returns `None` if `runtime` ends first.
///
/// # Panics
/// If `work` panics.
pub(crate) async fn run_on<T: Send + 'static>(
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

/// Starts blocking work on a thread of the runtime's pool for blocking work.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

/// A thread or a task that ends when its work is done. Its owner must join it.
#[derive(Debug)]
pub(crate) enum Worker {
    Thread(JoinHandle<()>),
    Task(tokio::task::JoinHandle<()>),
}

impl Worker {
    /// Waits for the end of the thread or task. This blocks for a thread, so its work must be done already.
    pub(crate) async fn join(self) {
        match self {
            Self::Thread(thread) => drop(thread.join()),
            Self::Task(task) => drop(task.await),
        }
    }
}

/// Starts a named thread for blocking work.
pub(crate) fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Worker> {
    std::thread::Builder::new()
        .name(name.to_string())
        .spawn(work)
        .map(Worker::Thread)
}

/// Runs `work` on a new thread, and repeats `step` on this one until `work` has ended or `step` fails.
///
/// # Panics
/// If `work` panics, or the system cannot start a thread.
pub(crate) fn repeat_during<E: Send>(
    work: impl FnOnce() -> Result<(), E> + Send,
    mut step: impl FnMut() -> Result<(), E>,
) -> Result<(), E> {
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        while !worker.is_finished() {
            step()?;
            std::thread::yield_now();
        }
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Starts a task that does the work of a thread.
pub(crate) fn worker(work: impl Future<Output = ()> + Send + 'static) -> Worker {
    Worker::Task(spawn_owned(work))
}
