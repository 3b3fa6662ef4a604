//! Membership commands, and their effects on the partitions of the nodes.
//!
//! Two operations contain the rules. *Fail over* takes all primary roles from a node: an in-sync
//! replica on another node is promoted, and the failed node's replicas are marked as behind.
//! *Revive* brings a node back: it determines the state of each of its replicas and asks the node
//! to catch up where writes are missing.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::collections::{CollectTree as _, SharedSort as _};
use crate::command::Rejected;
use crate::config::{ConfigError, NODES_MAX};
use crate::event::{
    ChangeReason, ChangeStage, CopyState, CopyVerdict, DrainCancelled, DrainStarted, EventKind,
    LeaveReason, NodeChanged, NodeJoined, NodeRejoined, Role,
};
use crate::id::{Epoch, Incarnation, PartitionId, RaftId};
use crate::node::{Drain, NODE_TEXT_MAX_BYTES, Node, NodeSpec, NodeStatus};
use crate::partition::{OutOfSync, Partition, Stage};
use crate::planted;
use crate::state::change::{Change, What};
use crate::state::replay::{ALARMS, DISK_FULL_FIELD, LIVENESS, names_full_disk};
use crate::state::{Absence, ClusterState};
use crate::store;
use crate::time::UnixMillis;

impl ClusterState {
    pub(in crate::state) fn join(
        &mut self,
        spec: &NodeSpec,
        replaces: Option<RaftId>,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        spec.validate().map_err(Rejected::Invalid)?;
        refuse_too_far(spec, Incarnation::default())?;
        self.refuse_older(spec)?;
        if let Some(known) = self.nodes.values().find(|node| node.disk == spec.disk) {
            if known.id != spec.id {
                return Err(Rejected::WrongDisk {
                    node: known.raft_id,
                });
            }
            // The node has already joined, and retries because the response was lost.
            change.node = Some(known.raft_id);
            return Ok(());
        }
        let holder = self.node_by_id(spec.id.as_str()).cloned();
        if let Some(holder) = &holder {
            let dead = holder.status == NodeStatus::Down && replaces == Some(holder.raft_id);
            if !dead {
                return Err(Rejected::NodeIdInUse {
                    id: holder.id.clone(),
                    holder: holder.raft_id,
                    address: Arc::clone(&holder.address),
                    status: holder.status,
                });
            }
        }
        self.refuse_taken_address(&spec.address, holder.as_ref().map(|node| node.raft_id))?;
        if self.nodes.len() - usize::from(holder.is_some()) >= NODES_MAX {
            let limit = u32::try_from(NODES_MAX).unwrap_or(u32::MAX);
            return Err(Rejected::TooManyNodes { limit });
        }
        self.use_token(spec, change.at)?;
        if let Some(holder) = holder {
            self.expel(&holder, LeaveReason::Removed, change);
        }
        let id = RaftId(change.index.0);
        planted!(ReuseRaftId => let id = replaces.unwrap_or(id));
        let node = Node::new(id, spec.clone(), change.at);
        change.node = Some(node.raft_id);
        change.published = true;
        self.nodes.insert(node.raft_id, Arc::new(node));
        Ok(())
    }

