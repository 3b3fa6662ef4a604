//! Serves a connection for typed calls: admits its requests, and passes those that have arrived
//! together to the [`CallService`], in turns.

use std::future::{Ready, ready};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::net::move_socket_here;
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::id::Epoch;
use futures_util::future::{BoxFuture, Join, join};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};

use super::shared::Shared;
use crate::calls::{
    CallChannel, CallFrame, CallMode, CallRefusal, CallReplies, CallRequest, CallService,
    REQUEST_MAX_BYTES,
};
use crate::limit::ProcessLimit;
use crate::server::body::SHUTDOWN_IDLE_TIMEOUT;
use crate::server::budget::Share;
use crate::server::message::Request;
use crate::server::usage::{InFlight, Usage};

/// The bytes that a call is charged in addition to its input. This is about the memory that it uses
/// while it runs.
const CALL_BYTES: usize = 256;

/// A turn takes further requests of the same partition as long as it is smaller than this.
const BATCH_BYTES: usize = 512 << 10;

/// A turn takes the requests of further partitions as long as it is smaller than this. The limit is
/// low, because a turn holds its memory until its slowest partition has responded.
const TURN_BYTES: usize = 12 << 10;

/// The maximum total size of the requests, and of the unsent responses, on one connection. A small
/// body budget lowers both limits.
const REQUESTS_MAX_BYTES: usize = 128 << 20;
const ANSWERS_MAX_BYTES: usize = 32 << 20;

/// How often the credentials of a connection are checked again.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An upgrade that the server has accepted.
pub(super) struct PendingCalls {
    pub(super) upgrade: OnUpgrade,
    pub(super) head: Request,
    pub(super) service: Arc<dyn CallService>,
}

/// A running turn. Its output includes the total size of its requests.
type Turn = Join<BoxFuture<'static, ()>, Ready<usize>>;

struct Session<'a> {
    shared: &'a Shared,
    head: Request,
    service: Arc<dyn CallService>,
    usage: Usage,
    channel: CallChannel,
    replies: CallReplies,
    /// The requests of the last read.
    arrived: Vec<CallRequest>,
    /// The running turns, plus one dummy turn that never completes. Without the dummy, the set
    /// would reschedule its task whenever it has polled all of its futures, which wakes another
    /// thread.
    running: FuturesUnordered<Turn>,
    /// The total size of the requests in `arrived` and `running`.
    bytes: usize,
    share: Share<'a>,
    /// Held while a turn runs, so that the connection is not evicted.
    in_flight: Option<InFlight>,
    /// When the credentials were last checked. Only incoming requests trigger a new check.
    checked_at: Instant,
    is_closing: bool,
}

/// Serves the connection until it closes.
pub(super) async fn serve(
    shared: Arc<Shared>,
    pending: Box<PendingCalls>,
    usage: Usage,
) -> io::Result<()> {
    let stream = TokioIo::new(pending.upgrade.await.map_err(io::Error::other)?);
    let replies = CallReplies::new(ANSWERS_MAX_BYTES.min(shared.limits.body_budget / 16).max(1));
    let mut channel = CallChannel::new(Box::new(stream), Arc::clone(&replies.outbox));
    channel.unsent_max_bytes = replies.max_bytes;
    move_socket_here(channel.flush()).await?;
    let mut ending = pin!(usage.ending().clone().cancelled_owned());
    let endless = join(std::future::pending().boxed(), ready(0));
    let mut session = Session {
        shared: &shared,
        share: shared.budget.share(pending.head.caller.address.ip()),
        head: pending.head,
        service: pending.service,
        usage,
        channel,
        replies,
        arrived: Vec::new(),
        running: FuturesUnordered::from_iter([endless]),
        bytes: 0,
        in_flight: None,
        checked_at: clock::now(),
        is_closing: false,
    };
    let idle_timeout = shared.limits.header_read_timeout;
    let mut idle = pin!(sleep(idle_timeout));
    let mut has_heard = false;
    while !session.is_closing || session.is_busy() {
        let is_busy = session.is_busy();
        tokio::select! {
            biased;
            Some(((), bytes)) = session.running.next() => session.release(bytes),
            () = &mut ending, if !session.is_closing => session.close(),
            frame = session.channel.receive(is_busy) => {
                has_heard = true;
                session.receive(frame?)?;
            }
            () = &mut idle => {
                if !std::mem::take(&mut has_heard) && !is_busy
                    && session.replies.outbox.bytes() == 0 {
                    session.close();
                }
                idle.as_mut().reset(clock::deadline(idle_timeout));
            }
        }
    }
    session.channel.flush().await?;
    // The client closes the connection. Until then, requests that were on their way are refused.
    let refusing = async {
        loop {
            let frame = session.channel.receive(false).await?;
            session.receive(frame)?;
        }
    };
    timeout(SHUTDOWN_IDLE_TIMEOUT, refusing).await?
}

