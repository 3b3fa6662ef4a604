//! [`Host`]: the node on which the replicas run, with its view of the cluster, its clock, its tasks
//! and its metrics.
//!
//! The other parts reach the node through [`Host::node`] and [`Host::handle`]. Only `view` reads
//! the cluster state.
//!
//! The node needs the handlers of the other parts in order to start. So those parts are created
//! first, and `engine` attaches the node later.

mod steps;
pub(crate) mod view;

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit::internal::{Attempt, LocalFinding, NodeHandle};
use clusterkit::options::Execution;
use clusterkit_base::tasks::TaskGroup;
use clusterkit_core::detector::LocalHealth;
use clusterkit_core::level::ATOMIC_ENTRIES;
use clusterkit_core::time::Instant;
use tokio::sync::watch;

pub(crate) use self::steps::Lead;
use self::steps::Steps;
use self::view::{ClusterView, PartitionView};
use crate::error::Error;
use crate::metrics::Metrics;

pub(crate) const STOPPED: &str = "the replica has stopped";

/// The node leaves this file in its directory if the stores are from a history that the cluster has
/// lost.
pub(crate) const DIVERGED_FILE: &str = NodeHandle::DIVERGED_FILE;

/// The timeout of a read. A write waits up to this long for write budget, and then as long again
/// for its acknowledgement.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Host {
    handle: OnceLock<NodeHandle>,
    is_open: watch::Sender<bool>,
    steps: Mutex<Steps>,
    has_atomic_entries: AtomicBool,
    pub(crate) execution: Execution,
    pub(crate) metrics: Metrics,
    pub(crate) tasks: TaskGroup,
    /// The tasks on the node's runtime for messages, from its start to its shutdown.
    message_tasks: Mutex<Option<TaskGroup>>,
}

impl Host {
    pub(crate) fn new(execution: Execution) -> Arc<Self> {
        Arc::new(Self {
            handle: OnceLock::new(),
            is_open: watch::Sender::new(false),
            steps: Mutex::default(),
            has_atomic_entries: AtomicBool::new(false),
            execution,
            metrics: Metrics::new(),
            tasks: TaskGroup::here(),
            message_tasks: Mutex::default(),
        })
    }

    /// Attaches the `node` that has just started.
    pub(crate) fn attach(&self, node: ClusterKit) {
        let handle = self.handle.get_or_init(|| NodeHandle::new(node));
        *self.message_tasks() = Some(handle.message_tasks());
    }

    fn message_tasks(&self) -> MutexGuard<'_, Option<TaskGroup>> {
        let tasks = self.message_tasks.lock();
        tasks.unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_open(&self) -> bool {
        *self.is_open.borrow()
    }

    /// Lets [`Self::started`] return, so that hooks and handlers begin to use the replicas.
    pub(crate) fn open(&self) {
        self.is_open.send_replace(true);
    }

    /// Returns the node, once it has started.
    pub(crate) async fn started(&self) -> &ClusterKit {
        if !self.is_open() {
            drop(self.is_open.subscribe().wait_for(|is_open| *is_open).await);
        }
        self.node()
    }

    /// Returns the node. Only work that begins after the node has started may call this.
    pub(crate) fn node(&self) -> &ClusterKit {
        self.handle().node()
    }

    /// Returns the internal methods of the node, once it has started.
    pub(crate) fn handle(&self) -> &NodeHandle {
        self.handle.get().expect("invariant: the node has started")
    }

    /// Returns a text that changes when the executable of this process is replaced.
    pub(crate) fn executable_stamp() -> String {
        NodeHandle::executable_stamp()
    }

    /// Shows the warning `text` in the status until the process ends.
    pub(crate) fn warn(&self, text: &'static str) {
        self.handle().report(text, [LocalFinding::setting(text)]);
    }

