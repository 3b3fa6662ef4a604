//! The application's requests on a primary: the write path with its admission control, and the read barrier.

use std::sync::Arc;

use bytes::Bytes;
use clusterkit::{Epoch, NoToken, PartitionId, UnixMillis};
use clusterkit_core::time::Instant;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::ack::Ack;
use crate::engine::budget::WriteBudget;
use crate::engine::{Encoded, Engine, InFlight, LocalPartition, OPERATION_MAX_BYTES, WAIT_TIMEOUT};
use crate::error::Error;
use crate::machine::AnyAnswer;
use crate::machine::ids::IdHash;
use crate::machine::operation::Operation;
use crate::persist::space::Admission;
use crate::position::{Position, Written};
use crate::protocol::log::Entry;

/// What a repeated write gets in place of an answer: that of the first one, as a record.
pub(crate) struct FirstAnswer(pub(crate) Bytes);

/// The position of a write, and the receiver of its answer. A repetition has none.
type Appended = (Position, Option<oneshot::Receiver<AnyAnswer>>);

impl Engine {
    /// Returns the entry for `record`, an operation of `state`.
    pub(crate) fn encode(
        &self,
        state: usize,
        id: Option<IdHash>,
        record: &[u8],
        is_delete: bool,
    ) -> Result<Encoded, Error> {
        let (bytes, limit) = (record.len(), OPERATION_MAX_BYTES);
        if bytes > limit {
            return Err(Error::TooLarge { bytes, limit });
        }
        let state = &self.machine.states[state].name;
        Ok(Encoded {
            bytes: Operation { state, id, record }.encode(),
            id,
            is_delete,
        })
    }

