//! Sends one encoded request, and retries it until its deadline. `call.rs` has the types.
//!
//! The first attempt goes straight to the open connection of the primary. Only retries go through
//! the policies of a [`Call`](crate::Call), which cost more than the rest of a request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_core::id::PartitionId;
use clusterkit_http::calls::{CallHead, CallMode, CallRefusal, CallReply};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::connection::{Connection, Outcome};
use super::error::{Failure, TypedCallError};
use super::lanes::Numbered;
use crate::{CallError, CallFailure as _, CallOutcome, Client, ReadFrom, Target};

/// What the calls of a request do.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// This number of commands.
    Commands(usize),
    /// A query, with its bound on staleness.
    Query(Option<Duration>),
}

/// A batch of calls with the same name, for one partition.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) client: &'a Client,
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) partition: PartitionId,
    pub(super) calls: &'a [u8],
    pub(super) begun_at: Instant,
    pub(super) deadline: Instant,
}

/// The reply to a request.
pub(super) struct Replied {
    pub(super) reply: CallReply,
    /// Whether an earlier attempt may have applied commands that this one has refused.
    pub(super) has_lost_attempt: bool,
}

pub(super) async fn receive(outcome: oneshot::Receiver<Outcome>) -> Outcome {
    let ended = |_| Err(Failure::unknown("the connection has ended"));
    outcome.await.unwrap_or_else(ended)
}

impl Request<'_> {
    pub(super) async fn send(self) -> Result<Replied, TypedCallError> {
        let sender = self.client.sender();
        let lanes = &sender.lanes;
        let bytes = self.calls.len();
        let _room = match lanes.try_reserve(self.partition, bytes) {
            Some(room) => room,
            None => {
                let reserving = Box::pin(timeout_at(
                    self.deadline,
                    lanes.reserve(self.partition, bytes),
                ));
                reserving.await.ok().flatten().ok_or_else(|| {
                    let reason = "the queue of the client stayed full until the deadline";
                    TypedCallError::new(self.name, CallRefusal::new(429, reason), false)
                })?
            }
        };
        let numbered = match self.kind {
            Kind::Commands(count) => Some(lanes.number(self.partition, count)),
            Kind::Query(_) => None,
        };
        let mut first = None;
        if !matches!(self.kind, Kind::Query(Some(_)))
            && let Some(connection) = sender.open_connection_to_primary(self.partition)
        {
            match self
                .exchange(&connection, numbered.as_ref(), self.begun_at)
                .await
            {
                Ok(reply) => {
                    return Ok(Replied {
                        reply,
                        has_lost_attempt: false,
                    });
                }
                Err(failure) => first = Some(failure),
            }
        }
        Box::pin(self.retry(numbered.as_ref(), first)).await
    }

    async fn exchange(
        &self,
        connection: &Connection,
        numbered: Option<&Numbered<'_>>,
        now: Instant,
    ) -> Outcome {
        let mode = match (numbered, self.kind) {
            (Some(numbered), _) => CallMode::Command(numbered.sequence()),
            (None, Kind::Query(max_age)) => CallMode::Query(max_age),
            (None, Kind::Commands(_)) => unreachable!("commands have numbers"),
        };
        let head = CallHead {
            name: self.name,
            mode,
            partitions: &[self.partition],
        };
        let (caller, outcome) = oneshot::channel();
        let mut caller = Some(caller);
        connection.send(&head, self.calls, now, self.deadline, &mut || {
            caller
                .take()
                .expect("invariant: the request has one partition")
        })?;
        receive(outcome).await
    }

    /// Makes all attempts after the `first` one.
    async fn retry(
        self,
        numbered: Option<&Numbered<'_>>,
        first: Option<Failure>,
    ) -> Result<Replied, TypedCallError> {
        let is_lost = &AtomicBool::new(first.as_ref().is_some_and(Failure::may_be_applied));
        let has_lost_attempt = || numbered.is_some() && is_lost.load(Ordering::Relaxed);
        let error = |refusal| TypedCallError::new(self.name, refusal, has_lost_attempt());
        let left = self.deadline.saturating_duration_since(clock::now());
        if let Some(first) = first
            .as_ref()
            .filter(|first| left.is_zero() || first.outcome() == CallOutcome::Fatal)
        {
            return Err(error(first.refusal.clone()));
        }
        let last = &Mutex::new(first);
        let attempt = async |target: Target| {
            let connection = self.client.sender().connection(&target.shared_node());
            tokio::select! {
                biased;
                opened = connection.opened() => opened?,
                () = self.client.rerouted(target.topology(), self.partition) => {
                    return Err(Failure::unsent(format_args!("{target} did not accept a \
                        connection")));
                }
            }
            // The attempt counts as lost until a reply says otherwise, because the deadline may
            // drop it at any time.
            let was_lost = is_lost.swap(true, Ordering::Relaxed);
            let outcome = self.exchange(&connection, numbered, clock::now()).await;
            let is_now_lost = outcome.as_ref().is_err_and(Failure::may_be_applied);
            is_lost.store(was_lost || is_now_lost, Ordering::Relaxed);
            outcome
        };
        let attempt = &attempt;
        let read_from = match self.kind {
            Kind::Query(Some(_)) => ReadFrom::AnyInSync,
            _ => ReadFrom::Primary,
        };
        let call = self.client.call_partition(self.partition).idempotent(true);
        // The attempt timeout is set to the whole deadline, because the connection detects lost
        // attempts itself.
        let call = call
            .deadline(left)
            .attempt_timeout(left)
            .read_from(read_from);
        let sent = call.send(|target| async move {
            attempt(target).await.inspect_err(|failure| {
                *last.lock().unwrap_or_else(PoisonError::into_inner) = Some(failure.clone());
            })
        });
        match sent.await {
            Ok(reply) => Ok(Replied {
                reply,
                has_lost_attempt: has_lost_attempt(),
            }),
            Err(ended) => {
                let last = last.lock().unwrap_or_else(PoisonError::into_inner).take();
                let unserved = || match ended {
                    CallError::NoTarget { .. } => CallRefusal::new(503, &ended),
                    _ => CallRefusal::new(503, "no node responded before the deadline"),
                };
                Err(error(last.map_or_else(unserved, |last| last.refusal)))
            }
        }
    }
}
