//! A turn: the batches of writes that begin together, on any number of partitions. `writes` admits
//! and appends each batch.
//!
//! A write in flight is a [`Slot`]. The turn proves the lease for all batches when it begins, and
//! again for those whose answers have arrived together. It has one timer. Only a batch that must
//! wait gets a future: after its wait, it continues as a turn of its own.

use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::task::{Context, Poll};

use clusterkit::id::{Epoch, PartitionId};
use clusterkit::internal::Work;
use clusterkit_core::time::Instant;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};

use crate::ack::Ack;
use crate::engine::Engine;
use crate::engine::writes::{AppendRequest, FirstAnswer, Outcome};
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::machine::answers::{Answers, AnyAnswer, Arrival};
use crate::machine::operation::Encoded;
use crate::position::{Position, Written};

/// Operations for one partition, which are appended together and in their order.
#[derive(Clone, Copy)]
pub(crate) struct WriteBatch<'a> {
    pub(crate) partition: PartitionId,
    pub(crate) ops: &'a [Encoded],
}

/// The outcome of each operation of a batch, or one error if no operation was written.
pub(crate) type Outcomes<'a> = Result<&'a mut dyn Iterator<Item = Outcome>, Error>;

/// Receives the index of a batch that has ended, its outcomes, and the time.
pub(crate) type Report<'a> = &'a (dyn Fn(usize, Outcomes<'_>, Instant) + Sync);

/// The state of one operation.
pub(super) enum Slot {
    /// It is in the log at this position.
    Appended(Position),
    /// It repeats the write at this position.
    Repeated(Position),
    Ended(Outcome),
    Reported,
}

/// What the batches of a turn have in common.
#[derive(Clone, Copy)]
pub(super) struct Terms<'a> {
    pub(super) engine: &'a Engine,
    /// `None` stands for the level that the cluster has set.
    pub(super) ack: Option<Ack>,
    pub(super) begun: Instant,
    pub(super) report: Report<'a>,
}

/// A batch that is in the log.
struct Record<'a> {
    /// Its index for the report.
    index: usize,
    partition: PartitionId,
    slots: Range<usize>,
    /// The number of its operations that have not ended.
    open: usize,
    /// `None` after the report, and for a batch that the caller guards and counts itself.
    work: Option<Work<'a>>,
}

/// The end of a wait.
enum Event {
    Answered(Arrival),
    /// The ownership of this record was proven again, or is lost.
    Renewed(usize, bool),
    /// A batch that had to wait has been reported.
    Reported,
}

struct Turn<'a> {
    terms: Terms<'a>,
    answers: Answers,
    slots: Vec<Slot>,
    records: Vec<Record<'a>>,
    /// The records whose operations have all ended, and that wait for the next proof.
    ended: Vec<usize>,
    /// Allocated on first use, because most turns wait for nothing but their answers.
    waits: Option<FuturesUnordered<BoxFuture<'a, Event>>>,
    unreported: usize,
}

