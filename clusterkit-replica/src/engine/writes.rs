//! The application's writes on a primary: their admission control, and the wait for their
//! acknowledgement.
//!
//! The unit is a batch of one partition. It takes one proof of ownership and one update of the
//! replica, so its entries share a record of the WAL, a request to each follower, and a commit.
//! Each operation still has its own position.

use std::pin::pin;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::error::GuardError;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::ownership::{NoToken, OwnershipToken};
use clusterkit_core::time::Instant;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::ack::Ack;
use crate::engine::Engine;
use crate::engine::budget::{WriteBudget, cost};
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::host::view::PartitionView;
use crate::machine::AnyAnswer;
use crate::machine::operation::Encoded;
use crate::partitions::local::LocalPartition;
use crate::persist::space::Admission;
use crate::position::{Position, Written};

/// The maximum write budget, in bytes, that one batch of a list of operations takes, unless the
/// batch has a single operation.
const LIST_BATCH_BYTES: usize = 1 << 20;

/// The encoded answer of the first write, which a repeated write gets in place of its own answer.
pub(crate) struct FirstAnswer(pub(crate) Bytes);

/// The outcome of a write. With [`Ack::Primary`], its answer is `()`.
pub(crate) type Outcome = Result<Written<AnyAnswer>, Error>;

/// A result for each operation of a batch, or one error for the whole batch, in which case no
/// operation was written.
pub(crate) type Batched<T> = Result<Vec<Result<T, Error>>, Error>;

/// The position of a write, and the receiver of its answer. A repeated write has no receiver.
type Appended = (Position, Option<oneshot::Receiver<AnyAnswer>>);

pub(crate) const fn not_primary(partition: PartitionId, error: GuardError) -> Error {
    let reason = match error {
        GuardError::NotOwner(reason) | GuardError::Lost(reason) => reason,
        _ => NoToken::NotPrimary { partition },
    };
    Error::NotPrimary { partition, reason }
}

fn only<T>(batch: Batched<T>) -> Result<T, Error> {
    batch?
        .pop()
        .expect("invariant: each operation has a result")
}

fn first_error<T>(batch: &Batched<T>) -> Option<&Error> {
    batch.as_ref().map_or_else(Some, |results| {
        results.iter().find_map(|result| result.as_ref().err())
    })
}

/// The operations that one call appends to a log.
#[derive(Clone, Copy)]
struct AppendRequest<'a> {
    /// The epoch in which this node owns the partition.
    epoch: Epoch,
    wall: UnixMillis,
    ops: &'a [Encoded],
    /// `None` stands for the level that the cluster has set.
    ack: Option<Ack>,
}

impl Engine {
    /// Writes one operation of `state`. Without an `ack`, the setting of the cluster applies.
    pub(crate) async fn write(
        &self,
        partition: PartitionId,
        state: usize,
        op: Encoded,
        ack: Option<Ack>,
    ) -> Outcome {
        let begun = self.host.now();
        if let Err(error) = self.admit_state(state).await {
            return self.record_write(begun, Err(error));
        }
        only(
            self.write_all(partition, slice::from_ref(&op), ack, begun)
                .await,
        )
    }

    /// Writes any number of operations of `state`, in batches that fit into the write budget.
    pub(crate) async fn write_list(
        &self,
        partition: PartitionId,
        state: usize,
        mut ops: &[Encoded],
    ) -> Batched<Written<AnyAnswer>> {
        let begun = self.host.now();
        let mut outcomes = Vec::with_capacity(ops.len());
        if let Err(error) = self.admit_state(state).await {
            return self.record_write(begun, Err(error));
        }
        while !ops.is_empty() {
            let mut bytes = 0;
            let fitting = ops.iter().take_while(|op| {
                bytes += cost(op);
                bytes <= LIST_BATCH_BYTES
            });
            let batch;
            (batch, ops) = ops.split_at(fitting.count().max(1));
            match self.write_all(partition, batch, None, begun).await {
                Ok(written) => outcomes.extend(written),
                Err(error) if outcomes.is_empty() => return Err(error),
                Err(error) => {
                    let count = outcomes.len() + batch.len() + ops.len();
                    outcomes.push(Err(error));
                    outcomes.resize_with(count, || Err(Error::Busy { partition }));
                    break;
                }
            }
        }
        Ok(outcomes)
    }

