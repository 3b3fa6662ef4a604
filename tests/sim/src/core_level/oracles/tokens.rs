//! Checks ownership tokens.
//!
//! The invariant: two processes never hold a live token of one partition at the same time, if all
//! clocks stay within the drift margin. This includes a stalled process, whose token stays live
//! until its lease expires.
//!
//! This oracle inspects the leases at one instant. [`clusterkit_sim::check::owners`] compares
//! recorded intervals instead.

use clusterkit_core::id::PartitionId;
use clusterkit_sim::internal::Cause;
use clusterkit_sim::{Checker, Fault, FaultSchedule};

use super::violation::{Check, ensure};
use crate::core_level::world::World;
use crate::core_level::world::agenda::Slot;

impl World {
    /// Checks all tokens, if the world is small.
    pub(crate) fn check_tokens_soon(&self) -> Check {
        if self.processes.len() < 100 {
            return self.check_tokens();
        }
        Ok(())
    }

    /// Returns true if `slot` holds a live token of `id`, by the state that it has applied.
    pub(crate) fn holds_token(&self, slot: Slot, id: PartitionId) -> bool {
        let process = self.process(slot);
        let local = process.clock.monotonic(self.now);
        process.running
            && !process.wants_down()
            && process
                .member
                .as_ref()
                .is_some_and(|member| member.lease().token(id, local).is_ok())
    }

    /// Checks that no two processes hold a token of one partition. Only a process with an old view
    /// can hold a wrong token.
    pub(crate) fn check_tokens(&self) -> Check {
        if !self.trusts_clocks {
            Checker::OneTokenAPartition.skip(Cause::Drift);
            return Ok(());
        }
        Checker::OneTokenAPartition.ran();
        let state = &self.log.state;
        for process in self.processes.iter().filter(|process| process.running) {
            let (Some(me), Some(member)) = (process.disk.raft_id, &process.member) else {
                continue;
            };
            let lease = member.lease();
            if process.view.epoch() == state.epoch() || process.wants_down() {
                continue;
            }
            let local = process.clock.monotonic(self.now);
            if !lease.is_live(local) {
                continue;
            }
            for (id, partition) in process.view.partitions_by_id() {
                let other = state.partition(id).and_then(|now| now.primary);
                if partition.primary != Some(me)
                    || other == Some(me)
                    || lease.token(id, local).is_err()
                {
                    continue;
                }
                let other = self
                    .processes
                    .iter()
                    .find(|other| other.slot != process.slot && self.holds_token(other.slot, id));
                ensure(other.is_none(), Checker::OneTokenAPartition, || {
                    let slot = process.slot;
                    let other = other.map(|other| other.slot);
                    format!("n{slot} and n{other:?} both hold a token of {id}")
                })?;
            }
        }
        Ok(())
    }

    /// Checks, after the last fault, that every primary holds a token of its partition.
    pub(crate) fn check_owners(&self) -> Check {
        for (id, partition) in self.log.state.partitions_by_id() {
            let Some(primary) = partition.primary else {
                continue;
            };
            let holds = self
                .home_of(primary)
                .is_some_and(|home| self.holds_token(home, id));
            ensure(holds, Checker::OwnersHoldTokens, || {
                let member = self.home_of(primary).and_then(|home| {
                    let process = self.process(home);
                    let local = process.clock.monotonic(self.now);
                    let member = process.member.as_ref()?;
                    Some((member.status().clone(), member.lease().token(id, local)))
                });
                format!("primary {primary} holds no token of {id}: {member:?}")
            })?;
        }
        Ok(())
    }
}

/// Returns true if every clock of the run stays within the margin `tolerated_ppm`.
pub(crate) fn keeps_margin(faults: &FaultSchedule, tolerated_ppm: u32) -> bool {
    faults.faults().iter().all(|fault| match &fault.fault {
        Fault::Drift { ppm, .. } => ppm.unsigned_abs() <= tolerated_ppm,
        _ => true,
    })
}
