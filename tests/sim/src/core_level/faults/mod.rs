//! Injects the faults of the schedule.
//!
//! A crash of a process loses no writes at this level, because nothing is acknowledged before it is
//! durable. The full level simulates disks that lose unsynced writes.

pub(crate) mod cloned_disk;
pub(crate) mod operator;
pub(crate) mod quiet;

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::health::{Health, HealthReport};
use clusterkit_core::id::PartitionId;
use clusterkit_core::member::Input;
use clusterkit_core::store::Label;
use clusterkit_sim::internal::{LOG, Standing};
use clusterkit_sim::{Fault, Unsynced};

use super::faults::operator::id;
use super::node::process::{NEWER, OLDER, Phase};
use super::oracles::violation::Check;
use super::world::World;
use super::world::agenda::{Event, Purpose, Slot};

/// Time between the announcement of a restart and the restart.
const ANNOUNCED_BEFORE: Duration = Duration::from_millis(200);

/// The time for which an overloaded machine runs between two stalls.
const RUNS_FOR: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_millis(30);

/// The store that a process finds in place of its own.
enum Found {
    /// No store.
    Nothing,
    /// A copy from the start of an earlier process, if there is one. More recent copies are
    /// detected by the application, which only runs at the full level.
    Copy,
    /// A copy of the store of the given node.
    Other(Slot),
}

impl World {
    pub(crate) fn begin_fault(&mut self, number: usize) -> Check {
        let fault = self.faults.faults()[number].fault.clone();
        self.trace
            .step(self.now, "fault", &[number as u64], || fault.to_string());
        match &fault {
            Fault::Loss { .. }
            | Fault::Delay { .. }
            | Fault::Reorder { .. }
            | Fault::Duplicate { .. }
            | Fault::Cut { .. } => {
                self.net.begin(number, fault);
                self.doubt_leader();
            }
            Fault::Crash {
                node,
                unsynced,
                lasts,
                ..
            } => self.crash_known(*node, *unsynced, *lasts),
            Fault::Restart { node, older, lasts } => {
                self.restart(*node, *lasts, if *older { OLDER } else { NEWER });
            }
            Fault::CrashMany { nodes, lasts } => {
                for &node in nodes {
                    self.crash_known(node, Unsynced::Kept, *lasts);
                }
            }
            Fault::StopMany { nodes, lasts } => {
                for &node in nodes {
                    self.restart(node, *lasts, NEWER);
                }
            }
            Fault::Wipe { node, lasts } => self.wipe_known(*node, *lasts),
            Fault::Readdress { nodes, lasts } => {
                for &node in nodes {
                    if self.is_known_slot(node) && self.process(node).running {
                        self.bounce(node, *lasts);
                        self.process_mut(node).address = self.new_address(node);
                    }
                }
            }
            Fault::CopyDirectory { node, down, lasts } => {
                if self.is_known_slot(*node) {
                    self.copy_directory(*node, *down, *lasts);
                }
            }
            Fault::LoseStore { node, all, lasts } => {
                self.spoil_store(*node, *all, *lasts, &Found::Nothing);
            }
            Fault::OldStore {
                node, all, lasts, ..
            } => self.spoil_store(*node, *all, *lasts, &Found::Copy),
            Fault::ForeignStore {
                node,
                of,
                all,
                lasts,
            } => self.spoil_store(*node, *all, *lasts, &Found::Other(*of)),
            Fault::LoseCopy { node, partition } => self.lose_copy(*node, *partition),
            Fault::SlowDisk { node, extra, .. } => {
                self.log.slow.insert(*node, *extra);
            }
            Fault::Pause { node, lasts } if *node == LOG.0 => {
                self.log.paused_until = self.log.paused_until.max(self.now + *lasts);
                self.doubt_leader();
            }
            Fault::Pause { node, lasts } => {
                if self.is_known_slot(*node) {
                    let until = self.now + *lasts;
                    let process = self.process_mut(*node);
                    process.paused_until = process.paused_until.max(until);
                    self.doubt_leader();
                }
            }
            Fault::Drift { node, ppm, .. } => self.set_drift(*node, *ppm),
            Fault::Depose { lasts } => self.depose(*lasts),
            Fault::Join { node } => {
                // Numbers are given out in order. A join that was removed from the schedule leaves
                // a gap.
                while self.processes.len() < *node as usize {
                    self.add_slot(0);
                }
                self.agenda.plan(self.now, Event::Boot(*node));
            }
            Fault::Rebalance {} => return self.rebalance(),
            Fault::UnhealthyReport { node, down, .. } => {
                let health = if *down {
                    Health::Down
                } else {
                    Health::Unhealthy
                };
                if self.is_known_slot(*node) && self.process(*node).running {
                    return self.say(*node, Some(number), health);
                }
            }
            Fault::Late { node, lasts } => {
                if self.is_known_slot(*node) {
                    let until = self.now + *lasts;
                    let process = self.process_mut(*node);
                    process.late_until = process.late_until.max(until);
                }
            }
            Fault::Starve { node, late, lasts } => {
                let most = self.settings.detector.lease * *late / 100;
                let until = self.now + *lasts;
                for process in &self.processes {
                    let slot = process.slot;
                    if *node == 0 || *node == slot {
                        self.agenda
                            .plan(self.now, Event::Starve { slot, most, until });
                    }
                }
            }
            Fault::RestartIntent { node, lasts, .. } => {
                self.operate(&fault);
                let slot = *node;
                let lasts = *lasts;
                let restart = Event::Restart { slot, lasts };
                self.agenda.plan(self.now + ANNOUNCED_BEFORE, restart);
            }
            operator => self.operate(operator),
        }
        Ok(())
    }