impl<'a> Terms<'a> {
    /// Writes `batches`, and reports each one as soon as it has ended.
    pub(super) async fn write(self, batches: &[WriteBatch<'a>]) {
        let host = &self.engine.host;
        let mut attempt = host.attempt(self.begun);
        let mut turn = Turn::new(self, batches);
        let partitions = batches.iter().map(|batch| batch.partition);
        let begun = host.handle().begin_writes(partitions, self.begun);
        let wall = host.node().wall();
        for ((index, &batch), work) in batches.iter().enumerate().zip(begun) {
            let Some(work) = work else {
                turn.park(self.write_once_owned(index, batch));
                continue;
            };
            let epoch = work.token().epoch();
            let request = turn.request(batch, epoch);
            let appended = work.timed(|| {
                self.engine
                    .try_append(request, wall, None, &mut turn.slots, &turn.answers)
            });
            match appended {
                Ok(()) => turn.add(index, batch, epoch, Some(work)),
                Err(error) => turn.park(self.write_after(error, index, batch, epoch, Some(work))),
            }
        }
        turn.finish().await;
        attempt.end();
    }

    async fn write_once_owned(self, index: usize, batch: WriteBatch<'a>) {
        let partition = batch.partition;
        let handle = self.engine.host.handle();
        match handle.await_write(partition, self.begun).await {
            Ok(work) => {
                let epoch = work.token().epoch();
                self.write_alone(index, batch, epoch, Some(work)).await;
            }
            Err(reason) => self.refuse(index, batch, Error::NotPrimary { partition, reason }),
        }
    }

    /// Writes one batch as the primary of `epoch`.
    pub(super) async fn write_alone(
        self,
        index: usize,
        batch: WriteBatch<'a>,
        epoch: Epoch,
        work: Option<Work<'a>>,
    ) {
        let mut turn = Turn::new(self, &[batch]);
        let request = turn.request(batch, epoch);
        let wall = self.engine.host.node().wall();
        match self
            .engine
            .try_append(request, wall, None, &mut turn.slots, &turn.answers)
        {
            Ok(()) => turn.add(index, batch, epoch, work),
            Err(error) => turn.park(self.write_after(error, index, batch, epoch, work)),
        }
        turn.finish().await;
    }

    /// Writes a batch whose first attempt has failed with `error`, if a wait can help.
    async fn write_after(
        self,
        error: Error,
        index: usize,
        batch: WriteBatch<'a>,
        epoch: Epoch,
        work: Option<Work<'a>>,
    ) {
        let mut turn = Turn::new(self, &[batch]);
        let request = turn.request(batch, epoch);
        let appending = self
            .engine
            .append_after(error, request, &mut turn.slots, &turn.answers);
        match appending.await {
            Ok(()) => {
                turn.add(index, batch, epoch, work);
                turn.finish().await;
            }
            Err(error) if work.is_some() => self.refuse(index, batch, error),
            Err(error) => (self.report)(index, Err(error), self.engine.host.now()),
        }
    }

    /// Counts and reports a batch of which nothing was written.
    fn refuse(self, index: usize, batch: WriteBatch<'_>, error: Error) {
        let now = self.engine.host.now();
        self.count(batch.partition, batch.ops.iter().map(|_| Some(&error)), now);
        (self.report)(index, Err(error), now);
    }

    /// Adds a batch to the metrics, the load and the status. Returns whether it has an error.
    fn count<'e>(
        self,
        partition: PartitionId,
        errors: impl ExactSizeIterator<Item = Option<&'e Error>>,
        now: Instant,
    ) -> bool {
        let host = &self.engine.host;
        let further = errors.len().saturating_sub(1);
        host.node().load().add_batched(partition, further, false);
        let took = now.saturating_since(self.begun);
        let mut first_error = None;
        for error in errors {
            host.metrics.record_write(error, took);
            first_error = first_error.or(error);
        }
        if first_error.is_some() {
            host.conclude(host.attempt(self.begun), first_error);
        }
        first_error.is_some()
    }
}

