//! Sends entries to followers: one request in flight for each peer, batched over all partitions.
//!
//! Entries that accumulate while a request is in flight go with the next one, so batching needs no timer.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use clusterkit::{Epoch, PartitionId, RaftId};
use clusterkit_core::detector::LocalHealth;

use crate::net::envelope::{Request, Response};
use crate::net::outbox::Outbox;
use crate::position::Position;
use crate::protocol::Reply;
use crate::replication::Replication;

/// The size of a request, in bytes.
const BATCH_BYTES: usize = 1 << 20;

/// The most partitions in one request, so that a peer responds in time even when it gets thousands of replicas at once.
const BATCH_PARTITIONS: usize = 256;

/// The time between two warnings about lagging replicas.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The backoff before a failed request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// How often followers are sent the commit index when there are no new entries.
const TICK: Duration = Duration::from_millis(20);

impl Replication {
    /// Starts the task that empties the `outbox` for `node`.
    pub(crate) fn start_sender(self: &Arc<Self>, node: RaftId, outbox: Arc<Outbox>) {
        let sending = Arc::clone(self).send_to(node, outbox);
        self.host.tasks.spawn_grouped(sending);
    }

    async fn send_to(self: Arc<Self>, node: RaftId, outbox: Arc<Outbox>) {
        loop {
            outbox.due.filled().await;
            // Requests that have arrived already can still add their operations.
            tokio::task::yield_now().await;
            let due = outbox.due.take(BATCH_PARTITIONS);
            let (mut batch, mut sent, mut room) = (Vec::new(), Vec::new(), BATCH_BYTES);
            for &partition in &due {
                if room == 0 {
                    outbox.due.add([partition]);
                    continue;
                }
                let next = self.partitions.peek(partition, |local| {
                    local.replica.next_append(partition, node, room)
                });
                if let Some(append) = next.flatten() {
                    room = room.saturating_sub(append.size());
                    sent.push((partition, append.sent()));
                    batch.push(append);
                }
            }
            if batch.is_empty() {
                continue;
            }
            outbox.record_request(self.host.now());
            let response = self
                .peers
                .request(node, &Request::Append(batch), REQUEST_TIMEOUT)
                .await;
            let replies = match response {
                Ok(Response::Appended(replies)) if replies.len() == sent.len() => replies,
                other => {
                    tracing::debug!(%node, ?other, "could not send entries");
                    outbox.due.add(due);
                    tokio::time::sleep(RETRY_BACKOFF).await;
                    continue;
                }
            };
            outbox.record_response(sent.iter().map(|(partition, _)| *partition));
            let now = self.host.now();
            let mut need_snapshot = Vec::new();
            let mut backs_off = false;
            for ((partition, sent), reply) in sent.into_iter().zip(replies) {
                backs_off |= matches!(reply, Reply::Later | Reply::Refused);
                let stranded = self.partitions.update(partition, |local| {
                    let epoch = local.replica.epoch();
                    let can_continue = local.replica.handle_reply(node, sent, reply, now);
                    (!can_continue).then(|| (partition, epoch, local.replica.applied()))
                });
                need_snapshot.extend(stranded.flatten());
            }
            for (partition, epoch, _) in &need_snapshot {
                tracing::debug!(%partition, %epoch, %node, "replica needs a snapshot");
            }
            backs_off |= !need_snapshot.is_empty();
            self.report_lagging(self.announce_stranded(node, need_snapshot).await);
            if backs_off {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    }

    /// The timer of the primaries: sends the commit index to followers, and reports lagging ones to the control plane.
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

    /// Tells `node` that the logs of this primary cannot continue its `replicas`. Returns those that it does not give up.
    async fn announce_stranded(
        &self,
        node: RaftId,
        mut replicas: Vec<(PartitionId, Epoch, Position)>,
    ) -> Vec<(PartitionId, Epoch, RaftId)> {
        if !replicas.is_empty() {
            let request = Request::Stranded(replicas.clone());
            // A build without this request responds with an error.
            let response = self.peers.request(node, &request, REQUEST_TIMEOUT).await;
            if let Ok(Response::GivenUp(given_up)) = response {
                replicas.retain(|(partition, ..)| !given_up.contains(partition));
            }
        }
        replicas.into_iter().map(|it| (it.0, it.1, node)).collect()
    }
}
