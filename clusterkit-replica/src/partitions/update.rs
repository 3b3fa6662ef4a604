//! [`Partitions::update`] and [`Partitions::update_each`]: the steps around every change of a
//! replica.
//!
//! The code that one entry passes through is larger than a processor's instruction cache. So the
//! replicas of a turn are updated in groups, and each step runs for the whole group before the next
//! step begins.

use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};

use clusterkit::id::PartitionId;

use crate::host::view::ClusterView;
use crate::partitions::local::LocalPartition;
use crate::partitions::{Partitions, Slot};
use crate::persist::record::Change;
use crate::protocol::Quorum;
use crate::protocol::condition::Flaw;
use crate::protocol::log::LogLimits;

/// The most replicas that are locked together. Their data still fits into the processor's cache.
const GROUP_MAX: usize = 32;

/// A replica that is being updated.
struct Locked<'a> {
    partition: PartitionId,
    local: MutexGuard<'a, LocalPartition>,
    slot: &'a Slot,
    /// The quorum announcement that the WAL has.
    quorum: Option<Quorum>,
    /// Whether it has applied an entry, and whether it may have a further one.
    has_applied: bool,
    may_apply: bool,
}

impl Partitions {
    /// Calls `work` with the replica of `partition`, under its current assignment. Afterwards
    /// applies committed entries, and schedules WAL writes and replication. Returns `None` if there
    /// is no such partition.
    pub(crate) fn update<T>(
        &self,
        partition: PartitionId,
        work: impl FnOnce(&mut LocalPartition) -> T,
    ) -> Option<T> {
        let mut work = Some(work);
        let mut done = None;
        self.update_with(partition, &mut |local| {
            done = work.take().map(|work| work(local))
        });
        done
    }

    /// The body of [`Self::update`], which is compiled once for all callers.
    fn update_with(&self, partition: PartitionId, work: &mut dyn FnMut(&mut LocalPartition)) {
        if let Some(slot) = self.slot(partition) {
            let mut group = [self.begin_update(partition, slot, &self.host.view(), work)];
            self.apply_committed(&mut group);
            let [locked] = group;
            self.end_update(locked);
        }
    }

    /// As [`Self::update`] for each of `items`, in their order. It is quickest if the partitions
    /// ascend.
    pub(crate) fn update_each<I>(
        &self,
        items: impl ExactSizeIterator<Item = (PartitionId, I)>,
        mut work: impl FnMut(&mut LocalPartition, I),
    ) {
        let mut group = Vec::with_capacity(items.len().min(GROUP_MAX));
        let view = self.host.view();
        for (partition, item) in items {
            // Locks are taken in ascending order, so that two groups cannot wait for each other.
            let descends = |last: &Locked<'_>| last.partition >= partition;
            if group.len() == GROUP_MAX || group.last().is_some_and(descends) {
                self.end_group(&mut group);
            }
            let Some(slot) = self.slot(partition) else {
                continue;
            };
            let mut item = Some(item);
            let work = &mut |local: &mut _| item.take().map_or((), |item| work(local, item));
            group.push(self.begin_update(partition, slot, &view, work));
        }
        self.end_group(&mut group);
    }

    fn end_group(&self, group: &mut Vec<Locked<'_>>) {
        self.apply_committed(group);
        group.drain(..).for_each(|locked| self.end_update(locked));
    }

