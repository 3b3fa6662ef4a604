//! [`Stream`]: keeps the stream with one peer open while entries flow between the two nodes.
//! `replication::sender` owns it, and sends RPCs while there is none.
//!
//! The stream carries the entries of both nodes, so the acknowledgements of one direction share
//! their packets with the entries of the other. `protocol::wire` encodes its messages.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use clusterkit::id::RaftId;
use clusterkit::internal::MemberStream;
use clusterkit_base::clock;
use clusterkit_core::time::Instant;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};

use crate::host::Host;
use crate::net::outbox::Offer;
use crate::net::window::REQUEST_TIMEOUT;
use crate::protocol::wire::Message;

/// How often a stream in use is checked for an overdue response. A request has no timer of its own.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// An unused stream is closed after this time, because its peer may be gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The shortest and the longest backoff between two attempts to open a stream that carry no
/// message. A proxy may refuse them all.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A peer that lets this many bytes queue sends requests without reading the responses.
const QUEUED_MAX_BYTES: usize = 64 << 20;

pub(crate) struct Stream<'a> {
    host: &'a Host,
    peer: RaftId,
    offers: mpsc::Receiver<Offer>,
    open: Option<MemberStream>,
    opening: Option<BoxFuture<'a, Option<MemberStream>>>,
    opens_at: Instant,
    backoff: Duration,
    activity: Activity,
    check: Pin<Box<Sleep>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    /// There was a message since the last check.
    Used,
    Unused,
    /// The next check is the idle timeout.
    Idle,
}

/// The stream has ended. Its open requests get no response.
pub(crate) struct Ended;

impl<'a> Stream<'a> {
    pub(crate) fn new(host: &'a Host, peer: RaftId, offers: mpsc::Receiver<Offer>) -> Self {
        Self {
            host,
            peer,
            offers,
            open: None,
            opening: None,
            opens_at: Instant::ZERO,
            backoff: BACKOFF_MIN,
            activity: Activity::Idle,
            check: Box::pin(sleep(IDLE_TIMEOUT)),
        }
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Begins to open the stream, if that is due and for this node to do.
    pub(crate) fn open(&mut self) {
        let handle = self.host.handle();
        let now = self.host.now();
        let is_due = self.open.is_none() && self.opening.is_none() && now >= self.opens_at;
        if is_due && handle.opens_stream_to(self.peer) {
            self.opening = Some(handle.open_stream(self.peer).boxed());
            self.opens_at = now + self.backoff;
            self.backoff = BACKOFF_MAX.min(self.backoff * 2);
        }
    }

    pub(crate) fn end(&mut self, reason: &dyn std::fmt::Display) -> Ended {
        tracing::debug!(node = %self.peer, %reason, "the stream has ended");
        self.open = None;
        Ended
    }

    /// Queues the message that `write` appends to its argument, if the stream is open.
    pub(crate) fn push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if let Some(open) = &mut self.open {
            let bytes = open.messages.push(write);
            self.record_use(bytes);
        }
    }

    fn record_use(&mut self, bytes: usize) {
        self.host.handle().record_stream_bytes(bytes);
        if std::mem::replace(&mut self.activity, Activity::Used) == Activity::Idle {
            self.check.as_mut().reset(clock::deadline(CHECK_INTERVAL));
        }
    }

    /// Takes the peer's offers, and a stream that has opened. Fails if that stream replaces another
    /// one.
    pub(crate) fn poll_open(&mut self, context: &mut Context<'_>) -> Result<(), Ended> {
        while let Poll::Ready(Some(offer)) = self.offers.poll_recv(context) {
            let Offer::Stream(mut stream) = offer else {
                self.open();
                continue;
            };
            let moving = async move { stream.messages.move_here().await.ok().map(|()| *stream) };
            self.opening = Some(moving.boxed());
        }
        let Some(Poll::Ready(opened)) = self.opening.as_mut().map(|next| next.poll_unpin(context))
        else {
            return Ok(());
        };
        self.opening = None;
        self.activity = Activity::Idle;
        self.check.as_mut().reset(clock::deadline(IDLE_TIMEOUT));
        std::mem::replace(&mut self.open, opened).map_or(Ok(()), |_| Err(Ended))
    }

    /// Returns the next message that has arrived.
    pub(crate) fn poll_receive(
        &mut self,
        context: &mut Context<'_>,
    ) -> Result<Option<Message>, Ended> {
        let Some(open) = &mut self.open else {
            return Ok(None);
        };
        let message = match open.messages.poll_receive(context) {
            Poll::Pending => return Ok(None),
            Poll::Ready(Err(error)) => return Err(self.end(&error)),
            Poll::Ready(Ok(message)) => message,
        };
        if !self.host.handle().is_current(open) {
            return Err(self.end(&"a process or the route has changed"));
        }
        self.backoff = BACKOFF_MIN;
        self.record_use(message.len());
        let message = Message::decode(&message).map(Some);
        message.ok_or_else(|| self.end(&"a message is malformed"))
    }

    /// Writes the queued messages, and ends a stream that is idle or hangs. `oldest` is when the
    /// oldest open request was sent.
    pub(crate) fn poll_flush(
        &mut self,
        context: &mut Context<'_>,
        oldest: Option<Instant>,
    ) -> Result<(), Ended> {
        let Some(open) = &mut self.open else {
            return Ok(());
        };
        if let Poll::Ready(Err(error)) = open.messages.poll_flush(context) {
            return Err(self.end(&error));
        }
        while self.check.as_mut().poll(context).is_ready() {
            let handle = self.host.handle();
            let waited = oldest.map_or_default(|oldest| self.host.now().saturating_since(oldest));
            handle.record_stream_wait(self.peer, waited);
            if waited >= REQUEST_TIMEOUT || open.messages.queued_bytes() > QUEUED_MAX_BYTES {
                return Err(self.end(&"the peer does not respond"));
            }
            if self.activity == Activity::Idle || !handle.is_current(open) {
                return Err(self.end(&"it is idle, or a process or the route has changed"));
            }
            let is_in_use = self.activity == Activity::Used || oldest.is_some();
            let (activity, interval) = if is_in_use {
                (Activity::Unused, CHECK_INTERVAL)
            } else {
                (Activity::Idle, IDLE_TIMEOUT)
            };
            self.activity = activity;
            self.check.as_mut().reset(clock::deadline(interval));
        }
        Ok(())
    }
}
