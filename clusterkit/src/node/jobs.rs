//! Exclusive jobs that follow their partition from node to node: one for each partition, or a
//! cluster singleton.
//!
//! Each run of a job is a [`ClusterKit::run_while_owned`], which `work.rs` has.

use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clusterkit_base::tasks::{TaskSet, panic_message};
use clusterkit_core::id::PartitionId;
use clusterkit_core::lease::NoToken;
use clusterkit_core::time::Instant;
use futures_util::FutureExt;

use crate::error::GuardError;
use crate::node::ClusterKit;
use crate::ownership::work::Owned;

/// The backoff before a job is restarted.
pub(super) const RESTART_BACKOFF: Duration = Duration::from_millis(50);

/// The backoff after a panic, which is likely to repeat.
const PANIC_BACKOFF: Duration = Duration::from_secs(5);

/// The shortest time between two warnings about an expired lease, which ends the jobs of all
/// partitions together.
const WARN_INTERVAL: Duration = Duration::from_secs(1);

impl ClusterKit {
    /// Runs `job` on one node of the cluster at a time: the owner of the key `name`. Call it on
    /// every node. It returns when this node has stopped.
    ///
    /// The job runs under [`run_while_owned`](Self::run_while_owned), and starts anew on each new
    /// owner. If it returns or fails while this node is still the owner, it is restarted after 50
    /// ms. If it panics, it is restarted after 5 s. It must return soon after [`Owned::releasing`]:
    /// until it does, the partition of `name` accepts no new work.
    ///
    /// When the lease of this node expires, the job is dropped, and a warning is logged. If the
    /// node is still the owner at the next renewal, the job starts again with the same
    /// [`Owned::epoch`].
    ///
    /// # Cancel safety
    /// Dropping the future drops the job at the point that it has reached.
    ///
    /// # Examples
    /// ```no_run
    /// use std::io;
    /// use std::time::Duration;
    ///
    /// use clusterkit::{ClusterKit, Owned};
    ///
    /// async fn clean_up(owned: Owned) -> io::Result<()> {
    ///     loop {
    ///         tokio::select! {
    ///             () = owned.releasing() => return Ok(()),
    ///             () = tokio::time::sleep(Duration::from_secs(60)) => println!("deleting expired sessions"),
    ///         }
    ///     }
    /// }
    ///
    /// # async fn run(node: ClusterKit) {
    /// node.run_singleton("clean-up", clean_up).await;
    /// # }
    /// ```
    #[doc(alias("leader_election", "singleton"))]
    pub async fn run_singleton<F, E>(&self, name: &str, job: impl Fn(Owned) -> F)
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let partition = self.partition(name.as_bytes());
        let running = async {
            self.supervise(partition, &job, &Mutex::default()).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = self.left() => {}
            () = running => {}
        }
    }

    /// Runs `job` for each partition that this node owns, each in a task of the current runtime.
    /// Call it on every node. It returns when this node has stopped. The jobs move and restart in
    /// the same way as the job of [`run_singleton`](Self::run_singleton). A panic outside a job,
    /// such as in its `Drop` or in the `Display` of its error, stops the node, because the job of
    /// that partition would not run again.
    ///
    /// # Cancel safety
    /// Dropping the future drops all jobs at the point that they have reached.
    pub async fn run_each<F, E>(&self, job: impl Fn(Owned) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + 'static,
    {
        let job = Arc::new(job);
        let warned_at = Arc::<Mutex<_>>::default();
        let mut jobs = TaskSet::new();
        for partition in self.topology().partitions() {
            let node = self.clone();
            let job = Arc::clone(&job);
            let warned_at = Arc::clone(&warned_at);
            let running = async move { node.supervise(partition, &*job, &warned_at).await };
            // Without this task, the node would own a partition whose job never runs.
            jobs.spawn(self.inner.supervisor.watch("jobs", running.boxed()));
        }
        self.left().await;
        jobs.abort_all().await;
    }

    /// Runs `job` whenever this node owns `partition`, until the node begins to stop.
    async fn supervise<F, E>(
        &self,
        partition: PartitionId,
        job: &impl Fn(Owned) -> F,
        warned_at: &Mutex<Option<Instant>>,
    ) where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        while !self.inner.local.stopping.is_cancelled() {
            let run = self.run_while_owned(partition, |owned| run_logged(job, owned));
            let backoff = run.await;
            match backoff {
                Err(GuardError::NotOwner(_)) => self.wait_until_primary(partition).await,
                Err(GuardError::Lost(NoToken::LeaseExpired)) => {
                    self.warn_of_expiry(partition, warned_at)
                }
                _ => {}
            }
            tokio::time::sleep(backoff.unwrap_or(RESTART_BACKOFF)).await;
        }
    }

    fn warn_of_expiry(&self, partition: PartitionId, warned_at: &Mutex<Option<Instant>>) {
        let mut warned_at = warned_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = warned_at.is_none_or(|at| self.now() >= at + WARN_INTERVAL);
        // A stopping node ends its lease on purpose, so that needs no warning.
        if is_due && !self.inner.local.stopping.is_cancelled() {
            *warned_at = Some(self.now());
            tracing::warn!(
                %partition,
                "job was cancelled because the lease of this node expired; it restarts with the \
                 same \
                 fencing token if this node is still the owner"
            );
        }
    }

    pub(super) async fn wait_until_primary(&self, partition: PartitionId) {
        let mut view = self.log_view();
        while !view.topology.is_primary(partition) {
            view = self.log_changed_for(view.version, None).await;
        }
    }
}

/// Runs `job` once, and logs its error or panic. Returns the backoff before the next run.
async fn run_logged<F, E>(job: &impl Fn(Owned) -> F, owned: Owned) -> Duration
where
    F: Future<Output = Result<(), E>>,
    E: Display,
{
    let partition = owned.partition();
    let running = AssertUnwindSafe(async { job(owned).await });
    match running.catch_unwind().await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%partition, %error, "job failed; restarting it"),
        Err(panic) => {
            let panic = panic_message(panic.as_ref());
            tracing::error!(%partition, %panic, "job panicked; restarting it");
            return PANIC_BACKOFF;
        }
    }
    RESTART_BACKOFF
}
