//! Client writes, their replication, and the transfer of a partition to a new replica.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::id::{Epoch, PartitionId, RaftId, StageId};
use clusterkit_core::partition::Partition;
use clusterkit_core::state::ClusterState;
use clusterkit_sim::Checker;

use super::app::WRITES_MAX;
use super::process::Phase;
use crate::core_level::oracles::violation::{Check, ensure};
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Event, Purpose, Slot};

/// Time after which a primary reports an unreachable replica.
const LAG_TIMEOUT: Duration = Duration::from_millis(500);

impl World {
    /// Lets a client write to a random partition, on every node that believes itself to be the
    /// partition's primary.
    pub(crate) fn write_somewhere(&mut self) -> Check {
        let every = self.settings.write_every;
        let next = self.rng.duration(every / 4..=every * 2);
        if !self.quiet.has_begun(self.now) {
            self.agenda.plan(self.now + next, Event::Write);
        }
        // In a large world it is enough to check the tokens sometimes.
        if self.processes.len() < 100 || self.rng.chance(50) {
            self.check_tokens()?;
        }
        let count = u64::from(self.settings.config.partition_count);
        let id = PartitionId(u32::try_from(self.rng.below(count)).unwrap_or(0));
        for slot in 1..=self.processes.len() {
            let slot = Slot::try_from(slot).unwrap_or(Slot::MAX);
            self.start_job(slot, id)?;
            if self.may_write(slot, id) {
                self.write(slot, id)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, slot: Slot, id: PartitionId) -> Check {
        let view = std::sync::Arc::clone(&self.process(slot).view);
        let Some(partition) = view.partition(id) else {
            return Ok(());
        };
        if view.enforces_min_in_sync() {
            if view.is_below_min_in_sync(partition) {
                return Ok(());
            }
        } else if self.settings.enforces {
            let at = self.process(slot).clock.wall(self.now);
            self.propose(slot, Command::EnforceMinInSync { at }, Purpose::None);
        }
        let epoch = partition.epoch;
        let bit = self.app.truth[id.index()].epochs.len();
        if bit == WRITES_MAX || self.app.seen(slot, id) > epoch {
            return Ok(());
        }
        let bit = 1_u128 << bit;
        self.app.truth[id.index()].epochs.push(epoch);
        let mut missing = Vec::new();
        for node in self.needed(slot, id, partition, &view) {
            let home = self.home_of(node);
            if !home.is_some_and(|to| self.take(slot, to, id, epoch, bit)) {
                missing.push(node);
            }
        }
        self.report_missing(slot, id, epoch, &missing);
        if !missing.is_empty() {
            return Ok(());
        }
        let truth = &mut self.app.truth[id.index()];
        if epoch < truth.lost_at {
            // The writer is an outdated primary of a partition whose loss was reported.
            return Ok(());
        }
        truth.acknowledged |= bit;
        let numbers = [u64::from(slot), u64::from(id.0), epoch.0];
        self.trace.step(self.now, "write", &numbers, || {
            format!("n{slot} to {id} in {epoch}")
        });
        let state = std::sync::Arc::clone(&self.log.state);
        let Some(partition) = state.partition(id) else {
            return Ok(());
        };
        for node in partition.in_sync() {
            let Some(home) = self.data_of(node, &state) else {
                continue;
            };
            ensure(
                self.app.holds(home, id) & bit != 0,
                Checker::NoWriteIsLost,
                || {
                    format!(
                        "n{slot} acknowledged a write to {id}, but the in-sync copy on n{home} \
                         lacks it: {partition:?}"
                    )
                },
            )?;
        }
        Ok(())
    }

    /// Returns the nodes without which the primary `slot` acknowledges no write.
    fn needed(
        &self,
        slot: Slot,
        id: PartitionId,
        partition: &Partition,
        view: &ClusterState,
    ) -> Vec<RaftId> {
        let joining = partition.joining().iter();
        if !self.settings.admits {
            let joining = joining.map(|joining| joining.node);
            let all = partition.members().chain(joining);
            return all.filter(|&node| view.is_live(node)).collect();
        }
        // An earlier primary may have admitted the joining nodes that are already synced.
        let synced = joining.filter(|joining| joining.synced);
        let mut needed: Vec<RaftId> = partition.in_sync().collect();
        needed.extend(synced.map(|joining| joining.node));
        let admitted = &self.process(slot).copies.admitted;
        for (&(_, node), &(stage, epoch)) in admitted.iter().filter(|((of, _), _)| *of == id) {
            let counts = epoch == partition.epoch && partition.is_syncing(node, stage);
            if counts && !needed.contains(&node) {
                needed.push(node);
            }
        }
        needed
    }

    /// Lets the primary `slot` report the nodes that it has not reached for a while.
    fn report_missing(&mut self, slot: Slot, id: PartitionId, epoch: Epoch, missing: &[RaftId]) {
        if !self.settings.admits {
            return;
        }
        let now = self.now;
        let process = self.process_mut(slot);
        let known = &mut process.copies.missing;
        known.retain(|(of, node), _| *of != id || missing.contains(node));
        let mut copies = Vec::new();
        for &node in missing {
            let since = known.entry((id, node)).or_insert(now);
            if now - *since >= LAG_TIMEOUT {
                // The report may get lost, so repeat it after another timeout.
                *since = now;
                copies.push((id, epoch, node));
            }
        }
        let Some(reporter) = process.disk.raft_id.filter(|_| !copies.is_empty()) else {
            return;
        };
        let command = Command::Lagging {
            reporter,
            incarnation: process.disk.incarnation,
            copies,
            lost: false,
            at: process.clock.wall(now),
        };
        self.propose(slot, command, Purpose::None);
    }

    /// Sends a write from the primary `from` to `to`. Returns true if the primary receives the
    /// acknowledgement.
    fn take(&mut self, from: Slot, to: Slot, id: PartitionId, epoch: Epoch, bit: u128) -> bool {
        let process = self.process(to);
        let known = process
            .view
            .partition(id)
            .map_or(Epoch(0), |partition| partition.epoch);
        let accepts = self.is_awake(to)
            && process.phase == Phase::Member
            && self.reaches(from, to)
            && known <= epoch
            && self.app.seen(to, id) <= epoch;
        if accepts {
            let held = self.app.held_mut(to, id);
            held.writes |= bit;
            held.seen = held.seen.max(epoch);
        }
        accepts && self.reaches(to, from)
    }

    /// Copies the partition to `slot` from the primary in its view. Returns false if that node
    /// cannot provide a copy.
    pub(crate) fn copy(&mut self, slot: Slot, id: PartitionId, stage: StageId) -> bool {
        let Some(mine) = self.process(slot).view.partition(id) else {
            return false;
        };
        let newest = mine.epoch.max(self.app.seen(slot, id));
        let Some((node, source)) = mine
            .primary
            .and_then(|node| Some((node, self.home_of(node)?)))
        else {
            return false;
        };
        let other = self.process(source);
        let theirs = other.view.partition(id);
        // The primary must already send its writes to this node, and must not be outdated.
        let knows = other.view.applied().0 >= stage.0
            && theirs.is_some_and(|partition| {
                partition.primary == Some(node) && partition.epoch >= newest
            });
        if !knows || source == slot || !self.may_write(source, id) || !self.talks(slot, source) {
            return false;
        }
        let epoch = theirs.map_or(newest, |partition| partition.epoch);
        let writes = self.app.holds(source, id);
        self.app.held_mut(slot, id).writes = writes;
        let me = self.process(slot).disk.raft_id;
        if me.is_some()
            && self
                .log
                .state
                .partition(id)
                .and_then(|partition| partition.primary)
                == me
        {
            // This node has already succeeded a primary that was given up, and now gets that
            // primary's writes after all, so they are not lost.
            self.app.truth[id.index()].lost &= !writes;
        }
        if let (true, Some(me)) = (self.settings.admits, me) {
            let admitted = &mut self.process_mut(source).copies.admitted;
            admitted.insert((id, me), (stage, epoch));
            let admitted_by = &mut self.process_mut(slot).copies.admitted_by;
            admitted_by.insert(id, epoch);
        }
        true
    }

    /// Returns the time of the first client write.
    pub(crate) const fn first_write(&self) -> Duration {
        Duration::from_millis(500)
    }
}
