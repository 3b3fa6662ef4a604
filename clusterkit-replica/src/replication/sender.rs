//! [`Sender`]: the task that exchanges entries with one peer, batched over all partitions.
//!
//! One turn of the task handles all that has arrived on the stream (`net::stream`), and then makes
//! one write, with its replies and its next request. Without a stream, a request is an RPC.
//! `net::window` decides when the peer gets the next request, and `appends` is the follower's side.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use clusterkit::id::{PartitionId, RaftId};
use clusterkit_base::clock;
use clusterkit_core::time::Instant;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};

use crate::net::envelope::{Request, Response};
use crate::net::outbox::{Offer, Outbox};
use crate::net::stream::{Ended, Stream};
use crate::net::window::{BatchSize, Outcome, REQUEST_TIMEOUT, REQUESTS_MAX, Window};
use crate::protocol::wire::{Message, put_appends, put_replies};
use crate::protocol::{Append, Reply, Sent};
use crate::replication::Replication;

struct Sender<'a> {
    replication: &'a Replication,
    node: RaftId,
    outbox: &'a Outbox,
    stream: Stream<'a>,
    /// `window` and `flights` keep the requests in the same order.
    window: Window,
    flights: Vec<Flight<'a>>,
    /// Ends when the window opens.
    pause: Pin<Box<Sleep>>,
    /// The peer's requests on the stream. They are answered in this order.
    accepting: VecDeque<MaybeDone<BoxFuture<'a, Vec<Reply>>>>,
}

/// A request in flight.
struct Flight<'a> {
    sent: Vec<(PartitionId, Sent)>,
    sent_at: Instant,
    awaits: Awaited<'a>,
}

enum Awaited<'a> {
    /// The replies on the stream.
    Stream,
    /// The replies to an RPC. There are none if it fails.
    Rpc(BoxFuture<'a, Vec<Reply>>),
    /// The report of the replicas that need a snapshot, after their replies.
    Report(BoxFuture<'a, ()>),
}

impl Flight<'_> {
    const fn is_on_stream(&self) -> bool {
        matches!(self.awaits, Awaited::Stream)
    }
}

impl Replication {
    /// Starts the task that empties the `outbox` for `node`.
    pub(crate) fn start_sender(
        self: Arc<Self>,
        node: RaftId,
        outbox: Arc<Outbox>,
        offers: mpsc::Receiver<Offer>,
    ) {
        let host = Arc::clone(&self.host);
        host.spawn_with_messages("send_to", async move {
            let sender = Sender {
                replication: &self,
                node,
                outbox: &outbox,
                stream: Stream::new(&self.host, node, offers),
                window: Window::default(),
                flights: Vec::new(),
                pause: Box::pin(sleep(REQUEST_TIMEOUT)),
                accepting: VecDeque::new(),
            };
            sender.run().await;
        });
    }
}

impl<'a> Sender<'a> {
    async fn run(mut self) {
        loop {
            poll_fn(|context| self.poll_until_due(context)).await;
            // Calls that have already arrived can still add their operations to this request.
            tokio::task::yield_now().await;
            poll_fn(|context| {
                self.send_request(context);
                Poll::Ready(())
            })
            .await;
        }
    }

