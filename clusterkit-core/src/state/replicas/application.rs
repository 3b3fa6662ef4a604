//! What the nodes report about their application: the versions of its states, and the replicas that
//! have halted because their build cannot apply an entry. A halted replica still stores entries,
//! but becomes primary only if no other replica can.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::command::Rejected;
use crate::event::ChangeReason;
use crate::health::{ApplicationReport, RETIRED};
use crate::id::{Incarnation, PartitionId, RaftId};
use crate::node::Node;
use crate::notice::Notice;
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::replay::LIVENESS;
use crate::time::UnixMillis;

impl ClusterState {
    /// Returns the version of each state that has one.
    #[must_use]
    pub fn application_versions(&self) -> &BTreeMap<String, u32> {
        &self.application.versions
    }

    /// Returns what `node` last reported about its application.
    #[must_use]
    pub fn application_report(&self, node: RaftId) -> Option<&ApplicationReport> {
        self.application
            .reports
            .get(&node)
            .map(|(_, report)| report)
    }

    /// Returns whether `node` reports that its replica of `partition` has halted.
    #[must_use]
    pub fn is_halted(&self, node: RaftId, partition: PartitionId) -> bool {
        self.application_report(node)
            .is_some_and(|report| report.halted.contains(&partition))
    }

    /// Returns the notices of the live nodes.
    pub fn notices(&self) -> impl Iterator<Item = (&Arc<Node>, &Notice)> {
        self.application
            .reports
            .iter()
            .flat_map(|(node, (_, report))| {
                let live = self.node(*node).filter(|node| node.status.is_live());
                report
                    .notices
                    .iter()
                    .filter_map(move |notice| Some((live?, notice)))
            })
    }

    /// Returns whether the primary of `partition` has halted, so that no replica serves it.
    pub(crate) fn has_halted_primary(&self, partition: PartitionId) -> bool {
        let primary = self.partition(partition).and_then(|record| record.primary);
        primary.is_some_and(|primary| self.is_halted(primary, partition))
    }

    /// Returns whether the move of `partition` must not start at `now`, because it would only
    /// promote a halted replica, or might drop the only replica that has applied all entries.
    pub(crate) fn is_move_halted(&self, partition: PartitionId, now: UnixMillis) -> bool {
        let Some((row, record)) = self.target(partition).zip(self.partition(partition)) else {
            return false;
        };
        let is_halted = |node: &RaftId| self.is_halted(*node, partition);
        let has_halted_primary = self.has_halted_primary(partition);
        if !has_halted_primary && !row.first().is_some_and(is_halted) {
            return false;
        }
        planted!(HaltBlocksCopy => return true);
        if row.len() == record.members().count() && row.iter().all(|node| record.is_member(*node)) {
            return true;
        }
        if has_halted_primary {
            // A halted primary still sends its snapshot and its log, which the build of a new
            // member may be able to read.
            planted!(HaltedKeepsData => return true);
            let mut dropped = record.members().filter(|node| !row.contains(node));
            return dropped.any(|node| self.may_end_halt(node, row, now));
        }
        // From the level `LIVENESS` on, the move starts and its switch waits instead: see
        // `drops_last_applier`.
        self.feature_level < LIVENESS
            && row
                .iter()
                .all(|node| !record.is_in_sync(*node) || is_halted(node))
    }

    /// Returns whether a partition whose live replicas have halted should keep `member`, which is
    /// not in `row`, because the next process of `member` may have a build that can read the data.
    fn may_end_halt(&self, member: RaftId, row: &[RaftId], now: UnixMillis) -> bool {
        self.node(member).is_some_and(|node| {
            let departure = self.departure(node);
            let has_successor = row
                .iter()
                .filter_map(|other| self.node(*other))
                .any(|other| other.joined_at > node.status_since);
            let may_restart = !node.status.is_live()
                && !has_successor
                && now < node.status_since + Duration::from_millis(self.config.repair_delay_ms);
            !departure.is_drained() && (departure.may_return() || may_restart)
        })
    }

    /// Returns whether `partition` has a primary that applies entries, while all nodes of
    /// `remaining` have halted.
    pub(crate) fn drops_last_applier(
        &self,
        partition: PartitionId,
        mut remaining: impl Iterator<Item = RaftId>,
    ) -> bool {
        self.feature_level >= LIVENESS
            && remaining.all(|node| self.is_halted(node, partition))
            && self.partitions[partition.index()]
                .primary
                .is_some_and(|primary| !self.is_halted(primary, partition))
    }

