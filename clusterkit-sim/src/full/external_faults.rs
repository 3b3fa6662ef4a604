//! Passes the faults of node 0 to the [`EtcdSite`] of a run, and plans the steps that it asks for.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::state::ClusterState;

use super::external::{EtcdSite, EtcdStep, Surroundings};
use super::faults::Change;
use super::world::World;
use crate::Fault;
use crate::schedule::LOG;

/// The interval of compactions, of late commits, and of the operator's checks.
const TEND_EVERY: Duration = Duration::from_millis(700);

impl World {
    /// Starts etcd and its operator, in a run on etcd.
    pub(super) fn open_etcd(&mut self) {
        if self.etcd.is_some() {
            self.step_etcd(EtcdStep::Start);
            self.plan(TEND_EVERY, Change::TendEtcd);
        }
    }

    /// Begins `fault` if it is a fault of etcd. Returns whether it is such a fault.
    pub(super) fn disturb_etcd(&mut self, fault: &Fault) -> bool {
        self.with_etcd(|site, world| site.disturb(fault, world)) == Some(true)
    }

    pub(super) fn step_etcd(&mut self, step: EtcdStep) {
        self.with_etcd(|site, world| site.step(step, world));
    }

    pub(super) fn tend_etcd(&mut self) {
        if self.with_etcd(|site, world| site.tend(world)).is_some() {
            self.plan(self.now + TEND_EVERY, Change::TendEtcd);
        }
    }

    /// Calls `work` in a run on etcd, and plans the steps that it asks for.
    fn with_etcd<T>(
        &mut self,
        work: impl FnOnce(&mut dyn EtcdSite, &mut Surroundings) -> T,
    ) -> Option<T> {
        let site = self.etcd.as_deref_mut()?;
        let remaining = self.nodes.iter().filter(|node| !node.retired);
        let mut world = Surroundings {
            now: self.now,
            generation: self.oracle.newest().map(ClusterState::generation),
            hosts: self.nodes.iter().map(|node| node.host).collect(),
            nodes: remaining.map(|node| node.probe.cluster()).collect(),
            planned: Vec::new(),
            fabric: Arc::clone(&self.fabric),
        };
        let result = work(site, &mut world);
        for (at, step) in world.planned {
            self.plan(at, Change::Etcd(step));
        }
        Some(result)
    }

    /// Returns whether a fault of etcd, or of the link to it, may recently have delayed a node at
    /// one of `places`.
    pub(super) fn has_etcd_delayed(&self, places: [(u32, u32); 2]) -> bool {
        /// A request is retried after up to four timeouts of 300 ms, and then waits for a
        /// connection.
        const LINGERS: Duration = Duration::from_secs(3);
        let since = self.now.saturating_sub(LINGERS);
        let reaches = |&place| self.faults.reaches(place, LOG, since, self.now);
        self.etcd.as_ref().is_some_and(|site| {
            site.awaits_recovery()
                || !(self.faults.runs(LOG.0, since, self.now) && places.iter().all(reaches))
        })
    }
}
