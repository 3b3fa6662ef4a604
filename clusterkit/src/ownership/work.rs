//! Work that only the owner of a partition does: guarded writes, and jobs that must not run twice.
//!
//! `guards.rs` counts the work, so that another node takes over only after it has ended.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_core::lease::{NoToken, OwnershipToken};

use crate::error::GuardError;
use crate::member::inner::Inner;
use crate::node::ClusterKit;
use crate::ownership::guards::Running;
use crate::ownership::lease::OwnershipManager;

/// How long before its token expires a job is stopped.
const MARGIN: Duration = Duration::from_millis(20);

tokio::task_local! {
    /// The work whose code runs now: on which node, and its token.
    static OUTER: (usize, OwnershipToken);
}

/// The ownership of a partition, for a job under [`ClusterKit::run_while_owned`].
#[derive(Clone)]
pub struct Owned {
    inner: Arc<Inner>,
    token: OwnershipToken,
}

impl fmt::Debug for Owned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Owned").field(&self.token).finish()
    }
}

impl Owned {
    #[cfg(feature = "tower")]
    pub(crate) const fn new(inner: Arc<Inner>, token: OwnershipToken) -> Self {
        Self { inner, token }
    }

    /// Waits until work under this ownership may not continue.
    #[cfg(feature = "tower")]
    pub(crate) async fn lost(&self) {
        self.inner.ownership.lost(&self.token).await;
    }

    /// Returns the partition.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.token.partition()
    }

    /// Returns the epoch of the ownership. Send it with the partition to storage that other nodes can reach: the
    /// storage can then refuse writes of earlier owners.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.token.epoch()
    }

    /// Returns whether another node is waiting to take over the partition, or this node is shutting down. A
    /// long-running job should then return soon.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        let view = self.inner.view();
        view.state.handover(self.partition()).is_some() || self.inner.local.stopping.is_cancelled()
    }

    /// Waits until another node wants to take over the partition, or this node begins to shut down.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn releasing(&self) {
        let control = self.inner.raft.control();
        let mut view = control.view();
        while view.state.handover(self.partition()).is_none() {
            tokio::select! {
                newer = control.changed(view.version) => view = newer,
                // Perhaps no other node can take over, and nothing changes.
                () = self.inner.local.stopping.cancelled() => return,
            }
        }
    }
}

impl ClusterKit {
    /// Runs `write` between two proofs that this node is the primary of `partition`. If this
    /// function returns `Ok`, the write may be acknowledged. `write` receives the token; its
    /// partition and epoch are the fencing token for storage that other nodes can reach.
    ///
    /// If this node is the primary, or may be about to become it, but cannot prove it yet, the
    /// write waits: for two leases and their margins at most (2.1 s with
    /// [`Profile::Lan`](crate::Profile::Lan), 0.3 s with `Fast`, 10.5 s with `Wan`). A new write waits
    /// likewise while this node hands the partition over; writes in progress may finish first. If
    /// another node is the primary, the function returns an error at once. The second proof is awaited
    /// in the same way: a short break in the connection to the leader does not make a write fail.
    ///
    /// # Errors
    /// [`GuardError::NotOwner`] when `write` was not run. [`GuardError::Lost`] when it was run, but
    /// must not be acknowledged.
    ///
    /// # Cancel safety
    /// Dropping the future drops `write` at the point that it has reached.
    ///
    /// # Examples
    /// ```
    /// use std::collections::BTreeMap;
    /// use clusterkit::{ClusterKit, Options};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    /// let node = ClusterKit::start(options).await?;
    /// let mut store = BTreeMap::new();
    /// let partition = node.partition(b"user:123");
    /// let fence = node
    ///     .guard(partition, async |token| {
    ///         // A real store refuses a write whose epoch is older than the last one it has seen.
    ///         store.insert("user:123", ("Ada", token.epoch()));
    ///         token.epoch()
    ///     })
    ///     .await?;
    /// // Only now may the write be acknowledged.
    /// assert_eq!(store["user:123"], ("Ada", fence));
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn guard<T>(
        &self,
        partition: PartitionId,
        write: impl AsyncFnOnce(OwnershipToken) -> T,
    ) -> Result<T, GuardError> {
        let (token, _running) = self.inner().ownership.begin_work(partition).await?;
        let written = self.inner().ownership.as_work(token, write(token)).await;
        match self.inner().ownership.await_renewal(&token).await {
            Ok(_) => Ok(written),
            Err(reason) => Err(GuardError::Lost(reason)),
        }
    }