    /// Appends an operation as the primary of `epoch`, and waits until it is applied.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
        ack: Ack,
    ) -> Result<Written<AnyAnswer>, Error> {
        let id = op.id;
        let (position, answer) = self.append(partition, epoch, op, ack).await?;
        let answer = match (answer, id) {
            (Some(answer), _) => {
                let answer = tokio::time::timeout(WAIT_TIMEOUT, answer).await;
                answer.ok().and_then(Result::ok)
            }
            (None, Some(id)) => {
                let first = Box::pin(self.first_answer(partition, epoch, (id, position))).await;
                first.map(|it| Box::new(FirstAnswer(it)) as _)
            }
            (None, None) => None,
        };
        match answer {
            Some(answer) => Ok(Written::new(position, answer)),
            None => Err(Error::Unknown {
                partition,
                position,
            }),
        }
    }

    /// Appends an operation as the primary of `epoch`, and waits until it is durable on this node.
    pub(crate) async fn submit_to_primary(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
    ) -> Result<Position, Error> {
        let (position, _) = self.append(partition, epoch, op, Ack::Primary).await?;
        let durable = self.wait_for(partition, WAIT_TIMEOUT, |local| {
            let is_primary = local.replica.is_primary_in(epoch);
            (!is_primary || local.replica.is_durable(position)).then_some(is_primary)
        });
        match durable.await {
            Some(true) => Ok(position),
            _ => Err(Error::Unknown {
                partition,
                position,
            }),
        }
    }

    /// The read barrier of the primary of `epoch`: waits until it has applied every acknowledged write, and knows the
    /// outcome of those whose writers have stopped waiting. Returns the applied position.
    pub(crate) async fn read_barrier(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
    ) -> Result<Position, Error> {
        let mut last_abandoned = None;
        let mut outcome = |local: &mut LocalPartition| {
            let replica = &local.replica;
            let has_data = replica.is_established() && !local.is_restoring;
            let is_ready = replica.is_primary_in(epoch) && has_data && {
                let current = local.last_abandoned();
                replica.applied().seq >= current.min(*last_abandoned.get_or_insert(current))
            };
            // Another node may have become the primary.
            (is_ready || replica.epoch() > epoch).then(|| is_ready.then(|| replica.applied()))
        };
        // Most reads find a replica that has seen the current view, and need neither an update nor a timer.
        let version = self.running().log_view().version;
        let at_once = self.peek(partition, |local| {
            (local.version >= version).then(|| outcome(local))??
        });
        if let Some(applied) = at_once.flatten() {
            return Ok(applied);
        }
        self.update(partition, |_| ());
        let applied = Box::pin(self.wait_for(partition, WAIT_TIMEOUT, outcome));
        applied.await.flatten().ok_or(Error::TooOld { partition })
    }

    /// Appends an operation as the primary of `epoch`. Waits for reconciliation, disk space and write budget.
    async fn append(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
        ack: Ack,
    ) -> Result<Appended, Error> {
        let mut appended = self.try_append(partition, epoch, &op, ack, None);
        // Another thread may have finished the reconciliation since the rejection.
        let is_due = |local: &mut LocalPartition| {
            local.replica.needs_reconciliation() || local.replica.is_primary_in(epoch)
        };
        if matches!(appended, Err(Error::NotPrimary { .. }))
            && self.peek(partition, is_due) == Some(true)
        {
            Box::pin(self.read_barrier(partition, epoch)).await?;
            appended = self.try_append(partition, epoch, &op, ack, None);
        }
        if matches!(appended, Err(Error::Busy { .. }))
            && let Ok(locks) = self.locks(partition)
        {
            let waiting = async {
                let _first = locks.queue.lock().await;
                while matches!(appended, Err(Error::Busy { .. })) {
                    self.wait_for_space(&op).await;
                    let is_stalled = self.wait_for(partition, WAIT_TIMEOUT, |local| {
                        let may_proceed = local.has_room() || !local.replica.is_primary_in(epoch);
                        may_proceed.then_some(local.is_stalled)
                    });
                    let budget = self.budget(is_stalled.await == Some(true));
                    // Only now, so that one full partition does not take the budget of the others.
                    let reserved = budget.acquire(&op.bytes).await;
                    appended = self.try_append(partition, epoch, &op, ack, reserved);
                }
            };
            // After a timeout, the result is still `Busy`.
            let waited = Box::pin(tokio::time::timeout(WAIT_TIMEOUT, waiting)).await;
            if let (Err(_), Some(disk)) = (waited, &self.disk)
                && self.admit(&op) != Admission::Accept
            {
                disk.space().refused();
                return Err(Error::DiskFull { partition });
            }
        }
        appended
    }

    /// Appends an operation as the primary of `epoch`, without waiting. Without a permit in `reserved`, takes one from
    /// the write budget.
    fn try_append(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        op: &Encoded,
        ack: Ack,
        reserved: Option<OwnedSemaphorePermit>,
    ) -> Result<Appended, Error> {
        let wall = self.running().wall();
        let appended = self.update(partition, |local| {
            self.append_to(partition, local, (epoch, wall), (op, ack), reserved)
        });
        let reason = NoToken::NotPrimary { partition };
        appended.unwrap_or(Err(Error::NotPrimary { partition, reason }))
    }

    /// The part of [`Self::try_append`] for which the replica is locked.
    pub(super) fn append_to(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
        (epoch, wall): (Epoch, UnixMillis),
        (op, ack): (&Encoded, Ack),
        reserved: Option<OwnedSemaphorePermit>,
    ) -> Result<Appended, Error> {
        if local.awaits_restore {
            return Err(Error::RestoreInProgress);
        }
        if !local.replica.is_primary_in(epoch) {
            let reason = NoToken::NotPrimary { partition };
            return Err(Error::NotPrimary { partition, reason });
        }
        if local.is_restoring && self.is_damaged(partition) {
            return Err(Error::Damaged { partition });
        }
        let waits_as = match ack {
            Ack::Primary if local.replica.is_held_back() => Ack::All,
            ack => ack,
        };
        let (have, need) = (local.replica.isr_size(), local.needs(waits_as));
        if have < need {
            return Err(Error::TooFewCopies {
                partition,
                have,
                need,
            });
        }
        if let Some(first) = self.find_first(partition, local, op)? {
            return Ok((first, None));
        }
        let view = self.running().log_view();
        let (full, others) = view.state.full_replicas(partition);
        if !op.is_delete && full > 0 && others < need.max(local.min_in_sync) {
            return Err(Error::DiskFull { partition });
        }
        match self.admit(op) {
            Admission::Accept => {}
            Admission::Wait => return Err(Error::Busy { partition }),
            Admission::Refuse => return Err(Error::DiskFull { partition }),
        }
        let permit = self
            .budget(local.is_stalled)
            .try_acquire(&op.bytes, reserved);
        let permit = permit.filter(|_| local.has_room());
        let permit = permit.ok_or(Error::Busy { partition })?;
        let position = local.replica.append(Some(op.bytes.clone()), wall);
        match ack {
            Ack::All => {}
            Ack::Quorum => local.replica.mark_quorum_write(),
            Ack::Primary => local.replica.mark_primary_write(),
        }
        let (sender, answer) = oneshot::channel();
        let writer = (ack != Ack::Primary).then_some(sender);
        local.in_flight.insert(
            position.seq,
            InFlight {
                writer,
                ack,
                permit,
            },
        );
        Ok((position, Some(answer)))
    }

    fn admit(&self, op: &Encoded) -> Admission {
        let bytes = size_of::<Entry>() + op.bytes.len();
        let disk = self.disk.as_ref();
        disk.map_or(Admission::Accept, |it| {
            it.space().admit(bytes, op.is_delete)
        })
    }

    /// Waits while a compaction may make room for `op`.
    async fn wait_for_space(&self, op: &Encoded) {
        let Some(disk) = &self.disk else { return };
        let mut measured = disk.measured.notified();
        if self.admit(op) == Admission::Wait {
            disk.wake();
        }
        while self.admit(op) == Admission::Wait {
            measured.await;
            measured = disk.measured.notified();
        }
    }

    const fn budget(&self, is_stalled: bool) -> &WriteBudget {
        match is_stalled {
            true => &self.stalled,
            false => &self.responsive,
        }
    }

    /// Records the `result` of a write that began at `begun`, and returns it.
    pub(crate) fn record_write<T>(
        &self,
        begun: Instant,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        let took = self.now().saturating_since(begun);
        self.metrics.record_write(result.as_ref().err(), took);
        result
    }
}
