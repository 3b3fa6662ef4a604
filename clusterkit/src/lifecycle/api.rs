//! The methods that start and end a [`ClusterKit`]. `start.rs` and `shutdown.rs` have the steps.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use clusterkit_base::tasks::{Task, panic_message};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::config::options::Options;
use crate::discovery;
use crate::driver::{hooks, watchdog};
use crate::error::{NodeError, StartError};
use crate::lifecycle::{directory, start};
use crate::node::handle::NodeHandle;
use crate::node::inner::Inner;
use crate::node::status::log_findings;
use crate::node::{ClusterKit, Life, Running, Stopping};
use crate::rt::runtime::Runtimes;
use crate::security::{external_cert, renewal};

impl ClusterKit {
    /// Starts a node: bootstraps a cluster, joins one, or resumes as the member that its data
    /// directory belongs to.
    ///
    /// A node that bootstraps a cluster, or is its only member, is ready when this function
    /// returns: [`locate`](Self::locate) finds every key, and [`guard`](Self::guard) runs writes.
    /// With [`expect`](Options::expect), the function returns before the other nodes have arrived.
    /// For a node that joins, it returns when the node is a member. For a node that resumes, it
    /// also returns when no leader is reachable, so that the node can route by the last topology
    /// that it knows. In all cases, [`wait_ready`](Self::wait_ready) waits until the node is ready.
    ///
    /// The node runs on threads of its own. Hooks run on the async runtime that calls this
    /// function; the node stops when that runtime ends. See "Threads and runtimes" in the manual.
    ///
    /// # Errors
    /// [`StartError`]; the node then holds neither port nor files. It is also not a member, except
    /// after [`JoinError::Timeout`](crate::error::JoinError::Timeout), where a response may have
    /// been lost. The next start on the same directory then takes over the membership.
    ///
    /// # Cancel safety
    /// Dropping the future may leave a member in the cluster that never sends heartbeats. The next
    /// start on the same directory takes over its membership.
    pub async fn start(options: Options) -> Result<Self, StartError> {
        Self::start_boxed(options).await
    }

    /// The body of an `async fn` is compiled in each crate that awaits it, and the body of
    /// `start_node` pulls in the whole node. Boxing the future means that it is compiled only once,
    /// in this crate.
    #[inline(never)]
    fn start_boxed(options: Options) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::start_node(options).boxed()
    }

    async fn start_node(options: Options) -> Result<Self, StartError> {
        let settings = options.validate_for_start().map_err(StartError::Config)?;
        let started = Runtimes::start(
            settings.environment.execution,
            !settings.answerers.is_empty(),
        );
        let (runtimes, runtime) = started.map_err(StartError::Runtime)?;
        let starting = Box::pin(start::start(settings, runtimes.clone()));
        let (inner, server, driver) = runtimes.run(starting).await?;
        if let Some(credentials) = &inner.security.credentials {
            // Each process has its own operator token. A tool may read it as soon as the node has
            // started.
            renewal::write_files(credentials);
        }
        let life = Arc::new_cyclic(|life| {
            let spawn = |task| Task::spawn_on(&runtimes.node, task);
            let run = |name, task| spawn(inner.supervisor.watch_timed(name, task));
            let weak: Weak<Life> = Weak::clone(life);
            let stop = move || {
                if let Some(life) = weak.upgrade() {
                    life.inner.local.cannot_leave.cancel();
                    drop(life.begin_stop());
                }
            };
            let loops = vec![
                driver,
                run("hooks", hooks::run(Arc::clone(&inner)).boxed()),
                run(
                    "discovery",
                    discovery::run(Arc::clone(&inner.discovery)).boxed(),
                ),
                run("renewal", renewal::run(Arc::clone(&inner.security)).boxed()),
                run(
                    "certificate files",
                    external_cert::run(Arc::clone(&inner.security)).boxed(),
                ),
                run("findings", log_findings(Arc::clone(&inner)).boxed()),
                run(
                    "data directory",
                    directory::watch(Arc::clone(&inner)).boxed(),
                ),
                run(
                    "watchdog",
                    watchdog::run(Arc::clone(&inner), stop.clone()).boxed(),
                ),
                spawn(stop_after_failure(Arc::clone(&inner), server.closed(), stop).boxed()),
            ];
            Life {
                inner: Arc::clone(&inner),
                running: Mutex::new(Some(Running { server, loops })),
                stopping: OnceLock::new(),
                _runtime: runtime,
            }
        });
        inner.ready_alone().await;
        inner.signals.started(inner.clock.now());
        Ok(Self { inner, life })
    }

    /// Leaves the cluster: waits until other nodes hold the data of this node, then ends its
    /// membership. Use it to scale down; for a node that will come back, call only
    /// [`shutdown`](Self::shutdown). After leaving, the process still runs until it calls
    /// `shutdown`. The last node of a cluster cannot leave and stays a member.
    ///
    /// # Errors
    /// [`NodeError::Timeout`] when the data did not move within
    /// [`leave_timeout`](Options::leave_timeout). The data continues to move while the node runs.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the leave.
    pub async fn leave(&self) -> Result<(), NodeError> {
        let inner = Arc::clone(&self.inner);
        let leaving = async move { inner.leave().await };
        self.inner.runtimes.run(leaving).await
    }

    /// Shuts the node down gracefully. The cluster expects it back: restarted on its data
    /// directory, it is the same member as before. To remove it permanently, call
    /// [`leave`](Self::leave) first. An [ephemeral](Options::ephemeral) node leaves by itself,
    /// before the time limit that is described below starts to run.
    ///
    /// The node hands over its primaries and the Raft leadership, and lets writes under
    /// [`guard`](Self::guard), hooks and requests to this node finish. Then it issues no more
    /// ownership tokens and says goodbye, so that the other nodes need not detect that it is down.
    /// No data is copied elsewhere before [`repair_delay`](Options::repair_delay).
    ///
    /// The shutdown takes at most [`STOP_LIMIT`](crate::options::STOP_LIMIT), or
    /// [`Options::stop_limit`] if it is set. It takes much less when all nodes stop, because no
    /// node then waits for a successor. The application's own server can be stopped before or
    /// after.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the shutdown. A second call waits for the same shutdown.
    pub async fn shutdown(&self) {
        self.life.begin_stop().await;
    }
}

