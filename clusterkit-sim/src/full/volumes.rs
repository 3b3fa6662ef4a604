//! Plays the operator who mounts the wrong volumes, gives up lost disks and resets the time. Also
//! checks that data is lost only through a fault or the operator.

use clusterkit::ClusterKit;
use clusterkit::alarm::AlarmKind;
use clusterkit_core::id::RaftId;
use clusterkit_core::state::ClusterState;

use super::durability::number;
use super::world::World;
use crate::coverage::{Cause, Checker};
use crate::disk::SimDisk;
use crate::{Fault, Unsynced, Violation};

impl World {
    /// Restarts `nodes` on empty disks.
    pub(super) fn unmount(&mut self, nodes: &[u32]) {
        for &node in nodes {
            let rng = self.rng.split_at("empty volume", node.into());
            if let Some(index) = self.running(node) {
                let intact = self.restart_on(index, SimDisk::new(format!("node-{node}"), rng));
                self.nodes[index].unmounted.get_or_insert(intact);
            }
        }
    }

    /// Restarts `nodes` on their own disks. A node that has become a member on its new disk keeps
    /// that disk, if the cluster may need it.
    pub(super) fn mount(&mut self, nodes: &[u32]) {
        for &node in nodes {
            let Some(index) = self.index(node) else {
                continue;
            };
            if let Some(intact) = self.nodes[index].unmounted.take()
                && (self.nodes[index].member.is_none()
                    || (nodes.len() == 1 && self.others_hold(index)))
            {
                self.restart_on(index, intact);
            }
        }
    }

    /// Returns the disks of a machine, including an unmounted one, because the fault of a disk must
    /// also end while the disk is unmounted.
    pub(super) fn disks(&self, index: usize) -> impl Iterator<Item = &SimDisk> {
        let node = &self.nodes[index];
        std::iter::once(&node.disk).chain(&node.unmounted)
    }

    /// Restarts node `index` on `disk`, and returns its previous disk.
    fn restart_on(&mut self, index: usize, disk: SimDisk) -> SimDisk {
        self.crash(index, Unsynced::Kept);
        self.nodes[index].member = None;
        let previous = std::mem::replace(&mut self.nodes[index].disk, disk);
        self.start(index);
        previous
    }

    /// Checks that no node has given up the last copy of a write, unless a fault has destroyed data
    /// or an operator has forced it.
    pub(super) fn check_last_copies(&self) -> Result<(), Violation> {
        let Some(state) = self.oracle.newest().filter(|_| self.has_store) else {
            return Ok(());
        };
        if state.generation() > 0 {
            Checker::LastCopyStays.skip(Cause::Fork);
            return Ok(());
        }
        Checker::LastCopyStays.ran();
        let is_unfounded = !self.durability.was_harmed && !self.lasting.was_awaited;
        let mut alarms = state.alarms().into_iter();
        let alarm = alarms.find(|alarm| alarm.kind == AlarmKind::DataLoss && is_unfounded);
        let detail = self
            .durability
            .deleted
            .clone()
            .or_else(|| alarm.map(|alarm| alarm.text.to_string()));
        detail.map_or(Ok(()), |detail| {
            Err(Violation::new("last-copy-stays", detail, self.now))
        })
    }

    /// Checks that no replicas have diverged, unless a fault has destroyed data. The alarm names
    /// the application's call that diverged.
    pub(super) fn check_no_divergence(&self) -> Result<(), Violation> {
        let state = self
            .oracle
            .newest()
            .filter(|state| state.generation() == 0 && !self.may_diverge);
        let mut alarms = state.into_iter().flat_map(ClusterState::alarms);
        match alarms.find(|alarm| alarm.kind == AlarmKind::Divergence) {
            Some(alarm) if self.durability.excuses(None).partitions() == 0 => Err(Violation::new(
                "divergence",
                alarm.text.to_string(),
                self.now,
            )),
            _ => Ok(()),
        }
    }

    /// Returns whether the cluster reports timestamps in the future.
    pub(super) fn is_time_ahead(&self) -> bool {
        let mut alarms = self
            .oracle
            .newest()
            .into_iter()
            .flat_map(ClusterState::alarms);
        alarms.any(|alarm| alarm.kind == AlarmKind::TimeAhead)
    }

    /// Resets the time if an alarm reports timestamps in the future, as that alarm advises. After
    /// an error, the operator's next check repeats the command.
    pub(super) fn reset_time_if_ahead(&mut self) {
        if !self.is_time_ahead() {
            return;
        }
        self.note(format_args!("the operator resets the time"));
        for node in &mut self.nodes {
            if let Some(cluster) = node.probe.cluster() {
                node.machine
                    .also(async move { drop(cluster.admin().reset_time().await) });
            }
        }
    }

    /// Removes the members whose disk was wiped, and whose successor the cluster does not admit by
    /// itself.
    pub(super) fn give_up_lost_disks(&mut self) {
        let running = self.nodes.iter().enumerate();
        let running =
            Vec::from_iter(running.filter_map(|(at, node)| Some((at, node.probe.cluster()?))));
        let Some(state) = self.oracle.newest() else {
            return;
        };
        let mut rng = self.rng.split_at("operator", self.now.as_secs());
        let Some((index, cluster)) = rng.pick(&running).cloned() else {
            return;
        };
        // On etcd, a member returns by itself after its directory was copied or restored, unless
        // its disk is wiped later.
        let returns = |node: u32| {
            let faults = self.faults.faults().iter().rev();
            let mut faults = faults.filter(|scheduled| scheduled.at <= self.now);
            faults.find_map(|scheduled| match scheduled.fault {
                Fault::Wipe { node: wiped, .. } if wiped == node => Some(false),
                Fault::CopyDirectory { .. } | Fault::RestoreDirectory { .. } => Some(true),
                _ => None,
            })
        };
        let is_wiped = |node: u32| {
            let mut machines = self.nodes.iter().filter(|machine| machine.number == node);
            self.wiped.contains(&node)
                && (self.etcd.is_none() || returns(node) != Some(true))
                && machines.all(|machine| machine.member.is_none())
        };
        let lost = state
            .nodes()
            .filter(|node| number(node.id.as_str()).is_some_and(is_wiped));
        for member in Vec::from_iter(lost.map(|node| node.raft_id)) {
            if is_last_holder(state, member) {
                self.nodes[index]
                    .machine
                    .also(remove(cluster.clone(), member));
            }
        }
    }
}

/// Returns whether `member` is down, and has writes of a partition that the live nodes may lack.
pub(super) fn is_last_holder(state: &ClusterState, member: RaftId) -> bool {
    let node = state.node(member);
    let has_quorum_writes = node.is_some_and(|node| state.may_hold_quorum_writes(node));
    state.partitions_by_id().any(|(id, partition)| {
        let holders = || {
            partition
                .in_sync()
                .chain(state.eligible_replicas(id).iter().copied())
        };
        let live = partition
            .members()
            .filter(|node| state.is_live(*node))
            .count();
        let lacks_read_quorum = has_quorum_writes
            && 2 * live
                < state
                    .nodes()
                    .len()
                    .min(state.config().replication_factor as usize);
        (holders().any(|node| node == member) && !holders().any(|node| state.is_live(node)))
            || (lacks_read_quorum && partition.is_member(member) && !state.is_live(member))
    })
}

async fn remove(cluster: ClusterKit, member: RaftId) {
    // The command identifies the node by its name, which may belong to another member by now.
    let node = cluster.log_view().state.node(member).cloned();
    if let Some(node) = node {
        // If the command fails, the operator's next check repeats it.
        drop(cluster.admin().remove(&node.id, true).await);
    }
}
