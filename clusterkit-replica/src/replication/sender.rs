//! Sends entries to followers, batched over all partitions. `net::window` decides when a peer gets
//! the next request.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, PoisonError};
use std::task::Poll;
use std::time::Duration;

use clusterkit::id::{Epoch, PartitionId, RaftId};
use clusterkit_core::detector::LocalHealth;
use clusterkit_core::time::Instant;

use crate::net::envelope::{Request, Response};
use crate::net::outbox::Outbox;
use crate::net::window::{BatchSize, Outcome, Window};
use crate::position::Position;
use crate::protocol::{Append, Reply, Sent};
use crate::replication::Replication;

/// The time between two warnings about lagging replicas.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How often followers are sent the commit index when there are no new entries.
const TICK: Duration = Duration::from_millis(20);

impl Replication {
    /// Starts the task that empties the `outbox` for `node`.
    pub(crate) fn start_sender(self: &Arc<Self>, node: RaftId, outbox: Arc<Outbox>) {
        let sending = Box::pin(Arc::clone(self).send_to(node, outbox));
        self.host
            .tasks
            .spawn_grouped(self.host.handle().supervise("send_to", sending));
    }

    async fn send_to(self: Arc<Self>, node: RaftId, outbox: Arc<Outbox>) {
        // `window` and `exchanges` keep the requests in the same order.
        let mut window = Window::default();
        let mut exchanges = Vec::new();
        loop {
            tokio::select! {
                biased;
                (index, outcome) = take_finished(&mut exchanges) =>
                    window.end(index, outcome, self.host.now()),
                Some(()) = self.wait_until_due(&outbox, window.opens_at()) => {
                    let (batch, size) = self.next_batch(node, &outbox, window.room());
                    if !batch.is_empty() {
                        window.begin(size, self.host.now());
                        exchanges.push(Box::pin(self.exchange(node, &outbox, batch)));
                    }
                }
            }
            outbox.set_unresponsive_since(window.unresponsive_since());
        }
    }

    /// Waits until `outbox` has partitions, and the window is open. Returns `None` if the window is
    /// full.
    async fn wait_until_due(&self, outbox: &Outbox, opens_at: Option<Instant>) -> Option<()> {
        let opens_at = opens_at?;
        outbox.due.filled().await;
        let wait = opens_at.saturating_since(self.host.now());
        if wait.is_zero() {
            // Yield, so that requests which have already arrived can still add their operations to
            // this batch.
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(wait).await;
        }
        Some(())
    }

    fn next_batch(
        &self,
        node: RaftId,
        outbox: &Outbox,
        room: BatchSize,
    ) -> (Vec<Append>, BatchSize) {
        let due = outbox.due.take(room.partitions);
        let mut batch = Vec::with_capacity(due.len());
        let mut bytes = 0;
        for (index, &partition) in due.iter().enumerate() {
            if bytes >= room.bytes {
                outbox.due.put_back(&due[index..]);
                break;
            }
            let next = self.partitions.peek(partition, |local| {
                local
                    .replica
                    .next_append(partition, node, room.bytes - bytes)
            });
            if let Some(append) = next.flatten() {
                bytes += append.size();
                batch.push(append);
            }
        }
        let partitions = batch.len();
        (batch, BatchSize { partitions, bytes })
    }

