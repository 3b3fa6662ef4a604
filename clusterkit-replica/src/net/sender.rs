//! Sends entries to followers: one request in flight for each peer, batched over all partitions.
//!
//! Entries that accumulate while a request is in flight go with the next one, so batching needs no timer.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use clusterkit::{PartitionId, RaftId};
use clusterkit_core::detector::LocalHealth;
use clusterkit_core::time::Instant;

use crate::engine::Engine;
use crate::net::envelope::{Request, Response};
use crate::net::outgoing::Outbox;
use crate::protocol::Reply;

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

impl Engine {
    /// Returns the outbox for `node`, whose task runs from the first call on.
    pub(crate) fn outbox(self: &Arc<Self>, node: RaftId) -> Arc<Outbox> {
        let mut outboxes = self.outboxes.lock().unwrap_or_else(PoisonError::into_inner);
        let outbox = outboxes.entry(node).or_insert_with(|| {
            let outbox = Arc::<Outbox>::default();
            let engine = Arc::clone(self);
            self.tasks
                .spawn_grouped(engine.send_to(node, Arc::clone(&outbox)));
            outbox
        });
        Arc::clone(outbox)
    }

    async fn send_to(self: Arc<Self>, node: RaftId, outbox: Arc<Outbox>) {
        loop {
            outbox.filled().await;
            // Requests that have arrived already can still add their operations.
            tokio::task::yield_now().await;
            let due = outbox.take(BATCH_PARTITIONS);
            let (mut batch, mut sent, mut room) = (Vec::new(), Vec::new(), BATCH_BYTES);
            for &partition in &due {
                if room == 0 {
                    outbox.add([partition]);
                    continue;
                }
                let next = self.peek(partition, |local| {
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
            outbox.record_request(self.now());
            let response = self
                .request(node, &Request::Append(batch), REQUEST_TIMEOUT)
                .await;
            let replies = match response {
                Ok(Response::Appended(replies)) if replies.len() == sent.len() => replies,
                other => {
                    tracing::debug!(%node, ?other, "could not send entries");
                    outbox.add(due);
                    tokio::time::sleep(RETRY_BACKOFF).await;
                    continue;
                }
            };
            outbox.record_response(sent.iter().map(|(partition, _)| *partition));
            let now = self.now();
            let mut need_snapshot = Vec::new();
            let mut backs_off = false;
            for ((partition, sent), reply) in sent.into_iter().zip(replies) {
                backs_off |= matches!(reply, Reply::Later | Reply::Refused);
                let stranded = self.update(partition, |local| {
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
            self.active.filled().await;
            let counts_until = self.sleep_with_grace(TICK, &mut health).await;
            let now = self.now();
            let unresponsive_since = self.unresponsive_since();
            let mut lagging = Vec::new();
            for partition in self.active.take(usize::MAX) {
                let found = self.peek(partition, |local| {
                    local.replica.trim(now);
                    let replicas = local
                        .replica
                        .take_lagging(&unresponsive_since, counts_until)
                        .into_iter();
                    lagging.extend(replicas.map(|(epoch, node)| (partition, epoch, node)));
                    local.is_active = !local.replica.is_idle();
                    if local.is_active {
                        self.active.add([partition]);
                    }
                    local.replica.followers_to_notify().collect::<Vec<_>>()
                });
                for node in found.into_iter().flatten() {
                    self.outbox(node).add([partition]);
                }
            }
            for (partition, epoch, node) in &lagging {
                let is_silent = unresponsive_since.contains_key(node);
                tracing::debug!(%partition, %epoch, %node, is_silent, "replica accepts no entries");
            }
            self.report_lagging(lagging);
        }
    }

    /// Returns the peers with an outstanding request, and since when they have not responded.
    pub(crate) fn unresponsive_since(&self) -> BTreeMap<RaftId, Instant> {
        let outboxes = self.outboxes.lock().unwrap_or_else(PoisonError::into_inner);
        let peers = outboxes.iter();
        peers
            .filter_map(|(node, outbox)| Some((*node, outbox.unresponsive_since()?)))
            .collect()
    }

    /// Asks the control plane to remove `replicas` from the ISR.
    fn report_lagging(self: &Arc<Self>, replicas: Vec<(PartitionId, clusterkit::Epoch, RaftId)>) {
        if replicas.is_empty() {
            return;
        }
        let now = self.now();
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
        let engine = Arc::clone(self);
        self.tasks.spawn(async move {
            if let Err(error) = engine.running().report_unreached(replicas).await {
                tracing::debug!(%error, "could not report lagging replicas yet");
            }
        });
    }
}
