//! A Deployment rolls a new build out and back. The two builds are in the module `builds` of
//! `tests/sim`. The old build halts at the data of the new build, or crashes when it starts.

use std::time::Duration;

use crate::Violation;
use crate::full::program::Platform;
use crate::full::world::World;

const DEPLOYMENT: Platform = Platform::Deployment;

/// How long a build runs before the operator decides about it.
const TRIAL: Duration = Duration::from_millis(1_500);

impl World {
    pub(super) fn play_releases(&mut self) -> Result<(), Violation> {
        let mut rng = self.rng.split("releases");
        if rng.chance(500) {
            self.note(format_args!("platform: takes a canary back"));
            let canary = self.create_upgraded_pod()?;
            self.pause(TRIAL)?;
            self.delete_pod(DEPLOYMENT, canary);
            self.await_deleted()?;
        }
        self.roll_forward()?;
        self.pause(TRIAL)?;
        self.roll_back(rng.chance(600))?;
        self.roll_forward()
    }

    /// Creates a pod with the new build, and returns its index once it is ready.
    fn create_upgraded_pod(&mut self) -> Result<usize, Violation> {
        let index = self.nodes.len();
        self.shared.upgraded().extend(u32::try_from(index + 1));
        self.create_pod(DEPLOYMENT);
        self.wait_for("a ready pod of the new build", |world| {
            world.is_pod_ready(index)
        })?;
        Ok(index)
    }

    fn roll_forward(&mut self) -> Result<(), Violation> {
        self.note(format_args!("platform: rolls the new build out"));
        for pod in self.pods() {
            if !self.shared.upgraded().contains(&self.nodes[pod].number) {
                self.create_upgraded_pod()?;
                self.delete_pod(DEPLOYMENT, pod);
            }
        }
        self.await_deleted()
    }

    /// Rolls the old build out until a pod does not become ready. With `is_forced`, the pods of the
    /// new build are killed regardless.
    fn roll_back(&mut self, is_forced: bool) -> Result<(), Violation> {
        self.note(format_args!("platform: rolls back, forced: {is_forced}"));
        for pod in self.pods() {
            let successor = self.nodes.len();
            self.create_pod(DEPLOYMENT);
            self.pause(TRIAL)?;
            if self.nodes[successor].probe.cluster().is_none()
                || !(is_forced || self.is_pod_ready(successor))
            {
                break;
            }
            self.delete_pod(DEPLOYMENT, pod);
            if is_forced {
                let member = self.nodes[pod].member;
                self.destroy_pod(pod);
                self.wait_for("the repair after a killed pod", |world| {
                    world
                        .oracle
                        .newest()
                        .zip(member)
                        .is_none_or(|(state, member)| state.node(member).is_none())
                })?;
            }
        }
        Ok(())
    }
}
