//! [`TaskGroup`]: background tasks that many parts start, and that end together.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Tasks on one runtime. They run until they return, or until [`Self::end`].
#[derive(Debug)]
pub struct TaskGroup {
    running: Mutex<JoinSet<()>>,
    runtime: Handle,
    /// The inboxes of the shared tasks of [`Self::spawn_grouped`]. The first inbox gets the next
    /// future.
    groups: Mutex<VecDeque<UnboundedSender<BoxFuture<'static, ()>>>>,
}

impl TaskGroup {
    /// Returns an empty group whose tasks run on the runtime of the caller.
    #[must_use]
    pub fn here() -> Self {
        Self {
            running: Mutex::default(),
            runtime: Handle::current(),
            groups: Mutex::default(),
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

    /// Runs `work` in a task that it shares with other futures. There is one such task for every
    /// two threads of the runtime. Futures that are woken together then do not wake a second
    /// thread.
    pub fn spawn_grouped(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        if groups.len() < self.runtime.metrics().num_workers().div_ceil(2) {
            let (group, mut inbox) = unbounded_channel();
            groups.push_front(group);
            self.spawn(async move {
                // `FuturesUnordered` reschedules its task whenever it has polled all of its
                // futures. A future that is never woken prevents that.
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