/// Gives up the leadership and calls `stop` when a task has died or hangs, or when the server has
/// `closed`.
async fn stop_after_failure(
    inner: Arc<Inner>,
    closed: impl Future<Output = ()>,
    stop: impl FnOnce(),
) {
    let reason = tokio::select! {
        biased;
        () = inner.local.stop.cancelled() => return,
        reason = inner.supervisor.failed() => reason,
        () = closed => String::from("the task that accepts connections has ended"),
    };
    tracing::error!(reason, "a task has failed: stopping this node");
    // The first error wins.
    let _ = inner.local.fatal.set(reason);
    // A normal shutdown leaves the leadership transfer to the driver, but the driver may be the
    // task that has failed.
    if inner.view().leadership.is_leader {
        let transfer = inner.raft.control().transfer_leadership();
        let _ = tokio::time::timeout(inner.settings.timing.election.1, transfer).await;
    }
    stop();
}

impl NodeHandle {
    /// Wraps `task` so that a panic in it stops the node with an error.
    pub fn supervise(
        &self,
        name: &'static str,
        task: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        self.node().inner.supervisor.watch(name, task)
    }

    /// Shuts down a node that can no longer hand its data over.
    pub async fn stop_without_leaving(&self) {
        self.node().inner.local.cannot_leave.cancel();
        self.node().life.begin_stop().await;
    }
}

impl Life {
    /// Stops the node unless it is already stopping. The stop continues if the returned future is
    /// dropped.
    fn begin_stop(&self) -> Stopping {
        let begin = || {
            let running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
            let running = { running }.take();
            let running = running.expect("invariant: a node begins to stop once");
            let inner = Arc::clone(&self.inner);
            let stop = async move {
                let stopping = AssertUnwindSafe(Arc::clone(&inner).stop(running));
                if let Err(panic) = stopping.catch_unwind().await {
                    let panic = panic_message(&*panic);
                    inner
                        .local
                        .fail(format!("the shutdown has panicked: {panic}"));
                    tracing::error!(%panic, "stopping the node panicked");
                }
            };
            let mut stop = Task::spawn_on(&self.inner.runtimes.node, stop);
            let ended = async move { drop(stop.join().await) };
            ended.boxed().shared()
        };
        self.stopping.get_or_init(begin).clone()
    }
}
