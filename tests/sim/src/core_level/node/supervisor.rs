//! Proofs of death, as `clusterkit run` and a restarted node find them in the data directory.
//!
//! `clusterkit_core::lease::ProcessRecord` decides whether a lock proves anything. Notices use the
//! simulated network.

use clusterkit_core::id::{Epoch, Incarnation, RaftId};
use clusterkit_core::lease::{DeathNotice, Farewell, ProcessRecord};

use super::disk::Disk;
use crate::core_level::oracles::violation::Check;
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Slot, What};

/// The share of process crashes that a supervisor survives, in permille.
const SUPERVISED_PERMILLE: u32 = 500;

impl Disk {
    /// Writes the record of the current process.
    pub(crate) fn write_record(&mut self) {
        if let Some((cluster, node)) = self.cluster.zip(self.raft_id) {
            let notice = DeathNotice::new(cluster, node, self.incarnation);
            self.record = Some(ProcessRecord::new(self.lock.clone(), notice));
        }
    }

    /// Simulates a reboot, which gives the directory's lock another boot id.
    pub(crate) fn reboot(&mut self) {
        self.lock.boot.push('+');
    }

    /// Returns the death notice that the holder of this directory's lock can prove, if any.
    fn proven_death(&self) -> Option<&DeathNotice> {
        self.record.as_ref()?.prove_death(&self.lock)
    }

    /// Returns the farewell of the latest process that either saved a farewell or is proven dead.
    pub(crate) fn last_farewell(&self) -> Option<Farewell> {
        let dead = self.proven_death().map(|notice| Farewell {
            incarnation: notice.incarnation,
            fence: self.farewell.map_or(Epoch(0), |farewell| farewell.fence),
        });
        let known = self.farewell.into_iter().chain(dead);
        known.max_by_key(|farewell| farewell.incarnation)
    }
}

impl World {
    /// Lets the supervisor of `slot`, if there is one, report that its process has crashed.
    pub(crate) fn supervise(&mut self, slot: Slot) {
        if self.supervisors_rng.chance(SUPERVISED_PERMILLE) {
            let disk = self.process(slot).disk.clone();
            self.report_death(slot, &disk);
        }
    }

    /// Sends the notice on `disk` from the machine `from` to all other processes, if the lock
    /// proves it.
    pub(crate) fn report_death(&mut self, from: Slot, disk: &Disk) {
        let Some(notice) = disk.proven_death() else {
            return;
        };
        let others = self.processes.iter().map(|process| process.slot);
        let reached = others.filter(|&to| to != from && self.reaches(from, to));
        for to in reached.collect::<Vec<_>>() {
            let (first, again) = self.net.deliver_by(&mut self.supervisors_rng);
            for after in first.into_iter().chain(again) {
                self.plan(to, after, What::Death(notice.node, notice.incarnation));
            }
        }
    }

    /// Passes a death notice to the member of `slot`.
    pub(crate) fn take_notice(&mut self, slot: Slot, node: RaftId, dead: Incarnation) -> Check {
        self.end_jobs_without_lease(slot);
        let time = self.time_of(slot);
        self.confirm_leadership(slot, time);
        let process = self.process_mut(slot);
        let Some(member) = &mut process.member else {
            return Ok(());
        };
        process.notices.insert((node, dead));
        member.handle_death(node, dead, time);
        self.poll_outputs(slot)
    }
}
