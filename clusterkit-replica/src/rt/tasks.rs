//! [`Tasks`]: the background tasks and threads of one node. They end with it.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use clusterkit::options::Execution;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing::dispatcher::{self, Dispatch};
use tracing::instrument::WithSubscriber as _;

#[derive(Debug)]
pub(crate) struct Tasks {
    running: Mutex<JoinSet<()>>,
    /// The runtime of the application. Tasks may call a store in memory, which must not block the threads of the node.
    runtime: Handle,
    /// The inboxes of the tasks of [`Self::spawn_grouped`]. The first gets the next future.
    groups: Mutex<VecDeque<UnboundedSender<BoxFuture<'static, ()>>>>,
}

impl Tasks {
    /// Returns a set of tasks that run on the runtime of the caller.
    pub(crate) fn new() -> Self {
        Self {
            running: Mutex::default(),
            runtime: Handle::current(),
            groups: Mutex::default(),
        }
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        // Reap finished tasks.
        while tasks.try_join_next().is_some() {}
        // Boxed, so that tokio's task is compiled once.
        tasks.spawn_on(task.boxed(), &self.runtime);
    }

    /// Runs `work` on the runtime of the application. Dropping the future ends it. Returns `None` if it panics, or the node stops.
    pub(crate) async fn run<T: Send + 'static>(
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

    /// Runs `work` in a task that it shares with others, of which there is one for every two threads. Futures that are
    /// woken together then wake no second thread.
    pub(crate) fn spawn_grouped(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        if groups.len() < self.runtime.metrics().num_workers().div_ceil(2) {
            let (group, mut inbox) = unbounded_channel();
            groups.push_front(group);
            self.spawn(async move {
                // The set reschedules its task whenever it has polled all of its futures. This one is never due.
                let mut running = FuturesUnordered::from_iter([std::future::pending().boxed()]);
                loop {
                    tokio::select! {
                        biased;
                        _ = running.next() => {}
                        Some(work) = inbox.recv() => running.push(work),
                    }
                }
            });
        }
        // After `end`, the work is dropped.
        let _ = groups[0].send(work.boxed());
        groups.rotate_left(1);
    }

    /// Ends all tasks, and waits for them.
    pub(crate) async fn end(&self) {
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

/// Runs `work`, which may block, on a dedicated thread. Dropping the future cancels the work at its next await point,
/// and blocks until then.
pub(crate) async fn run_on_thread<T: Send + 'static>(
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
    let (runtime, working) = (Handle::current(), working.with_current_subscriber());
    let thread = thread::Builder::new().name(name.into());
    let thread = Some(thread.spawn(move || runtime.block_on(working))?);
    let mut worker = Worker { result, thread };
    let panicked = |_| io::Error::other("the thread panicked");
    (&mut worker.result).await.map_err(panicked)
}

struct Worker<T> {
    result: oneshot::Receiver<T>,
    thread: Option<JoinHandle<()>>,
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        self.result.close();
        // Afterwards, the same process can open the files again.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Calls `tick` after each `period` until the returned future is dropped. With threads, this begins at once and depends
/// on no async runtime. The future panics if `tick` does.
pub(crate) fn repeat(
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
            std::panic::resume_unwind(panic);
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
