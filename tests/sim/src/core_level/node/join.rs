//! The life cycle of a process: how it starts, joins or announces itself, and exits.

use std::time::Duration;

use clusterkit_core::health::HealthReport;
use clusterkit_core::id::{ClusterId, DiskId, RaftId};
use clusterkit_core::member::joining::Next;
use clusterkit_core::member::{GREET_EVERY, Input};
use clusterkit_core::store::Label;
use clusterkit_sim::Checker;

use super::disk::Disk;
use super::parts::{Copies, LeaderHistory};
use super::process::{NEWER, Phase};
use crate::core_level::faults::cloned_disk::RESTART_PAUSE;
use crate::core_level::oracles::violation::{Check, ensure};
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Asker, Event, Slot, Talk};

impl World {
    /// Starts a process on the disk of `slot`, if none runs there.
    pub(crate) fn boot(&mut self, slot: Slot) {
        if self.process(slot).running {
            return;
        }
        let clock = self.new_clock(slot);
        let random = self.number_of_process(slot, self.process(slot).life + 1);
        let process = self.process_mut(slot);
        process.running = true;
        process.life += 1;
        process.clock = clock;
        process.disk.incarnation = process.disk.incarnation.next(random);
        let found = process.disk.label;
        let start = process.disk.incarnation.count;
        let label = Label::next(found, process.disk.id, start);
        process.disk.label = Some(label);
        process.phase = match process.disk.raft_id {
            Some(_) if process.phase == Phase::Left => Phase::Left,
            Some(_) => Phase::Returning,
            None => Phase::Looking,
        };
        if process.phase == Phase::Left {
            process.running = false;
            return;
        }
        let incarnation = process.disk.incarnation.count;
        self.app.keep_copy(slot, label);
        self.trace
            .step(self.now, "boot", &[u64::from(slot), incarnation], || {
                format!("n{slot} as process {incarnation}")
            });
        let process = self.process(slot);
        let search = self.new_search(slot, &process.disk, &process.address);
        self.process_mut(slot).search = Some(search);
        self.plan_talk(slot.into(), Duration::from_millis(1), Talk::Ask);
        self.doubt_leader();
    }

    /// Returns the random number of process `life` of `slot`.
    pub(crate) fn number_of_process(&self, slot: Slot, life: u32) -> u64 {
        let number = u64::from(slot) << 32 | u64::from(life);
        self.rng.split_at("process", number).u64()
    }

    /// Ends the process of `slot`.
    pub(crate) fn kill(&mut self, slot: Slot) {
        let process = self.process_mut(slot);
        if !process.running {
            return;
        }
        process.running = false;
        process.life += 1;
        process.paused_until = Duration::ZERO;
        process.report = HealthReport::default();
        process.said = None;
        process.catching_up = false;
        process.leads = None;
        process.member = None;
        process.wakes_at = None;
        process.asking = None;
        process.leader_history = LeaderHistory::default();
        process.notices.clear();
        process.follows = None;
        process.confirmed = None;
        process.hooks = None;
        process.hooks_at = None;
        process.jobs.clear();
        process.copies = Copies::default();
        process.stop = None;
        process.search = None;
        process.disk.remember(&process.view);
        // The disk keeps the addresses of the members. The next process rebuilds the view from the
        // log.
        process.view = std::sync::Arc::default();
        self.trace
            .step(self.now, "dead", &[u64::from(slot)], || format!("n{slot}"));
        if self.log.leader == Some(slot) {
            // Its leadership ends, also if the process restarts at once.
            self.depose(Duration::from_millis(300));
        }
        self.doubt_leader();
    }

    /// Replaces the disk of `slot` by an empty one.
    pub(crate) fn wipe(&mut self, slot: Slot) {
        let disk = DiskId::from_bytes(self.rng.bytes16());
        let process = self.process_mut(slot);
        process.disk = Disk::new(disk);
        // Only the nodes with which the run began may form a cluster.
        process.disk.may_form = false;
        process.phase = Phase::Looking;
        self.app.wipe(slot);
        self.count_voters();
        self.doubt_leader();
    }

    /// Ends the process of a node that is not a member any more.
    pub(crate) fn leave(&mut self, slot: Slot) {
        let process = self.process(slot);
        if process.phase == Phase::Left || process.disk.raft_id.is_none() {
            return;
        }
        self.trace
            .step(self.now, "left", &[u64::from(slot)], || format!("n{slot}"));
        self.process_mut(slot).phase = Phase::Left;
        self.kill(slot);
    }

