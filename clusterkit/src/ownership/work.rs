//! Work that only the owner of a partition does: guarded writes, and jobs that must not run twice.
//!
//! `node/work.rs` runs the work. `rt/guards.rs` tracks it, so that another node takes over only
//! after the work has ended.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::clock::Clock as _;
use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_core::lease::{NoToken, OwnershipToken};

use crate::ownership::lease::OwnershipManager;
use crate::rt::guards::Running;

/// How long before its token expires a job is stopped.
const MARGIN: Duration = Duration::from_millis(20);

tokio::task_local! {
    /// The work whose code is running now: the number of its node, and its token.
    static OUTER: (usize, OwnershipToken);
}

/// The ownership of a partition, for a job under
/// [`ClusterKit::run_while_owned`](crate::ClusterKit::run_while_owned).
#[derive(Clone)]
pub struct Owned {
    ownership: Arc<OwnershipManager>,
    token: OwnershipToken,
}

impl fmt::Debug for Owned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Owned").field(&self.token).finish()
    }
}

impl Owned {
    pub(crate) const fn new(ownership: Arc<OwnershipManager>, token: OwnershipToken) -> Self {
        Self { ownership, token }
    }

    /// Waits until work under this ownership may not continue.
    #[cfg(feature = "tower")]
    pub(crate) async fn lost(&self) {
        self.ownership.lost(&self.token).await;
    }

    /// Returns the partition.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.token.partition()
    }

    /// Returns the epoch of the ownership. Send it with the partition to storage that other nodes
    /// can reach: the storage can then refuse writes of earlier owners.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.token.epoch()
    }

    /// Returns whether another node is waiting to take over the partition, or this node is shutting
    /// down. A long-running job should then return soon.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        let view = self.ownership.raft.view();
        view.state.handover(self.partition()).is_some()
            || self.ownership.local.stopping.is_cancelled()
    }

    /// Waits until another node wants to take over the partition, or this node begins to shut down.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn releasing(&self) {
        let control = self.ownership.raft.control();
        let mut view = control.view();
        while view.state.handover(self.partition()).is_none() {
            tokio::select! {
                newer = control.changed_for(view.version, None) => view = newer,
                // If no other node can take over, the view never changes, so watch for the shutdown
                // too.
                () = self.ownership.local.stopping.cancelled() => return,
            }
        }
    }
}

impl OwnershipManager {
    /// Runs the code of a piece of work, so that [`Self::begin_work`] recognises it.
    pub(crate) fn as_work<T>(
        &self,
        token: OwnershipToken,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = T> {
        OUTER.scope((self.number(), token), work)
    }

    /// Returns a number that distinguishes this node from other nodes in the same process.
    fn number(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Returns the token of the work on `partition` whose code runs now.
    pub(crate) fn outer(&self, partition: PartitionId) -> Option<OwnershipToken> {
        let (node, token) = OUTER.try_get().ok()?;
        if (node, token.partition()) == (self.number(), partition) {
            Some(token)
        } else {
            None
        }
    }

    pub(crate) fn is_within_work(&self, partition: PartitionId) -> bool {
        self.outer(partition).is_some()
    }

    /// Waits for the ownership of `partition`, and counts work under it as running.
    ///
    /// Work that is nested in other work on the same partition belongs to the outer work. During a
    /// handover, the nested work must not wait for a new ownership, because the handover waits for
    /// the outer work.
    pub(crate) async fn begin_work(
        &self,
        partition: PartitionId,
    ) -> Result<(OwnershipToken, Option<Running<'_>>), NoToken> {
        if let Some(outer) = self.outer(partition) {
            // If the lease expires in between, a guarded write may continue, and a job is dropped
            // before its next poll.
            return Ok((self.await_renewal(&outer).await?, None));
        }
        loop {
            let token = self.await_ownership(partition).await?;
            let running = self.guards.begin(&token)?;
            // The cluster waits for this work only from now on. A handover that began earlier has
            // not seen the work, so check again.
            let is_waited_for = self.raft.view().state.handover(partition).is_none();
            if is_waited_for && self.renew_ownership(&token).is_ok() {
                return Ok((token, Some(running)));
            }
        }
    }

    /// Returns a newer token for a job that began with `token`, if the job may continue.
    pub(crate) fn continue_work(&self, token: &OwnershipToken) -> Result<OwnershipToken, NoToken> {
        self.prove(|lease, state, now| {
            let partition = token.partition();
            if state
                .final_copy_due(partition)
                .is_some_and(|due| due <= self.clock.wall())
            {
                return Err(NoToken::HandingOver { partition });
            }
            lease.continue_with(state, token, now + MARGIN)
        })
    }

    /// Waits until a job that began with `token` may not continue, and returns the reason.
    pub(crate) async fn lost(&self, token: &OwnershipToken) -> NoToken {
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
                    _ = self.raft.control().changed_for(view.version, None) => {}
                    Ok(()) = member.changed() => {}
                }
            };
            // The loop checks again after a timeout, just as after a change.
            let _ = self.runtimes.timeout(left, changed).await;
        }
    }
}