    /// Sends `batch` to `node`, and gives the replies to the replicas.
    async fn exchange(&self, node: RaftId, outbox: &Outbox, batch: Vec<Append>) -> Outcome {
        let sent: Vec<(PartitionId, Sent)> = batch
            .iter()
            .map(|append| (append.partition, append.sent()))
            .collect();
        let sent_at = self.host.now();
        let response = self
            .peers
            .request(node, &Request::Append(batch), REQUEST_TIMEOUT)
            .await;
        let replies = match response {
            Ok(Response::Appended(replies)) if replies.len() == sent.len() => replies,
            other => {
                tracing::debug!(%node, ?other, "could not send entries");
                for (partition, sent) in sent {
                    self.partitions
                        .peek(partition, |local| local.replica.handle_no_reply(node, sent));
                    outbox.due.add([partition]);
                }
                return Outcome::Failed;
            }
        };
        // These partitions may have been queued again meanwhile. Remove them: `update` queues the
        // ones that still have something to send.
        outbox
            .due
            .remove(sent.iter().map(|(partition, _)| *partition));
        let now = self.host.now();
        self.host
            .handle()
            .record_append(node, now.saturating_since(sent_at));
        let mut need_snapshot = Vec::new();
        let mut outcome = Outcome::Accepted;
        for ((partition, sent), reply) in sent.into_iter().zip(replies) {
            if matches!(reply, Reply::Later | Reply::Refused) {
                outcome = Outcome::Rejected;
            }
            let stranded = self.partitions.update(partition, |local| {
                let epoch = local.replica.epoch();
                let can_continue = local.replica.handle_reply(node, sent, reply, now);
                if !can_continue {
                    Some((partition, epoch, local.replica.applied()))
                } else {
                    None
                }
            });
            need_snapshot.extend(stranded.flatten());
        }
        if need_snapshot.is_empty() {
            return outcome;
        }
        for (partition, epoch, _) in &need_snapshot {
            tracing::debug!(%partition, %epoch, %node, "replica needs a snapshot");
        }
        self.report_lagging(self.announce_stranded(node, need_snapshot).await);
        Outcome::Rejected
    }

    /// The timer of the primaries: sends the commit index to followers, and reports lagging ones to
    /// the control plane.
    pub(crate) async fn tick_primaries(self: Arc<Self>) {
        let mut health = LocalHealth::default();
        loop {
            self.partitions.any_active().await;
            let counts_until = self.host.sleep_with_grace(TICK, &mut health).await;
            let now = self.host.now();
            let unresponsive_since = self.peers.unresponsive_since();
            let mut lagging = Vec::new();
            self.partitions.tick_active(|partition, replica| {
                replica.trim(now);
                let replicas = replica.take_lagging(&unresponsive_since, counts_until);
                lagging.extend(
                    replicas
                        .into_iter()
                        .map(|(epoch, node)| (partition, epoch, node)),
                );
            });
            for (partition, epoch, node) in &lagging {
                let is_silent = unresponsive_since.contains_key(node);
                tracing::debug!(%partition, %epoch, %node, is_silent, "replica accepts no entries");
            }
            self.report_lagging(lagging);
        }
    }

    /// Asks the control plane to remove `replicas` from the ISR.
    fn report_lagging(&self, replicas: Vec<(PartitionId, Epoch, RaftId)>) {
        if replicas.is_empty() {
            return;
        }
        let now = self.host.now();
        let mut lag_warned_at = self
            .lag_warned_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if lag_warned_at.is_none_or(|at| now.saturating_since(at) >= WARN_INTERVAL) {
            *lag_warned_at = Some(now);
            tracing::warn!(
                copies = replicas.len(),
                "replicas are not accepting entries; asking to remove them from the ISR"
            );
        }
        drop(lag_warned_at);
        let host = Arc::clone(&self.host);
        self.host.tasks.spawn(async move {
            if let Err(error) = host.node().report_unreached(replicas).await {
                tracing::debug!(%error, "could not report lagging replicas yet");
            }
        });
    }

    /// Tells `node` that its `replicas` cannot catch up from the logs of this primary. Returns the
    /// replicas that `node` does not give up itself.
    async fn announce_stranded(
        &self,
        node: RaftId,
        mut replicas: Vec<(PartitionId, Epoch, Position)>,
    ) -> Vec<(PartitionId, Epoch, RaftId)> {
        let request = Request::Stranded(replicas.clone());
        // A build without this request responds with an error.
        let response = self.peers.request(node, &request, REQUEST_TIMEOUT).await;
        if let Ok(Response::GivenUp(given_up)) = response {
            replicas.retain(|(partition, ..)| !given_up.contains(partition));
        }
        replicas
            .into_iter()
            .map(|replica| (replica.0, replica.1, node))
            .collect()
    }
}

/// Waits until one of `futures` is complete, and removes it. `FuturesUnordered` would reschedule
/// the task at each poll.
async fn take_finished<F: Future>(futures: &mut Vec<Pin<Box<F>>>) -> (usize, F::Output) {
    poll_fn(|context| {
        for index in 0..futures.len() {
            if let Poll::Ready(output) = futures[index].as_mut().poll(context) {
                drop(futures.remove(index));
                return Poll::Ready((index, output));
            }
        }
        Poll::Pending
    })
    .await
}
