//! Which nodes should be primaries, based on their health reports and on how often they went down.
//!
//! Neither criterion moves data. If a node reports itself as unhealthy, in-sync replicas on other
//! nodes are promoted in its place. A node that goes down often (*flaps*) has a longer repair
//! delay, is promoted last, and gets a smaller share of the primaries until its outages are
//! forgotten.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::command::Rejected;
use crate::event::{ChangeReason, EventKind, NodeUnhealthy};
use crate::health::{Health, HealthReport, UnhealthyReport};
use crate::id::{Incarnation, PartitionId, RaftId};
use crate::node::Node;
use crate::placement::RELUCTANCE_MAX;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::records::Outages;
use crate::state::replay::{DISK_FULL_FIELD, LINKS_RECORDED, UNHEALTHY_EVENTS, names_full_disk};
use crate::time::UnixMillis;

/// Maximum number of times that the repair delay of a flapping node is doubled: up to 8 times the
/// delay.
const DOUBLINGS_MAX: u32 = 3;

impl ClusterState {
    /// Returns the unhealthy status that `node` has reported, `None` if it is healthy.
    #[must_use]
    pub fn unhealthy_report(&self, node: RaftId) -> Option<&UnhealthyReport> {
        self.unhealthy.get(&node)
    }

    pub(crate) fn is_disk_full(&self, node: RaftId) -> bool {
        self.unhealthy_report(node).is_some_and(|report| {
            if self.feature_level >= DISK_FULL_FIELD {
                report.is_disk_full
            } else {
                names_full_disk(&report.reason)
            }
        })
    }

    /// Returns the replicas of `id` that can acknowledge a write. The status figure "may fail",
    /// `may_stop` and `prestop` all count these replicas.
    pub(crate) fn writable_replicas(&self, id: PartitionId) -> impl Iterator<Item = RaftId> {
        self.available_replicas(id)
            .filter(|node| !self.is_disk_full(*node))
    }

    /// Returns how many in-sync replicas of `partition` have reported a full disk, and how many
    /// have not.
    #[must_use]
    pub fn full_replicas(&self, partition: PartitionId) -> (u32, u32) {
        let in_sync = self.partition(partition).into_iter();
        in_sync
            .flat_map(|record| record.in_sync())
            .fold((0, 0), |(full, others), node| {
                if self.is_disk_full(node) {
                    (full + 1, others)
                } else {
                    (full, others + 1)
                }
            })
    }

    /// Returns the recorded outages of `node`, `None` if it never went down unexpectedly.
    #[must_use]
    pub fn outages(&self, node: RaftId) -> Option<Outages> {
        self.outages.get(&node).copied()
    }

    /// Returns how long `node` may stay down before its replicas are rebuilt on other nodes: the
    /// configured delay, doubled for each remembered outage after the first, up to 8 times the
    /// delay. Zero for a node that is ephemeral or leaving.
    #[must_use]
    pub fn repair_delay(&self, node: &Node) -> Duration {
        if !self.departure(node).has_repair_delay() {
            return Duration::ZERO;
        }
        let delay = Duration::from_millis(self.config.repair_delay_ms);
        let outages = self
            .outages(node.raft_id)
            .map_or(0, |outages| outages.count);
        delay.saturating_mul(1 << outages.saturating_sub(1).min(DOUBLINGS_MAX))
    }

    /// Returns how many times a plan made at `at` halves the share of primaries of `node`: once for
    /// each remembered outage after the first, up to 3 times.
    #[must_use]
    pub fn primary_share_halvings(&self, node: RaftId, at: UnixMillis) -> u8 {
        let outages = self
            .outages(node)
            .map_or(0, |outages| outages.remembered(at));
        let halvings = outages.saturating_sub(1).min(u32::from(RELUCTANCE_MAX));
        u8::try_from(halvings).unwrap_or(RELUCTANCE_MAX)
    }

    /// Returns the time written into the last plan.
    #[must_use]
    pub const fn planned_at(&self) -> UnixMillis {
        self.planned_at
    }

    /// Returns the earliest time at which a flapping live node should get its full share of
    /// primaries back. The leader makes a new plan at that time. Returns `None` if the last plan
    /// reduced the share of no live node.
    ///
    /// Outages that are forgotten earlier cause no plan of their own, so that the node gets its
    /// share back in one step. A plan made for another reason considers them.
    #[must_use]
    pub fn full_share_at(&self) -> Option<UnixMillis> {
        let heeded = self.outages.iter().filter(|&(&node, _)| {
            self.is_live(node) && self.primary_share_halvings(node, self.planned_at) > 0
        });
        heeded.map(|(_, outages)| outages.over_at()).min()
    }

    /// Tells whether `node` may become primary: it is live, healthy and not slow, its process is
    /// not stopping, and no operator has declared a handover or restart.
    #[must_use]
    pub fn may_be_primary(&self, node: RaftId) -> bool {
        self.may_stand_in(node) && !self.is_slow(node)
    }

    /// Tells whether `node` may take over from a primary that must give up its role. A slow node
    /// qualifies, because a slow primary is better than none.
    pub(in crate::state) fn may_stand_in(&self, node: RaftId) -> bool {
        self.is_live(node)
            && !self.unhealthy.contains_key(&node)
            && !self.hands_over_primaries(node)
    }

