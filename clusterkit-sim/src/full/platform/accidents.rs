//! Accidents and operator mistakes on a platform. None of them excuses a lost write.

use std::time::Duration;

use clusterkit_core::id::NodeId;
use clusterkit_core::platform::DesiredSize;

use super::GRACE;
use crate::full::program::Platform;
use crate::full::world::World;
use crate::{Rng, Unsynced, Violation};

/// How long new pods may take to start.
const START_MAX: Duration = Duration::from_millis(1_500);

impl World {
    /// Stores `megabytes` of data and replaces all pods. The data must reach the new pods within
    /// the grace period, while the clients keep working.
    pub(super) fn replace_loaded_pods(&mut self, megabytes: u32) -> Result<(), Violation> {
        self.pause(self.faults.ends_at().saturating_sub(self.now))?;
        self.store_bulk(megabytes)?;
        self.note(format_args!("platform: replaces all pods"));
        self.delete_all(Duration::ZERO)?;
        self.await_ready()
    }

    pub(super) fn play_accident(&mut self, platform: Platform) -> Result<(), Violation> {
        let mut rng = self.rng.split("platform accident");
        let accident = rng.below(4);
        let delay = rng.duration(Duration::ZERO..=START_MAX);
        self.note(format_args!("platform: accident {accident}"));
        match (accident, platform) {
            (0, _) => self.crash_late(platform, delay)?,
            (_, Platform::Deployment) => self.delete_all(delay)?,
            (_, Platform::StatefulSet) => self.apply_smaller(&mut rng)?,
        }
        self.await_ready()
    }

    /// All pods are in a crash loop. A rollback starts one good pod, and the operator then gives
    /// the other pods the good image.
    fn crash_late(&mut self, platform: Platform, delay: Duration) -> Result<(), Violation> {
        let pods = self.pods();
        for &index in &pods {
            self.crash(index, Unsynced::Kept);
        }
        match platform {
            Platform::Deployment => self.create_pod(platform),
            Platform::StatefulSet => self.start(pods[0]),
        }
        self.pause(delay)?;
        for index in pods {
            self.start(index);
        }
        Ok(())
    }

    fn delete_all(&mut self, delay: Duration) -> Result<(), Violation> {
        let pods = self.pods();
        for &index in &pods {
            self.delete_pod(Platform::Deployment, index);
        }
        self.pause(delay)?;
        for _ in pods {
            self.create_pod(Platform::Deployment);
        }
        self.await_deleted()
    }

    /// Scales a StatefulSet down to a random size while it restarts a pod that stays, and then
    /// scales it back up. One pod is interrupted at the end of its leave, if the quorum survives
    /// that.
    fn apply_smaller(&mut self, rng: &mut Rng) -> Result<(), Violation> {
        let platform = Platform::StatefulSet;
        let pods = self.pods();
        let (staying, surplus) = pods.split_at(rng.index(pods.len()));
        let ids = surplus
            .iter()
            .filter_map(|&index| NodeId::new(format!("node-{}", self.nodes[index].number)).ok());
        let desired = DesiredSize {
            nodes: u32::try_from(staying.len()).unwrap_or(u32::MAX),
            surplus: ids.collect(),
        };
        for &index in surplus.iter().chain(staying.last()) {
            self.delete_pod_towards(platform, index, Some(desired.clone()));
        }
        if let Some(&index) = surplus.last().filter(|_| staying.len() >= 3) {
            self.interrupt_leave(index, rng.chance(500))?;
        }
        // Kubernetes does not wait for the other pods before it replaces this one.
        if let Some(&index) = staying.last() {
            self.await_ended(&[index])?;
            self.recreate_pod(index);
        }
        self.await_deleted()?;
        if !staying.is_empty() {
            self.await_ready()?;
            self.await_no_dead_member()?;
        }
        self.scale(platform, pods.len(), false)
    }

    /// With `kills`, kills a pod just after its membership has ended. Otherwise sends the pod
    /// SIGTERM just before its membership ends.
    fn interrupt_leave(&mut self, index: usize, kills: bool) -> Result<(), Violation> {
        let deadline = self.now + GRACE;
        while let Some(view) = self.nodes[index]
            .probe
            .cluster()
            .map(|cluster| cluster.log_view())
            && let Some(member) = self.nodes[index].member
            && self.now < deadline
        {
            if kills && view.state.node(member).is_none() {
                self.crash(index, Unsynced::Kept);
            } else if !kills && !view.state.holds_anything(member) {
                self.nodes[index].probe.stop();
            }
            self.turn()?;
        }
        Ok(())
    }
}
