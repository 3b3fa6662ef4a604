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

use bytes::Bytes;
use clusterkit::{PartitionId, UnixMillis, describe};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{OwnedRwLockReadGuard, oneshot};

use crate::engine::tasks::run_on_thread;
use crate::engine::{Engine, LocalPartition, WAIT_TIMEOUT};
use crate::error::Error;
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::store::{Store, StoreError, catch_apply, decode_write};

/// A batch takes further operations while it has fewer bytes, and fewer operations.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_OPERATIONS: usize = 256;

/// Followers accept entries while at most this many bytes of their logs wait for the store.
const BACKLOG_MAX_BYTES: usize = 32 << 20;

/// How long a request with entries waits for the backlog to shrink.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(1);

/// An operation that is due, and the writer that waits for its result.
struct Due<A> {
    position: Position,
    time: UnixMillis,
    op: Bytes,
    writer: Option<oneshot::Sender<A>>,
}

impl<A> LocalPartition<A> {
    fn can_apply(&self) -> bool {
        let is_held = self
            .hold
            .is_some_and(|it| it.seq <= self.replica.applied().seq);
        !self.is_restoring && (!is_held || self.replica.is_primary()) && self.replica.can_apply()
    }

    /// Returns the next operation to apply, and counts it as applied.
    fn next_due(&mut self) -> Option<Due<A>> {
        while self.can_apply() {
            let (position, Entry(_, time, op)) = self.replica.next_to_apply()?;
            let Some(op) = op else { continue };
            // The ISR may have shrunk since the write was accepted. If it is too small now, the outcome is unknown.
            let waiting = self.in_flight.get_mut(&position.seq);
            let waiting = waiting.and_then(|it| Some((it.writer.take()?, it.ack)));
            let waiting = waiting.filter(|(_, ack)| self.replica.isr_size() >= self.needs(*ack));
            let writer = waiting.map(|(writer, _)| writer);
            return Some(Due {
                position,
                time,
                op,
                writer,
            });
        }
        None
    }

    /// Returns whether a read that needs `position` may see the data.
    pub(crate) fn is_readable(&self, position: Position) -> bool {
        !self.is_restoring && self.replica.is_assigned() && self.replica.applied() >= position
    }
}

impl<S: Store> Engine<S> {
    /// Applies the committed entries of `local`, or queues them for a blocking store. Then releases what is complete.
    pub(super) fn apply_committed(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition<S::Answer>,
    ) {
        if self.is_blocking {
            self.queue_committed(partition, local);
        } else {
            while let Some(due) = local.next_due() {
                let Some(write) = decode_write(partition, due.position, due.time, &due.op) else {
                    continue;
                };
                let answer = catch_apply(partition, due.position, || {
                    self.store.apply(partition, write)
                });
                // The writer may have stopped waiting.
                drop(
                    due.writer
                        .zip(answer)
                        .map(|(writer, answer)| writer.send(answer)),
                );
            }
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

    fn queue_committed(&self, partition: PartitionId, local: &mut LocalPartition<S::Answer>) {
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
                    () = engine.store_has_failed.notified() => break engine.store.failure().unwrap_or_default(),
                    () = engine.unapplied.filled() => {}
                }
                // A cancellation point, even if entries never stop coming.
                tokio::task::yield_now().await;
            }
        };
        let ended = run_on_thread(self.execution, "clusterkit-store", applying).await;
        let error = ended.unwrap_or_else(|error| describe(&error));
        tracing::error!(error, "the store has failed; stopping this node");
        drop(self.store_failure.set(error));
        // Fail the writes that would never be applied.
        self.partitions().for_each(|it| _ = self.update(it, |_| ()));
        self.running().shutdown().await;
    }

    async fn apply_batch(self: &Arc<Self>, partition: PartitionId) -> Result<(), StoreError> {
        let _data = self.locks(partition)?.data.write().await;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        self.update(partition, |local| {
            local.awaits_apply = false;
            while bytes < BATCH_BYTES
                && batch.len() < BATCH_OPERATIONS
                && let Some(due) = local.next_due()
            {
                bytes += due.op.len();
                batch.push(due);
            }
        });
        let applied = catch_unwind(AssertUnwindSafe(|| {
            let decode = |due: Due<_>| {
                Some((
                    decode_write(partition, due.position, due.time, &due.op)?,
                    due.writer,
                ))
            };
            let (writes, writers): (Vec<_>, Vec<_>) = batch.into_iter().filter_map(decode).unzip();
            if writes.is_empty() {
                return Ok(());
            }
            let answers = self.store.apply_batch(partition, writes)?;
            let (found, expected) = (answers.len(), writers.len());
            if found != expected {
                return Err(format!(
                    "apply_batch returned {found} results for {expected} operations"
                )
                .into());
            }
            for (writer, answer) in writers.into_iter().zip(answers) {
                drop(
                    writer
                        .zip(answer)
                        .map(|(writer, answer)| writer.send(answer)),
                );
            }
            Ok(())
        }));
        let applied = applied.unwrap_or_else(|_| Err("apply_batch panicked".into()));
        if applied.is_err() {
            self.update(partition, |local| local.is_restoring = true);
        }
        // `repair` replaces a damaged replica, and the others continue.
        applied.or_else(|error| self.is_damaged(partition).then_some(()).ok_or(error))
    }

    /// Calls `prepare` with the replica of `partition`, and then `call`, with no operation applied in between. The
    /// caller shares the data lock, and its thread may block.
    pub(crate) fn between_operations<P, T>(
        self: &Arc<Self>,
        partition: PartitionId,
        prepare: impl FnOnce(&mut LocalPartition<S::Answer>) -> P,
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
        let is_readable = |local: &mut LocalPartition<_>| local.is_readable(position).then_some(());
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