    pub(in crate::state) fn announce(
        &mut self,
        raft_id: RaftId,
        spec: &NodeSpec,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        spec.validate().map_err(Rejected::Invalid)?;
        let node = self.member(raft_id)?;
        if node.disk != spec.disk || node.id != spec.id {
            return Err(Rejected::WrongDisk { node: raft_id });
        }
        if spec.incarnation < node.incarnation {
            return Err(Rejected::StaleIncarnation {
                node: raft_id,
                given: spec.incarnation,
                current: node.incarnation,
            });
        }
        if node.key.is_some() && node.key != spec.key {
            return Err(Rejected::OtherKey { node: raft_id });
        }
        refuse_too_far(spec, node.incarnation)?;
        self.refuse_older(spec)?;
        let before = Arc::clone(node);
        let moved = self.previous_holder(&spec.address, &before)?;
        change.node = Some(raft_id);
        let restarted = spec.incarnation > before.incarnation;
        let was_down = before.status == NodeStatus::Down;
        let mut after = (*before).clone();
        after.announce(spec.clone());
        if let Some(mut other) = moved {
            // The two nodes have swapped addresses, or the other node will announce its new address
            // soon.
            Arc::make_mut(&mut other).spec.address = Arc::clone(&before.address);
            change.published = true;
            self.nodes.insert(other.raft_id, other);
        }
        if after != *before {
            change.published = true;
            self.note_drain(raft_id, after.drain != Drain::No, change);
            self.nodes.insert(raft_id, Arc::new(after));
        }
        if restarted && self.unhealthy.remove(&raft_id).is_some() {
            // A health report ends with the process that sent it.
            change.health_may_differ = true;
            self.eligibility_changed(change);
        }
        if restarted && !was_down && self.feature_level >= LIVENESS {
            // The outage is recorded before the announced stop is cleared, because that record
            // distinguishes a graceful shutdown from a crash.
            self.note_outage(raft_id, change);
        }
        if restarted {
            self.end_restart(raft_id, change);
            self.end_stop(raft_id, change);
        }
        if restarted {
            let kept = store::compare(before.store, before.incarnation, spec.store);
            self.check_store(raft_id, kept, change);
        }
        let position = change.position();
        if restarted && !was_down {
            // The node restarted before it was marked down. The new process holds no roles.
            self.fail_over(&[raft_id], &[], ChangeReason::Failover, change);
        }
        // An announcement that arrives after the goodbye of the same process does not revive the
        // node.
        if restarted || (was_down && !self.has_said_goodbye(raft_id)) {
            self.revive(raft_id, &[], position, change);
        }
        // A lost store may have cancelled the last move of the plan.
        self.complete_plan_if_done(change);
        Ok(())
    }

    /// Rejects a node whose feature level is below that of the cluster.
    fn refuse_older(&self, spec: &NodeSpec) -> Result<(), Rejected> {
        if spec.feature_level < self.feature_level {
            return Err(Rejected::OlderFeatureLevel {
                id: spec.id.clone(),
                given: spec.feature_level,
                current: self.feature_level,
            });
        }
        Ok(())
    }

    /// Raises the recorded feature level of every member to at least `level`. A member that returns
    /// with a lower level is then rejected.
    pub(in crate::state) fn raise_members_to(&mut self, level: u32, change: &mut Change) {
        for node in self.nodes.values_mut() {
            if node.feature_level < level {
                Arc::make_mut(node).spec.feature_level = level;
                change.published = true;
            }
        }
    }

    /// Raises the feature level of the cluster to the lowest level of all members.
    pub(in crate::state) fn raise_feature_level(&mut self) {
        let known = self.nodes.values().map(|node| node.feature_level);
        let level = self.feature_level.max(known.min().unwrap_or(0));
        if self.feature_level < DISK_FULL_FIELD && level >= DISK_FULL_FIELD {
            for report in self.unhealthy.values_mut() {
                report.is_disk_full = names_full_disk(&report.reason);
            }
        }
        self.feature_level = level;
    }

    pub(in crate::state) fn activate(
        &mut self,
        raft_id: RaftId,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        change.node = Some(raft_id);
        let node = self.member(raft_id)?;
        if node.status != NodeStatus::Joining {
            return Ok(());
        }
        let status = running(node.drain);
        self.set_status(raft_id, status, change);
        let cluster_size = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        change.emit(EventKind::NodeJoined(NodeJoined {
            node: raft_id,
            cluster_size,
            is_bootstrap: false,
        }));
        Ok(())
    }

    pub(in crate::state) fn activate_all(&mut self, nodes: &[RaftId], change: &mut Change) {
        for &node in nodes {
            // The node may have been removed since the leader decided.
            let _ = self.activate(node, change);
        }
        change.node = None;
    }

    pub(in crate::state) fn update_node(
        &mut self,
        raft_id: RaftId,
        weight: Option<u32>,
        zone: Option<&Arc<str>>,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let before = Arc::clone(self.member(raft_id)?);
        change.node = Some(raft_id);
        let mut node = (*before).clone();
        if let Some(zone) = zone {
            if zone.len() > NODE_TEXT_MAX_BYTES {
                let limit = format_args!("at most {NODE_TEXT_MAX_BYTES} bytes");
                return Err(Rejected::Invalid(ConfigError::new("zone", zone, limit)));
            }
            node.spec.zone = Arc::clone(zone);
        }
        node.spec.weight = weight.unwrap_or(node.weight);
        let others = || {
            let mut others = self.nodes.values();
            others.any(|other| other.raft_id != raft_id && other.takes_data())
        };
        if before.takes_data() && !node.takes_data() && !others() {
            return Err(Rejected::LastNode {
                id: before.id.clone(),
            });
        }
        if node != *before {
            let told = NodeChanged {
                node: raft_id,
                weight: weight.filter(|&weight| weight != before.weight),
                zone: zone.filter(|&zone| *zone != before.zone).cloned(),
            };
            change.tell(self, EventKind::NodeChanged(told));
            change.published = true;
            self.nodes.insert(raft_id, Arc::new(node));
        }
        Ok(())
    }