    /// Starts a task that the node cannot do without: its panic stops the node.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.tasks
            .spawn(self.handle().supervise(name, Box::pin(task)));
    }

    /// As [`Self::spawn`], but on the runtime that serves messages and typed calls. A write then
    /// wakes no other thread of this process.
    pub(crate) fn spawn_with_messages(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        if let Some(tasks) = &*self.message_tasks() {
            tasks.spawn(self.handle().supervise(name, Box::pin(task)));
        }
    }

    /// Aborts the tasks of [`Self::spawn_with_messages`] when the returned future is dropped. They
    /// keep their own runtime alive, and would otherwise outlive the application's runtime.
    pub(crate) fn own_message_tasks(self: Arc<Self>) -> impl Future<Output = ()> {
        let owner = DropGuard::new(self, |host| drop(host.message_tasks().take()));
        async move {
            let _owner = owner;
            std::future::pending().await
        }
    }

    /// Ends the tasks of [`Self::spawn_with_messages`], and starts no further one.
    pub(crate) async fn end_message_tasks(&self) {
        let tasks = self.message_tasks().take();
        if let Some(tasks) = tasks {
            tasks.end().await;
        }
    }

    pub(crate) fn view(&self) -> ClusterView<'_> {
        ClusterView::of(self.node())
    }

    /// Returns whether the cluster has reached the level [`ATOMIC_ENTRIES`].
    pub(crate) fn has_atomic_entries(&self) -> bool {
        if !self.has_atomic_entries.load(Ordering::Relaxed) {
            if self.view().feature_level() < ATOMIC_ENTRIES {
                return false;
            }
            self.has_atomic_entries.store(true, Ordering::Relaxed);
        }
        true
    }

    /// Waits for a view after `version`.
    pub(crate) async fn view_after(&self, version: u64) -> ClusterView<'_> {
        ClusterView::after(self.node(), version).await
    }

    /// Waits until the current view meets `is_met`.
    pub(crate) async fn wait_until(&self, is_met: impl Fn(&ClusterView<'_>) -> bool) {
        let mut view = self.view();
        while !is_met(&view) {
            view = self.view_after(view.version()).await;
        }
    }

    pub(crate) fn now(&self) -> Instant {
        self.node().now()
    }

    /// Sleeps for `period`, and returns the time up to which a peer's silence is measured. That is
    /// the current time minus a grace period for scheduling delay: either the delay of the node, or
    /// the delay of the calling task, which `health` tracks.
    pub(crate) async fn sleep_with_grace(
        &self,
        period: Duration,
        health: &mut LocalHealth,
    ) -> Instant {
        health.sleep_until(self.now() + period);
        tokio::time::sleep(period).await;
        let now = self.now();
        health.wake(now);
        now - health.grace(now).max(self.node().grace())
    }

    /// Returns the primary of `partition` in the current cluster state.
    pub(crate) fn primary(&self, partition: PartitionId) -> Option<RaftId> {
        self.view().partition(partition)?.primary()
    }

    /// Returns whether the current cluster state places `partition` only on other nodes.
    pub(crate) fn is_elsewhere(&self, partition: PartitionId) -> bool {
        self.view()
            .partition(partition)
            .is_some_and(PartitionView::is_elsewhere)
    }

    pub(crate) fn awaits_restore(&self) -> bool {
        self.view().awaits_restore()
    }

    /// Waits until no restore is unfinished.
    pub(crate) async fn restored(&self) {
        self.wait_until(|view| !view.awaits_restore()).await;
    }

    /// Fails an application request while a restore is in progress. It waits a while first, because
    /// this node learns late that a restore has ended.
    pub(crate) async fn pass_fence(&self) -> Result<(), Error> {
        if !self.awaits_restore() {
            return Ok(());
        }
        let restored = Box::pin(tokio::time::timeout(WAIT_TIMEOUT, self.restored()));
        restored.await.map_err(|_| Error::RestoreInProgress)
    }

    pub(crate) fn attempt(&self, begun: Instant) -> Attempt<'_> {
        let mut attempt = self.handle().attempt(begun);
        attempt.awaits("a client has given up while its request waited for the replicas");
        attempt
    }

    /// Ends `attempt`. A request that was sent to the wrong node, or is invalid, does not count as
    /// a failure of the cluster.
    pub(crate) fn conclude(&self, mut attempt: Attempt<'_>, error: Option<&Error>) {
        match error {
            Some(error @ Error::NotPrimary { partition, .. })
                if self.primary(*partition) == self.view().me() =>
            {
                attempt.fail(error);
            }
            Some(error) if error.status() > 500 || matches!(error, Error::Store(_)) => {
                attempt.fail(error);
            }
            _ => attempt.end(),
        }
    }

    /// Returns the time of the cluster, and the effect of its recent forward steps. Returns `None`
    /// until the node has checked its clock.
    pub(crate) fn wall_and_lead(&self) -> Option<(UnixMillis, Lead)> {
        let mut steps = self.steps.lock().unwrap_or_else(PoisonError::into_inner);
        let wall = self.handle().checked_wall()?;
        Some((
            wall,
            steps.lead(wall, self.now(), self.handle().request_id_window()),
        ))
    }
}
