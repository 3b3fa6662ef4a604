//! Applies committed entries to the store, and lets other calls of the store see a known position.
//!
//! A store that does not block is called under the lock of the replica, by whichever thread commits an entry.
//!
//! A blocking store is never called under that lock, which async tasks take. A dedicated thread takes a batch from the
//! log, where it counts as applied at once, and holds [`Locks::data`](crate::engine::Locks::data) until the store has
//! it. So whoever shares that lock finds the store at the applied position.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use clusterkit::{PartitionId, describe};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::OwnedRwLockReadGuard;

use crate::engine::tasks::run_on_thread;
use crate::engine::{Engine, LocalPartition, WAIT_TIMEOUT};
use crate::error::Error;
use crate::machine::Due;
use crate::position::Position;
use crate::store::StoreError;

/// A batch takes further operations while it has fewer bytes, and fewer operations.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_OPERATIONS: usize = 256;

/// Followers accept entries while at most this many bytes of their logs wait for the store.
const BACKLOG_MAX_BYTES: usize = 32 << 20;

/// How long a request with entries waits for the backlog to shrink.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(1);

impl LocalPartition {
    fn can_apply(&self) -> bool {
        let is_held = self
            .hold
            .is_some_and(|it| it.seq <= self.replica.applied().seq);
        !self.is_restoring && (!is_held || self.replica.is_primary()) && self.replica.can_apply()
    }

    /// Returns whether a read that needs `position` may see the data.
    pub(crate) fn is_readable(&self, position: Position) -> bool {
        !self.is_restoring && self.replica.is_assigned() && self.replica.applied() >= position
    }
}

impl Engine {
    /// Returns the next entry to apply, and counts it as applied.
    fn next_due(&self, local: &mut LocalPartition) -> Option<Due> {
        if !local.can_apply() {
            return None;
        }
        let (position, entry) = local.replica.next_to_apply()?;
        let prepared = self
            .machine
            .prepare(position, entry)
            .inspect_err(|missing| {
                local.is_restoring = true;
                self.fail(missing.to_string());
            });
        let mut due = prepared.ok()?;
        // The ISR may have shrunk since the write was accepted. If it is too small now, the outcome is unknown.
        let waiting = local.in_flight.get_mut(&position.seq);
        let waiting = waiting.and_then(|it| Some((it.writer.take()?, it.ack)));
        let waiting = waiting.filter(|(_, ack)| local.replica.isr_size() >= local.needs(*ack));
        due.writer = waiting.map(|(writer, _)| writer);
        Some(due)
    }

    /// Records an entry that its store has applied, and acknowledges it.
    fn complete(&self, partition: PartitionId, due: Due) {
        self.machine.record(partition, &due);
        if let Some(disk) = &self.disk
            && self.machine.must_log_answer(&due)
            && self.has_level()
        {
            disk.submit_answer(partition, &due);
        }
        due.reply();
    }

    /// Applies the committed entries of `local`, or queues them for a blocking store. Then releases what is complete.
    pub(super) fn apply_committed(&self, partition: PartitionId, local: &mut LocalPartition) {
        if self.is_blocking {
            self.queue_committed(partition, local);
        } else {
            let mut applied = None;
            while let Some(mut due) = self.next_due(local) {
                applied = Some(due.position);
                self.machine.apply(partition, &mut due);
                self.complete(partition, due);
            }
            if let Some(applied) = applied.filter(|_| local.replica.is_primary()) {
                self.set_timer(partition, local, self.next_timer(partition, applied));
            }
        }
        if !local.replica.is_primary() {
            self.set_timer(partition, local, None);
        }
        local.replica.trim_as_follower();
        while let Some(first) = local.in_flight.first_entry()
            && *first.key() <= local.replica.completed_seq()
        {
            first.remove();
        }
        // Nothing is applied any more, so a read could miss an acknowledged write.
        local.is_restoring |= self.store_failure.get().is_some();
        let has_failed =
            || local.is_restoring || self.disk.as_ref().is_some_and(|it| it.failure().is_some());
        if !local.in_flight.is_empty() && (!local.replica.is_primary() || has_failed()) {
            local.in_flight.clear();
        }
    }

    fn queue_committed(&self, partition: PartitionId, local: &mut LocalPartition) {
        if !local.awaits_apply && local.can_apply() {
            local.awaits_apply = true;
            self.unapplied.add([partition]);
        }
        // The write budget limits the log of a primary.
        let backlog = match local.awaits_apply && !local.replica.is_primary() {
            true => local.replica.log_bytes(),
            false => 0,
        };
        let before = std::mem::replace(&mut local.backlog, backlog);
        if before != backlog {
            self.backlog
                .send_modify(|sum| *sum = *sum + backlog - before);
        }
    }

    /// Backpressure on primaries: waits while the store is far behind the followers. Returns false after a timeout.
    pub(super) async fn store_keeps_up(&self) -> bool {
        if !self.is_blocking {
            return true;
        }
        let mut backlog = self.backlog.subscribe();
        let shrunk = backlog.wait_for(|bytes| *bytes <= BACKLOG_MAX_BYTES);
        tokio::time::timeout(BACKLOG_TIMEOUT, shrunk).await.is_ok()
    }

