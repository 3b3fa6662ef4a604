//! Guarded work on many partitions at once, for the engine of `clusterkit-replica`. `work.rs` has
//! the same rules for the single requests of an application.

use std::fmt;

use clusterkit_core::id::PartitionId;
use clusterkit_core::lease::{NoToken, OwnershipToken};
use clusterkit_core::time::Instant;

use crate::node::handle::NodeHandle;
use crate::node::inner::Inner;
use crate::node::load::Call;
use crate::ownership::proof::LeaseProof;
use crate::rt::guards::Running;

/// A request that runs under the ownership of one partition. Its result may be sent only after a
/// later proof has [renewed](LeaseProof::renews) its token.
pub struct Work<'a> {
    token: OwnershipToken,
    /// Makes a handover wait. It is `None` for a read, and for work that is nested in other work.
    _running: Option<Running<'a>>,
    call: Call<'a>,
}

impl fmt::Debug for Work<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Work").field(&self.token).finish()
    }
}

impl<'a> Work<'a> {
    fn new(
        node: &'a Inner,
        token: OwnershipToken,
        running: Option<Running<'a>>,
        begun: Instant,
    ) -> Self {
        // The outer work already measures nested work.
        let measured = running.as_ref().map(|_| token.partition());
        Self {
            token,
            _running: running,
            call: Call::begin(node, measured, Some(begun)),
        }
    }

    /// Returns the token with which the work has begun.
    pub const fn token(&self) -> &OwnershipToken {
        &self.token
    }

    /// Runs `step`, and counts its time as load of the partition.
    pub fn timed<T>(&self, step: impl FnOnce() -> T) -> T {
        self.call.timed(step)
    }

    /// Ends the work at `now`. Work that is dropped instead counts as an error.
    pub fn end(self, now: Instant, is_error: bool) {
        self.call.end(now, is_error);
    }
}

impl NodeHandle {
    /// Returns the lease and the applied state as they are now, or `None` if this node can own
    /// nothing.
    #[must_use]
    pub fn prove(&self) -> Option<LeaseProof> {
        self.node().inner.ownership.proof().ok()
    }

    /// Begins a write on each of `partitions`, with two proofs for all of them. The result is
    /// `None` for a partition that needs [`Self::await_write`].
    pub fn begin_writes(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
        begun: Instant,
    ) -> impl Iterator<Item = Option<Work<'_>>> {
        let node = &*self.node().inner;
        let ownership = &node.ownership;
        let before = self.prove();
        let registered = Vec::from_iter(partitions.map(|partition| {
            let token = before.as_ref()?.token_for_new_work(partition)?;
            match ownership.outer(partition) {
                Some(outer) if outer.epoch() == token.epoch() => Some((token, None)),
                Some(_) => None,
                None => Some((token, Some(ownership.guards.begin(&token).ok()?))),
            }
        }));
        // The cluster waits for this work only from now on. A handover that began earlier has not
        // seen the work, so check again.
        let after = self.prove();
        registered.into_iter().map(move |registered| {
            let (token, running) = registered?;
            let newer = after.as_ref()?.token_for_new_work(token.partition())?;
            if newer.epoch() != token.epoch() {
                return None;
            }
            Some(Work::new(node, token, running, begun))
        })
    }

    /// Waits for the ownership of `partition` as [`guard`](crate::ClusterKit::guard) does, and
    /// begins a write.
    ///
    /// # Errors
    /// This node does not own the partition.
    pub async fn await_write(
        &self,
        partition: PartitionId,
        begun: Instant,
    ) -> Result<Work<'_>, NoToken> {
        let node = &*self.node().inner;
        let (token, running) = node.ownership.begin_work(partition).await?;
        Ok(Work::new(node, token, running, begun))
    }

    /// Begins a read that does not wait. A handover need not wait for it either, because a read
    /// whose token is not renewed is simply repeated.
    #[must_use]
    pub fn begin_read(&self, token: OwnershipToken, begun: Instant) -> Work<'_> {
        let node = &self.node().inner;
        Work {
            token,
            _running: None,
            call: Call::begin(node, Some(token.partition()), Some(begun)),
        }
    }

    /// Waits until a proof renews `token`. Returns false if its ownership is lost.
    pub async fn await_renewal(&self, token: OwnershipToken) -> bool {
        let ownership = &self.node().inner.ownership;
        ownership.await_renewal(&token).await.is_ok()
    }
}