    /// Returns the highest version of each state among the builds of the members.
    #[must_use]
    pub fn newest_versions(&self) -> BTreeMap<String, u32> {
        let mut newest = BTreeMap::new();
        for (name, &version) in self
            .application
            .reports
            .values()
            .flat_map(|(_, report)| &report.versions)
        {
            let known = newest.entry(name.clone()).or_insert(version);
            *known = version.max(*known);
        }
        newest
    }

    pub(crate) fn version_on(&self, node: RaftId, name: &str) -> u32 {
        self.application_report(node)
            .and_then(|report| report.versions.get(name).copied())
            .unwrap_or(0)
    }

    fn version_holder(&self) -> Option<RaftId> {
        self.application
            .reports
            .iter()
            .find_map(|(node, (_, report))| report.holds_version.then_some(*node))
    }

    /// Describes each version that some members have, and that the cluster does not use yet.
    pub(crate) fn rollouts(&self) -> impl Iterator<Item = String> {
        self.newest_versions()
            .into_iter()
            .filter_map(|(name, newest)| self.rollout(&name, newest))
    }

    fn rollout(&self, name: &str, newest: u32) -> Option<String> {
        let current = self.application.versions.get(name).copied().unwrap_or(0);
        if newest <= current {
            return None;
        }
        let older = Vec::from_iter(
            self.nodes()
                .filter(|node| self.version_on(node.raft_id, name) < newest),
        );
        let obstacle = match older.first() {
            Some(node) => format!("upgrade {} next, when the cluster is healthy", node.id),
            None => format!(
                "restart {} without CLUSTERKIT_HOLD_VERSION",
                self.name_of(self.version_holder()?)
            ),
        };
        let upgraded = self.nodes().len() - older.len();
        let all = self.nodes().len();
        if newest == RETIRED {
            return Some(format!(
                "{upgraded} of {all} nodes retire the state `{name}`, which keeps its data until \
                 all do; {obstacle}"
            ));
        }
        Some(format!(
            "version {newest} of the state `{name}` is on {upgraded} of {all} nodes, and the \
             cluster uses version {current}; {obstacle}"
        ))
    }

    pub(in crate::state) fn report_application(
        &mut self,
        node: RaftId,
        process: Incarnation,
        report: &ApplicationReport,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        self.check_process(node, process)?;
        Arc::make_mut(&mut self.application)
            .reports
            .insert(node, (process, report.clone()));
        self.set_machine(node, report.machine.clone());
        self.revise_application(change);
        Ok(())
    }

    /// Forgets the reports of earlier processes, raises the versions, and replaces halted
    /// primaries.
    pub(in crate::state) fn revise_application(&mut self, change: &mut Change) {
        if self.application.reports.is_empty() {
            return;
        }
        Arc::make_mut(&mut self.application)
            .reports
            .retain(|node, (process, report)| {
                *report != ApplicationReport::default()
                    && self
                        .nodes
                        .get(node)
                        .is_some_and(|node| node.incarnation == *process)
            });
        for name in self.newest_versions().into_keys() {
            let oldest = self
                .nodes()
                .map(|node| self.version_on(node.raft_id, &name))
                .min()
                .unwrap_or(0);
            if self.version_holder().is_none()
                && oldest > self.application.versions.get(&name).copied().unwrap_or(0)
            {
                Arc::make_mut(&mut self.application)
                    .versions
                    .insert(name, oldest);
            }
        }
        let halted = self
            .application
            .reports
            .values()
            .flat_map(|(_, report)| &report.halted);
        for id in Vec::from_iter(halted.copied().filter(|id| self.has_halted_primary(*id))) {
            let able = self.partitions[id.index()]
                .in_sync()
                .filter(|node| self.is_live(*node) && !self.is_halted(*node, id));
            if let Some(successor) = able.min_by_key(|node| self.reluctance(*node, change.at))
                && self.has_halted_primary(id)
            {
                self.pass_on(id, successor, ChangeReason::Failover, change);
                self.complete_plan_if_done(change);
            }
        }
    }
}