    /// Carries out the next step by which the process of `slot` becomes a member.
    pub(crate) fn decide_membership(&mut self, slot: Slot) -> Check {
        let is_alone = self.is_alone(slot);
        let process = self.process(slot);
        let local = process.clock.monotonic(self.now);
        let who = Asker::from(slot);
        if matches!(
            process.phase,
            Phase::Announcing | Phase::Member | Phase::Left
        ) {
            return Ok(());
        }
        let Some(search) = self.search_of(who) else {
            return Ok(());
        };
        let next = search.joining.decide(is_alone, local);
        self.trace.step(self.now, "next", &[u64::from(slot)], || {
            format!("n{slot}: {next:?}")
        });
        match next {
            Next::Wait(_) => self.plan_round(who),
            Next::Bootstrap => return self.found(slot),
            Next::Join(through) => {
                // After this pause the process is admitted, or it asks again.
                let pause = Duration::from_millis(200)..=Duration::from_millis(700);
                let pause = self.seeds_rng.duration(pause);
                self.plan_talk(who, pause, Talk::Ask);
                self.seek_admission(slot, through);
            }
            Next::Return => {
                Checker::MembersReturn.ran();
                let disk = &self.process(slot).disk;
                let (cluster, raft_id) = disk
                    .cluster
                    .zip(disk.raft_id)
                    .expect("invariant: only the disk of a member lets a process return");
                return self.take_part(slot, cluster, raft_id);
            }
            Next::Settled => {
                self.process_mut(slot).disk.settled = true;
                if self.settle_cluster(slot)? {
                    return self.enter_cluster(slot);
                }
            }
            Next::Abandon => {
                let search = self.search_of(who);
                let others = search.map(|search| search.joining.members_met(local));
                let cluster = self.process(slot).disk.cluster;
                if let Some(cluster) = cluster.filter(|_| is_alone) {
                    self.founded.remove(&cluster);
                }
                self.kill(slot);
                let disk = &mut self.process_mut(slot).disk;
                disk.cluster = None;
                disk.raft_id = None;
                disk.others = others.unwrap_or_default();
                self.boot(slot);
            }
            Next::Copy(original) => {
                self.check_copied(slot, &original)?;
                self.bounce(slot, RESTART_PAUSE);
            }
            Next::GivenUp(member) => {
                return ensure(false, Checker::MembersReturn, || {
                    format!("{member:?} refuses n{slot}, although no operator has given it up")
                });
            }
            Next::Outdated => {
                self.check_copied(slot, &"a later process")?;
                // The node joins the same cluster again, as a new node.
                self.kill(slot);
                let Disk {
                    cluster, others, ..
                } = self.process(slot).disk.clone();
                self.wipe(slot);
                let disk = &mut self.process_mut(slot).disk;
                disk.cluster = cluster;
                disk.others = others;
                self.boot(slot);
            }
        }
        Ok(())
    }

    /// Checks that a process is only refused if its data directory was copied.
    fn check_copied(&self, slot: Slot, other: &dyn std::fmt::Debug) -> Check {
        let was_copied = self.process(slot).was_copied;
        ensure(was_copied, Checker::OnlyCopiesAreRefused, || {
            format!("n{slot} is refused as a copy because of {other:?}")
        })
    }

    /// Records that `slot` belongs to `cluster` as `raft_id`, and opens its log.
    pub(crate) fn take_part(&mut self, slot: Slot, cluster: ClusterId, raft_id: RaftId) -> Check {
        let process = self.process_mut(slot);
        let disk = &mut process.disk;
        disk.cluster = Some(cluster);
        disk.raft_id = Some(raft_id);
        disk.active = disk.incarnation;
        process.phase = Phase::Settling;
        let settled = disk.settled;
        if let Some(search) = &mut process.search {
            search.joining.belongs(cluster, raft_id);
        }
        self.count_voters();
        if settled {
            return self.enter_cluster(slot);
        }
        // Opening the log takes a moment.
        let opens = Duration::from_millis(1)..=Duration::from_millis(30);
        let opens = self.seeds_rng.duration(opens);
        self.plan_decision(slot.into(), opens);
        self.begin_member(slot)
    }

    /// Lets the process of `slot` announce itself in its settled cluster.
    fn enter_cluster(&mut self, slot: Slot) -> Check {
        self.process_mut(slot).phase = Phase::Announcing;
        self.spread_to(slot);
        self.doubt_leader();
        self.plan_talk(slot.into(), GREET_EVERY, Talk::Ask);
        self.begin_member(slot)?;
        self.tell(slot, Input::Settled)
    }

    /// Ends a process that does not support the feature level of the cluster. The next process runs
    /// a build that supports it.
    pub(crate) fn replace_build(&mut self, slot: Slot) {
        let given = self.process(slot).feature_level;
        let current = self.log.state.feature_level();
        let levels = [u64::from(slot), u64::from(given), u64::from(current)];
        self.trace.step(self.now, "older", &levels, || {
            format!("n{slot} supports feature level {given}, the cluster uses {current}")
        });
        let lasts = Duration::from_millis(500)..=Duration::from_secs(3);
        let lasts = self.rng.duration(lasts);
        self.bounce(slot, lasts);
        self.process_mut(slot).feature_level = NEWER;
    }

    /// Ends the process of `slot` and starts it again after `lasts`.
    pub(crate) fn bounce(&mut self, slot: Slot, lasts: Duration) {
        self.kill(slot);
        self.agenda.plan(self.now + lasts, Event::Boot(slot));
    }
}