    /// Runs `job` as the only node that does so: no two nodes run a job of one partition at the same time. The job
    /// ends when it returns, or is dropped when this node loses the partition.
    ///
    /// Before a planned change, the cluster lets the job end: [`Owned::releasing`] tells it that another node waits.
    /// After [`handover_deadline`](crate::Options::handover_deadline), 10 s by default, the job is dropped. If this
    /// node is cut off from the others, the job is dropped before another node takes over.
    ///
    /// # Errors
    /// [`GuardError::NotOwner`] when `job` was not run. [`GuardError::Lost`] when it was dropped before its end: the
    /// new owner should run it again.
    ///
    /// # Cancel safety
    /// Dropping the future drops `job` at the point that it has reached.
    ///
    /// # Limits
    /// Code that blocks its thread cannot be dropped. If such a job writes to storage that other nodes can reach, it
    /// must send [`Owned::epoch`] with each write.
    ///
    /// # Examples
    /// ```
    /// use clusterkit::{ClusterKit, Options};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    /// let node = ClusterKit::start(options).await?;
    /// let sent = node
    ///     .run_while_owned(node.partition(b"newsletter"), async |owned| {
    ///         let mut sent = 0;
    ///         while sent < 3 && !owned.is_releasing() {
    ///             sent += 1; // Send one letter.
    ///         }
    ///         sent
    ///     })
    ///     .await?;
    /// assert_eq!(sent, 3);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run_while_owned<T>(
        &self,
        partition: PartitionId,
        job: impl AsyncFnOnce(Owned) -> T,
    ) -> Result<T, GuardError> {
        let inner = self.inner();
        let (token, _running) = inner.ownership.begin_work(partition).await?;
        let owned = Owned {
            inner: Arc::clone(inner),
            token,
        };
        let job = inner.ownership.as_work(token, job(owned));
        let (mut job, mut lost) = (pin!(job), pin!(inner.ownership.lost(&token)));
        poll_fn(|context| {
            // The task may not have been polled since the token expired.
            if let Err(reason) = inner.ownership.continue_work(&token) {
                return Poll::Ready(Err(GuardError::Lost(reason)));
            }
            if let Poll::Ready(reason) = lost.as_mut().poll(context) {
                return Poll::Ready(Err(GuardError::Lost(reason)));
            }
            job.as_mut().poll(context).map(Ok)
        })
        .await
    }
}

impl OwnershipManager {
    /// Runs the code of a piece of work, so that [`Self::begin_work`] recognises it.
    fn as_work<T>(
        &self,
        token: OwnershipToken,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = T> {
        OUTER.scope((self.number(), token), work)
    }

    /// Distinguishes the nodes of a process.
    fn number(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Waits for the ownership of `partition`, and counts work under it as running.
    ///
    /// Work within other work of the same partition belongs to that one. During a handover it must not wait for a new
    /// ownership, because the handover waits for the outer work.
    async fn begin_work(
        &self,
        partition: PartitionId,
    ) -> Result<(OwnershipToken, Option<Running<'_>>), GuardError> {
        if let Ok((node, outer)) = OUTER.try_get()
            && (node, outer.partition()) == (self.number(), partition)
        {
            // If the lease expires in between, a guarded write may continue, and a job is dropped before its next poll.
            let token = self.await_renewal(&outer).await;
            return Ok((token.map_err(GuardError::NotOwner)?, None));
        }
        loop {
            let token = self.await_ownership(partition).await;
            let token = token.map_err(GuardError::NotOwner)?;
            let running = self.guards.begin(&token).map_err(GuardError::NotOwner)?;
            // Only now does the cluster wait for this work. A handover that began before has not seen it.
            let is_waited_for = self.raft.view().state.handover(partition).is_none();
            if is_waited_for && self.renew_ownership(&token).is_ok() {
                return Ok((token, Some(running)));
            }
        }
    }

    /// Returns a newer token for a job that began with `token`, if the job may continue.
    fn continue_work(&self, token: &OwnershipToken) -> Result<OwnershipToken, NoToken> {
        self.prove(|lease, state, now| lease.continue_with(state, token, now + MARGIN))
    }

    /// Waits until a job that began with `token` may not continue, and returns the reason.
    async fn lost(&self, token: &OwnershipToken) -> NoToken {
        let mut member = self.member.changes.subscribe();
        loop {
            let view = self.raft.view();
            let newer = match self.continue_work(token) {
                Ok(newer) => newer,
                Err(reason) => return reason,
            };
            let left = newer
                .valid_until()
                .saturating_since(self.clock.now() + MARGIN);
            let changed = async {
                tokio::select! {
                    _ = self.raft.control().changed(view.version) => {}
                    Ok(()) = member.changed() => {}
                }
            };
            // Check again after a timeout as after a change.
            let _ = self.runtimes.timeout(left, changed).await;
        }
    }
}