    /// Handles what arrives, until a request is due. The replies then wait for the write of that
    /// request.
    fn poll_until_due(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            self.receive(context);
            if self.poll_due(context).is_ready() {
                return Poll::Ready(());
            }
            if self.flush(context).is_ok() {
                return Poll::Pending;
            }
        }
    }

    fn receive(&mut self, context: &mut Context<'_>) {
        while self.receive_messages(context).is_err() {
            self.abandon_stream();
        }
        self.poll_flights(context);
    }

    fn receive_messages(&mut self, context: &mut Context<'_>) -> Result<(), Ended> {
        self.stream.poll_open(context)?;
        while let Some(message) = self.stream.poll_receive(context)? {
            match message {
                Message::Appends(_) if self.accepting.len() >= REQUESTS_MAX as usize => {
                    return Err(self.stream.end(&"the peer exceeds the window"));
                }
                Message::Appends(appends) => {
                    let accepting = self.replication.accept_appends(appends).boxed();
                    self.accepting.push_back(maybe_done(accepting));
                }
                Message::Replies(replies) => {
                    let Some(index) = self.flights.iter().position(Flight::is_on_stream) else {
                        return Err(self.stream.end(&"a response has no request"));
                    };
                    self.handle_replies(index, &replies);
                }
            }
        }
        for accepting in &mut self.accepting {
            let _ = Pin::new(accepting).poll(context);
        }
        while let Some(first) = self.accepting.front_mut()
            && let Some(replies) = Pin::new(first).take_output()
        {
            self.accepting.pop_front();
            self.stream.push(|message| put_replies(message, &replies));
        }
        Ok(())
    }

    /// Ends the requests of a stream that has ended, in both directions.
    fn abandon_stream(&mut self) {
        self.accepting.clear();
        while let Some(index) = self.flights.iter().position(Flight::is_on_stream) {
            self.handle_replies(index, &[]);
        }
    }

    fn flush(&mut self, context: &mut Context<'_>) -> Result<(), Ended> {
        let oldest = self.flights.iter().find(|flight| flight.is_on_stream());
        let oldest = oldest.map(|flight| flight.sent_at);
        let flushed = self.stream.poll_flush(context, oldest);
        flushed.inspect_err(|_| self.abandon_stream())
    }

    fn poll_flights(&mut self, context: &mut Context<'_>) {
        let mut index = 0;
        while let Some(flight) = self.flights.get_mut(index) {
            if let Awaited::Rpc(replies) = &mut flight.awaits
                && let Poll::Ready(replies) = replies.poll_unpin(context)
            {
                self.handle_replies(index, &replies);
            } else if let Awaited::Report(report) = &mut flight.awaits
                && report.poll_unpin(context).is_ready()
            {
                self.end(index, Outcome::Rejected, self.replication.host.now());
            } else {
                index += 1;
            }
        }
    }

    /// Ready when the outbox has partitions, and the window is open.
    fn poll_due(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(opens_at) = self.window.opens_at() else {
            return Poll::Pending;
        };
        std::task::ready!(self.outbox.due.poll_filled(context));
        let wait = opens_at.saturating_since(self.replication.host.now());
        if wait.is_zero() {
            return Poll::Ready(());
        }
        self.pause.as_mut().reset(clock::deadline(wait));
        self.pause.as_mut().poll(context)
    }

    fn send_request(&mut self, context: &mut Context<'_>) {
        self.receive(context);
        if self.poll_due(context).is_ready()
            && let (batch, size) = self.next_batch()
            && !batch.is_empty()
        {
            let sent_at = self.replication.host.now();
            let sent = batch.iter().map(|append| (append.partition, append.sent()));
            let flight = Flight {
                sent: sent.collect(),
                sent_at,
                awaits: self.send(batch),
            };
            self.flights.push(flight);
            self.window.begin(size, sent_at);
            self.outbox
                .set_unresponsive_since(self.window.unresponsive_since());
        }
        drop(self.flush(context));
    }

    fn next_batch(&self) -> (Vec<Append>, BatchSize) {
        let room = self.window.room();
        let due = self.outbox.due.take(room.partitions);
        let mut batch = Vec::with_capacity(due.len());
        let mut bytes = 0;
        for (index, &partition) in due.iter().enumerate() {
            if bytes >= room.bytes {
                self.outbox.due.put_back(&due[index..]);
                break;
            }
            self.replication.partitions.peek(partition, |local| {
                let room = room.bytes - bytes;
                if let Some(append) = local.replica.next_append(partition, self.node, room) {
                    bytes += append.size();
                    batch.push(append);
                }
            });
        }
        let partitions = batch.len();
        (batch, BatchSize { partitions, bytes })
    }

    fn send(&mut self, batch: Vec<Append>) -> Awaited<'a> {
        if self.stream.is_open() {
            self.stream.push(|message| put_appends(message, &batch));
            return Awaited::Stream;
        }
        // Attempts while the peer is down would only lengthen the backoff.
        if self.window.unresponsive_since().is_none() {
            self.stream.open();
        }
        let peers = &self.replication.peers;
        let node = self.node;
        Awaited::Rpc(Box::pin(async move {
            let request = Request::Append(batch);
            match peers.request(node, &request, REQUEST_TIMEOUT).await {
                Ok(Response::Appended(replies)) => replies,
                other => {
                    tracing::debug!(%node, ?other, "could not send entries");
                    Vec::new()
                }
            }
        }))
    }

    /// Gives the `replies` to the replicas of the request at `index`. The request has failed unless
    /// there is one reply for each.
    fn handle_replies(&mut self, index: usize, replies: &[Reply]) {
        let replication = self.replication;
        let Replication {
            host, partitions, ..
        } = replication;
        let node = self.node;
        let now = host.now();
        let flight = &mut self.flights[index];
        let sent = std::mem::take(&mut flight.sent);
        if replies.len() != sent.len() {
            for (partition, sent) in sent {
                partitions.peek(partition, |local| local.replica.handle_no_reply(node, sent));
                self.outbox.due.add([partition]);
            }
            return self.end(index, Outcome::Failed, now);
        }
        // These partitions may have been queued again meanwhile. Remove them: `update` queues the
        // ones that still have something to send.
        let answered = sent.iter().map(|(partition, _)| *partition);
        self.outbox.due.remove(answered);
        host.handle()
            .record_append(node, now.saturating_since(flight.sent_at));
        let mut stranded = Vec::new();
        let mut outcome = Outcome::Accepted;
        let answered = sent.iter().zip(replies);
        let answered = answered.map(|((partition, sent), reply)| (*partition, (sent, *reply)));
        partitions.update_each(answered, |local, (sent, reply)| {
            if matches!(reply, Reply::Later | Reply::Refused) {
                outcome = Outcome::Rejected;
            }
            let epoch = local.replica.epoch();
            if !local.replica.handle_reply(node, *sent, reply, now) {
                let partition = local.id;
                tracing::debug!(%partition, %epoch, %node, "replica needs a snapshot");
                stranded.push((partition, epoch, local.replica.applied()));
            }
        });
        if stranded.is_empty() {
            return self.end(index, outcome, now);
        }
        flight.awaits = Awaited::Report(Box::pin(async move {
            replication.report_lagging(replication.announce_stranded(node, stranded).await);
        }));
    }

    fn end(&mut self, index: usize, outcome: Outcome, now: Instant) {
        self.flights.remove(index);
        self.window.end(index, outcome, now);
        self.outbox
            .set_unresponsive_since(self.window.unresponsive_since());
    }
}
