//! The async runtimes of a node: its own, and that of the application.
//!
//! Everything that keeps a node a member runs on two threads of its own. So an application that blocks
//! its runtime for seconds loses neither its membership nor its leases. Hooks and guarded writes
//! run on the application's runtime, which `driver/watchdog.rs` monitors.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::time::Duration;

use clusterkit_raft::Execution;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::Timeout;
use tracing::dispatcher::{self, DefaultGuard};

use crate::rt::tasks::{Ended, Task};
use crate::telemetry::logging;

/// How many threads the runtime of a node has: one may compute while the other serves requests.
const THREADS: usize = 2;

thread_local! {
    /// Installs the application's tracing subscriber on a thread of the node while the thread runs.
    static LOG: RefCell<Option<DefaultGuard>> = const { RefCell::new(None) };
}

/// The runtimes on which the parts of a node run.
#[derive(Clone, Debug)]
pub(crate) struct Runtimes {
    /// The node: Raft, heartbeats, its server and its connections.
    pub(crate) node: Handle,
    /// The application: its hooks.
    pub(crate) program: Handle,
}

/// The runtime of a node. Dropping this value ends it, also in async code.
pub(crate) struct OwnRuntime(Option<Runtime>);

impl Runtimes {
    /// Starts the runtime of a node. The runtime of the caller is that of the application. With
    /// [`Execution::Inline`], both are the same.
    pub(crate) fn start(execution: Execution) -> io::Result<(Self, OwnRuntime)> {
        let program = Handle::current();
        let own = if execution == Execution::Inline {
            None
        } else {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(THREADS).thread_name("clusterkit");
            let log = logging::for_node();
            builder.on_thread_start(move || {
                let scope = dispatcher::set_default(&log);
                LOG.with(|kept| kept.replace(Some(scope)));
            });
            Some(builder.enable_all().build()?)
        };
        let node = own.as_ref().map_or(&program, Runtime::handle).clone();
        Ok((Self { node, program }, OwnRuntime(own)))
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
        if self.is_shared() {
            return work.await;
        }
        match Task::spawn_on(&self.node, work).join().await {
            Ended::Done(value) => value,
            Ended::Panicked(panic) => panic!("{panic}"),
            // The runtime ends with the last handle of the node, and the caller has one.
            Ended::Aborted => std::future::pending().await,
        }
    }

    /// Runs `work` with the timeout `limit`, measured on the runtime of the node, because a test may pause the clock of
    /// the application's runtime.
    pub(crate) fn timeout<F: Future>(&self, limit: Duration, work: F) -> Timeout<F> {
        let _entered = self.node.enter();
        tokio::time::timeout(limit, work)
    }

    /// Tells whether node and application run on one runtime.
    pub(crate) fn is_shared(&self) -> bool {
        self.node.id() == self.program.id()
    }
}

impl fmt::Debug for OwnRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OwnRuntime")
            .field(&self.0.is_some())
            .finish()
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // Waiting for its threads would block the runtime that drops it.
            runtime.shutdown_background();
        }
    }
}
