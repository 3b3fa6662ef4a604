//! [`Tasks`]: the tasks of one replica. They end with it.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use clusterkit::Execution;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing::instrument::WithSubscriber as _;

#[derive(Debug, Default)]
pub(crate) struct Tasks(Mutex<JoinSet<()>>);

impl Tasks {
    /// Starts a task on the runtime of the caller.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Tasks that have ended are only counted here.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Ends all tasks, and waits for them.
    pub(crate) async fn end(&self) {
        // A task may start another one before it ends.
        loop {
            let mut tasks =
                std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
            if tasks.is_empty() {
                return;
            }
            tasks.shutdown().await;
        }
    }
}

/// Runs `work`, which may block, on a thread of its own. Dropping the future ends the work where it waits next, and
/// blocks until then.
pub(crate) async fn run_apart<T: Send + 'static>(
    execution: Execution,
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
    let thread = thread::Builder::new().name("clusterkit-disk".into());
    let thread = Some(thread.spawn(move || runtime.block_on(working))?);
    let mut apart = Apart { result, thread };
    let panicked = |_| io::Error::other("the thread panicked");
    (&mut apart.result).await.map_err(panicked)
}

struct Apart<T> {
    result: oneshot::Receiver<T>,
    thread: Option<JoinHandle<()>>,
}

impl<T> Drop for Apart<T> {
    fn drop(&mut self) {
        self.result.close();
        // Afterwards, the same process can open the files again.
        drop(self.thread.take().map(JoinHandle::join));
    }
}
