//! Dedicated threads. With [`Execution::Inline`], their work runs in tasks instead.

use std::io;
use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::dispatcher::{self, Dispatch};
use tracing::instrument::WithSubscriber as _;

use super::{Execution, spawn_detached};

/// A thread or a task that ends when its work is done. Its owner must join it.
#[derive(Debug)]
pub struct Worker(WorkerHandle);

#[derive(Debug)]
enum WorkerHandle {
    Thread(JoinHandle<()>),
    Task(tokio::task::JoinHandle<()>),
}

impl Worker {
    /// Starts a named thread for blocking work.
    pub fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let thread = thread::Builder::new().name(name.into()).spawn(work)?;
        Ok(Self(WorkerHandle::Thread(thread)))
    }

    /// Starts a task that does the work of a thread.
    pub fn task(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(WorkerHandle::Task(spawn_detached(work)))
    }

    /// Waits for the end of the thread or task. This blocks for a thread, so its work must be done
    /// already.
    pub async fn join(self) {
        match self.0 {
            WorkerHandle::Thread(thread) => drop(thread.join()),
            WorkerHandle::Task(task) => drop(task.await),
        }
    }
}

/// Starts a thread that no owner joins, because it may block for ever. It must end when its input
/// does.
pub fn detached_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new()
        .name(name.into())
        .spawn(work)
        .map(drop)
}

/// Runs `work`, which may block, on a dedicated thread. Dropping the future cancels the work at its
/// next await point, and blocks until then.
pub async fn run_on_thread<T: Send + 'static>(
    execution: Execution,
    name: &str,
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<T> {
    if execution == Execution::Inline {
        return Ok(work.await);
    }
    let (mut done, result) = oneshot::channel();
    let working = async move {
        tokio::select! {
            biased;
            () = done.closed() => {}
            value = work => drop(done.send(value)),
        }
    };
    let runtime = Handle::current();
    let working = working.with_current_subscriber();
    let thread = thread::Builder::new().name(name.into());
    let thread = Some(thread.spawn(move || runtime.block_on(working))?);
    let mut worker = Running { result, thread };
    let panicked = |_| io::Error::other("the thread panicked");
    (&mut worker.result).await.map_err(panicked)
}

struct Running<T> {
    result: oneshot::Receiver<T>,
    thread: Option<JoinHandle<()>>,
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        self.result.close();
        // Join the thread, so that the same process can open the files again afterwards.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Calls `tick` after each `period` until the returned future is dropped. With threads, this begins
/// at once and depends on no async runtime. The future panics if `tick` does.
pub fn repeat(
    execution: Execution,
    name: &str,
    period: Duration,
    mut tick: impl FnMut() + Send + 'static,
) -> io::Result<BoxFuture<'static, ()>> {
    if execution == Execution::Inline {
        return Ok(Box::pin(async move {
            loop {
                tokio::time::sleep(period).await;
                tick();
            }
        }));
    }
    let (stop, stopped) = mpsc::channel();
    let (running, ended) = oneshot::channel::<()>();
    let log = dispatcher::get_default(Dispatch::clone);
    let thread = thread::Builder::new().name(name.into()).spawn(move || {
        let _running = running;
        let _log = dispatcher::set_default(&log);
        while stopped.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
            tick();
        }
    });
    let thread = Some(thread?);
    let repeating = Repeating { stop, thread };
    Ok(Box::pin(async move {
        let mut repeating = repeating;
        drop(ended.await);
        if let Some(Err(panic)) = repeating.thread.take().map(JoinHandle::join) {
            resume_unwind(panic);
        }
    }))
}

struct Repeating {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Repeating {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Runs `work` on a new thread, and repeats `step` on this one until `work` has ended or `step`
/// fails.
///
/// # Panics
/// If `work` panics, or the system cannot start a thread.
pub fn repeat_during<E: Send>(
    work: impl FnOnce() -> Result<(), E> + Send,
    mut step: impl FnMut() -> Result<(), E>,
) -> Result<(), E> {
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        while !worker.is_finished() {
            step()?;
            thread::yield_now();
        }
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}
