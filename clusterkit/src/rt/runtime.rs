//! The async runtimes of a node: its own, and that of the application.
//!
//! Everything that keeps a node a member runs on two threads of its own. So an application that
//! blocks its runtime for seconds loses neither its membership nor its leases. Hooks and guarded
//! writes run on the application's runtime, which `driver/watchdog.rs` monitors.

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use clusterkit_base::tasks::{Ended, Execution, Task};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::Timeout;
use tracing::dispatcher::{self, DefaultGuard};

use crate::telemetry::logging;

/// How many threads the runtime of a node has: one may compute while the other serves requests.
const THREADS: usize = 2;

/// The maximum number of threads in the runtime for messages.
const MESSAGE_THREADS_MAX: usize = 16;

thread_local! {
    /// Installs the application's tracing subscriber on a thread of the node while the thread runs.
    static LOG: RefCell<Option<DefaultGuard>> = const { RefCell::new(None) };
}

/// The runtimes on which the parts of a node run.
#[derive(Clone, Debug)]
pub(crate) struct Runtimes {
    /// The runtime of the node, which runs Raft, heartbeats, its server and its connections.
    pub(crate) node: Handle,
    /// The runtime for the handlers of messages between applications. `clusterkit-replica` also
    /// replicates and serves its typed calls there.
    pub(crate) messages: Handle,
    /// The runtime of the application, which runs its hooks.
    pub(crate) program: Handle,
}

/// Owns the runtimes that a node has started. Dropping this value shuts them down, which is safe
/// even in async code.
#[derive(Debug)]
pub(crate) struct OwnRuntime(Vec<Runtime>);

impl Runtimes {
    /// Starts the runtimes of a node. The caller's runtime becomes the application's runtime. With
    /// [`Execution::Inline`], all three are the same runtime.
    pub(crate) fn start(
        execution: Execution,
        has_answerers: bool,
    ) -> io::Result<(Self, OwnRuntime)> {
        let program = Handle::current();
        let mut own = OwnRuntime(Vec::new());
        let mut start = |name: &str, threads: usize| -> io::Result<Handle> {
            if execution == Execution::Inline {
                return Ok(program.clone());
            }
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(threads).thread_name(name);
            let log = logging::for_node();
            builder.on_thread_start(move || {
                let scope = dispatcher::set_default(&log);
                LOG.with(|kept| kept.replace(Some(scope)));
            });
            Ok(own
                .0
                .push_mut(builder.enable_all().build()?)
                .handle()
                .clone())
        };
        let node = start("clusterkit", THREADS)?;
        // With several threads, most work on one thread wakes another one, which only pays off if
        // there are spare cores.
        let threads = (program.metrics().num_workers() / 2).clamp(1, MESSAGE_THREADS_MAX);
        let messages = if has_answerers {
            start("clusterkit-msg", threads)?
        } else {
            node.clone()
        };
        Ok((
            Self {
                node,
                messages,
                program,
            },
            own,
        ))
    }

    /// Runs `work` on the runtime of the node, from any runtime. Dropping the future aborts the
    /// work.
    ///
    /// # Panics
    /// When `work` panics.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        run_on(&self.node, work).await
    }

    /// Runs `work` with the timeout `limit`, measured on the runtime of the node, because a test
    /// may pause the clock of the application's runtime.
    pub(crate) fn timeout<F: Future>(&self, limit: Duration, work: F) -> Timeout<F> {
        let _entered = self.node.enter();
        tokio::time::timeout(limit, work)
    }

    /// Tells whether node and application run on one runtime.
    pub(crate) fn is_shared(&self) -> bool {
        self.node.id() == self.program.id()
    }
}

/// Like [`Runtimes::run`], but on any of the node's runtimes.
pub(crate) async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    if Handle::try_current().is_ok_and(|here| here.id() == runtime.id()) {
        return work.await;
    }
    match Task::spawn_on(runtime, work).join().await {
        Ended::Done(value) => value,
        Ended::Panicked(panic) => panic!("{panic}"),
        // The runtime ends only with the last handle of the node, and the caller holds a handle.
        Ended::Aborted => std::future::pending().await,
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        for runtime in self.0.drain(..) {
            // Waiting for the runtime's threads would block the runtime in which this value is
            // dropped.
            runtime.shutdown_background();
        }
    }
}
