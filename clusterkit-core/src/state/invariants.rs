//! Invariants of the state after every command, checked by tests, the simulator and debug builds.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::ClusterState;
use super::history::recall::count;
use crate::collections::CollectTree as _;
use crate::id::{PartitionId, RaftId};
use crate::node::Drain;
use crate::partition::{Partition, Stage};

impl ClusterState {
    /// Checks every invariant of the state.
    ///
    /// # Errors
    /// A description of the first broken invariant. A broken invariant is a bug in this crate.
    pub fn check_invariants(&self) -> Result<(), String> {
        if self.cluster.is_none() {
            return if self.nodes.is_empty() && self.partitions.is_empty() {
                Ok(())
            } else {
                Err(String::from(
                    "there are nodes or partitions before the cluster is formed",
                ))
            };
        }
        if self.partitions.len() != self.config.partition_count as usize {
            return Err(format!(
                "{} partition records, configured are {}",
                self.partitions.len(),
                self.config.partition_count
            ));
        }
        self.check_nodes()?;
        for (id, partition) in self.partitions_by_id() {
            self.check_partition(id, partition)?;
        }
        self.check_targets()?;
        self.check_books()
    }

    /// Checks the parts of the state that differ from `before`: every changed record, and every
    /// partition that names a changed node. If `before` has no broken invariant, this finds the
    /// same errors as [`Self::check_invariants`] and is faster.
    ///
    /// # Errors
    /// As [`Self::check_invariants`].
    pub fn check_invariants_since(&self, before: &Self) -> Result<(), String> {
        let other = before.cluster != self.cluster || before.config != self.config;
        let sizes = (self.partitions.len(), before.partitions.len());
        if self.cluster.is_none() || other || sizes.0 != sizes.1 || self.epoch < before.epoch {
            return self.check_invariants();
        }
        let touched = self.touched_since(before);
        if !touched.is_empty() {
            self.check_nodes()?;
        }
        for (id, partition, known) in self.partitions.unshared(&before.partitions) {
            if partition != known {
                self.check_partition(id, partition)?;
            }
        }
        // The same plan can only lose target rows, so they need a check only if the plan or a node
        // has changed.
        if !touched.is_empty() || self.plan_id() != before.plan_id() {
            self.check_targets()?;
        }
        if !touched.is_empty() {
            for (id, partition) in self.partitions_by_id() {
                if names_any(partition, &touched) {
                    self.check_partition(id, partition)?;
                }
            }
        }
        self.check_books()
    }

    /// Returns in order the nodes whose records or absences differ between `before` and this state.
    fn touched_since(&self, before: &Self) -> Vec<RaftId> {
        let mut touched = Vec::new();
        let mut known = before.nodes.iter().peekable();
        for (id, node) in &self.nodes {
            while let Some((gone, _)) = known.next_if(|(other, _)| *other < id) {
                touched.push(*gone);
            }
            let same = known.next_if(|(other, _)| *other == id);
            if same.is_none_or(|(_, other)| !Arc::ptr_eq(node, other)) {
                touched.push(*id);
            }
        }
        touched.extend(known.map(|(gone, _)| *gone));
        // Absences also record whether a node was ever active.
        let pairs = [(self, before), (before, self)].into_iter();
        for (a, b) in pairs.filter(|(a, b)| !Arc::ptr_eq(&a.absences, &b.absences)) {
            let absences = a.absences.iter();
            let changed = absences.filter(|&(id, absence)| b.absences.get(id) != Some(absence));
            touched.extend(changed.map(|(id, _)| *id));
        }
        touched.sort_unstable();
        touched.dedup();
        touched
    }

    fn check_nodes(&self) -> Result<(), String> {
        let ids: BTreeSet<_> = self.nodes.values().map(|node| &node.id).collect_tree();
        if ids.len() != self.nodes.len() {
            return Err(String::from("two nodes have the same id"));
        }
        if self.nodes.iter().any(|(id, node)| *id != node.raft_id) {
            return Err(String::from("a node is stored under another internal id"));
        }
        Ok(())
    }