    /// Writes `ops`, whose states are admitted, in their order.
    pub(crate) async fn write_all(
        &self,
        partition: PartitionId,
        ops: &[Encoded],
        ack: Option<Ack>,
        begun: Instant,
    ) -> Batched<Written<AnyAnswer>> {
        let attempt = self.host.attempt(begun);
        let mut batch = None;
        let write = async |token: OwnershipToken| {
            let submitted = self.submit_all(partition, token.epoch(), ops, ack).await;
            first_error(batch.insert(submitted)).is_some()
        };
        let guarded = self
            .host
            .node()
            .guard_checked(partition, write, |is_error| *is_error);
        let batch = match (guarded.await, batch) {
            // The operations may be written although this node has lost the partition.
            (Err(_), Some(Ok(outcomes))) => {
                let unknown = |Written { position, .. }| {
                    Err(Error::Unknown {
                        partition,
                        position,
                    })
                };
                Ok(outcomes
                    .into_iter()
                    .map(|outcome| outcome.and_then(unknown))
                    .collect())
            }
            (_, Some(batch)) => batch,
            (Err(error), None) => Err(not_primary(partition, error)),
            (Ok(_), None) => Err(Error::TooOld { partition }),
        };
        self.host.conclude(attempt, first_error(&batch));
        self.host
            .node()
            .load()
            .add_batched(partition, ops.len().saturating_sub(1), false);
        let took = self.host.now().saturating_since(begun);
        for index in 0..ops.len() {
            let error = batch
                .as_ref()
                .map_or_else(Some, |outcomes| outcomes[index].as_ref().err());
            self.host.metrics.record_write(error, took);
        }
        batch
    }

    /// Appends an operation as the primary of `epoch`, and waits until it is applied.
    pub(crate) async fn submit(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
    ) -> Outcome {
        only(
            self.submit_all(partition, epoch, slice::from_ref(&op), None)
                .await,
        )
    }

    /// Appends `ops` as the primary of `epoch`, and waits until they are acknowledged.
    async fn submit_all(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        ops: &[Encoded],
        ack: Option<Ack>,
    ) -> Batched<Written<AnyAnswer>> {
        let appended = self.append(partition, epoch, ops, ack).await?;
        let mut timeout = pin!(tokio::time::sleep(WAIT_TIMEOUT));
        let mut outcomes = Vec::with_capacity(ops.len());
        // Wait for the operations in reverse order, so that the task is woken only once.
        for (op, appended) in ops.iter().zip(appended).rev() {
            let (position, answer) = match appended {
                Ok(appended) => appended,
                Err(error) => {
                    outcomes.push(Err(error));
                    continue;
                }
            };
            let answering = async {
                match (answer, op.id) {
                    _ if ack == Some(Ack::Primary) => {
                        Box::pin(self.await_durable(partition, epoch, position)).await
                    }
                    (Some(answer), _) => answer.await.ok(),
                    (None, id) => {
                        let first =
                            Box::pin(self.first_answer(partition, epoch, id?, position)).await;
                        Some(Box::new(FirstAnswer(first?)) as _)
                    }
                }
            };
            let answer = tokio::select! {
                biased;
                answer = answering => answer,
                () = &mut timeout => None,
            };
            let written = answer.map(|answer| Written::new(position, answer));
            outcomes.push(written.ok_or(Error::Unknown {
                partition,
                position,
            }));
        }
        outcomes.reverse();
        Ok(outcomes)
    }

    /// Waits until the entry at `position` is durable on this node, the primary of `epoch`.
    async fn await_durable(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        position: Position,
    ) -> Option<AnyAnswer> {
        let durable = self.partitions.wait_for(partition, WAIT_TIMEOUT, |local| {
            let is_primary = local.replica.is_primary_in(epoch);
            if !is_primary || local.replica.is_durable(position) {
                Some(is_primary)
            } else {
                None
            }
        });
        if durable.await? {
            Some(Box::new(()) as _)
        } else {
            None
        }
    }