    pub(in crate::state) fn mark_down(
        &mut self,
        nodes: &[RaftId],
        promotions: &[(PartitionId, RaftId)],
        change: &mut Change,
    ) {
        let mut gone: Vec<RaftId> = nodes
            .iter()
            .copied()
            .filter(|&id| self.is_live(id))
            .collect();
        gone.sort_unstable();
        gone.dedup();
        let with_reason = |&node: &RaftId| {
            if self.is_stopping(node) {
                (node, LeaveReason::Stopped)
            } else {
                (node, LeaveReason::Failed)
            }
        };
        self.emit_left(&gone.iter().map(with_reason).collect::<Vec<_>>(), change);
        self.fail_over(&gone, promotions, ChangeReason::Failover, change);
        for id in gone {
            let never_active = self.was_never_active(id);
            self.note_outage(id, change);
            self.set_status(id, NodeStatus::Down, change);
            self.plan_without(id);
            if never_active && let Some(node) = self.nodes.get_mut(&id) {
                Arc::make_mut(node).evicted = true;
            }
        }
    }

    pub(in crate::state) fn mark_up(&mut self, nodes: &[RaftId], change: &mut Change) {
        let mut back: Vec<&Arc<Node>> = Vec::new();
        for node in nodes.iter().filter_map(|&id| self.node(id)) {
            // If a live node uses the same address, that node may have answered instead of this
            // one. This node must announce itself again.
            let taken = back.iter().any(|other| other.address == node.address)
                || self
                    .refuse_taken_address(&node.address, Some(node.raft_id))
                    .is_err();
            let ended = self.has_said_goodbye(node.raft_id);
            if node.status == NodeStatus::Down && !taken && !ended {
                back.push(node);
            }
        }
        let back: Vec<RaftId> = back.iter().map(|node| node.raft_id).collect();
        for &node in &back {
            self.revive(node, &back, change.position(), change);
        }
    }

    pub(in crate::state) fn evict(&mut self, nodes: &[RaftId], change: &mut Change) {
        for &id in nodes {
            let waited_for = |node: &&Arc<Node>| node.status == NodeStatus::Down && !node.evicted;
            let Some(node) = self.node(id).filter(waited_for) else {
                continue;
            };
            let mut node = (**node).clone();
            node.evicted = true;
            change.published = true;
            self.nodes.insert(id, Arc::new(node));
        }
    }

    pub(in crate::state) fn drain(
        &mut self,
        raft_id: RaftId,
        on: bool,
        leave: bool,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let node = self.member(raft_id)?;
        change.node = Some(raft_id);
        let wanted = match (on, leave) {
            (false, _) => Drain::No,
            (true, false) => Drain::Empty,
            (true, true) => Drain::Leave,
        };
        if node.drain == wanted {
            return Ok(());
        }
        let others = self
            .nodes
            .values()
            .any(|other| other.raft_id != raft_id && other.takes_data());
        if on && !others {
            return Err(Rejected::LastNode {
                id: node.id.clone(),
            });
        }
        let mut node = (**node).clone();
        node.drain = wanted;
        if node.status.takes_part() {
            let status = running(wanted);
            if node.status != status {
                node.status = status;
                node.status_since = change.at;
            }
        }
        change.published = true;
        self.nodes.insert(raft_id, Arc::new(node));
        let node = raft_id;
        let told = if on {
            EventKind::DrainStarted(DrainStarted { node, leave })
        } else {
            EventKind::DrainCancelled(DrainCancelled { node })
        };
        change.tell(self, told);
        self.note_drain(raft_id, on, change);
        Ok(())
    }

    pub(in crate::state) fn remove(
        &mut self,
        raft_id: RaftId,
        reason: LeaveReason,
        force: bool,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let node = Arc::clone(self.member(raft_id)?);
        change.node = Some(raft_id);
        let mut others = self.nodes.values().filter(|other| other.raft_id != raft_id);
        if !others.any(|other| other.status.takes_part()) {
            return Err(Rejected::LastNode {
                id: node.id.clone(),
            });
        }
        if !force {
            let held = self
                .partitions
                .iter()
                .filter(|partition| partition.involves(raft_id));
            let partitions = u32::try_from(held.count()).unwrap_or(u32::MAX);
            if partitions > 0 {
                return Err(Rejected::HoldsPartitions {
                    id: node.id.clone(),
                    partitions,
                });
            }
        }
        let was_empty = !self.holds_anything(raft_id);
        self.expel(&node, reason, change);
        if self.feature_level >= ALARMS && was_empty && self.plan.is_none() {
            // The repair finished while the node was down, so its placement has not been saved as
            // the home yet.
            self.remember_home();
        }
        Ok(())
    }