    /// Applies batches to a blocking store. Stops the node when the store fails.
    pub(crate) async fn apply_batches(self: Arc<Self>) {
        let engine = Arc::clone(&self);
        let applying = async move {
            // A partition that waits for its lock does not delay the others.
            let mut waiting = FuturesUnordered::new();
            loop {
                let due = engine.unapplied.take(usize::MAX).into_iter();
                waiting.extend(due.map(|partition| engine.apply_batch(partition)));
                tokio::select! {
                    biased;
                    Some(applied) = waiting.next() => if let Err(error) = applied {
                        break describe(&*error);
                    },
                    () = engine.unapplied.filled() => {}
                }
                // A cancellation point, even if entries never stop coming.
                tokio::task::yield_now().await;
            }
        };
        let ended = run_on_thread(self.execution, "clusterkit-store", applying).await;
        self.fail(ended.unwrap_or_else(|error| describe(&error)));
    }

    /// Records that no further operation can be applied, which stops the node.
    pub(crate) fn fail(&self, error: String) {
        if self.store_failure.set(error).is_ok() {
            self.store_has_failed.notify_one();
        }
    }

    pub(super) async fn stop_when_failed(self: Arc<Self>) {
        self.store_has_failed.notified().await;
        let error = self.store_failure.get();
        tracing::error!(error, "the store has failed; stopping this node");
        // Fail the writes that would never be applied.
        self.partitions().for_each(|it| _ = self.update(it, |_| ()));
        self.running().shutdown().await;
    }

    async fn apply_batch(self: &Arc<Self>, partition: PartitionId) -> Result<(), StoreError> {
        let _data = self.locks(partition)?.data.write().await;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let taken = self.update(partition, |local| {
            local.awaits_apply = false;
            while bytes < BATCH_BYTES
                && batch.len() < BATCH_OPERATIONS
                && let Some(due) = self.next_due(local)
            {
                // The log may drop the entry before the store has it.
                self.machine.remember(partition, &due, true);
                bytes += due.record().len();
                batch.push(due);
            }
            (local.replica.is_primary(), local.timing.is_some())
        });
        let applying = AssertUnwindSafe(|| self.machine.apply_batch(partition, &mut batch));
        let applied = catch_unwind(applying).unwrap_or_else(|_| Err("apply_batch panicked".into()));
        if let Err(error) = applied {
            self.update(partition, |local| local.is_restoring = true);
            // `repair` replaces a damaged replica, and the others continue.
            return self.is_damaged(partition).then_some(()).ok_or(error);
        }
        let (last, has_ids) = (batch.last(), batch.iter().any(|it| it.id.is_some()));
        let last = last.map(|it| it.position);
        batch
            .into_iter()
            .for_each(|it| self.complete(partition, it));
        let (is_primary, had_timer) = taken.unwrap_or_default();
        let Some(last) = last.filter(|_| is_primary) else {
            return Ok(());
        };
        let timer = self.next_timer(partition, last);
        // Repetitions wait for an update.
        if timer.is_some() || had_timer || has_ids {
            self.update(partition, |local| self.set_timer(partition, local, timer));
        }
        Ok(())
    }

    /// Calls `prepare` with the replica of `partition`, and then `call`, with no operation applied in between. The
    /// caller shares the data lock, and its thread may block.
    pub(crate) fn between_operations<P, T>(
        self: &Arc<Self>,
        partition: PartitionId,
        prepare: impl FnOnce(&mut LocalPartition) -> P,
        call: impl FnOnce(P) -> T,
    ) -> Option<T> {
        match self.is_blocking {
            true => self.update(partition, prepare).map(call),
            false => self.update(partition, |local| call(prepare(local))),
        }
    }

    /// Waits until a blocking store has `partition` up to `position`. It does not change until the result is dropped.
    pub(crate) async fn share_data(
        self: &Arc<Self>,
        partition: PartitionId,
        position: Position,
    ) -> Result<OwnedRwLockReadGuard<()>, Error> {
        let is_readable = |local: &mut LocalPartition| local.is_readable(position).then_some(());
        let sharing = async {
            let data = &self.locks(partition).ok()?.data;
            loop {
                self.wait_for(partition, WAIT_TIMEOUT, is_readable).await?;
                let shared = Arc::clone(data).read_owned().await;
                if self.peek(partition, is_readable)?.is_some() {
                    return Some(shared);
                }
            }
        };
        let shared = tokio::time::timeout(WAIT_TIMEOUT, sharing).await;
        shared.ok().flatten().ok_or(Error::TooOld { partition })
    }

    /// Runs `call` on the pool for blocking work. Dropping the future does not stop a call that has begun. A panic is an
    /// error.
    pub(crate) async fn call_store<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&Arc<Self>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let permit = Arc::clone(&self.store_calls).acquire_owned().await?;
        // In this order, because a shutdown waits for the permit before it lets go of the store.
        let held = (Arc::clone(self), permit);
        let calling = self.execution.run(move || {
            let held = held;
            call(&held.0)
        });
        calling.await?
    }
}