    fn check_partition(&self, id: PartitionId, partition: &Partition) -> Result<(), String> {
        if let Some(broken) = partition.broken_invariant() {
            return Err(format!(
                "partition {id} breaks the invariant `{broken}`: {partition:?}"
            ));
        }
        let target = match &partition.stage {
            Stage::Syncing(migration) => migration.target.as_slice(),
            Stage::Stable | Stage::Cleanup { .. } => &[],
        };
        let joining = partition.joining().iter().map(|joining| joining.node);
        let others = partition.leaving().iter().chain(target).copied();
        for node in partition.members().chain(joining).chain(others) {
            if !self.nodes.contains_key(&node) {
                return Err(format!(
                    "partition {id} names {node}, which is not a member"
                ));
            }
            if self.was_never_active(node) {
                return Err(format!(
                    "partition {id} names {node}, which has never been active"
                ));
            }
        }
        match partition.primary {
            Some(primary) if !self.is_live(primary) => {
                return Err(format!("partition {id}: the primary {primary} is not live"));
            }
            None if partition.in_sync().any(|node| self.is_live(node)) => {
                return Err(format!(
                    "partition {id} has no primary although a live member is in sync"
                ));
            }
            Some(_) | None => {}
        }
        let absent = |node: &RaftId| !self.is_live(*node);
        if partition.primary.is_some() && partition.in_sync().any(|node| absent(&node)) {
            return Err(format!(
                "partition {id} has a primary, and a member that is down counts as in sync"
            ));
        }
        if partition.leaving().iter().any(absent) {
            return Err(format!(
                "partition {id} waits for a release by a node that is down"
            ));
        }
        if partition.epoch > self.epoch {
            return Err(format!(
                "partition {id}: its epoch is above the epoch of the cluster"
            ));
        }
        if partition.last_event > self.last_event {
            return Err(format!(
                "partition {id}: its newest event is after the last event of the cluster"
            ));
        }
        for behind in &partition.behind {
            let is_asked = behind.stage.is_some();
            if is_asked != (partition.primary.is_some() && self.is_live(behind.node)) {
                let problem = if is_asked {
                    "is asked to catch up and cannot"
                } else {
                    "can catch up and is not asked to"
                };
                return Err(format!("partition {id}: {} {problem}", behind.node));
            }
        }
        Ok(())
    }

    fn check_targets(&self) -> Result<(), String> {
        let rows = self.plan.iter().flat_map(|plan| plan.targets().iter());
        let mut named = rows.flat_map(|(_, row)| row.iter());
        if named.all(|node| self.nodes.contains_key(node)) {
            Ok(())
        } else {
            Err(String::from("the plan names a node that is not a member"))
        }
    }

    /// Checks everything except nodes, partitions and their target rows.
    fn check_books(&self) -> Result<(), String> {
        let mut levels = self.nodes.values().map(|node| node.feature_level);
        if levels.any(|level| level < self.feature_level) {
            return Err(String::from(
                "a member has a lower feature level than the cluster",
            ));
        }
        if self.plan.iter().any(|plan| plan.targets().is_empty()) {
            return Err(String::from("the plan in force has no target rows"));
        }
        let slow = self.slow_nodes.iter().map(|slow| &slow.node);
        let recorded = self.unhealthy.keys().chain(self.outages.keys()).chain(slow);
        let mut recorded = recorded.chain(self.intents.keys()).chain(self.stops.keys());
        if recorded.any(|node| !self.nodes.contains_key(node)) {
            return Err(String::from(
                "a health report, outage, intent or stop belongs to no member",
            ));
        }
        let mut open = self.handovers();
        if let Some((id, open)) = open.find(|(id, open)| !self.is_possible(*id, open)) {
            return Err(format!(
                "partition {id}: this handover is impossible: {open:?}"
            ));
        }
        for (id, eligible) in self.eligible.iter() {
            let partition = &self.partitions[id.index()];
            let are_members = eligible.iter().all(|&node| partition.is_member(node));
            if !are_members || !self.is_below_min_in_sync(partition) {
                return Err(format!(
                    "partition {id}: {eligible:?} cannot be eligible replicas of {partition:?}"
                ));
            }
        }
        let authorities = 1 + usize::from(self.security.succession.is_some());
        if self.is_secured() && self.security.authorities.len() != authorities {
            return Err(format!(
                "there are {} CAs, expected {authorities}",
                self.security.authorities.len()
            ));
        }
        if !self.pauses.is_sorted_by(|a, b| a.work < b.work) {
            return Err(String::from("the pauses are not sorted or not distinct"));
        }
        let drains = |node: &&Arc<crate::node::Node>| node.drain != Drain::No;
        let draining = self.nodes.values().filter(drains).map(|node| &node.raft_id);
        if !self.drains.keys().eq(draining) {
            return Err(String::from(
                "the recorded drains differ from the draining nodes",
            ));
        }
        let newest = self.events().next_back();
        if newest.is_some_and(|event| event.seq != self.last_event) {
            return Err(String::from("the newest event is missing"));
        }
        let changes: u32 = self.events.iter().map(|event| count(event)).sum();
        if changes != self.changes_kept {
            return Err(String::from(
                "the number of kept partition changes is wrong",
            ));
        }
        Ok(())
    }
}