    /// Takes all primary roles from the nodes `gone` at once. If a partition has another live
    /// in-sync member, the replicas on `gone` are marked as behind. Otherwise they stay in sync,
    /// because they are the last in-sync replicas.
    pub(super) fn fail_over(
        &mut self,
        gone: &[RaftId],
        promotions: &[(PartitionId, RaftId)],
        reason: ChangeReason,
        change: &mut Change,
    ) {
        let absence = |&node: &RaftId| {
            let absence = Absence {
                since: change.at,
                held: Vec::new(),
                copied: Vec::new(),
                was_joining: self.was_never_active(node),
                passed_over: false,
            };
            (node, absence)
        };
        let mut absences: BTreeMap<RaftId, Absence> = gone.iter().map(absence).collect_tree();
        // If the list has several promotions for one partition, the first one applies.
        let promotions: BTreeMap<PartitionId, RaftId> =
            promotions.iter().rev().copied().collect_tree();
        for i in 0..self.partitions.len() {
            let id = PartitionId::from_index(i);
            let known = &self.partitions[i];
            let gone = known.involved().filter(|node| absences.contains_key(node));
            let mut gone: Vec<RaftId> = gone.collect();
            if gone.is_empty() {
                continue;
            }
            gone.sort_unstable();
            let gone = &gone[..];
            for node in gone {
                match absences.get_mut(node) {
                    Some(losses) if known.holders().any(|holder| holder == *node) => {
                        losses.held.push(id)
                    }
                    Some(losses) => losses.copied.push(id),
                    None => {}
                }
            }
            let mut partition = known.clone();
            forget_stage_of(&mut partition, gone);
            let wanted = promotions
                .get(&id)
                .copied()
                .filter(|&node| partition.is_in_sync(node))
                .filter(|node| self.is_live(*node) && !gone.contains(node));
            let successor = wanted.or_else(|| self.successor(&partition, gone, change.at));
            let old_primary = partition.primary;
            let orphaned = old_primary.is_some_and(|primary| gone.contains(&primary));
            if successor.is_some() {
                let since = partition.epoch;
                mark_behind(&mut partition, gone, since);
            }
            if orphaned {
                set_primary(&mut partition, successor);
                let epoch = change.next;
                planted!(FailoverKeepsEpoch => let epoch = partition.epoch);
                partition.epoch = epoch;
                self.primaries_outdated = true;
            }
            if partition.primary.is_none() {
                // Without a primary there is no source to catch up from.
                for behind in &mut partition.behind {
                    behind.stage = None;
                }
            }
            change.published = true;
            if orphaned && let Some(target) = successor {
                let what = switched(change, Role::Primary, reason, old_primary);
                change.emit_partition(id, &partition, target, what);
            }
            self.partitions[i] = partition;
        }
        Arc::make_mut(&mut self.absences).extend(absences);
    }

