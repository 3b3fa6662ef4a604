//! The application's writes on a primary: their admission control, and the wait for their acknowledgement.

use std::sync::Arc;

use bytes::Bytes;
use clusterkit::{Epoch, NoToken, PartitionId, UnixMillis};
use clusterkit_core::time::Instant;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::ack::Ack;
use crate::engine::Engine;
use crate::engine::budget::WriteBudget;
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::host::view::PartitionView;
use crate::machine::AnyAnswer;
use crate::machine::operation::Encoded;
use crate::partitions::local::LocalPartition;
use crate::persist::space::Admission;
use crate::position::{Position, Written};
use crate::protocol::log::Entry;

/// What a repeated write gets in place of an answer: that of the first one, as a record.
pub(crate) struct FirstAnswer(pub(crate) Bytes);

/// The position of a write, and the receiver of its answer. A repetition has none.
type Appended = (Position, Option<oneshot::Receiver<AnyAnswer>>);

impl Engine {
    /// Appends an operation as the primary of `epoch`, and waits until it is applied. Without an `ack`, the setting of
    /// the cluster applies.
    pub(crate) async fn submit(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
        ack: Option<Ack>,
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
        &self,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
    ) -> Result<Position, Error> {
        let (position, _) = self
            .append(partition, epoch, op, Some(Ack::Primary))
            .await?;
        let durable = self.partitions.wait_for(partition, WAIT_TIMEOUT, |local| {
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

    /// Appends an operation as the primary of `epoch`. Waits for reconciliation, disk space and write budget.
    async fn append(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
        ack: Option<Ack>,
    ) -> Result<Appended, Error> {
        let mut appended = self.try_append(partition, epoch, &op, ack, None);
        // Another thread may have finished the reconciliation since the rejection.
        let is_due = |local: &mut LocalPartition| {
            local.replica.needs_reconciliation() || local.replica.is_primary_in(epoch)
        };
        if matches!(appended, Err(Error::NotPrimary { .. }))
            && self.partitions.peek(partition, is_due) == Some(true)
        {
            Box::pin(self.partitions.read_barrier(partition, epoch)).await?;
            appended = self.try_append(partition, epoch, &op, ack, None);
        }
        if matches!(appended, Err(Error::TooFewCopies { .. }))
            && self.host.view().slow_node().is_some()
        {
            // Without the bypass, the slow replica would be in sync, and the write would wait for it too.
            let readmitted = self.partitions.wait_for(partition, WAIT_TIMEOUT, |_| {
                let view = self.host.view();
                let is_due = |record: PartitionView<'_>| {
                    record.slow_follower().is_some() && record.bypassed().is_none()
                };
                (!view.partition(partition).is_some_and(is_due)).then_some(())
            });
            Box::pin(readmitted).await;
            appended = self.try_append(partition, epoch, &op, ack, None);
        }
        if matches!(appended, Err(Error::Busy { .. }))
            && let Ok(locks) = self.partitions.locks(partition)
        {
            let waiting = async {
                let _first = locks.queue.lock().await;
                while matches!(appended, Err(Error::Busy { .. })) {
                    self.wait_for_space(&op).await;
                    let is_stalled = self.partitions.wait_for(partition, WAIT_TIMEOUT, |local| {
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
        &self,
        partition: PartitionId,
        epoch: Epoch,
        op: &Encoded,
        ack: Option<Ack>,
        reserved: Option<OwnedSemaphorePermit>,
    ) -> Result<Appended, Error> {
        let wall = self.host.node().wall();
        let appended = self.partitions.update(partition, |local| {
            self.append_to(partition, local, (epoch, wall), (op, ack), reserved)
        });
        let reason = NoToken::NotPrimary { partition };
        appended.unwrap_or(Err(Error::NotPrimary { partition, reason }))
    }

    /// The part of [`Self::try_append`] for which the replica is locked.
    fn append_to(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
        (epoch, wall): (Epoch, UnixMillis),
        (op, ack): (&Encoded, Option<Ack>),
        reserved: Option<OwnedSemaphorePermit>,
    ) -> Result<Appended, Error> {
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
        // The setting of the cluster only shortens the wait: it never demands a larger ISR.
        let waits_as = match ack.unwrap_or(Ack::All) {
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
        let view = self.host.view();
        let (full, others) = view.full_replicas(partition);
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
        let (position, answer) = local.append(op.bytes.clone(), ack, wall, permit);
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
        let mut measured = disk.measured();
        if self.admit(op) == Admission::Wait {
            disk.wake();
        }
        while self.admit(op) == Admission::Wait {
            measured.await;
            measured = disk.measured();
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
        let took = self.host.now().saturating_since(begun);
        self.host.metrics.record_write(result.as_ref().err(), took);
        result
    }

    /// Admits the operations of timers as it does other writes.
    pub(super) async fn submit_timers(self: Arc<Self>) {
        let firing = self.partitions.run_timers(|partition, local, at, op| {
            let appended = self.append_to(partition, local, at, (op, None), None);
            appended.is_ok()
        });
        firing.await;
    }
}