/// Tells whether `partition` names any of `nodes`, which must be sorted.
fn names_any(partition: &Partition, nodes: &[RaftId]) -> bool {
    if nodes.is_empty() {
        return false;
    }
    let target = match &partition.stage {
        Stage::Syncing(migration) => migration.target.as_slice(),
        Stage::Stable | Stage::Cleanup { .. } => &[],
    };
    let joining = partition.joining().iter().map(|joining| joining.node);
    let others = partition.leaving().iter().chain(target).copied();
    let mut named = partition.members().chain(joining).chain(others);
    named.any(|node| nodes.binary_search(&node).is_ok())
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::command::Command;
    use crate::config::ClusterConfig;
    use crate::id::{ClusterId, DiskId, Epoch, LogIndex, NodeId};
    use crate::node::{NodeSpec, NodeStatus};
    use crate::time::UnixMillis;

    /// Returns a cluster of three nodes, the first of which is primary of all partitions.
    fn formed() -> ClusterState {
        let spec = |number: u8| {
            let id = NodeId::new(format!("n{number}")).unwrap();
            NodeSpec::new(
                id,
                DiskId::from_bytes([number; 16]),
                &format!("n{number}:1"),
            )
        };
        let at = UnixMillis(0);
        let mut state = ClusterState::new();
        let bootstrap = Command::Bootstrap {
            cluster: ClusterId::from_bytes([1; 16]),
            config: ClusterConfig {
                partition_count: 4,
                ..ClusterConfig::default()
            },
            node: spec(1),
            at,
        };
        state.apply(LogIndex(1), &bootstrap).unwrap();
        for (number, index) in [(2, 2), (3, 4)] {
            let node = spec(number);
            let replaces = None;
            let join = Command::Join { node, replaces, at };
            state.apply(LogIndex(index), &join).unwrap();
            let node = RaftId(index);
            let activate = Command::Activate { node, at };
            state.apply(LogIndex(index + 1), &activate).unwrap();
        }
        for index in 0..state.partitions.len() {
            state.partitions[index].primary = Some(RaftId::BOOTSTRAP);
        }
        state.check_invariants().unwrap();
        state
    }

    #[test]
    fn checking_only_the_changes_finds_the_same_errors_as_a_full_check() {
        let whole = formed();
        let breaks: [fn(&mut ClusterState); 6] = [
            |state| state.partitions[2].epoch = Epoch(99),
            |state| state.partitions[3].primary = Some(RaftId(77)),
            // These changes touch only a node that the partitions name.
            |state| {
                let node = state.nodes.get_mut(&RaftId::BOOTSTRAP).unwrap();
                Arc::make_mut(node).status = NodeStatus::Down;
            },
            |state| drop(state.nodes.remove(&RaftId::BOOTSTRAP)),
            |state| {
                let absence = super::super::Absence {
                    since: UnixMillis(0),
                    held: vec![],
                    copied: vec![],
                    was_joining: true,
                    passed_over: false,
                };
                Arc::make_mut(&mut state.absences).insert(RaftId::BOOTSTRAP, absence);
            },
            |state| {
                let node = state.nodes.last_entry().unwrap().into_mut();
                Arc::make_mut(node).spec.id = NodeId::new("n1").unwrap();
            },
        ];
        for (number, breaks) in breaks.into_iter().enumerate() {
            let mut broken = whole.clone();
            breaks(&mut broken);
            let all = broken.check_invariants().unwrap_err();
            assert_eq!(broken.check_invariants_since(&whole), Err(all), "{number}");
        }
        assert_eq!(whole.check_invariants_since(&whole.clone()), Ok(()));
    }
}
