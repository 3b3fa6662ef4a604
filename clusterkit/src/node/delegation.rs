//! [`Delegation`]: an ownership under which another process works. `rt/guards.rs` tracks it in the
//! same way as the guarded writes and jobs of `work.rs`.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_core::lease::OwnershipToken;
use clusterkit_core::time::Instant;

use crate::node::ClusterKit;
use crate::node::jobs::RESTART_BACKOFF;
use crate::node::load::Call;

/// The ownership of a partition, on behalf of another process. Returned by
/// [`ClusterKit::delegate`].
///
/// No other node becomes the owner before this value is dropped, or before the latest deadline that
/// [`valid_until`](Self::valid_until) has returned, whichever comes first. That also holds if this
/// node shuts down, is removed or crashes. So pass each new deadline to the other process, and drop
/// this value when that process has stopped its work.
///
/// Drop this value soon after [`releasing`](Self::releasing) or [`lost`](Self::lost) has returned.
/// Until it is dropped, nobody serves the partition.
#[must_use = "dropping it ends the delegation"]
pub struct Delegation {
    node: ClusterKit,
    token: OwnershipToken,
}

impl ClusterKit {
    /// Waits until this node owns `partition`, and returns the ownership for another process.
    /// Returns `None` once the node has begun to shut down.
    ///
    /// # Panics
    /// When the node was started without
    /// [`Options::delegates_ownership`](crate::Options::delegates_ownership).
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn start_worker(_: clusterkit::id::Epoch, _: clusterkit::cluster::Instant) {}
    /// # async fn stop_worker() {}
    /// # async fn run(node: clusterkit::ClusterKit) {
    /// while let Some(delegation) = node.delegate(node.partition(b"report")).await {
    ///     if let Some(deadline) = delegation.valid_until() {
    ///         start_worker(delegation.epoch(), deadline).await; // Renew the deadline while it works.
    ///         tokio::select! {
    ///             () = delegation.releasing() => {}
    ///             () = delegation.lost() => {}
    ///         }
    ///         stop_worker().await;
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn delegate(&self, partition: PartitionId) -> Option<Delegation> {
        assert!(
            self.inner.settings.delegates_ownership,
            "`delegate` needs `Options::delegates_ownership`"
        );
        let ownership = &self.inner.ownership;
        let delegating = async {
            loop {
                self.wait_until_primary(partition).await;
                if let Ok((token, _running)) = ownership.begin_work(partition).await
                    && ownership.continue_work(&token).is_ok()
                {
                    ownership.guards.delegate((partition, token.epoch()));
                    let node = self.clone();
                    return Delegation { node, token };
                }
                tokio::time::sleep(RESTART_BACKOFF).await;
            }
        };
        let stopping = &self.inner.local.stopping;
        stopping.run_until_cancelled(delegating).await
    }
}

impl Delegation {
    /// Returns the partition.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.token.partition()
    }

    /// Returns the epoch of the ownership: the fencing token.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.token.epoch()
    }

    /// Returns the deadline until which the other process may work, on the clock of
    /// [`ClusterKit::now`]. Each renewal of the lease extends it. Returns `None` if the ownership
    /// is [`lost`](Self::lost), or if a handover would reach its own deadline first. The deadlines
    /// that earlier calls have returned stay valid.
    #[must_use]
    pub fn valid_until(&self) -> Option<Instant> {
        let ownership = &self.node.inner.ownership;
        ownership
            .guards
            .promise((self.partition(), self.epoch()), || {
                let until = ownership.continue_work(&self.token).ok()?.valid_until();
                // A promised deadline that outlasts its ownership would hold the fence back, and so
                // delay every new owner in the cluster.
                if self
                    .handover_deadline()
                    .is_none_or(|deadline| until <= deadline)
                {
                    Some(until)
                } else {
                    None
                }
            })
    }

    /// Runs a request of the other process. The request's guarded writes to the partition belong to
    /// this ownership, so they do not wait for a handover that is itself waiting for that process.
    #[doc(hidden)] // for the objects of the agent
    pub async fn within<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let inner = &self.node.inner;
        let call = Call::begin(inner, Some(self.partition()), Some(self.node.now()));
        let mut work = pin!(inner.ownership.as_work(self.token, work));
        let result = poll_fn(|context| call.timed(|| work.as_mut().poll(context))).await;
        result.inspect(|_| call.succeed())
    }

    /// Returns the approximate time at which the leader will complete the open handover without
    /// waiting for this node.
    fn handover_deadline(&self) -> Option<Instant> {
        let state = &self.node.inner.view().state;
        let limit = Duration::from_millis(state.config().handover_deadline_ms);
        let deadline = state.handover(self.partition())?.asked_at + limit;
        Some(self.node.now() + deadline.saturating_since(self.node.wall()))
    }

    /// Waits until a handover or a shutdown waits only for delegations: all requests, streams and
    /// jobs of the partition in this process have ended, and no new ones begin.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn releasing(&self) {
        let inner = &self.node.inner;
        let partition = self.partition();
        // In a shutdown, the partition is served until its handover begins, or until it is clear
        // that none will.
        let handed_over = &inner.local.handed_over;
        let is_due =
            || handed_over.is_cancelled() || inner.view().state.handover(partition).is_some();
        loop {
            let version = inner.view().version;
            if is_due() {
                inner.ownership.guards.ended_here_on(partition).await;
                if is_due() {
                    return;
                }
            }
            let changed = self.node.log_changed_for(version, None);
            handed_over.run_until_cancelled(changed).await;
        }
    }

    /// Waits until the ownership has ended, or its lease was interrupted.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn lost(&self) {
        self.node.inner.ownership.lost(&self.token).await;
    }
}

impl Drop for Delegation {
    fn drop(&mut self) {
        let guards = &self.node.inner.ownership.guards;
        guards.end_delegation((self.partition(), self.epoch()));
    }
}

impl fmt::Debug for Delegation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Delegation").field(&self.token).finish()
    }
}
