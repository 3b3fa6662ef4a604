//! The rules for a replica whose process did not shut down cleanly, after Kafka's KIP-966.
//!
//! Its WAL may have lost records after their fsync, and then looks as if they were never written.
//! So the replica is *unclean* until it has caught up with a primary. It acts as primary only after
//! reconciliation with a complete peer: another member that has every acknowledged operation which
//! any other member has. That peer may be unclean too, as after a power failure: it is then enough
//! that one of the two disks is intact. If all such peers stay down, the cluster may mark them as
//! diverged, which ends the wait with an alarm.

use clusterkit::id::{Epoch, RaftId};
use clusterkit_core::partition::{OutOfSync, Partition};
use clusterkit_core::planted;

use super::state::ReplicaState;

impl ReplicaState {
    /// Records that the end of the log may be lost.
    pub(crate) fn mark_unclean(&mut self) {
        planted!(TrustReplicaWalEnd => return);
        self.is_unclean = true;
    }

    pub(crate) const fn is_unclean(&self) -> bool {
        self.is_unclean
    }

    /// Returns the complete peers, one of which must respond before this replica acts as the
    /// primary of `record`. The list may be empty. `knows_eligible` says whether the cluster keeps
    /// track of the `eligible` replicas.
    pub(crate) fn complete_peers(
        &self,
        record: &Partition,
        eligible: &[RaftId],
        knows_eligible: bool,
    ) -> Vec<RaftId> {
        if !self.is_unclean {
            return Vec::new();
        }
        // An entry of a later epoch proves that this log has all that was acknowledged before the
        // member fell behind.
        let own = self.log.last().epoch;
        let behind = record
            .behind
            .iter()
            .filter(|behind| behind.since > Epoch(0) && behind.since >= own && !behind.diverged);
        let mut peers = Vec::from_iter(
            record
                .in_sync()
                .filter(|node| Some(*node) != record.primary),
        );
        peers.extend(
            behind
                .clone()
                .map(|behind| behind.node)
                .filter(|node| eligible.contains(node)),
        );
        // The members are in the order in which they fell behind. Among those with the same epoch,
        // the last one is chosen.
        if peers.is_empty()
            && !knows_eligible
            && let Some(last) = behind.clone().max_by_key(|behind| behind.since)
        {
            // In an epoch without entries, as after a crash of all nodes, the order of the members
            // says nothing about their logs.
            let is_as_new = |behind: &&OutOfSync| {
                behind.node == last.node || (behind.since == last.since && own < last.since)
            };
            peers.extend(behind.filter(is_as_new).map(|behind| behind.node));
        }
        peers
    }
}