    /// Marks a member up, determines the state of its replicas and asks it to catch up. The
    /// `NodeRejoined` event is inserted at `position`, before the events that the return causes.
    /// The nodes `with` are marked up by the same command.
    fn revive(&mut self, raft_id: RaftId, with: &[RaftId], position: usize, change: &mut Change) {
        let Some(node) = self.node(raft_id) else {
            return;
        };
        let joining = self.was_never_active(raft_id);
        let status = if joining {
            NodeStatus::Joining
        } else {
            running(node.drain)
        };
        let mut node = (**node).clone();
        node.evicted = false;
        self.nodes.insert(raft_id, Arc::new(node));
        self.set_status(raft_id, status, change);
        let absence = Arc::make_mut(&mut self.absences).remove(&raft_id);
        self.plan_with(absence.as_ref());
        let mut verdicts = Vec::new();
        let mut record = |partition, verdict| verdicts.push(CopyVerdict { partition, verdict });
        let held = absence.iter().flat_map(|a| a.held.iter().chain(&a.copied));
        for &id in held {
            if !self.partitions[id.index()].involves(raft_id) {
                record(id, CopyState::Foreign);
            }
        }
        for i in 0..self.partitions.len() {
            if !self.partitions[i].involves(raft_id) {
                continue;
            }
            let id = PartitionId::from_index(i);
            let mut partition = self.partitions[i].clone();
            self.readmit_eligible(id, &mut partition, raft_id);
            let has = |ids: &[PartitionId]| ids.binary_search(&id).is_ok();
            let knew = |a: &Absence| has(&a.held) || has(&a.copied);
            if partition.is_member(raft_id) && absence.as_ref().is_some_and(knew) {
                let behind = partition
                    .behind
                    .iter()
                    .find(|behind| behind.node == raft_id);
                planted!(RejoinIsCurrent => let behind = None);
                let verdict = match behind {
                    None => CopyState::Current,
                    Some(behind) if behind.diverged => CopyState::Diverged,
                    Some(behind) => CopyState::Behind(behind.since),
                };
                record(id, verdict);
            }
            // The successor is usually the returning node itself, or another member if the node's
            // store was lost.
            if partition.primary.is_none()
                && let Some(successor) = self.successor(&partition, &[], change.at)
            {
                self.take_over(id, &mut partition, successor, with, change);
            }
            self.open_catch_up(id, &mut partition, change);
            reopen_joining(id, &mut partition, raft_id, change);
            change.published = true;
            self.partitions[i] = partition;
        }
        if joining {
            return;
        }
        let last_seen_at = absence.as_ref().map_or(change.at, |absence| absence.since);
        verdicts.order_by_key(|verdict| verdict.partition);
        change.emit_at(
            position,
            EventKind::NodeRejoined(NodeRejoined {
                node: raft_id,
                last_seen_at,
                partitions_before_leave: absence.map(|absence| absence.held).unwrap_or_default(),
                verdicts,
            }),
        );
    }

    /// Promotes the in-sync member `node` in a partition without a primary. Members that are down
    /// count as behind from now on, except the nodes `with`, which the same command marks up.
    pub(in crate::state) fn take_over(
        &mut self,
        id: PartitionId,
        partition: &mut Partition,
        node: RaftId,
        with: &[RaftId],
        change: &mut Change,
    ) {
        let absent: Vec<RaftId> = partition
            .members()
            .filter(|&member| member != node && !self.is_live(member) && !with.contains(&member))
            .collect();
        let since = partition.epoch;
        mark_behind(partition, &absent, since);
        set_primary(partition, Some(node));
        partition.epoch = change.next;
        self.primaries_outdated = true;
        let what = switched(change, Role::Primary, ChangeReason::Failover, None);
        change.emit_partition(id, partition, node, what);
    }

    /// Asks every live member that is behind to catch up, unless it was asked already.
    pub(in crate::state) fn open_catch_up(
        &self,
        id: PartitionId,
        partition: &mut Partition,
        change: &mut Change,
    ) {
        if partition.primary.is_none() {
            return;
        }
        let mut asked = Vec::new();
        for behind in &mut partition.behind {
            if behind.stage.is_none() && self.is_live(behind.node) {
                behind.stage = Some(change.stage());
                behind.asked_at = change.at;
                asked.push(behind.node);
            }
        }
        for node in asked {
            let what = What {
                stage: ChangeStage::Syncing,
                stage_id: change.stage(),
                role: Role::Replica,
                reason: ChangeReason::NodeJoin,
                old_primary: partition.primary,
            };
            change.emit_partition(id, partition, node, what);
        }
    }

    /// Tells whether `node` is a member that has never been active.
    #[must_use]
    pub fn was_never_active(&self, node: RaftId) -> bool {
        let joining = |node: &Arc<Node>| node.status == NodeStatus::Joining;
        self.node(node).is_some_and(joining)
            || self
                .absences
                .get(&node)
                .is_some_and(|absence| absence.was_joining)
    }

    pub(super) fn set_status(&mut self, raft_id: RaftId, status: NodeStatus, change: &mut Change) {
        let Some(node) = self.nodes.get_mut(&raft_id) else {
            return;
        };
        let node = Arc::make_mut(node);
        node.status = status;
        node.status_since = change.at;
        change.published = true;
    }

    pub(in crate::state) fn member(&self, node: RaftId) -> Result<&Arc<Node>, Rejected> {
        self.node(node).ok_or(Rejected::UnknownNode { node })
    }

