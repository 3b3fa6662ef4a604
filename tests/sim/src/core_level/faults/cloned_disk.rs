//! Cloned data directories: a second process of a node, which must not run beside the first one.
//!
//! One of the two is the process of the slot, and behaves like any other process. The second
//! process, its twin, only contacts the seeds and must always detect that it runs on a clone. If
//! the original was down when the clone started, the clone becomes the node, and the original is
//! the twin until the clone is gone.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::member::joining::Next;
use clusterkit_sim::Checker;

use crate::core_level::node::parts::Twin;
use crate::core_level::node::process::Phase;
use crate::core_level::oracles::violation::{Check, ensure};
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Asker, Event, Slot, Talk};

/// Pause before a refused process is started again.
pub(crate) const RESTART_PAUSE: Duration = Duration::from_millis(300);
/// The time before and after the copy that must be free of other faults. A process that reaches no
/// member cannot detect that it runs on a copy.
const CALM: Duration = Duration::from_secs(4);

impl World {
    /// Copies the data directory of `slot` and starts a process on the copy. The copy is lost after
    /// `lasts`.
    pub(crate) fn copy_directory(&mut self, slot: Slot, down: bool, lasts: Duration) {
        let until = self.now + lasts;
        let others = self.log.state.nodes();
        let others =
            others.filter(|node| self.home_of(node.raft_id).is_some_and(|home| home != slot));
        let is_last = others.count() == 0;
        let process = self.process(slot);
        let is_fit = self.is_awake(slot)
            && process.phase == Phase::Member
            && process.stop.is_none()
            && process.twin.is_none()
            && !is_last
            && self.faults.is_calm(self.now, until, CALM);
        if !is_fit {
            return;
        }
        let elsewhere = self.new_address(slot);
        let is_image = self.supervisors_rng.chance(500);
        let process = self.process_mut(slot);
        process.was_copied = true;
        process.disk.remember(&process.view);
        let mut twin = Twin {
            disk: process.disk.clone(),
            address: elsewhere,
            life: 0,
            search: None,
            is_original: down,
        };
        let copy = if down {
            &mut process.disk
        } else {
            &mut twin.disk
        };
        if is_image {
            // An image of the disk on another machine has the same device and inode.
            copy.reboot();
        } else {
            copy.lock.inode += 1;
        }
        if down {
            self.kill(slot);
            let process = self.process_mut(slot);
            std::mem::swap(&mut process.address, &mut twin.address);
            self.boot(slot);
        }
        self.process_mut(slot).twin = Some(Box::new(twin));
        let starts = if down { lasts / 2 } else { Duration::ZERO };
        self.plan_twin(slot, starts);
        self.agenda.plan(until, Event::CopyEnds(slot));
    }

    /// Lets the twin of `slot` start after a delay.
    fn plan_twin(&mut self, slot: Slot, after: Duration) {
        let who = Asker {
            slot,
            is_twin: true,
        };
        if let Some(twin) = &mut self.process_mut(slot).twin {
            twin.life += 1;
            twin.search = None;
        }
        self.plan_talk(who, after, Talk::Ask);
    }

    /// Starts the twin of `slot`, unless it runs.
    pub(crate) fn start_twin(&mut self, slot: Slot) {
        let random = self.seeds_rng.u64();
        let process = self.process(slot);
        // The twin waits until the slot's process is a member. If both started at the same moment,
        // either of them could become the node.
        let is_up = process.running && process.phase == Phase::Member;
        let Some(twin) = process.twin.as_ref().filter(|twin| twin.search.is_none()) else {
            return;
        };
        if !is_up {
            self.plan_twin(slot, RESTART_PAUSE);
            return;
        }
        let mut disk = twin.disk.clone();
        let address = Arc::clone(&twin.address);
        disk.incarnation = disk.incarnation.next(random);
        let search = self.new_search(slot, &disk, &address);
        if let Some(twin) = &mut self.process_mut(slot).twin {
            twin.disk = disk;
            twin.search = Some(search);
        }
    }

    /// Checks the next decision of the twin of `slot`: it must never run as a member.
    pub(crate) fn decide_as_twin(&mut self, slot: Slot) -> Check {
        let who = Asker {
            slot,
            is_twin: true,
        };
        let local = self.process(slot).clock.monotonic(self.now);
        let Some(search) = self.search_of(who) else {
            return Ok(());
        };
        let next = search.joining.decide(false, local);
        self.trace.step(self.now, "twin", &[u64::from(slot)], || {
            format!("n{slot}: {next:?}")
        });
        match next {
            Next::Wait(_) => self.plan_round(who),
            Next::Copy(_) | Next::Outdated => {
                Checker::CopiesAreRefused.ran();
                // The twin exits, and its supervisor finds the record of the process on the other
                // directory.
                let twin = self.process(slot).twin.as_ref();
                if let Some(disk) = twin.map(|twin| twin.disk.clone()) {
                    self.report_death(slot, &disk);
                }
                self.plan_twin(slot, RESTART_PAUSE);
            }
            next => {
                return ensure(false, Checker::CopiesAreRefused, || {
                    format!("a process on a copied directory of n{slot} is not refused: {next:?}")
                });
            }
        }
        Ok(())
    }

    /// Removes the copied directory of `slot` with its machine. The node continues on the original.
    pub(crate) fn end_copy(&mut self, slot: Slot) {
        let Some(twin) = self.process_mut(slot).twin.take() else {
            return;
        };
        if twin.is_original {
            self.kill(slot);
            let process = self.process_mut(slot);
            process.disk = twin.disk;
            process.address = twin.address;
            self.boot(slot);
        }
    }
}
