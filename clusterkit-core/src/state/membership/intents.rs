//! Intents: handovers and restarts that an operator has declared.
//!
//! The node hands its primary roles over first. While a restart is expected, its replicas are not
//! replaced. When the intent ends, the node gets primary roles back. No data moves.

use alloc::vec::Vec;

use super::stop_risks::{FullDisks, copies_without, risks_of_stopping};
use crate::command::Rejected;
use crate::event::ChangeReason;
use crate::id::{PartitionId, RaftId};
use crate::intent::{DeclaredIntent, Intent};
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::time::UnixMillis;

impl ClusterState {
    /// Returns the intent declared for `node`, if any.
    #[must_use]
    pub fn intent(&self, node: RaftId) -> Option<DeclaredIntent> {
        self.intents.get(&node).copied()
    }

    /// Returns all nodes with a declared intent, in order of joining.
    pub fn intents(&self) -> impl Iterator<Item = (RaftId, DeclaredIntent)> {
        self.intents
            .iter()
            .map(|(&node, &intended)| (node, intended))
    }

    /// Returns the time until which `node` is expected back from an announced restart. Its replicas
    /// are not replaced before that time.
    #[must_use]
    pub fn expected_until(&self, node: RaftId) -> Option<UnixMillis> {
        self.intent(node).and_then(|intended| intended.until)
    }

    /// Returns the partitions of which `node` is primary and for which no other in-sync member may
    /// become primary.
    #[must_use]
    pub(crate) fn without_successor(&self, node: RaftId) -> Vec<PartitionId> {
        let owned = self
            .partitions_by_id()
            .filter(|(_, partition)| partition.primary == Some(node));
        let without_successor = owned.filter(|(id, _)| {
            let mut others = self.available_replicas(*id).filter(|&other| other != node);
            !others.any(|other| self.may_stand_in(other))
        });
        without_successor.map(|(id, _)| id).collect()
    }

    pub(in crate::state) fn set_intent(
        &mut self,
        node: RaftId,
        intent: Option<Intent>,
        force: bool,
        promotions: &[(PartitionId, RaftId)],
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let id = self.member(node)?.id.clone();
        change.node = Some(node);
        let Some(intent) = intent else {
            self.end_intent(node, change);
            return Ok(());
        };
        intent.validate().map_err(Rejected::Invalid)?;
        if matches!(intent, Intent::Restart { .. }) && !force {
            let (lost, short) = copies_without(self, &[node], &[], FullDisks::in_apply(self));
            if !lost.is_empty() || !short.is_empty() {
                let min_in_sync = self.config.min_in_sync;
                return Err(Rejected::MayNotStop {
                    id,
                    lost,
                    short,
                    min_in_sync,
                });
            }
        }
        let partitions = self.without_successor(node);
        if !force && !partitions.is_empty() {
            return Err(Rejected::NoSuccessor { id, partitions });
        }
        let owned = self.partitions.iter();
        let owned = owned.filter(|partition| partition.primary == Some(node));
        let intended = DeclaredIntent {
            intent,
            since: change.at,
            until: intent.until(change.at),
            led: u32::try_from(owned.count()).unwrap_or(u32::MAX),
        };
        self.eligibility_changed(change);
        self.intents.insert(node, intended);
        self.hand_over(node, promotions, ChangeReason::Manual, true, change);
        Ok(())
    }

    pub(in crate::state) fn reserve_stop(
        &mut self,
        node: RaftId,
        ttl_ms: u64,
        voters: &[RaftId],
        promotions: &[(PartitionId, RaftId)],
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let id = self.member(node)?.id.clone();
        let answer = risks_of_stopping(self, &[node], voters, FullDisks::in_apply(self));
        if !answer.is_yes() {
            return Err(Rejected::StopNotReserved { id, answer });
        }
        let intent = Some(Intent::Restart { ttl_ms });
        self.set_intent(node, intent, true, promotions, change)
    }

    /// Ends the intents that have expired at the time of the command.
    pub(in crate::state) fn expire_intents(&mut self, change: &Change) {
        let is_expired =
            |intent: &DeclaredIntent| intent.until.is_some_and(|until| until <= change.at);
        let expired: Vec<RaftId> = self
            .intents()
            .filter(|(_, intended)| is_expired(intended))
            .map(|(node, _)| node)
            .collect();
        for node in expired {
            self.end_intent(node, change);
        }
    }

    /// Ends an announced restart of `node` because its next process has started.
    pub(super) fn end_restart(&mut self, node: RaftId, change: &Change) {
        if self.expected_until(node).is_some() {
            self.end_intent(node, change);
        }
    }

    fn end_intent(&mut self, node: RaftId, change: &Change) {
        if self.intents.remove(&node).is_some() {
            // The node may become primary again.
            self.eligibility_changed(change);
        }
    }
}