    pub(crate) fn end_fault(&mut self, number: usize) -> Check {
        let fault = self.faults.faults()[number].fault.clone();
        match fault {
            Fault::SlowDisk { node, .. } => {
                self.log.slow.remove(&node);
            }
            Fault::Drift { node, .. } => self.set_drift(node, 0),
            Fault::UnhealthyReport { node, .. } => {
                // A report that the application made later, or in a later process, stays in force.
                if self.is_known_slot(node) && self.process(node).said == Some(number) {
                    self.say(node, None, Health::Healthy)?;
                }
            }
            _ => self.net.end(number),
        }
        if let Some(standing) = Standing::of(&fault, id) {
            self.lift(standing);
        }
        // Nodes that could not be reached may be reachable again.
        self.spread();
        Ok(())
    }

    /// Stalls the machine of `slot` for a random time, again and again until `until`.
    pub(crate) fn starve(&mut self, slot: Slot, most: Duration, until: Duration) {
        if self.now >= until {
            return;
        }
        let stands = self.starving_rng.duration(Duration::ZERO..=most);
        let runs = self.starving_rng.duration(RUNS_FOR);
        let resumes = self.now + stands;
        let process = self.process_mut(slot);
        process.starved_until = resumes;
        self.agenda
            .plan(resumes + runs, Event::Starve { slot, most, until });
    }

    /// Lets the application of `slot` report `health` for its node. `number` is the fault that
    /// causes the report.
    fn say(&mut self, slot: Slot, number: Option<usize>, health: Health) -> Check {
        let report = HealthReport::new(health, "drawn").unwrap_or_default();
        let process = self.process_mut(slot);
        process.said = number;
        process.report = report.clone();
        self.tell(slot, Input::Health(report))
    }

    /// Shuts the process of `node` down, if one runs. The next process supports `feature_level`.
    pub(crate) fn restart(&mut self, node: Slot, lasts: Duration, feature_level: u32) {
        if self.is_known_slot(node) && self.process(node).running {
            self.stop(node, lasts, feature_level);
        }
    }

    fn is_known_slot(&self, node: Slot) -> bool {
        node >= 1 && node as usize <= self.processes.len()
    }