    fn begin_update<'a>(
        &self,
        partition: PartitionId,
        slot: &'a Slot,
        view: &ClusterView<'_>,
        work: &mut dyn FnMut(&mut LocalPartition),
    ) -> Locked<'a> {
        let mut local = slot.local.lock().unwrap_or_else(PoisonError::into_inner);
        let was_assigned = local.replica.is_assigned();
        let quorum = local.replica.quorum();
        local.observe(view);
        // This comes before `work`, which may be a write: a suspect replica must not accept one as
        // the primary.
        self.schedule_verdict(partition, &mut local);
        let replicas = match (was_assigned, local.replica.is_assigned()) {
            (false, true) => self.replica_count.fetch_add(1, Ordering::Relaxed) + 1,
            (true, false) => self.replica_count.fetch_sub(1, Ordering::Relaxed) - 1,
            _ => self.replica_count.load(Ordering::Relaxed),
        };
        let inputs = Some((replicas, local.size));
        if std::mem::replace(&mut local.limited_for, inputs) != inputs {
            local.replica.log_limits = LogLimits::new(self.machine.memory, replicas, local.size);
        }
        self.append_upgrades(partition, &mut local, view);
        work(&mut local);
        // `work` may have made this replica the primary.
        self.append_upgrades(partition, &mut local, view);
        Locked {
            partition,
            local,
            slot,
            quorum,
            has_applied: false,
            may_apply: true,
        }
    }

    /// Applies the committed entries of `group`, or queues them for a blocking store.
    fn apply_committed(&self, group: &mut [Locked<'_>]) {
        if self.machine.is_blocking() {
            for locked in group {
                self.queue_committed(locked.partition, &mut locked.local);
            }
            return;
        }
        // A round applies one entry of each replica, because its outcome may halt the replica.
        let mut round = Vec::new();
        let mut has_operation = false;
        loop {
            let size = group.len();
            for (index, locked) in group.iter_mut().enumerate() {
                if locked.may_apply
                    && let Some(due) = self.next_due(locked.partition, &mut locked.local)
                {
                    round.reserve_exact(size - round.len());
                    round.push((index, due));
                } else {
                    locked.may_apply = false;
                }
            }
            if round.is_empty() {
                break;
            }
            for (index, due) in &mut round {
                self.machine.apply(group[*index].partition, due);
            }
            for (index, due) in &mut round {
                let locked = &mut group[*index];
                locked.has_applied = true;
                has_operation |= due.state.is_some();
                self.record_applied(locked.partition, &mut locked.local, due);
            }
            round.clear();
        }
        if has_operation {
            self.machine.changed.notify_waiters();
        }
    }

    fn end_update(&self, locked: Locked<'_>) {
        let Locked {
            partition,
            mut local,
            slot,
            quorum,
            has_applied,
            ..
        } = locked;
        if has_applied {
            self.renew_timers(partition, &mut local);
        }
        self.release_completed(partition, &mut local);
        self.schedule_verdict(partition, &mut local);
        local.replica.assert_positions();
        local.condition().assert_fits(&local.replica);
        if let Some(disk) = &self.disk {
            let current = local.replica.quorum();
            let change = (current != quorum).then_some(Change::Quorum(partition, current));
            if std::mem::take(&mut local.defers_fsync) {
                disk.stage(partition, &mut local.replica, change);
            } else {
                disk.submit(partition, &mut local.replica, change);
            }
            if !local.awaits_checkpoint && local.replica.needs_checkpoint() {
                local.awaits_checkpoint = true;
                self.uncheckpointed.add([partition]);
            }
        }
        if local.replica.is_primary() {
            if !std::mem::replace(&mut local.is_active, true) {
                self.active.add([partition]);
            }
            self.peers
                .schedule(local.replica.followers_to_send(), partition);
        }
        let needs_reconciliation = local.replica.needs_reconciliation();
        let is_awaited = std::mem::take(&mut local.is_awaited);
        drop(local);
        if needs_reconciliation {
            self.unreconciled.add([partition]);
        }
        if is_awaited {
            slot.changed.notify_waiters();
        }
    }

    /// Queues a replica with mismatches for `backup::verdict`. A replica that has become the
    /// primary is not queued, because it has no peer to be compared with.
    fn schedule_verdict(&self, partition: PartitionId, local: &mut LocalPartition) {
        let Some(first) = local
            .replica
            .mismatches()
            .first()
            .map(|mismatch| mismatch.first)
        else {
            return;
        };
        let is_suspect = local.condition().has(Flaw::Suspect);
        if local.replica.is_named_primary() {
            local.replica.settle_mismatches(u64::MAX);
            if is_suspect {
                self.machine.halts.halt_diverged(partition, first);
            }
        } else if is_suspect {
            self.suspected.add([partition]);
        } else {
            self.doubted.add([partition]);
        }
    }
}