    /// Returns a rank for choosing a primary at `now`; lower is better. Unhealthy nodes rank worst,
    /// followed by nodes that are about to stop, a slow node, nodes in less preferred zones, and
    /// flapping nodes.
    pub(in crate::state) fn reluctance(
        &self,
        node: RaftId,
        now: UnixMillis,
    ) -> (bool, bool, bool, usize, bool) {
        let outages = self
            .outages(node)
            .map_or(0, |outages| outages.remembered(now));
        let is_unhealthy = self.unhealthy.contains_key(&node);
        (
            is_unhealthy,
            self.hands_over_primaries(node),
            self.is_slow(node),
            self.zone_rank(node, now),
            outages > 1,
        )
    }

    /// Records that `change` changes which nodes may become primary. The leader then makes a new
    /// plan, and plans computed before this command are rejected.
    pub(in crate::state) const fn eligibility_changed(&mut self, change: &Change) {
        self.primaries_outdated = true;
        self.eligibility_changed_at = change.index;
    }

    /// Counts an outage of `node`, unless the stop was announced.
    pub(in crate::state) fn note_outage(&mut self, node: RaftId, change: &Change) {
        if self
            .departure_of(node)
            .is_some_and(|departure| !departure.should_run())
        {
            return;
        }
        let before = self
            .outages(node)
            .map_or(0, |outages| outages.remembered(change.at));
        let outages = Outages {
            count: before.saturating_add(1),
            at: change.at,
        };
        self.outages.insert(node, outages);
    }

    pub(in crate::state) fn set_health(
        &mut self,
        node: RaftId,
        incarnation: Incarnation,
        report: &HealthReport,
        promotions: &[(PartitionId, RaftId)],
        change: &mut Change,
    ) -> Result<(), Rejected> {
        report.validate().map_err(Rejected::Invalid)?;
        self.check_process(node, incarnation)?;
        change.node = Some(node);
        change.health_may_differ = true;
        let was_healthy = !self.unhealthy.contains_key(&node);
        if was_healthy != (report.health == Health::Healthy) {
            self.eligibility_changed(change);
        }
        if report.health == Health::Healthy {
            self.unhealthy.remove(&node);
            return Ok(());
        }
        // A blocked application never finishes its in-flight work.
        let waits = report.health != Health::Down && !report.is_blocked;
        let before = self.unhealthy_report(node);
        let since = before.map_or(change.at, |earlier| earlier.since);
        if self.feature_level >= UNHEALTHY_EVENTS
            && before.is_none_or(|earlier| earlier.reason != report.reason)
        {
            let reason = Arc::clone(&report.reason);
            change.emit(EventKind::NodeUnhealthy(NodeUnhealthy { node, reason }));
        }
        let report = UnhealthyReport {
            health: report.health,
            reason: Arc::clone(&report.reason),
            since,
            is_blocked: report.is_blocked && self.feature_level >= LINKS_RECORDED,
            is_disk_full: report.is_disk_full && self.feature_level >= DISK_FULL_FIELD,
        };
        self.unhealthy.insert(node, report);
        self.hand_over(node, promotions, ChangeReason::Failover, waits, change);
        Ok(())
    }

    /// Rejects commands that do not come from the current process of `node`.
    pub(in crate::state) fn check_process(
        &self,
        node: RaftId,
        incarnation: Incarnation,
    ) -> Result<(), Rejected> {
        let current = self.member(node)?.incarnation;
        if current == incarnation {
            return Ok(());
        }
        Err(Rejected::StaleIncarnation {
            node,
            given: incarnation,
            current,
        })
    }

    /// Promotes other members in place of the primary `node`. If `waits` is true, the primary
    /// finishes its in-flight work first. Partitions without another in-sync member that may become
    /// primary stay as they are.
    pub(in crate::state) fn hand_over(
        &mut self,
        node: RaftId,
        promotions: &[(PartitionId, RaftId)],
        reason: ChangeReason,
        waits: bool,
        change: &mut Change,
    ) {
        let ids = self.partitions_by_id();
        let ids = ids.filter(|(_, partition)| partition.primary == Some(node));
        let ids: Vec<PartitionId> = ids.map(|(id, _)| id).collect();
        for id in ids {
            let open = self.handover(id).filter(|_| waits);
            if open.is_some_and(|open| self.is_possible(id, open)) {
                continue;
            }
            match self.stand_in_for_primary(id, promotions, change) {
                Some(successor) if waits => self.begin_handover(id, successor, reason, change),
                Some(successor) => self.pass_on(id, successor, reason, change),
                None => {}
            }
        }
        self.complete_plan_if_done(change);
    }

    /// Returns the member that takes over from the primary of `id`, if that node may no longer be
    /// primary. This is the member named in `promotions`, or otherwise the best-suited member.
    pub(super) fn stand_in_for_primary(
        &self,
        id: PartitionId,
        promotions: &[(PartitionId, RaftId)],
        change: &Change,
    ) -> Option<RaftId> {
        let partition = &self.partitions[id.index()];
        let primary = partition
            .primary
            .filter(|&primary| !self.may_be_primary(primary))?;
        let fit = |successor: &RaftId| {
            *successor != primary
                && partition.is_in_sync(*successor)
                && self.may_stand_in(*successor)
                && !self.is_halted(*successor, id)
        };
        let named = promotions.iter().find(|(named, _)| *named == id);
        let named = named.map(|&(_, successor)| successor).filter(fit);
        named.or_else(|| self.successor(partition, &[primary], change.at).filter(fit))
    }
}
