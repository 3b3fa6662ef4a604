//! The methods that start and end a [`ClusterKit`]. `start.rs` and `shutdown.rs` have the steps.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::config::options::Options;
use crate::discovery;
use crate::driver::{hooks, watchdog};
use crate::error::{NodeError, StartError};
use crate::lifecycle::start;
use crate::member::local::Phase;
use crate::node::replica_handle::ReplicaHandle;
use crate::node::{ClusterKit, Life, Running, Stopping};
use crate::rt::runtime::Runtimes;
use crate::rt::tasks::{Ended, Task};
use crate::security::{external_cert, renewal};
use crate::service::status::log_findings;

impl ClusterKit {
    /// Starts a node: bootstraps a cluster, joins one, or resumes as the member that its data directory belongs to.
    ///
    /// A node that bootstraps a cluster, or is its only member, is ready when this function returns:
    /// [`locate`](Self::locate) finds every key, and [`guard`](Self::guard) runs writes. With
    /// [`expect`](Options::expect), the function returns before the other nodes have arrived. For a node that joins, it
    /// returns when the node is a member. For a node that resumes, it also returns when no leader is reachable, so that
    /// the node can route by the last topology that it knows. In all cases, [`wait_ready`](Self::wait_ready) waits
    /// until the node is ready.
    ///
    /// The node runs on threads of its own. Hooks run on the async runtime that calls this
    /// function; the node stops when that runtime ends. See the manual's page "Threads and runtimes".
    ///
    /// # Errors
    /// [`StartError`]; the node then holds neither port nor files. It is also not a member, except
    /// after [`JoinError::Timeout`](crate::JoinError::Timeout), where a response may have been lost.
    /// The next start on the same directory then takes over the membership.
    ///
    /// # Cancel safety
    /// Dropping the future may leave a member in the cluster that never sends heartbeats. The next start on the same
    /// directory takes over its membership.
    pub async fn start(options: Options) -> Result<Self, StartError> {
        Self::start_boxed(options).await
    }

    /// The body of an `async fn` is compiled in each crate that awaits it, and this one leads to the whole node. Behind
    /// a box it is compiled once, here.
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
            // Each process has its own operator token. A tool may read it as soon as the node has started.
            renewal::write_files(credentials);
        }
        let life = Arc::new_cyclic(|life| {
            let run = |task| Task::spawn_on(&runtimes.node, task);
            let life: Weak<Life> = Weak::clone(life);
            let stop = move || {
                if let Some(life) = life.upgrade() {
                    tracing::warn!("the application's async runtime has ended: stopping this node");
                    life.inner.local.cannot_leave.cancel();
                    drop(life.begin_stop());
                }
            };
            let loops = vec![
                driver,
                run(hooks::run(Arc::clone(&inner)).boxed()),
                run(discovery::run(Arc::clone(&inner.discovery)).boxed()),
                run(renewal::run(Arc::clone(&inner.security)).boxed()),
                run(external_cert::run(Arc::clone(&inner.security)).boxed()),
                run(log_findings(Arc::clone(&inner)).boxed()),
                run(watchdog::run(Arc::clone(&inner), stop).boxed()),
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

    /// Shuts the node down gracefully. The cluster expects it back: restarted on its data directory, it is the same
    /// member as before. To remove it permanently, call [`leave`](Self::leave) first. An
    /// [ephemeral](Options::ephemeral) node does that by itself, before the limit below begins.
    ///
    /// The node hands over its primaries and the Raft leadership, and lets writes under
    /// [`guard`](Self::guard), hooks and requests to this node finish. Then it issues no more
    /// ownership tokens and says goodbye, so that the other nodes need not detect that it is down.
    /// No data is copied elsewhere before [`repair_delay`](Options::repair_delay).
    ///
    /// The shutdown takes at most [`STOP_LIMIT`](crate::STOP_LIMIT), or [`Options::stop_limit`] if it
    /// is set. It takes much less when all nodes stop, because no node then waits for a successor.
    /// The application's own server can be stopped before or after.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the shutdown. Calling it again waits for the same one.
    pub async fn shutdown(&self) {
        if self.inner.settings.leave_on_shutdown
            && self.inner.local.phase() == Phase::Member
            && !self.inner.local.stopping.is_cancelled()
            && let Err(error) = self.leave().await
        {
            tracing::warn!(%error, "could not leave the cluster before the shutdown");
        }
        self.life.begin_stop().await;
    }
}

impl ReplicaHandle {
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
            let stop = Arc::clone(&self.inner).stop(running);
            let mut stop = Task::spawn_on(&self.inner.runtimes.node, stop);
            let ended = async move {
                if let Ended::Panicked(panic) = stop.join().await {
                    tracing::error!(%panic, "stopping the node panicked");
                }
            };
            ended.boxed().shared()
        };
        self.stopping.get_or_init(begin).clone()
    }
}