/// Requests with the same kind can share a turn.
fn kind(request: &CallRequest) -> Option<Option<Duration>> {
    match request.mode {
        CallMode::Command(_) => None,
        CallMode::Query(max_age) => Some(max_age),
    }
}

fn cost(request: &CallRequest) -> usize {
    request.size() + CALL_BYTES * request.count()
}

/// Returns how many of the sorted `requests` form the next turn, and their cost.
fn next_turn(requests: &[CallRequest]) -> (usize, usize) {
    let mut bytes = cost(&requests[0]);
    let mut count = 1;
    for [last, next] in requests.array_windows() {
        let max_bytes = if last.partition == next.partition {
            BATCH_BYTES
        } else {
            TURN_BYTES
        };
        if kind(last) != kind(next) || bytes + cost(next) > max_bytes {
            break;
        }
        bytes += cost(next);
        count += 1;
    }
    (count, bytes)
}

impl Session<'_> {
    fn is_busy(&self) -> bool {
        self.running.len() > 1
    }

    fn close(&mut self) {
        if !std::mem::replace(&mut self.is_closing, true) {
            self.replies.outbox.announce_closing();
        }
    }

    /// Handles `first` and the other frames of the last read, and starts their requests.
    fn receive(&mut self, first: CallFrame) -> io::Result<()> {
        if self.checked_at.elapsed() >= RECHECK_INTERVAL {
            self.checked_at = clock::now();
            // The client learns the reason when it connects again.
            if self.shared.handler.accept(&self.head).is_err() {
                self.close();
            }
        }
        let mut next = Some(first);
        let mut must_pong = false;
        while let Some(frame) = next {
            match frame {
                CallFrame::Message(id, message) => self.take_message(id, &message),
                CallFrame::Begin(id, length) if length > REQUEST_MAX_BYTES => {
                    let reason = format!(
                        "the request has {length} bytes, must be at most {REQUEST_MAX_BYTES}"
                    );
                    self.refuse(id, &CallRefusal::new(413, reason));
                }
                CallFrame::Begin(id, length) => match self.admit(length) {
                    Ok(()) => self.channel.accept(id, length),
                    Err(refusal) => self.refuse(id, &refusal),
                },
                CallFrame::Alive => must_pong = true,
                CallFrame::Closing => self.close(),
            }
            next = self.channel.buffered()?;
        }
        if must_pong {
            self.replies.outbox.ping();
        }
        self.start_turns();
        Ok(())
    }

    fn take_message(&mut self, id: u32, message: &bytes::Bytes) {
        let before = self.arrived.len();
        if CallRequest::decode(id, message, &mut self.arrived).is_none() {
            let reason = "the request is malformed, or from a later build";
            return self.refuse(id, &CallRefusal::new(400, reason));
        }
        let bytes = self.arrived[before..].iter().map(cost).sum();
        match self.admit(bytes) {
            Ok(()) => self.bytes += bytes,
            Err(refusal) => {
                for request in self.arrived.split_off(before) {
                    self.refuse(request.id, &refusal);
                }
            }
        }
    }

    /// Reserves memory for `bytes` more bytes of requests. The only request on a connection is
    /// exempt from the connection's limit, and only has to fit in the body budget.
    fn admit(&mut self, bytes: usize) -> Result<(), CallRefusal> {
        if self.is_closing {
            return Err(CallRefusal::new(503, "the connection is closing"));
        }
        let held = self.bytes + self.channel.arriving_bytes();
        let max_bytes = REQUESTS_MAX_BYTES.min(self.shared.limits.body_budget / 2);
        if (held == 0 || held + bytes <= max_bytes) && self.share.grow(held + bytes) {
            return Ok(());
        }
        let reason = "the memory budget for request bodies is exhausted: try again later";
        ProcessLimit::BODY_BUDGET.report(reason);
        Err(CallRefusal::new(429, reason))
    }

    fn refuse(&self, id: u32, refusal: &CallRefusal) {
        self.replies.refuse(id, refusal, Epoch::default());
    }

    fn start_turns(&mut self) {
        if self.arrived.is_empty() {
            return self.release(0);
        }
        self.in_flight.get_or_insert_with(|| {
            let mut in_flight = self.usage.request(&self.shared.clock);
            in_flight.begin();
            in_flight
        });
        self.arrived
            .order_by_key(|request| (kind(request), request.partition));
        let mut arrived = self.arrived.drain(..);
        while !arrived.as_slice().is_empty() {
            let (count, bytes) = next_turn(arrived.as_slice());
            let turn = arrived.by_ref().take(count).collect();
            let running = self.service.run(turn, self.replies.clone());
            self.running.push(join(running, ready(bytes)));
        }
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if !self.is_busy() {
            self.in_flight = None;
        }
        self.share
            .shrink(self.bytes + self.channel.arriving_bytes());
    }
}
