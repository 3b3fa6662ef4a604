//! A container platform that rolls, scales and reclaims the nodes while the clients work:
//! [`crate::Fault::Platform`].
//!
//! The platform knows only readiness and the grace period, and no operator helps. Only a reclaimed
//! machine excuses a write of unknown outcome.

mod accidents;
mod releases;

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::platform::DesiredSize;

use super::program::{Platform, Probe};
use super::world::World;
use crate::coverage::Checker;
use crate::{FaultKind, Unsynced, Violation};

/// The time between the deletion of a pod and its SIGKILL.
const GRACE: Duration = Duration::from_secs(20);

/// How long a pod may take to become ready, and the cluster to forget its dead members.
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// The interval of readiness probes, and of the requests of `clusterkit prestop`.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// The number of steps in a run. Each step is a rollout, a scaling or a reclaimed machine.
const STEPS: usize = 3;

const PODS_MAX: u64 = 7;

impl World {
    /// Runs the steps of the platform, if the run has one. Checks that the cluster then has no dead
    /// member.
    pub(super) fn play_platform(&mut self) -> Result<(), Violation> {
        let Some(platform) = self.shared.platform else {
            return Ok(());
        };
        self.await_ready()?;
        Checker::PlatformProceeds.ran();
        if let Some(megabytes) = self.bulk().filter(|_| platform == Platform::Deployment) {
            self.replace_loaded_pods(megabytes)?;
        } else if platform == Platform::Deployment && self.faults.has(FaultKind::MixedBuilds) {
            self.await_end_of_faults()?;
            self.play_releases()?;
        } else {
            // A planned step deletes pods too.
            if self.faults.has(FaultKind::CrashMany) {
                self.await_end_of_faults()?;
            }
            self.play_planned_steps(platform)?;
            self.await_end_of_faults()?;
            self.await_no_dead_member()?;
            self.play_accident(platform)?;
        }
        self.await_no_dead_member()
    }

    fn play_planned_steps(&mut self, platform: Platform) -> Result<(), Violation> {
        let mut rng = self.rng.split("platform");
        let mut is_calm = true;
        for _ in 0..STEPS {
            self.pause(rng.duration(Duration::ZERO..=Duration::from_millis(800)))?;
            let pods = self.pods();
            let step = rng.below(5);
            let begun_at = self.now;
            self.note(format_args!(
                "platform: step {step} with {} pods",
                pods.len()
            ));
            match step {
                0 | 1 => self.roll(platform)?,
                2 | 3 => {
                    let fewest = if platform == Platform::Deployment {
                        1
                    } else {
                        3
                    };
                    let wanted =
                        usize::try_from(rng.within(fewest..=PODS_MAX)).unwrap_or(pods.len());
                    self.scale(platform, wanted, rng.chance(500))?;
                }
                _ => {
                    is_calm = false;
                    self.reclaim(platform, pods[rng.index(pods.len())])?;
                }
            }
            self.await_ready()?;
            if is_calm {
                self.shared
                    .verdicts()
                    .must_know_outcomes
                    .push(begun_at..self.now);
            }
        }
        Ok(())
    }

    fn pause(&mut self, time: Duration) -> Result<(), Violation> {
        let end = self.now + time;
        self.wait_for("a pause", |world| world.now >= end)
    }

    /// Waits until the faults of a run on etcd have ended. Such runs also crash many nodes at once.
    /// Nothing restarts a deleted pod, so deleting pods in that time would destroy all replicas.
    fn await_end_of_faults(&mut self) -> Result<(), Violation> {
        if self.shared.on_etcd.is_some() {
            self.pause(self.faults.ends_at().saturating_sub(self.now))?;
            self.await_ready()?;
        }
        Ok(())
    }

    fn await_no_dead_member(&mut self) -> Result<(), Violation> {
        let pods = self.pods().len();
        self.wait_for("the end of all other memberships", |world| {
            world
                .oracle
                .newest()
                .is_some_and(|state| state.nodes().len() == pods)
        })
    }

    /// Returns the pods that are not deleted, the oldest first.
    fn pods(&self) -> Vec<usize> {
        Vec::from_iter((0..self.nodes.len()).filter(|&index| !self.nodes[index].retired))
    }

    /// Returns whether the pods may be so distributed over the machines that three replicas, or
    /// five voters, cannot be spread.
    pub(super) fn is_crowded(&self) -> bool {
        let machines = self.shared.machines;
        (0..machines).any(|machine| {
            let here = self
                .pods()
                .into_iter()
                .filter(|&pod| self.nodes[pod].number % machines == machine);
            machines < 3 || !(1..=2).contains(&here.count())
        })
    }

    fn roll(&mut self, platform: Platform) -> Result<(), Violation> {
        for old in self.pods().into_iter().rev() {
            if platform == Platform::Deployment {
                self.create_pod(platform);
                self.await_ready()?;
                // A Deployment does not wait for terminating pods.
                self.delete_pod(platform, old);
            } else {
                self.delete_pod(platform, old);
                self.await_deleted()?;
                self.recreate_pod(old);
                self.await_ready()?;
            }
        }
        self.await_deleted()
    }

