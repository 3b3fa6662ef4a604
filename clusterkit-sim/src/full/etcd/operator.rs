//! The operator of a cluster on etcd: mounts the wrong volumes, gives up lost disks, and recovers after a restore.

use std::sync::Arc;

use clusterkit::ClusterKit;
use clusterkit_core::event::EventKind;
use clusterkit_core::id::RaftId;
use clusterkit_core::state::ClusterState;
use clusterkit_http::api::v1::RecoveryRequest;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};

use crate::disk::SimDisk;
use crate::full::durability::number;
use crate::full::world::World;
use crate::{Fault, FaultKind, Unsynced, Violation};

impl World {
    /// Restarts `nodes` on empty disks.
    pub(super) fn unmount(&mut self, nodes: &[u32]) {
        for &node in nodes {
            let rng = self.rng.split_at("empty volume", node.into());
            if let Some(index) = self.running(node) {
                let intact = self.restart_on(index, SimDisk::new(format!("node-{node}"), rng));
                if let Some(site) = &mut self.etcd {
                    site.unmounted.entry(index).or_insert(intact);
                }
            }
        }
    }

    /// Restarts `nodes` on their own disks. One that has become a member keeps its new disk, if the cluster may need it.
    pub(super) fn mount(&mut self, nodes: &[u32]) {
        for &node in nodes {
            let Some((index, site)) = self.index(node).zip(self.etcd.as_mut()) else {
                continue;
            };
            if let Some(intact) = site.unmounted.remove(&index)
                && (self.nodes[index].member.is_none()
                    || (nodes.len() == 1 && self.others_hold(index)))
            {
                self.restart_on(index, intact);
            }
        }
    }

    /// Returns the previous disk.
    fn restart_on(&mut self, index: usize, disk: SimDisk) -> SimDisk {
        self.crash(index, Unsynced::Kept);
        self.nodes[index].member = None;
        let previous = std::mem::replace(&mut self.nodes[index].disk, disk);
        self.start(index);
        previous
    }

    /// Checks that the events after the first `known` give up no partition, if the only faults are wrong volumes.
    pub(in crate::full) fn check_volumes(&self, known: usize) -> Result<(), Violation> {
        let mut kinds = self.faults.faults().iter().map(|it| it.fault.kind());
        if self.etcd.is_none() || !self.has_store || !kinds.all(|it| it == FaultKind::WrongVolume) {
            return Ok(());
        }
        self.committed[known..].iter().try_for_each(|event| {
            let EventKind::PartitionLost(lost) = &event.kind else {
                return Ok(());
            };
            let detail = format!(
                "partition {} was given up, although every disk is intact",
                lost.partition
            );
            Err(Violation::new("last-holder-stays", detail, self.now))
        })
    }

    /// Removes the members whose disk was wiped, and whose successor the cluster does not admit by itself.
    pub(super) fn give_up_lost_disks(&mut self) {
        let running = self.nodes.iter().enumerate();
        let running =
            Vec::from_iter(running.filter_map(|(at, it)| Some((at, it.probe.cluster()?))));
        let (Some(state), Some(site)) = (self.oracle.newest(), &mut self.etcd) else {
            return;
        };
        let Some((index, cluster)) = site.rng.pick(&running).cloned() else {
            return;
        };
        // After these faults, the member returns by itself, unless its disk is wiped later.
        let returns = |node: u32| {
            let faults = self.faults.faults().iter().rev();
            let mut faults = faults.filter(|it| it.at <= self.now);
            faults.find_map(|it| match it.fault {
                Fault::Wipe { node: wiped, .. } if wiped == node => Some(false),
                Fault::CopyDirectory { .. } | Fault::RestoreDirectory { .. } => Some(true),
                _ => None,
            })
        };
        let is_wiped = |node: u32| {
            let mut machines = self.nodes.iter().filter(|it| it.number == node);
            self.wiped.contains(&node)
                && returns(node) != Some(true)
                && machines.all(|it| it.member.is_none())
        };
        let lost = state
            .nodes()
            .filter(|it| number(it.id.as_str()).is_some_and(is_wiped));
        for member in Vec::from_iter(lost.map(|it| it.raft_id)) {
            if is_last_holder(state, member) {
                self.nodes[index]
                    .machine
                    .also(remove(cluster.clone(), member));
            }
        }
    }

    /// Does what `clusterkit recover` does, once all nodes run. A node that has not halted refuses it.
    pub(super) fn order_recovery(&mut self) {
        let Some(site) = &mut self.etcd else { return };
        let generation = self.oracle.newest().map(ClusterState::generation);
        site.awaits_recovery.take_if(|it| Some(*it) < generation);
        let nodes = self.nodes.iter().filter(|it| !it.retired);
        let nodes: Option<Vec<_>> = nodes.map(|it| it.probe.cluster()).collect();
        let newest = nodes
            .into_iter()
            .flatten()
            .max_by_key(|it| it.log_view().applied);
        let newest = newest.filter(|_| site.awaits_recovery.is_some());
        let Some((newest, network)) = newest.zip(site.network.clone()) else {
            return;
        };
        let address = newest.address().to_owned();
        site.machine.also(async move {
            let http = HttpClient::over(Arc::new(network), ClientLimits::default());
            let request =
                HttpRequest::post("/v1/recovery").json_body(&RecoveryRequest::new(Vec::new()));
            // The next look repeats it.
            drop(http.send(&address, request).await);
        });
    }
}

/// Returns whether `member` is down, and in sync for a partition that no live node has in sync.
fn is_last_holder(state: &ClusterState, member: RaftId) -> bool {
    let mut held = state.partitions().iter().filter(|it| it.is_in_sync(member));
    held.any(|partition| !partition.in_sync().any(|it| state.is_live(it)))
}

async fn remove(cluster: ClusterKit, member: RaftId) {
    // The command names the node, which may be another member by now.
    let node = cluster.log_view().state.node(member).cloned();
    if let Some(node) = node {
        // The next look repeats it.
        drop(cluster.admin().remove(&node.id, true).await);
    }
}
