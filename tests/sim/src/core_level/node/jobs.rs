//! Singleton jobs: an application runs them while it owns a partition.
//!
//! The invariant: two jobs of one partition never run at the same time. A job ends by itself, soon
//! after the application has learned that the ownership is lost, or when its token expires. Before
//! a planned change of the primary, the cluster lets running jobs finish.

use std::time::Duration;

use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_core::lease::Ownership;
use clusterkit_core::member::Input;
use clusterkit_sim::Checker;
use clusterkit_sim::internal::Cause;

use super::parts::Job;
use crate::core_level::oracles::violation::{Check, ensure};
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Slot, What};

/// The longest time from the loss of an ownership until a job under it has ended. The first value
/// is the usual time to drop a future, and the second is for an occasional step that cannot be
/// interrupted.
const CUT_OFF: [Duration; 2] = [Duration::from_millis(5), Duration::from_secs(2)];

impl World {
    /// Lets `slot` start a job on `id`, if it owns the partition and has no reason to wait.
    pub(crate) fn start_job(&mut self, slot: Slot, id: PartitionId) -> Check {
        let process = self.process(slot);
        let waits = process.jobs.contains_key(&id) || process.view.handover(id).is_some();
        if waits || !self.is_awake(slot) || !self.holds_token(slot, id) {
            return Ok(());
        }
        let epoch = process.view.partition(id).map(|partition| partition.epoch);
        let Some(epoch) = epoch else {
            return Ok(());
        };
        let mut others = self.processes.iter().map(|process| process.slot);
        let other = others.find(|&other| self.runs_job(other, id));
        if self.trusts_clocks {
            ensure(other.is_none(), Checker::OneJobAPartition, || {
                format!("n{slot} starts a job on {id} while {other:?} still runs one")
            })?;
        } else {
            Checker::OneJobAPartition.skip(Cause::Drift);
        }
        let longest = match self.jobs_rng.below(20) {
            0 => Duration::from_secs(15),
            1..=10 => Duration::from_secs(2),
            _ => Duration::from_millis(50),
        };
        let takes = self.jobs_rng.duration(Duration::from_micros(100)..=longest);
        let is_lost = false;
        let jobs = &mut self.process_mut(slot).jobs;
        jobs.insert(id, Job { epoch, is_lost });
        self.plan(slot, takes, What::JobEnds((id, epoch)));
        Ok(())
    }

    /// Returns true if a job on `id` runs on `slot`. A job never continues after the end of its
    /// token.
    pub(crate) fn runs_job(&self, slot: Slot, id: PartitionId) -> bool {
        let process = self.process(slot);
        process.running && process.jobs.contains_key(&id) && self.may_work(slot)
    }

    /// Checks the epoch that `slot` reports as released. While a job is running, the report must
    /// not allow a later owner of its partition to begin.
    pub(crate) fn check_released(&self, slot: Slot, released: Epoch) -> Check {
        for (&id, job) in &self.process(slot).jobs {
            let ownerships = self.oracle.ownerships.get(&id);
            let mut later = ownerships.into_iter().flatten();
            let next = later.find(|&&epoch| epoch > job.epoch);
            ensure(
                next.is_none_or(|&next| released < next) || !self.runs_job(slot, id),
                Checker::ReleasedMeansEnded,
                || {
                    let epoch = job.epoch;
                    format!("n{slot} reports {released}, but a job of epoch {epoch} runs on {id}")
                },
            )?;
        }
        Ok(())
    }

    fn may_work(&self, slot: Slot) -> bool {
        let process = self.process(slot);
        let local = process.clock.monotonic(self.now);
        let member = process.member.as_ref();
        !process.wants_down() && member.is_some_and(|member| member.lease().is_live(local))
    }

    /// Ends all jobs of `slot` if its lease is over.
    pub(crate) fn end_jobs_without_lease(&mut self, slot: Slot) {
        if !self.process(slot).jobs.is_empty() && !self.may_work(slot) {
            self.process_mut(slot).jobs.clear();
        }
    }

    /// Lets the jobs under these lost ownerships end soon. Returns the ownerships under which no
    /// job runs.
    pub(crate) fn cut_off(&mut self, slot: Slot, lost: Vec<Ownership>) -> Vec<Ownership> {
        let mut ended = Vec::new();
        for ownership in lost {
            let (id, epoch) = ownership;
            let job = self.process_mut(slot).jobs.get_mut(&id);
            match job.filter(|job| job.epoch == epoch) {
                Some(job) => {
                    job.is_lost = true;
                    let longest = CUT_OFF[usize::from(self.jobs_rng.chance(300))];
                    let takes = self.jobs_rng.duration(Duration::ZERO..=longest);
                    self.plan(slot, takes, What::JobEnds(ownership));
                }
                None => ended.push(ownership),
            }
        }
        ended
    }

    pub(crate) fn end_job(&mut self, slot: Slot, ownership: Ownership) -> Check {
        let (id, epoch) = ownership;
        let jobs = &mut self.process_mut(slot).jobs;
        let Some(job) = jobs.get(&id).copied().filter(|job| job.epoch == epoch) else {
            // The job was already ended when the lease expired.
            return self.tell(slot, Input::WorkEnded(vec![(id, epoch)]));
        };
        jobs.remove(&id);
        if job.is_lost {
            self.tell(slot, Input::WorkEnded(vec![(id, epoch)]))
        } else {
            Ok(())
        }
    }
}