    /// Ends the process of `node`. Unless unsynced writes are kept, its whole machine reboots too.
    fn crash_known(&mut self, node: Slot, unsynced: Unsynced, lasts: Duration) {
        if self.is_known_slot(node) && self.process(node).running {
            self.bounce(node, lasts);
            match unsynced {
                Unsynced::Kept => self.supervise(node),
                Unsynced::Lost | Unsynced::Torn => self.process_mut(node).disk.reboot(),
            }
        }
    }

    /// Replaces a disk by an empty one, unless it is the last disk that has the log.
    fn wipe_known(&mut self, node: Slot, lasts: Duration) {
        if !self.is_known_slot(node) {
            return;
        }
        // A node that is still joining may not have received the log.
        let state = &self.log.state;
        let members = state.nodes().map(|other| other.raft_id);
        let members = members.filter(|&other| !state.was_never_active(other));
        let homes = members.filter_map(|other| self.home_of(other));
        let others = homes.filter(|&home| home != node).count();
        let spared = others == 0;
        let wipes =
            !spared && (self.process(node).running || self.process(node).phase == Phase::Left);
        if wipes {
            self.kill(node);
            self.wipe(node);
            self.agenda.plan(self.now + lasts, Event::Boot(node));
        }
    }

    /// Ends the process of `node`, or all processes with `all`, and replaces the store of `node`.
    fn spoil_store(&mut self, node: Slot, all: bool, lasts: Duration, found: &Found) {
        if !self.is_known_slot(node) || !self.process(node).running {
            return;
        }
        if let Found::Other(of) = *found
            && self.is_known_slot(of)
            && self.has_store_of(of, node)
        {
            // A node cannot detect that it got back a copy of its own store that was made while its
            // last process ran.
            return;
        }
        let slots = 1..=Slot::try_from(self.processes.len()).unwrap_or(Slot::MAX);
        let dies = |&slot: &Slot| slot == node || all && self.process(slot).running;
        for slot in slots.filter(dies).collect::<Vec<_>>() {
            self.bounce(slot, lasts);
        }
        let label = match *found {
            Found::Nothing => {
                self.app.wipe(node);
                None
            }
            Found::Copy => {
                let Some(label) = self.app.put_copy_back(node) else {
                    return;
                };
                Some(label)
            }
            Found::Other(of) => {
                if of == node || !self.is_known_slot(of) {
                    return;
                }
                self.app.copy_store(of, node);
                self.process(of).disk.label
            }
        };
        let disk = &mut self.process_mut(node).disk;
        disk.label = label;
        disk.told_from = Some(disk.incarnation.next(0));
    }

    /// Returns true if the store of `slot` was copied from `node`, and no process has used it
    /// since.
    fn has_store_of(&self, slot: Slot, node: Slot) -> bool {
        let disk = self.process(node).disk.id;
        let label = self.process(slot).disk.label;
        label.is_some_and(|label| Label::next(Some(label), disk, 0).spec().id == label.spec().id)
    }

    /// Lets the application of `node` report that it has lost its copy of a partition.
    fn lose_copy(&mut self, node: Slot, partition: u32) {
        if !self.is_known_slot(node) || !self.is_awake(node) {
            return;
        }
        let process = self.process(node);
        let (Some(by), Phase::Member) = (process.disk.raft_id, process.phase) else {
            return;
        };
        let id = PartitionId(partition % self.settings.config.partition_count);
        let Some(epoch) = process.view.partition(id).map(|entry| entry.epoch) else {
            return;
        };
        let command = Command::Lagging {
            reporter: by,
            incarnation: process.disk.incarnation,
            copies: vec![(id, epoch, by)],
            lost: true,
            at: process.clock.wall(self.now),
        };
        self.propose(node, command, Purpose::None);
    }

    fn set_drift(&mut self, node: Slot, ppm: i32) {
        if self.is_known_slot(node) {
            let now = self.now;
            self.process_mut(node).clock.set_speed(now, ppm);
        }
    }
}
