//! Guarded writes, and jobs that must not run twice. `ownership/work.rs` ties them to the lease.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use clusterkit_core::id::PartitionId;
use clusterkit_core::lease::OwnershipToken;

use crate::error::GuardError;
use crate::node::ClusterKit;
use crate::node::load::Call;
use crate::ownership::work::Owned;

impl ClusterKit {
    /// Runs `write` between two proofs that this node is the primary of `partition`. If this
    /// function returns `Ok`, the write may be acknowledged. `write` receives the token; its
    /// partition and epoch are the fencing token for storage that other nodes can reach.
    ///
    /// If this node is the primary, or may be about to become it, but cannot prove it yet, the
    /// write waits for at most two leases and their margins (2.1 s with
    /// [`Profile::Lan`](crate::options::Profile::Lan), 0.3 s with `Fast`, 10.5 s with `Wan`). A new
    /// write also waits while this node hands the partition over; writes in progress may finish
    /// first. If another node is the primary, the function returns an error at once. The function
    /// waits for the second proof in the same way, so a short break in the connection to the leader
    /// does not make a write fail. Neither does a move that changes only the followers of the
    /// partition.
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
        self.guard_checked(partition, write, |_| false).await
    }

    /// Like [`Self::guard`], but counts the request as an error if `is_error` returns true for its
    /// result.
    pub async fn guard_checked<T>(
        &self,
        partition: PartitionId,
        write: impl AsyncFnOnce(OwnershipToken) -> T,
        is_error: fn(&T) -> bool,
    ) -> Result<T, GuardError> {
        let ownership = &self.inner.ownership;
        let begun_at = self.now();
        let begun = ownership.begin_work(partition).await;
        let (token, running) = begun.map_err(GuardError::NotOwner)?;
        let call = Call::begin(
            &self.inner,
            running.as_ref().map(|_| partition),
            Some(begun_at),
        );
        let written = {
            let mut writing = pin!(ownership.as_work(token, write(token)));
            poll_fn(|context| call.timed(|| writing.as_mut().poll(context))).await
        };
        if let Err(reason) = ownership.await_renewal(&token).await {
            return Err(GuardError::Lost(reason));
        }
        if !is_error(&written) {
            call.succeed();
        }
        Ok(written)
    }

    /// Runs `job` exclusively: no two nodes run a job of one partition at the same time. The job
    /// ends when it returns, or is dropped when this node loses the partition.
    ///
    /// Before a planned change, the cluster lets the job end: [`Owned::releasing`] tells it that
    /// another node waits. After [`handover_deadline`](crate::Options::handover_deadline), 10 s by
    /// default, the job is dropped. If this node is cut off from the others, the job is dropped
    /// before another node takes over.
    ///
    /// # Errors
    /// [`GuardError::NotOwner`] when `job` was not run. [`GuardError::Lost`] when it was dropped
    /// before its end: the new owner should run it again.
    ///
    /// # Cancel safety
    /// Dropping the future drops `job` at the point that it has reached.
    ///
    /// # Limits
    /// Code that blocks its thread cannot be dropped. If such a job writes to storage that other
    /// nodes can reach, it must send [`Owned::epoch`] with each write.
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
        let ownership = &self.inner.ownership;
        let begun = ownership.begin_work(partition).await;
        let (token, running) = begun.map_err(GuardError::NotOwner)?;
        let call = Call::begin(&self.inner, running.as_ref().map(|_| partition), None);
        let owned = Owned::new(Arc::clone(ownership), token);
        let job = ownership.as_work(token, job(owned));
        let mut job = pin!(job);
        let mut lost = pin!(ownership.lost(&token));
        poll_fn(|context| {
            // The task may not have been polled since the token expired.
            if let Err(reason) = ownership.continue_work(&token) {
                return Poll::Ready(Err(GuardError::Lost(reason)));
            }
            if let Poll::Ready(reason) = lost.as_mut().poll(context) {
                return Poll::Ready(Err(GuardError::Lost(reason)));
            }
            call.timed(|| job.as_mut().poll(context)).map(Ok)
        })
        .await
    }
}