    /// Returns the live member that had `address` before `node` announced it. The leader has
    /// reached `node` at that address, so the other member must have moved.
    fn previous_holder(
        &self,
        address: &Arc<str>,
        node: &Node,
    ) -> Result<Option<Arc<Node>>, Rejected> {
        let holds = |other: &&Arc<Node>, address: &Arc<str>| {
            other.address == *address && other.raft_id != node.raft_id && other.status.is_live()
        };
        let holder = self.nodes.values().find(|other| holds(other, address));
        let is_left_free = !self
            .nodes
            .values()
            .any(|other| holds(&other, &node.address));
        match holder {
            Some(_) if node.address == *address || !is_left_free => {
                self.refuse_taken_address(address, Some(node.raft_id))?;
                Ok(None)
            }
            holder => Ok(holder.cloned()),
        }
    }

    fn refuse_taken_address(
        &self,
        address: &Arc<str>,
        except: Option<RaftId>,
    ) -> Result<(), Rejected> {
        let taken = self.nodes.values().find(|node| {
            node.address == *address && Some(node.raft_id) != except && node.status.is_live()
        });
        taken.map_or(Ok(()), |node| {
            Err(Rejected::AddressInUse {
                address: Arc::clone(address),
                holder: node.id.clone(),
            })
        })
    }
}

/// Returns the status of an active node with the drain setting `drain`.
const fn running(drain: Drain) -> NodeStatus {
    match drain {
        Drain::No => NodeStatus::Active,
        Drain::Empty | Drain::Leave => NodeStatus::Draining,
    }
}

/// Makes `successor` the primary; the old primary becomes the last replica.
pub(in crate::state) fn set_primary(partition: &mut Partition, successor: Option<RaftId>) {
    partition.replicas.retain(|&node| Some(node) != successor);
    partition
        .replicas
        .extend(partition.primary.filter(|&old| Some(old) != successor));
    partition.primary = successor;
}

/// Marks the in-sync replicas on `nodes` as behind since the epoch `since`.
pub(in crate::state) fn mark_behind(partition: &mut Partition, nodes: &[RaftId], since: Epoch) {
    for &node in nodes {
        if partition.is_in_sync(node) {
            partition.behind.push(OutOfSync {
                node,
                since,
                diverged: false,
                empty: false,
                stage: None,
                asked_at: UnixMillis(0),
            });
        }
    }
}

/// Closes the open tasks of the nodes `gone`: catching up, copying, and releasing replicas.
fn forget_stage_of(partition: &mut Partition, gone: &[RaftId]) {
    for behind in &mut partition.behind {
        if gone.contains(&behind.node) {
            behind.stage = None;
        }
    }
    match &mut partition.stage {
        Stage::Stable => {}
        Stage::Syncing(migration) => {
            for joining in &mut migration.joining {
                joining.synced &= !gone.contains(&joining.node);
            }
            migration.leaving.retain(|node| !gone.contains(node));
        }
        Stage::Cleanup { leaving, .. } => {
            leaving.retain(|node| !gone.contains(node));
            if leaving.is_empty() {
                partition.stage = Stage::Stable;
            }
        }
    }
}

/// Asks a joining node to copy again after it restarted or was down.
pub(in crate::state) fn reopen_joining(
    id: PartitionId,
    partition: &mut Partition,
    node: RaftId,
    change: &mut Change,
) {
    let Stage::Syncing(migration) = &mut partition.stage else {
        return;
    };
    let reason = migration.reason;
    let role = migration.role_of(node);
    let Some(joining) = migration
        .joining
        .iter_mut()
        .find(|joining| joining.node == node)
    else {
        return;
    };
    joining.synced = false;
    joining.stage = change.stage();
    joining.asked_at = change.at;
    let what = What {
        stage: ChangeStage::Syncing,
        stage_id: change.stage(),
        role,
        reason,
        old_primary: partition.primary,
    };
    change.emit_partition(id, partition, node, what);
}

/// Rejects an incarnation whose start count is impossibly far ahead of the incarnation `known`.
fn refuse_too_far(spec: &NodeSpec, known: Incarnation) -> Result<(), Rejected> {
    if spec.incarnation.is_too_far_after(known) {
        return Err(Rejected::IncarnationTooFar {
            id: spec.id.clone(),
            given: spec.incarnation,
            current: known,
        });
    }
    Ok(())
}

pub(in crate::state) fn switched(
    change: &Change,
    role: Role,
    reason: ChangeReason,
    old_primary: Option<RaftId>,
) -> What {
    What {
        stage: ChangeStage::Switched,
        stage_id: change.stage(),
        role,
        reason,
        old_primary,
    }
}