    /// Appends `ops` as the primary of `epoch`. Waits for reconciliation, disk space and write
    /// budget.
    async fn append(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        ops: &[Encoded],
        ack: Option<Ack>,
    ) -> Batched<Appended> {
        let mut appended = self.try_append(partition, epoch, ops, ack, None);
        // Another thread may have finished the reconciliation since the rejection.
        let is_due = |local: &mut LocalPartition| {
            local.replica.needs_reconciliation() || local.replica.is_primary_in(epoch)
        };
        if matches!(appended, Err(Error::NotPrimary { .. }))
            && self.partitions.peek(partition, is_due) == Some(true)
        {
            Box::pin(self.partitions.read_barrier(partition, epoch)).await?;
            appended = self.try_append(partition, epoch, ops, ack, None);
        }
        if matches!(appended, Err(Error::TooFewCopies { .. }))
            && self.host.view().slow_node().is_some()
        {
            // Without the bypass, the slow replica would be in sync, and the write would wait for
            // it too.
            let readmitted = self.partitions.wait_for(partition, WAIT_TIMEOUT, |_| {
                let view = self.host.view();
                let is_due = |record: PartitionView<'_>| {
                    record.slow_follower().is_some() && record.bypassed().is_none()
                };
                (!view.partition(partition).is_some_and(is_due)).then_some(())
            });
            Box::pin(readmitted).await;
            appended = self.try_append(partition, epoch, ops, ack, None);
        }
        if matches!(appended, Err(Error::Busy { .. }))
            && let Ok(locks) = self.partitions.locks(partition)
        {
            let waiting = async {
                let _first = locks.queue.lock().await;
                while matches!(appended, Err(Error::Busy { .. })) {
                    self.wait_for_space(ops).await;
                    let is_stalled = self.partitions.wait_for(partition, WAIT_TIMEOUT, |local| {
                        let may_proceed = local.has_room() || !local.replica.is_primary_in(epoch);
                        may_proceed.then_some(local.is_stalled)
                    });
                    let budget = self.budget(is_stalled.await == Some(true));
                    // The budget is acquired only after that wait, so that one full partition does
                    // not take the budget of the others.
                    let reserved = budget.acquire(ops.iter().map(cost).sum()).await;
                    appended = self.try_append(partition, epoch, ops, ack, reserved);
                }
            };
            // After a timeout, the result is still `Busy`.
            let waited = Box::pin(tokio::time::timeout(WAIT_TIMEOUT, waiting)).await;
            if let (Err(_), Some(disk)) = (waited, &self.disk)
                && self.admit(ops.iter()) != Admission::Accept
            {
                disk.space().refused();
                return Err(Error::DiskFull { partition });
            }
        }
        appended
    }

    /// Appends `ops` as the primary of `epoch`, without waiting. Without a permit in `reserved`,
    /// takes one from the write budget.
    fn try_append(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        ops: &[Encoded],
        ack: Option<Ack>,
        reserved: Option<OwnedSemaphorePermit>,
    ) -> Batched<Appended> {
        let wall = self.host.node().wall();
        let appended = self.partitions.update(partition, |local| {
            self.append_to(
                partition,
                local,
                AppendRequest {
                    epoch,
                    wall,
                    ops,
                    ack,
                },
                reserved,
            )
        });
        let reason = NoToken::NotPrimary { partition };
        appended.unwrap_or(Err(Error::NotPrimary { partition, reason }))
    }

    /// The part of [`Self::try_append`] for which the replica is locked.
    fn append_to(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
        request: AppendRequest<'_>,
        mut reserved: Option<OwnedSemaphorePermit>,
    ) -> Batched<Appended> {
        let AppendRequest {
            epoch,
            wall,
            ops,
            ack,
        } = request;
        if local.awaits_restore {
            return Err(Error::RestoreInProgress);
        }
        if !local.replica.is_primary_in(epoch) {
            let reason = NoToken::NotPrimary { partition };
            return Err(Error::NotPrimary { partition, reason });
        }
        if local.condition().has_stopped_at_damage() {
            return Err(Error::Damaged { partition });
        }
        local.check_may_lead()?;
        // The cluster's acknowledgement setting only shortens the wait: it never demands a larger
        // ISR.
        let waits_as = match ack.unwrap_or(Ack::All) {
            Ack::Primary if local.replica.is_held_back() => Ack::All,
            ack => ack,
        };
        let have = local.replica.isr_size();
        let need = local.needs(waits_as);
        if have < need {
            return Err(Error::TooFewCopies {
                partition,
                have,
                need,
            });
        }
        let mut appended: Vec<Result<Appended, Error>> = Vec::with_capacity(ops.len());
        let mut admitted = None;
        let mut client_log = None;
        for (index, op) in ops.iter().enumerate() {
            if op.needs_previous && appended.last().is_some_and(Result::is_err) {
                appended.push(Err(Error::Busy { partition }));
                continue;
            }
            if let Some(first) = self
                .find_first(partition, local, op, &mut client_log)
                .transpose()
            {
                appended.push(first.map(|first| (first, None)));
                continue;
            }
            if let Some(reason) = self.machine.refusal(&op.bytes) {
                appended.push(Err(Error::Diverging { reason }));
                continue;
            }
            // Room is reserved only now, because a repeated write needs none. If that fails,
            // nothing of this batch has been appended yet.
            let (permit, takes_only_deletes) = match &mut admitted {
                Some(admitted) => admitted,
                None => admitted.insert(self.make_room(
                    partition,
                    local,
                    need,
                    &ops[index..],
                    reserved.take(),
                )?),
            };
            appended.push(if *takes_only_deletes && !op.is_delete {
                Err(Error::DiskFull { partition })
            } else {
                let permit = permit
                    .split(cost(op))
                    .expect("invariant: the permit covers the batch");
                let (position, answer) = local.append(op.bytes.clone(), ack, wall, permit);
                Ok((position, Some(answer)))
            });
        }
        Ok(appended)
    }

    /// Reserves disk space and write budget for `ops`. `need` is the number of in-sync replicas
    /// that they require. Returns their share of the write budget, and whether the disks have room
    /// only for the deletes among them.
    fn make_room(
        &self,
        partition: PartitionId,
        local: &LocalPartition,
        need: u32,
        ops: &[Encoded],
        reserved: Option<OwnedSemaphorePermit>,
    ) -> Result<(OwnedSemaphorePermit, bool), Error> {
        let (full, others) = self.host.view().full_replicas(partition);
        let admission = if full > 0 && others < need.max(local.min_in_sync) {
            Admission::Refuse
        } else {
            self.admit(ops.iter())
        };
        let takes_only_deletes = admission == Admission::Refuse;
        let mut deletes = ops.iter().filter(|op| op.is_delete).peekable();
        let admission = if takes_only_deletes && deletes.peek().is_some() {
            self.admit(deletes)
        } else {
            admission
        };
        match admission {
            Admission::Accept => {}
            Admission::Wait => return Err(Error::Busy { partition }),
            Admission::Refuse => return Err(Error::DiskFull { partition }),
        }
        let budget = self.budget(local.is_stalled);
        let permit = budget.try_acquire(ops.iter().map(cost).sum(), reserved);
        let permit = permit.filter(|_| local.has_room());
        Ok((permit.ok_or(Error::Busy { partition })?, takes_only_deletes))
    }

    fn admit<'a>(&self, ops: impl Iterator<Item = &'a Encoded>) -> Admission {
        let Some(disk) = &self.disk else {
            return Admission::Accept;
        };
        let (bytes, are_deletes) = ops.fold((0, true), |(bytes, are_deletes), op| {
            (bytes + cost(op), are_deletes && op.is_delete)
        });
        disk.space().admit(bytes, are_deletes)
    }

    /// Waits while a compaction may make room for `ops`.
    async fn wait_for_space(&self, ops: &[Encoded]) {
        let Some(disk) = &self.disk else { return };
        let mut measured = disk.measured();
        if self.admit(ops.iter()) == Admission::Wait {
            disk.wake();
        }
        while self.admit(ops.iter()) == Admission::Wait {
            measured.await;
            measured = disk.measured();
        }
    }

    const fn budget(&self, is_stalled: bool) -> &WriteBudget {
        if is_stalled {
            &self.stalled
        } else {
            &self.responsive
        }
    }

    /// Records the `result` of a write that began at `begun`, and returns it.
    pub(crate) fn record_write<T>(
        &self,
        begun: Instant,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        let took = self.host.now().saturating_since(begun);
        self.host.metrics.record_write(result.as_ref().err(), took);
        result
    }

    /// Appends the operations of due timers, with the same admission control as for other writes.
    pub(super) async fn submit_timers(self: Arc<Self>) {
        let firing = self
            .partitions
            .run_timers(|partition, local, (epoch, wall), op| {
                let request = AppendRequest {
                    epoch,
                    wall,
                    ops: slice::from_ref(op),
                    ack: None,
                };
                let appended = self.append_to(partition, local, request, None);
                only(appended).is_ok()
            });
        firing.await;
    }
}
