//! The application's writes on a primary: their entry points and their admission control. `turn`
//! waits for their acknowledgement.
//!
//! The unit is a batch of one partition. It takes one update of the replica, so its entries share a
//! record of the WAL, a request to each follower, and a commit. Each operation still has its own
//! position.

use std::slice;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::error::GuardError;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::ownership::NoToken;
use clusterkit_core::time::Instant;
use tokio::sync::OwnedSemaphorePermit;

use crate::ack::Ack;
use crate::engine::Engine;
use crate::engine::budget::{WriteBudget, cost};
use crate::engine::turn::{Outcomes, Report, Slot, Terms, WriteBatch};
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::host::view::PartitionView;
use crate::machine::answers::{Answers, AnyAnswer};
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

pub(crate) const fn not_primary(partition: PartitionId, error: GuardError) -> Error {
    let reason = match error {
        GuardError::NotOwner(reason) | GuardError::Lost(reason) => reason,
        _ => NoToken::NotPrimary { partition },
    };
    Error::NotPrimary { partition, reason }
}

/// Keeps the result of a turn that has one batch.
struct Only<T>(Mutex<Option<T>>);

impl<T> Only<T> {
    const fn new() -> Self {
        Self(Mutex::new(None))
    }

    fn set(&self, result: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
    }

    fn take(&self) -> T {
        let result = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        result.expect("invariant: a turn reports each batch")
    }
}

fn first(outcomes: Outcomes<'_>) -> Outcome {
    let first = outcomes?.next();
    first.expect("invariant: each operation has an outcome")
}

