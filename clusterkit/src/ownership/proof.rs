//! [`LeaseProof`]: the lease and the applied state at one moment, from which `lease.rs` makes
//! ownership tokens.

use std::sync::Arc;

use arc_swap::Guard;
use clusterkit_base::latest::Loaded;
use clusterkit_core::control::View;
use clusterkit_core::id::PartitionId;
use clusterkit_core::lease::{LeaseView, NoToken, OwnershipToken};
use clusterkit_core::member::MemberView;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::Instant;

/// Proves the ownership of any number of partitions at the moment of its creation, with one reading
/// of the clocks. It says nothing about work that happens after that moment.
#[derive(Debug)]
pub struct LeaseProof {
    pub(super) member: Guard<Option<Arc<MemberView>>>,
    pub(super) view: Loaded<View>,
    /// The time against which the lease is checked.
    pub(super) now: Instant,
    /// Whether this process had ended its lease, which `member` may not show.
    pub(super) has_ended: bool,
}

impl LeaseProof {
    pub(super) fn check<T>(
        &self,
        rule: impl FnOnce(&LeaseView, &ClusterState, Instant) -> Result<T, NoToken>,
    ) -> Result<T, NoToken> {
        let member = self.member.as_ref().ok_or(NoToken::LeaseExpired)?;
        let proven = rule(&member.lease, &self.view.state, self.now)?;
        if self.has_ended {
            return Err(NoToken::LeaseExpired);
        }
        Ok(proven)
    }

    fn token(&self, partition: PartitionId) -> Option<OwnershipToken> {
        self.check(|lease, state, now| lease.token(state, partition, now))
            .ok()
    }

    /// Returns the token of `partition`, unless another node is about to take over.
    #[must_use]
    pub fn token_for_new_work(&self, partition: PartitionId) -> Option<OwnershipToken> {
        let is_handed_over = self.view.state.handover(partition).is_some();
        self.token(partition).filter(|_| !is_handed_over)
    }

    /// Returns whether this node still had the ownership of `earlier`. If so, no other node was the
    /// primary in between.
    #[must_use]
    pub fn renews(&self, earlier: &OwnershipToken) -> bool {
        self.token(earlier.partition())
            .is_some_and(|newer| newer.epoch() == earlier.epoch())
    }
}
