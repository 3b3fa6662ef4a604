//! Asks a rejoining node to delete its replicas that were rebuilt on other nodes while it was down.
//!
//! The cluster opens no cleanup stage for a node that is down. So [`HookOrder`] derives a cleanup
//! from each verdict [`CopyState::Foreign`] of the node's own rejoin. Nothing waits for the
//! acknowledgement of such a cleanup.

use alloc::collections::BTreeSet;

use super::{HookAck, HookOrder, OpenStage};
use crate::event::{
    ChangeReason, ChangeStage, CopyState, Event, EventKind, PartitionChanged, Role,
};
use crate::id::{RaftId, StageId};
use crate::partition::Partition;
use crate::state::ClusterState;

/// The derived cleanups that wait or run.
#[derive(Debug, Default)]
pub(super) struct StaleReplicas(BTreeSet<OpenStage>);

impl StaleReplicas {
    /// Like [`HookAck::is_wanted`], but a derived cleanup is also wanted if the partition is about
    /// to be copied to this node again. A returning node often gets its partitions back at once,
    /// and without the cleanup the new copy would merge into the stale data.
    pub(super) fn is_wanted(
        &self,
        answer: HookAck,
        state: &ClusterState,
        me: RaftId,
        open: OpenStage,
    ) -> bool {
        let precedes_copy = || {
            let mut joining = state
                .partition(open.0)
                .into_iter()
                .flat_map(|partition| partition.joining());
            joining.any(|joining| joining.node == me && !joining.synced && joining.stage > open.1)
        };
        answer.is_wanted(state, me, open) || (self.0.contains(&open) && precedes_copy())
    }

    pub(super) fn remove(&mut self, open: OpenStage) {
        self.0.remove(&open);
    }
}

impl HookOrder {
    /// Declares whether this node is asked to delete its stale replicas when it rejoins. Default
    /// `false`.
    #[must_use]
    pub const fn with_stale_cleanup(mut self, cleans_up: bool) -> Self {
        self.cleans_up = cleans_up;
        self
    }

    pub(super) fn clean_up_stale(&mut self, event: &Event, state: &ClusterState) {
        let rejoined = match &event.kind {
            EventKind::NodeRejoined(rejoined) if self.cleans_up && rejoined.node == self.me => {
                rejoined
            }
            _ => return,
        };
        for stale in rejoined
            .verdicts
            .iter()
            .filter(|replica| replica.verdict == CopyState::Foreign)
        {
            let open = (stale.partition, StageId(event.index.0));
            // If the cluster has lost the partition, or may be about to, an operator could need
            // this replica.
            let is_served = |record: &&Partition| {
                record.primary.is_some()
                    && state
                        .last_loss(open.0)
                        .is_none_or(|loss| loss.at < rejoined.last_seen_at)
            };
            let Some(record) = state.partition(open.0).filter(is_served) else {
                continue;
            };
            let cleanup = PartitionChanged {
                partition: open.0,
                stage: ChangeStage::Cleanup,
                stage_id: open.1,
                sources: record.sources(self.me),
                target: self.me,
                role: Role::None,
                reason: ChangeReason::Rebalance,
                old_primary: record.primary,
                new_primary: record.primary,
                behind_since: None,
                epoch: record.epoch,
            };
            if self.stale.0.insert(open) {
                self.take_change(event.seq, event.at, &cleanup, state);
            }
            if !self.open.contains(&open) {
                self.stale.remove(open);
            }
        }
    }
}