/// The operations that one call appends to a log.
#[derive(Clone, Copy)]
pub(super) struct AppendRequest<'a> {
    pub(super) partition: PartitionId,
    /// The epoch in which this node owns the partition.
    pub(super) epoch: Epoch,
    pub(super) ops: &'a [Encoded],
    /// `None` stands for the level that the cluster has set.
    pub(super) ack: Option<Ack>,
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
        let only = Only::new();
        let ops = slice::from_ref(&op);
        let report: Report<'_> = &|_, outcomes, _| only.set(first(outcomes));
        self.write_turn(&[WriteBatch { partition, ops }], ack, begun, report)
            .await;
        only.take()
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
            let only: Only<Batched<_>> = Only::new();
            let report: Report<'_> = &|_, outcomes, _| only.set(outcomes.map(Vec::from_iter));
            let batches = [WriteBatch {
                partition,
                ops: batch,
            }];
            self.write_turn(&batches, None, begun, report).await;
            match only.take() {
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

    /// Writes `batches`, whose states are admitted, and calls `report` for each one when it has
    /// ended.
    pub(crate) async fn write_turn(
        &self,
        batches: &[WriteBatch<'_>],
        ack: Option<Ack>,
        begun: Instant,
        report: Report<'_>,
    ) {
        let terms = Terms {
            engine: self,
            ack,
            begun,
            report,
        };
        terms.write(batches).await;
    }

    /// Appends an operation as the primary of `epoch`, and waits until it is applied. The caller
    /// guards the ownership, and records the write in the metrics.
    pub(crate) async fn submit(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
    ) -> Outcome {
        let only = Only::new();
        let terms = Terms {
            engine: self,
            ack: None,
            begun: self.host.now(),
            report: &|_, outcomes, _| only.set(first(outcomes)),
        };
        let ops = slice::from_ref(&op);
        terms
            .write_alone(0, WriteBatch { partition, ops }, epoch, None)
            .await;
        only.take()
    }

    /// Waits until the entry at `position` is durable on this node, the primary of `epoch`.
    pub(super) async fn await_durable(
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

    /// Appends a batch whose first attempt has failed with `error`. Waits for reconciliation, disk
    /// space and write budget.
    pub(super) async fn append_after(
        &self,
        error: Error,
        request: AppendRequest<'_>,
        slots: &mut Vec<Slot>,
        answers: &Answers,
    ) -> Result<(), Error> {
        let AppendRequest {
            partition,
            epoch,
            ops,
            ..
        } = request;
        let mut try_again = |reserved| {
            let wall = self.host.node().wall();
            self.try_append(request, wall, reserved, slots, answers)
        };
        let mut appended = Err(error);
        // Another thread may have finished the reconciliation since the rejection.
        let is_due = |local: &mut LocalPartition| {
            local.replica.needs_reconciliation() || local.replica.is_primary_in(epoch)
        };
        if matches!(appended, Err(Error::NotPrimary { .. }))
            && self.partitions.peek(partition, is_due) == Some(true)
        {
            self.partitions.read_barrier(partition, epoch).await?;
            appended = try_again(None);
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
            readmitted.await;
            appended = try_again(None);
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
                    appended = try_again(reserved);
                }
            };
            // After a timeout, the result is still `Busy`.
            let waited = tokio::time::timeout(WAIT_TIMEOUT, waiting).await;
            if let (Err(_), Some(disk)) = (waited, &self.disk)
                && self.admit(ops.iter()) != Admission::Accept
            {
                disk.space().refused();
                return Err(Error::DiskFull { partition });
            }
        }
        appended
    }

    /// Appends a batch without waiting, and adds a slot for each of its operations. After an error,
    /// nothing is appended or added. Without a permit in `reserved`, takes one from the write
    /// budget.
    pub(super) fn try_append(
        &self,
        request: AppendRequest<'_>,
        wall: UnixMillis,
        reserved: Option<OwnedSemaphorePermit>,
        slots: &mut Vec<Slot>,
        answers: &Answers,
    ) -> Result<(), Error> {
        let partition = request.partition;
        let appended = self.partitions.update(partition, |local| {
            self.append_to(local, request, wall, reserved, slots, Some(answers))
        });
        let reason = NoToken::NotPrimary { partition };
        appended.unwrap_or(Err(Error::NotPrimary { partition, reason }))
    }

    /// The part of [`Self::try_append`] for which the replica is locked.
    fn append_to(
        &self,
        local: &mut LocalPartition,
        request: AppendRequest<'_>,
        wall: UnixMillis,
        mut reserved: Option<OwnedSemaphorePermit>,
        slots: &mut Vec<Slot>,
        answers: Option<&Answers>,
    ) -> Result<(), Error> {
        let AppendRequest {
            partition,
            epoch,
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
        let first_slot = slots.len();
        let mut admitted = None;
        let mut client_log = None;
        for (index, op) in ops.iter().enumerate() {
            if op.needs_previous && matches!(slots[first_slot..], [.., Slot::Ended(Err(_))]) {
                slots.push(Slot::Ended(Err(Error::Busy { partition })));
                continue;
            }
            if let Some(first) = self
                .find_first(partition, local, op, &mut client_log)
                .transpose()
            {
                slots.push(first.map_or_else(|error| Slot::Ended(Err(error)), Slot::Repeated));
                continue;
            }
            if let Some(reason) = self.machine.refusal(&op.bytes) {
                slots.push(Slot::Ended(Err(Error::Diverging { reason })));
                continue;
            }
            // Room is reserved only now, because a repeated write needs none. If that fails,
            // nothing of this batch has been appended yet.
            let (permit, takes_only_deletes) = match &mut admitted {
                Some(admitted) => admitted,
                None => {
                    let room =
                        self.make_room(partition, local, need, &ops[index..], reserved.take());
                    admitted.insert(room.inspect_err(|_| slots.truncate(first_slot))?)
                }
            };
            if *takes_only_deletes && !op.is_delete {
                slots.push(Slot::Ended(Err(Error::DiskFull { partition })));
                continue;
            }
            let permit = permit
                .split(cost(op))
                .expect("invariant: the permit covers the batch");
            let answers = answers.filter(|_| ack != Some(Ack::Primary));
            let writer = answers.map(|answers| answers.writer(slots.len()));
            let position = local.append(op.bytes.clone(), ack, wall, permit, writer);
            slots.push(Slot::Appended(position));
        }
        Ok(())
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
                    partition,
                    epoch,
                    ops: slice::from_ref(op),
                    ack: None,
                };
                let mut slots = Vec::new();
                let appended = self.append_to(local, request, wall, None, &mut slots, None);
                appended.is_ok() && !matches!(slots[..], [Slot::Ended(Err(_))])
            });
        firing.await;
    }
}
