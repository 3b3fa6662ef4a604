//! Applies committed entries to the store. `reads` has the other calls of the store.
//!
//! A store that does not block is called under the lock of the replica, by whichever thread commits
//! an entry.
//!
//! A blocking store is never called under that lock, because async tasks take it. A thread of the
//! `pool` takes a batch from the log, where the batch counts as applied at once, and holds
//! [`Locks::data`](super::Locks::data) until the store has applied it. So whoever holds that data
//! lock in shared mode finds the store at the applied position.

use std::time::Duration;

use clusterkit::id::PartitionId;
use clusterkit::internal::Pool;

use crate::machine::Due;
use crate::partitions::Partitions;
use crate::partitions::local::LocalPartition;
use crate::persist::compacted::unless_panic;
use crate::position::Position;
use crate::rt::ready::Exclusive;
use crate::store::StoreError;

/// The limits of a batch: it takes further operations while it is below both the byte limit and the
/// operation limit.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_OPERATIONS: usize = 256;

/// How long a request with entries waits for the backlog to shrink.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(1);

/// Entries of one partition that count as applied, on their way to a blocking store.
struct Batch {
    partition: PartitionId,
    /// The applied position before these entries.
    after: Position,
    entries: Vec<Due>,
    bytes: usize,
    /// The end of the log, if this node is the primary.
    log_end: Option<Position>,
    had_timer: bool,
    _data: Exclusive,
}

impl LocalPartition {
    /// Returns whether a read that needs `position` may see the data.
    pub(crate) fn is_readable(&self, position: Position) -> bool {
        self.may_serve_reads() && self.replica.is_assigned() && self.replica.applied() >= position
    }
}

impl Partitions {
    /// Returns the next entry to apply, and counts it as applied.
    pub(super) fn next_due(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
    ) -> Option<Due> {
        if !local.can_apply() || self.machine.failure().is_some() {
            return None;
        }
        let (position, entry) = local.replica.next_entry()?;
        let prepared = self
            .machine
            .prepare(position, entry)
            .inspect_err(|missing| {
                local.set_restoring(true);
                self.machine.fail(missing.to_string());
            });
        let mut due = prepared.ok()?;
        due.is_inherited = position <= local.inherited;
        // This process has checked the entries that it has appended.
        let is_own = local.replica.is_primary_in(position.epoch);
        self.machine.read(partition, &mut due, !is_own).ok()?;
        local.replica.mark_applied(position);
        // The ISR may have shrunk since the write was accepted. If it is too small now, the outcome
        // is unknown.
        let waiting = local.in_flight_at(position.seq);
        let waiting = waiting.and_then(|write| Some((write.writer.take()?, write.ack)));
        let waiting = waiting.filter(|(_, ack)| local.replica.isr_size() >= local.needs(*ack));
        due.writer = waiting.map(|(writer, _)| writer);
        Some(due)
    }

    /// Records an entry that its store has applied, and acknowledges it.
    fn complete(&self, partition: PartitionId, due: &mut Due) {
        self.machine.record(partition, due);
        if let Some(disk) = &self.disk
            && self.machine.must_log_answer(due)
        {
            disk.submit_answer(partition, due);
        }
        due.reply();
    }

    /// As [`Self::complete`], for a non-blocking store.
    pub(super) fn record_applied(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
        due: &mut Due,
    ) {
        if let Some(checked) = self.machine.checked(due) {
            local.replica.record_result(checked);
        }
        if self.machine.is_torn(partition) {
            local.torn_by = Some(due.position);
            self.torn.add([partition]);
        }
        self.complete(partition, due);
    }

    /// Releases the entries and the writes in flight that are complete, or never will be.
    pub(super) fn release_completed(&self, partition: PartitionId, local: &mut LocalPartition) {
        if !local.replica.is_primary() && local.timing.is_some() {
            self.set_timers(partition, local, Vec::new());
        }
        local.replica.trim_as_follower();
        local.release_completed();
        // Nothing is applied any more, so a read could miss an acknowledged write.
        if self.machine.failure().is_some() {
            local.set_restoring(true);
        }
        let has_failed = || {
            !local.condition().is_complete()
                || self
                    .disk
                    .as_ref()
                    .is_some_and(|disk| disk.failure().is_some())
        };
        if !local.in_flight.is_empty() && (!local.replica.is_primary() || has_failed()) {
            local.in_flight.clear();
        }
    }

    /// Reads the next timers from a non-blocking store if the replica is a primary, and otherwise
    /// clears them.
    pub(super) fn renew_timers(&self, partition: PartitionId, local: &mut LocalPartition) {
        let timers = if local.replica.is_primary() && local.torn_by.is_none() {
            self.next_timers(partition, local.replica.applied(), local.replica.last())
        } else {
            Vec::new()
        };
        self.set_timers(partition, local, timers);
    }