    fn scale(
        &mut self,
        platform: Platform,
        wanted: usize,
        deletes_volumes: bool,
    ) -> Result<(), Violation> {
        let pods = self.pods();
        for _ in pods.len()..wanted {
            self.create_pod(platform);
        }
        let surplus = pods.get(wanted..).unwrap_or_default();
        // Argo Rollouts runs the pods of a Deployment whose size stays zero.
        let is_adopted = platform == Platform::Deployment && self.rng.split("rollouts").chance(500);
        let desired = if is_adopted {
            Some(DesiredSize {
                nodes: 0,
                surplus: Vec::new(),
            })
        } else {
            None
        };
        for &index in surplus {
            self.delete_pod_towards(platform, index, desired.clone());
        }
        self.await_deleted()?;
        for &index in surplus.iter().filter(|_| deletes_volumes) {
            self.nodes[index].disk.wipe();
            self.nodes[index].member = None;
        }
        Ok(())
    }

    /// Takes away the machine of a pod, with its disk and without a warning, if the cluster can
    /// tolerate the failure of a node.
    fn reclaim(&mut self, platform: Platform, index: usize) -> Result<(), Violation> {
        self.wait_for("a cluster at rest", |world| world.trouble().is_none())?;
        let factor = self
            .oracle
            .newest()
            .map_or(0, |state| state.config().replication_factor);
        if self.pods().len() < 3 || factor < 2 {
            return Ok(());
        }
        self.wiped(self.nodes[index].number);
        self.destroy_pod(index);
        match platform {
            Platform::Deployment => self.create_pod(platform),
            Platform::StatefulSet => self.recreate_pod(index),
        }
        Ok(())
    }

    fn destroy_pod(&mut self, index: usize) {
        self.take_down(index, Unsynced::Lost, true);
        let node = &mut self.nodes[index];
        node.disk.wipe();
        node.member = None;
        node.retired = true;
        node.dismissed = true;
    }

    fn create_pod(&mut self, platform: Platform) {
        let free = self.nodes.iter().position(|node| node.retired);
        if let Some(index) = free.filter(|_| platform == Platform::StatefulSet) {
            return self.recreate_pod(index);
        }
        let root = self.rng.split("pods");
        let number = self.nodes.len() + 1;
        let zone = self.nodes[number.saturating_sub(4)].zone;
        self.add(&root, u32::try_from(number).unwrap_or(u32::MAX), zone);
        self.start(number - 1);
    }

    fn recreate_pod(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.retired = false;
        node.dismissed = false;
        self.start(index);
    }

    fn delete_pod(&mut self, platform: Platform, index: usize) {
        self.delete_pod_towards(platform, index, None);
    }

    /// Runs the pod's `preStop`, which may know the `desired` size, and then sends SIGTERM.
    fn delete_pod_towards(
        &mut self,
        platform: Platform,
        index: usize,
        desired: Option<DesiredSize>,
    ) {
        let number = self.nodes[index].number;
        self.note(format_args!("platform: deletes node-{number}"));
        let node = &mut self.nodes[index];
        node.retired = true;
        node.dismissed = true;
        let probe: Arc<Probe> = Arc::clone(&node.probe);
        node.machine.also(async move {
            while let Some(cluster) = probe
                .cluster()
                .filter(|_| platform == Platform::StatefulSet || desired.is_some())
                && cluster.prestop(desired.clone()).await.is_some()
            {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            probe.stop();
        });
    }

    fn await_deleted(&mut self) -> Result<(), Violation> {
        let deleted = (0..self.nodes.len()).filter(|&index| self.nodes[index].retired);
        self.await_ended(&Vec::from_iter(deleted))
    }

    /// Waits until the `deleted` pods have exited. It is a violation if a pod needs its whole grace
    /// period.
    fn await_ended(&mut self, deleted: &[usize]) -> Result<(), Violation> {
        let kill_at = self.now + GRACE;
        while let Some(node) = deleted
            .iter()
            .map(|&index| &self.nodes[index])
            .find(|node| node.machine.is_running())
        {
            if self.now > kill_at {
                let detail = format!("node-{} gets SIGKILL", node.number);
                return Err(Violation::new("platform-stalls", detail, self.now));
            }
            self.turn()?;
        }
        self.name_nodes();
        Ok(())
    }

    fn await_ready(&mut self) -> Result<(), Violation> {
        self.wait_for("ready pods", |world| {
            world
                .pods()
                .into_iter()
                .all(|index| world.is_pod_ready(index))
        })
    }

    fn is_pod_ready(&self, index: usize) -> bool {
        let node = &self.nodes[index];
        // The clock of the machine decides whether a lease is live.
        let _entered = node.machine.enter();
        node.probe
            .cluster()
            .is_some_and(|cluster| cluster.is_synced())
    }

    fn wait_for(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), Violation> {
        let limit = self.now + WAIT_TIMEOUT;
        while !is_done(self) {
            if self.now > limit {
                let detail = format!(
                    "waited in vain for {what}: {}",
                    self.trouble().unwrap_or_default()
                );
                return Err(Violation::new("platform-stalls", detail, self.now));
            }
            self.wait(PROBE_INTERVAL)?;
        }
        Ok(())
    }
}