impl<'a> Turn<'a> {
    fn new(terms: Terms<'a>, batches: &[WriteBatch<'_>]) -> Self {
        Self {
            terms,
            answers: Answers::default(),
            slots: Vec::with_capacity(batches.iter().map(|batch| batch.ops.len()).sum()),
            records: Vec::with_capacity(batches.len()),
            ended: Vec::with_capacity(batches.len()),
            waits: None,
            unreported: batches.len(),
        }
    }

    const fn request(&self, batch: WriteBatch<'a>, epoch: Epoch) -> AppendRequest<'a> {
        AppendRequest {
            partition: batch.partition,
            epoch,
            ops: batch.ops,
            ack: self.terms.ack,
        }
    }

    fn wait(&mut self, event: impl Future<Output = Event> + Send + 'a) {
        self.waits.get_or_insert_default().push(event.boxed());
    }

    /// Lets a batch wait, and report itself, without delaying the others.
    fn park(&mut self, writing: impl Future<Output = ()> + Send + 'a) {
        self.wait(writing.map(|()| Event::Reported));
    }

    /// Adds the record of the batch that has filled the last slots.
    fn add(&mut self, index: usize, batch: WriteBatch<'a>, epoch: Epoch, work: Option<Work<'a>>) {
        let Terms { engine, ack, .. } = self.terms;
        let partition = batch.partition;
        let slots = self.slots.len() - batch.ops.len()..self.slots.len();
        let mut open = 0;
        for (slot, op) in slots.clone().zip(batch.ops) {
            match self.slots[slot] {
                Slot::Ended(_) | Slot::Reported => continue,
                Slot::Appended(position) | Slot::Repeated(position)
                    if ack == Some(Ack::Primary) =>
                {
                    let durable = engine.await_durable(partition, epoch, position);
                    self.wait(durable.map(move |answer| Event::Answered((slot, answer))));
                }
                Slot::Repeated(position) => {
                    let id = op
                        .id
                        .expect("invariant: only a write with an id is repeated");
                    let first = engine.first_answer(partition, epoch, id, position);
                    self.wait(first.map(move |first| {
                        let answer = first.map(|first| Box::new(FirstAnswer(first)) as AnyAnswer);
                        Event::Answered((slot, answer))
                    }));
                }
                // Its `Writer` brings the answer.
                Slot::Appended(_) => {}
            }
            open += 1;
        }
        if open == 0 {
            self.ended.push(self.records.len());
        }
        self.records.push(Record {
            index,
            partition,
            slots,
            open,
            work,
        });
    }

    /// Waits until every batch is reported.
    async fn finish(mut self) {
        let mut timeout = pin!(tokio::time::sleep(WAIT_TIMEOUT).fuse());
        let mut arrived = Vec::new();
        poll_fn(|context| {
            loop {
                self.answers.take(&mut arrived, context);
                arrived.drain(..).for_each(|arrival| self.answer(arrival));
                self.poll_waits(context);
                let must_poll_again = self.report_ended();
                if self.unreported == 0 {
                    return Poll::Ready(());
                }
                if timeout.as_mut().poll(context).is_ready() {
                    self.answers.abandon();
                    (0..self.slots.len()).for_each(|slot| self.answer((slot, None)));
                } else if !must_poll_again {
                    return Poll::Pending;
                }
            }
        })
        .await;
    }

    fn poll_waits(&mut self, context: &mut Context<'_>) {
        while let Some(waits) = &mut self.waits
            && let Poll::Ready(Some(event)) = waits.poll_next_unpin(context)
        {
            match event {
                Event::Answered(arrival) => self.answer(arrival),
                Event::Renewed(record, is_owned) => {
                    self.report(record, is_owned, self.terms.engine.host.now());
                }
                Event::Reported => self.unreported -= 1,
            }
        }
    }

    /// Ends the operation in a slot, unless it has ended already.
    fn answer(&mut self, arrival: Arrival) {
        let (slot, answer) = arrival;
        let (Slot::Appended(position) | Slot::Repeated(position)) = self.slots[slot] else {
            return;
        };
        let at = self
            .records
            .partition_point(|record| record.slots.end <= slot);
        let record = &mut self.records[at];
        self.slots[slot] = Slot::Ended(match answer {
            Some(answer) => Ok(Written::new(position, answer)),
            None => Err(Error::Unknown {
                partition: record.partition,
                position,
            }),
        });
        record.open -= 1;
        if record.open == 0 {
            self.ended.push(at);
        }
    }

    /// Reports the batches that have ended, after one proof of the lease. Returns whether one of
    /// them has begun to wait for a later proof.
    fn report_ended(&mut self) -> bool {
        if self.ended.is_empty() {
            return false;
        }
        let host = &self.terms.engine.host;
        // The proof comes after the answers: the node must still have been the owner by then.
        let proof = host.handle().prove();
        let now = host.now();
        let mut has_new_wait = false;
        let mut ended = std::mem::take(&mut self.ended);
        for at in ended.drain(..) {
            let token = self.records[at].work.as_ref().map(|work| *work.token());
            match token.filter(|token| !proof.as_ref().is_some_and(|proof| proof.renews(token))) {
                None => self.report(at, true, now),
                Some(token) => {
                    let renewal = host.handle().await_renewal(token);
                    self.wait(renewal.map(move |is_owned| Event::Renewed(at, is_owned)));
                    has_new_wait = true;
                }
            }
        }
        self.ended = ended;
        has_new_wait
    }

    fn report(&mut self, at: usize, is_owned: bool, now: Instant) {
        let record = &mut self.records[at];
        let partition = record.partition;
        let slots = &mut self.slots[record.slots.clone()];
        for slot in slots.iter_mut().filter(|_| !is_owned) {
            // The operation may be written although this node has lost the partition.
            if let Slot::Ended(Ok(Written { position, .. })) = *slot {
                *slot = Slot::Ended(Err(Error::Unknown {
                    partition,
                    position,
                }));
            }
        }
        if let Some(work) = record.work.take() {
            let errors = slots.iter().map(|slot| match slot {
                Slot::Ended(Err(error)) => Some(error),
                _ => None,
            });
            work.end(now, self.terms.count(partition, errors, now));
        }
        let mut outcomes =
            slots
                .iter_mut()
                .map(|slot| match std::mem::replace(slot, Slot::Reported) {
                    Slot::Ended(outcome) => outcome,
                    _ => unreachable!(
                        "invariant: a batch is reported once, after all its operations"
                    ),
                });
        (self.terms.report)(record.index, Ok(&mut outcomes), now);
        self.unreported -= 1;
    }
}
