//! Runs the commands of a turn as one turn of the engine, with a batch for each partition.
//!
//! The commands of a request that get applied are always a prefix of that request. Otherwise a
//! retry could apply a refused command after a later command.

use std::num::NonZeroU64;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use clusterkit_core::time::Instant;
use clusterkit_http::calls::{CallMode, CallRefusal};
use futures_util::future::join_all;

use super::handler::{Command, Kind, Prepared, catching, refusal};
use super::server::{Known, Turn, into_batches};
use crate::engine::turn::{Outcomes, WriteBatch};
use crate::engine::writes::Outcome;
use crate::error::Error;
use crate::idempotency::IdempotencyKey;
use crate::machine::operation::{Dedup, Encoded, InputHash, Operation};

/// A request whose first commands are in the batch.
struct Taken {
    known: Known,
    operations: usize,
    /// The error for the first command that was left out of the batch.
    refusal: Option<CallRefusal>,
}

/// Splits the id of a command that a node has parsed from a JSON body into the request id, the hash
/// of that body and the name of its sender. Returns `None` for any other id.
fn split_origin(request_id: &[u8]) -> Option<(&[u8], u32, &[u8])> {
    let mut parts = request_id.splitn(3, |byte| *byte == 0);
    let id = parts.next()?;
    let hash = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    Some((id, hash, parts.next()?))
}

impl Turn {
    pub(super) async fn run_commands(self, requests: Vec<Known>) {
        let is_admitted = |known: &Known| {
            self.engine.is_adopted(self.server.handler(known).state)
                && self.command(known).is_adopted.load(Ordering::Relaxed)
        };
        if !self.engine.host().awaits_restore() && requests.iter().all(is_admitted) {
            return self.write(requests, true).await;
        }
        // An admission may wait for other nodes, which must not delay the other partitions.
        let batches = into_batches(requests).into_iter();
        join_all(batches.map(|batch| self.write(batch, false))).await;
    }

    async fn write(&self, requests: Vec<Known>, are_admitted: bool) {
        let mut taken = Vec::with_capacity(requests.len());
        let mut ops = Vec::with_capacity(requests.len());
        for known in requests {
            let before = ops.len();
            let refused = self.prepare(&known, &mut ops).err();
            if let Some(first) = ops.get(before).filter(|_| !are_admitted)
                && let Err(error) = Box::pin(self.admit(&known, first)).await
            {
                ops.truncate(before);
                self.refuse(&known, &refusal(&error));
                continue;
            }
            let request = Taken {
                known,
                operations: ops.len() - before,
                refusal: refused,
            };
            if request.operations == 0 {
                self.end(
                    &[request],
                    Ok(&mut std::iter::empty()),
                    self.engine.host().now(),
                );
            } else {
                taken.push(request);
            }
        }
        let mut rest = &ops[..];
        let mut groups = Vec::with_capacity(taken.len());
        let mut batches = Vec::with_capacity(taken.len());
        for group in taken.chunk_by(|taken, next| taken.known.shares_batch(&next.known)) {
            let ops;
            (ops, rest) = rest.split_at(group.iter().map(|taken| taken.operations).sum());
            let partition = group[0].known.request.partition;
            groups.push(group);
            batches.push(WriteBatch { partition, ops });
        }
        let report =
            |index: usize, outcomes: Outcomes<'_>, now| self.end(groups[index], outcomes, now);
        self.engine
            .write_turn(&batches, None, self.begun, &report)
            .await;
    }

    /// Replies to the requests of a batch that has ended at `now`.
    fn end(&self, requests: &[Taken], outcomes: Outcomes<'_>, now: Instant) {
        let outcomes = match outcomes {
            Ok(outcomes) => outcomes,
            Err(error) => {
                let refusal = refusal(&error);
                return requests
                    .iter()
                    .for_each(|taken| self.refuse(&taken.known, &refusal));
            }
        };
        let mut results = Vec::new();
        for taken in requests {
            results.clear();
            match self.collect(taken, (&mut *outcomes).take(taken.operations), &mut results) {
                Ok(()) => self.reply(&taken.known, &results, now),
                Err(refusal) => self.refuse(&taken.known, &refusal),
            }
        }
    }

    fn command(&self, known: &Known) -> &Command {
        match &self.server.handler(known).kind {
            Kind::Command(command) => command,
            Kind::Query(_) => unreachable!("the request was resolved as a command"),
        }
    }