    pub(super) fn queue_committed(&self, partition: PartitionId, local: &mut LocalPartition) {
        if !local.awaits_apply && local.can_apply() {
            local.awaits_apply = true;
            self.unapplied.add(partition);
        }
        // A primary counts no backlog, because the write budget already limits its log.
        let backlog = if local.awaits_apply && !local.replica.is_primary() {
            local.replica.log_bytes()
        } else {
            0
        };
        let before = std::mem::replace(&mut local.backlog, backlog);
        if before != backlog {
            self.backlog
                .send_modify(|sum| *sum = *sum + backlog - before);
        }
    }

    /// Backpressure on primaries: waits while the store is far behind the logs of the followers on
    /// this node. Returns false after a timeout.
    pub(crate) async fn store_keeps_up(&self) -> bool {
        if !self.machine.is_blocking() {
            return true;
        }
        let mut backlog = self.backlog.subscribe();
        let max_bytes = self.machine.memory.share(Pool::Backlog);
        let shrunk = backlog.wait_for(|bytes| *bytes <= max_bytes);
        tokio::time::timeout(BACKLOG_TIMEOUT, shrunk).await.is_ok()
    }

    /// Applies a batch of the next partition to a blocking store. Returns false if no partition is
    /// queued.
    pub(super) fn apply_next(&self) -> Result<bool, StoreError> {
        let Some(partition) = self.unapplied.pop() else {
            return Ok(false);
        };
        if let Some(exclusive) = self.unapplied.lock(partition, &self.locks(partition)?.data) {
            self.apply_batch(self.take_batch(partition, exclusive))?;
        }
        Ok(true)
    }

    fn take_batch(&self, partition: PartitionId, exclusive: Exclusive) -> Batch {
        let mut batch = Batch {
            partition,
            after: Position::START,
            entries: Vec::new(),
            bytes: 0,
            log_end: None,
            had_timer: false,
            _data: exclusive,
        };
        self.update(partition, |local| {
            local.awaits_apply = false;
            batch.after = local.replica.applied();
            while batch.bytes < BATCH_BYTES
                && batch.entries.len() < BATCH_OPERATIONS
                && let Some(due) = self.next_due(partition, local)
            {
                // Remember the request id now, because the log may drop the entry before the store
                // has applied it.
                self.machine.remember(partition, &due, true);
                batch.bytes += due.record().len();
                batch.entries.push(due);
            }
            batch.log_end = if local.replica.is_primary() {
                Some(local.replica.last())
            } else {
                None
            };
            batch.had_timer = local.timing.is_some();
        });
        batch
    }

    /// Applies `batch`, and acknowledges it.
    fn apply_batch(&self, mut batch: Batch) -> Result<(), StoreError> {
        let _applying = (!self.applies_in_parallel()).then(|| self.applying.lock());
        let partition = batch.partition;
        let applied = match unless_panic(|| {
            self.machine
                .apply_batch(partition, &mut batch.entries, self.wal())
        }) {
            Ok(applied) => applied,
            Err(error) => {
                self.update(partition, |local| local.set_restoring(true));
                // `monitor::repair` replaces a damaged replica, and the others continue.
                return self.machine.is_damaged(partition).ok_or(error);
            }
        };
        if applied < batch.entries.len() {
            let rest = Vec::from_iter(batch.entries.drain(applied..).map(Due::into_entry));
            let position = batch.entries.last().map_or(batch.after, |due| due.position);
            self.update(partition, |local| {
                local.replica.unapply_after(position, rest)
            });
            batch.log_end = None;
        }
        self.request_flush();
        let last = batch.entries.last().map(|due| due.position);
        let has_ids = batch.entries.iter().any(|due| due.id.is_some());
        let results = Vec::from_iter(
            batch
                .entries
                .iter()
                .filter_map(|due| self.machine.checked(due)),
        );
        let has_operation = batch.entries.iter().any(|due| due.state.is_some());
        for mut due in batch.entries {
            self.complete(partition, &mut due);
        }
        if has_operation {
            self.machine.changed.notify_waiters();
        }
        let timers = last.zip(batch.log_end);
        let timers = timers.map(|(last, log_end)| self.next_timers(partition, last, log_end));
        // A batch with request ids also needs an update of the partition, because repeated writes
        // wait for one.
        let timers = timers.filter(|timers| !timers.is_empty() || batch.had_timer || has_ids);
        if timers.is_some() || !results.is_empty() {
            self.update(partition, |local| {
                for checked in results {
                    local.replica.record_result(checked);
                }
                if let Some(timers) = timers {
                    self.set_timers(partition, local, timers);
                }
            });
        }
        Ok(())
    }
}