    /// Adds the operations of a request to `ops`, and stops at the first command that is refused.
    fn prepare(&self, known: &Known, ops: &mut Vec<Encoded>) -> Result<(), CallRefusal> {
        let CallMode::Command(sequence) = known.request.mode else {
            unreachable!("a turn has one mode");
        };
        let partition = known.request.partition;
        let handler = self.server.handler(known);
        let command = self.command(known);
        // The client id is made distinct for each partition: each partition has its own sequence
        // numbers, and a restore into another layout hands a partition the ids of other partitions.
        let client = sequence.client.wrapping_add(partition.0.into());
        for (number, (request_id, input)) in (sequence.number..).zip(known.request.calls()) {
            let (request_id, sent, named) = match split_origin(request_id) {
                Some((id, hash, caller)) => (id, Some(hash), caller),
                None => (request_id, None, &[][..]),
            };
            // A client with a token cannot name another caller.
            let caller = self.replies.caller().map_or(named, str::as_bytes);
            let sent = if !request_id.is_empty() {
                Some(sent.unwrap_or_else(|| InputHash::of_bytes(handler.name, input)))
            } else {
                None
            };
            let Prepared {
                record,
                version,
                is_delete,
                input,
            } = catching(400, || (command.prepare)(self.place(known), input, sent))?;
            let encode = || {
                self.engine.require_version(handler.state, version)?;
                let dedup = match input {
                    None => Dedup::Sequence([client, number], NonZeroU64::new(sequence.floor)),
                    Some(input) => {
                        let key =
                            IdempotencyKey::parse("request id", request_id)?.of_caller(caller);
                        Dedup::RequestId(key.id_in(&self.engine, partition), input)
                    }
                };
                let is_atomic = self.engine.host().has_atomic_entries();
                Ok(Encoded {
                    needs_previous: number > sequence.number,
                    ..self.engine.machine().encode(
                        handler.state,
                        dedup,
                        &record,
                        is_delete,
                        is_atomic,
                    )?
                })
            };
            ops.push(encode().map_err(|error: Error| refusal(&error))?);
        }
        Ok(())
    }

    /// Checks that a request, whose first operation is `op`, may be written: its state must be
    /// admitted, and the other members must be able to read the operation.
    async fn admit(&self, known: &Known, op: &Encoded) -> Result<(), Error> {
        self.engine
            .admit_state(self.server.handler(known).state)
            .await?;
        let is_adopted = &self.command(known).is_adopted;
        if is_adopted.load(Ordering::Relaxed) {
            return Ok(());
        }
        let entry = Operation {
            id: None,
            floor: None,
            ..Operation::decode(&op.bytes)
        };
        let machine = self.engine.machine();
        let handler = self.server.handler(known);
        machine
            .divergence
            .name_call(machine.kind(handler.state, entry.record), handler.name);
        let adopted = self
            .engine
            .adopt_operation(is_adopted, known.request.partition, entry.encode())
            .await;
        let host = self.engine.host();
        host.conclude(host.attempt(self.begun), adopted.as_ref().err());
        adopted
    }

    /// Adds the result of each command of a request to `results`. Fails if the client should repeat
    /// the request.
    fn collect(
        &self,
        taken: &Taken,
        outcomes: impl Iterator<Item = Outcome>,
        results: &mut Vec<Result<Bytes, CallRefusal>>,
    ) -> Result<(), CallRefusal> {
        let mut refused = None;
        let mut must_retry = false;
        for outcome in outcomes {
            match outcome {
                Ok(written) => results.push(catching(500, || {
                    (self.command(&taken.known).answer)(written.answer)
                })),
                Err(error) => {
                    let is_unknown = matches!(error, Error::Unknown { .. });
                    must_retry |= is_unknown
                        || (results.is_empty() && error.status() == 503 && refused.is_none());
                    if refused.is_none() || is_unknown {
                        refused = Some(refusal(&error));
                    }
                }
            }
        }
        match refused {
            Some(refusal) if must_retry => return Err(refusal),
            refused => results.extend(refused.or_else(|| taken.refusal.clone()).map(Err)),
        }
        results.resize_with(taken.known.request.count(), || {
            Err(CallRefusal::after_failure())
        });
        Ok(())
    }
}
